//! Reads passwords and answers from standard input, which is usually a terminal. The crate
//! rpassword drops tabs and other control characters, which etcdctl keeps in a password.

use std::io::{BufRead, BufReader, IsTerminal, Read, Write};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use super::failure::{Failure, Outcome, failed};

/// Asks for a password. A terminal does not echo it.
pub fn password(question: &str) -> Outcome<String> {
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
    if read.map_err(failed)? == 0 {
        return Err(Failure::bad_args("failed to ask password: EOF"));
    }
    Ok(without_line_end(&line).to_owned())
}

/// Asks twice for a user's new password.
pub fn new_password(user: &str) -> Outcome<String> {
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
pub fn confirm(question: &str) -> Outcome {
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

/// Reads a new password without a prompt. It is the whole line, including any spaces.
pub fn piped_password() -> Outcome<String> {
    only_line(std::io::stdin().lock())
}

/// Fails if the line is empty, or if further lines have arrived with it. It does not wait for the
/// end of `input`, because a terminal or a parent process may keep that open.
fn only_line(input: impl Read) -> Outcome<String> {
    let mut input = BufReader::new(input);
    let mut line = String::new();
    input
        .read_line(&mut line)
        .map_err(|error| Failure::bad_args(format!("failed to read password: {error}")))?;
    if !input.buffer().trim_ascii().is_empty() {
        return Err(Failure::bad_args("the password on standard input has several lines"));
    }
    match without_line_end(&line) {
        "" => Err(Failure::bad_args("empty password")),
        password => Ok(password.to_owned()),
    }
}

fn without_line_end(line: &str) -> &str {
    line.trim_end_matches(['\r', '\n'])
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_piped_password_is_used_whole_or_rejected() {
        let read = |input: &[u8]| only_line(input).ok();
        for input in [" a b\t", " a b\t\n", " a b\t\r\n", " a b\t\n\n"] {
            assert_eq!(read(input.as_bytes()).as_deref(), Some(" a b\t"), "{input:?}");
        }
        for input in [&b""[..], b"\n", b"\nb\n", b"a\nb", b"a\xff\n"] {
            assert_eq!(read(input), None, "{input:?}");
        }
    }
}
