//! The command `completion` of both command lines. The scripts are made from the same definitions
//! that parse the commands.

use std::str::FromStr;

use clap::{ArgMatches, Command};
use clap_complete::{Shell, generate};

use super::cli::{Args, arguments, command};
use super::failure::{Failure, Outcome, exit};
use super::text::quote;

const SHELLS: [&str; 4] = ["bash", "fish", "powershell", "zsh"];

pub fn definition() -> Command {
    command("completion", "Generate the autocompletion script for the specified shell")
        .arg(arguments("bash|fish|powershell|zsh"))
}

/// Returns the script for a shell. `program` is the definition of the whole command line.
pub fn script(matches: &ArgMatches, mut program: Command) -> Outcome<Vec<u8>> {
    let name = program.get_name().to_owned();
    let shell =
        shell(&matches.arguments(), &name).map_err(|text| Failure::new(exit::ERROR, text))?;
    let mut script = Vec::new();
    generate(shell, &mut program, name, &mut script);
    Ok(script)
}

fn shell(arguments: &[Vec<u8>], program: &str) -> Result<Shell, String> {
    let [name] = arguments else {
        return Err(format!("accepts 1 arg(s), received {}", arguments.len()));
    };
    let shell = SHELLS.iter().find(|shell| shell.as_bytes() == name);
    shell
        .and_then(|shell| Shell::from_str(shell).ok())
        .ok_or_else(|| format!("invalid argument {} for \"{program} completion\"", quote(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completion_wants_one_shell_that_it_knows() {
        let read = |names: &[&str]| {
            let names: Vec<_> = names.iter().map(|name| name.as_bytes().to_vec()).collect();
            shell(&names, "mainstayctl")
        };
        assert_eq!(read(&["bash"]), Ok(Shell::Bash));
        let unknown = "invalid argument \"nonsense\" for \"mainstayctl completion\"";
        assert_eq!(read(&["nonsense"]), Err(unknown.to_owned()));
        assert_eq!(read(&[]), Err("accepts 1 arg(s), received 0".to_owned()));
        assert_eq!(read(&["bash", "x"]), Err("accepts 1 arg(s), received 2".to_owned()));
    }
}
