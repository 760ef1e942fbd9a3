//! The programs run. These tests also make `scripts/check` build the programs, for tests with
//! real processes.

use std::process::Command;

fn output(program: &str, arguments: &str) -> String {
    let output =
        Command::new(program).args(arguments.split(' ')).output().expect("the program starts");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

#[test]
fn both_programs_say_their_version() {
    let ctl = output(env!("CARGO_BIN_EXE_mainstayctl"), "version");
    assert!(ctl.starts_with("etcdctl version: 3.7."), "{ctl}");
    let utl = output(env!("CARGO_BIN_EXE_mainstayutl"), "version");
    assert!(utl.starts_with("etcdutl version: 3.7."), "{utl}");
}

#[test]
fn help_explains_the_command_that_it_names() {
    let help = output(env!("CARGO_BIN_EXE_mainstayutl"), "help snapshot restore");
    assert!(help.contains("--bump-revision"), "{help}");
}
