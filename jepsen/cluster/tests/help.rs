//! A smoke test of the `jepsen` binary, which also makes `scripts/check` build it.

use std::process::Command;

#[test]
fn the_program_lists_its_tests() {
    let output = Command::new(env!("CARGO_BIN_EXE_jepsen")).arg("--help").output();
    let output = output.expect("the program starts");
    assert!(output.status.success(), "{output:?}");
    let help = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(help.contains("differential"), "{help}");
}
