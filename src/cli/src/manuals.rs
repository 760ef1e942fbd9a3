//! Writes manual pages and shell completions for packages, from the definitions behind `--help`.

use std::path::Path;
use std::{fs, io};

use clap::{Arg, Command, ValueHint};
use clap_complete::{Shell, generate};
use mainstay_config as config;
use mainstay_shell::{cli, globals};
use mainstay_utl as utl;

/// Writes the folders `man`, `bash`, `zsh` and `fish` into `dir`. The completions also exist under
/// etcd's names.
///
/// # Errors
/// If a file cannot be written.
pub fn write(dir: &Path) -> io::Result<()> {
    for folder in ["man", "bash", "zsh", "fish"] {
        fs::create_dir_all(dir.join(folder))?;
    }
    // Unhide the global flags for the manual. `--help` hides them, and refers to `options` instead.
    let visible = |ctl: Command, name| {
        ctl.mut_arg(name, |flag| flag.hide(false).help_heading("Global options"))
    };
    let ctl = globals::names().into_iter().fold(crate::ctl::parse::root(), visible);
    for (program, alias) in [(server(), "etcd"), (ctl, "etcdctl"), (utl::definition(), "etcdutl")] {
        clap_mangen::generate_to(program.clone(), dir.join("man"))?;
        write_completions(dir, &program)?;
        write_completions(dir, &program.name(alias))?;
    }
    Ok(())
}

fn write_completions(dir: &Path, program: &Command) -> io::Result<()> {
    let name = program.get_name();
    let files = [
        (Shell::Bash, format!("bash/{name}")),
        (Shell::Zsh, format!("zsh/_{name}")),
        (Shell::Fish, format!("fish/{name}.fish")),
    ];
    for (shell, file) in files {
        let mut script = Vec::new();
        generate(shell, &mut program.clone(), name, &mut script);
        fs::write(dir.join(file), script)?;
    }
    Ok(())
}

/// Builds a clap definition of the server's flags, only for the manual and the completions. The
/// server itself does not parse them with clap.
fn server() -> Command {
    let flags = config::described().map(|flag| {
        let arg: Arg = match flag.name {
            name if flag.is_boolean => cli::switch(name, ""),
            name if name.ends_with("-file") => cli::text(name, "").value_hint(ValueHint::FilePath),
            name if name.ends_with("-dir") => cli::text(name, "").value_hint(ValueHint::DirPath),
            name => cli::text(name, "").value_name("value"),
        };
        let long = match flag.default.as_str() {
            "" => flag.help.clone(),
            default => format!("{} The default is '{default}'.", flag.help),
        };
        arg.help(flag.help).long_help(long).help_heading(flag.group)
    });
    Command::new("mainstay")
        .about("A consistent key-value store that replaces etcd")
        .long_about(
            "Runs one member of a cluster. An environment variable can stand for each flag: \
             ETCD_DATA_DIR for --data-dir, and so on. mainstayctl(1) is the client.",
        )
        .disable_help_subcommand(true)
        .args(flags)
        .subcommand(mainstay_gateway::definition())
}

#[cfg(test)]
mod tests {
    #[test]
    fn pages_and_completions_have_the_flags_of_the_programs() {
        let dir = tempfile::tempdir().expect("a directory");
        super::write(dir.path()).expect("written");
        for (file, word) in [
            ("man/mainstay.1", "quota-backend-bytes"),
            ("man/mainstayctl.1", "cacert"),
            ("man/mainstayutl-snapshot-restore.1", "initial-cluster"),
            ("bash/etcdctl", "--prefix"),
            ("zsh/_etcd", "--data-dir"),
            ("fish/mainstayutl.fish", "hashkv"),
        ] {
            let text = std::fs::read_to_string(dir.path().join(file)).expect(file);
            assert!(text.replace('\\', "").contains(word), "{file} lacks {word}");
        }
    }
}
