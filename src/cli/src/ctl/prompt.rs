//! Reads passwords and answers from standard input, which is usually a terminal.

use std::io::{BufRead, IsTerminal, Write};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use super::failure::{Failure, Outcome, failed};

/// Asks for a password. A terminal does not echo it.
pub(super) fn password(question: &str) -> Outcome<String> {
    let failed = |error| Failure::bad_args(format!("failed to ask password: {error}"));
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(question.as_bytes()).and_then(|()| stdout.flush()).map_err(failed)?;
    let mut line = String::new();
    let read = {
        let _quiet = Quiet::new();
        std::io::stdin().lock().read_line(&mut line)
    };
    // Print a newline, because the user's Enter was not echoed.
    stdout.write_all(b"\n").and_then(|()| stdout.flush()).map_err(failed)?;
    read.map_err(failed)?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Asks twice for a user's new password.
pub(super) fn new_password(user: &str) -> Outcome<String> {
    let first = password(&format!("Password of {user}: "))?;
    if first.is_empty() {
        return Err(Failure::bad_args("empty password"));
    }
    let second = password(&format!("Type password of {user} again for confirmation: "))?;
    if first != second {
        return Err(Failure::bad_args("given passwords are different"));
    }
    Ok(first)
}

/// Asks whether the command may go on. It fails unless the user says yes, and if there is no
/// terminal to ask at.
pub(super) fn confirm(question: &str) -> Outcome {
    if !std::io::stdin().is_terminal() {
        return Err(failed(
            "nothing was changed, because there is no terminal to ask at: add --yes to go on",
        ));
    }
    eprint!("{question} [y/N] ");
    let mut line = String::new();
    std::io::stdin().lock().read_line(&mut line).map_err(failed)?;
    if ["y", "yes"].contains(&&*line.trim().to_lowercase()) {
        Ok(())
    } else {
        Err(failed("nothing was changed"))
    }
}

/// Reads the first word of a line, without a prompt.
pub(super) fn word() -> Outcome<String> {
    let mut line = String::new();
    std::io::stdin()
        .lock()
        .read_line(&mut line)
        .map_err(|error| Failure::bad_args(format!("failed to read password: {error}")))?;
    Ok(line.split_whitespace().next().unwrap_or_default().to_owned())
}

/// A guard that turns off the terminal's echo until it is dropped. If a signal kills the program
/// first, the shell restores the settings.
struct Quiet(Option<Termios>);

impl Quiet {
    fn new() -> Self {
        let stdin = std::io::stdin();
        // Without a terminal there is nothing to hide.
        let Ok(before) = tcgetattr(&stdin) else { return Self(None) };
        let mut quiet = before.clone();
        quiet.local_modes.remove(LocalModes::ECHO);
        let _ = tcsetattr(&stdin, OptionalActions::Now, &quiet);
        Self(Some(before))
    }
}

impl Drop for Quiet {
    fn drop(&mut self) {
        if let Some(before) = &self.0 {
            let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, before);
        }
    }
}
