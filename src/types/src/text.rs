//! Shows untrusted text, such as a name from the cluster or a path, so that neither a terminal nor
//! a shell acts on it.

use std::fmt::Write as _;

/// Escapes the characters that a terminal would interpret.
pub fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if is_interpreted(c) {
            shown.extend(c.escape_default());
        } else {
            shown.push(c);
        }
    }
    shown
}

/// Like [`printable`], but keeps the line breaks.
pub fn printable_lines(text: &str) -> String {
    Vec::from_iter(text.split('\n').map(printable)).join("\n")
}

/// Like [`printable`], for one line of JSON, whose meaning stays the same. An encoder only escapes
/// the control characters below the space.
pub fn printable_json(json: &str) -> String {
    let mut shown = String::with_capacity(json.len());
    for c in json.chars() {
        if is_interpreted(c) {
            write!(shown, "\\u{:04x}", u32::from(c)).expect("a string takes any text");
        } else {
            shown.push(c);
        }
    }
    shown
}

/// Quotes one word of a command that we print for the user to paste, if a shell needs that. The
/// result has nothing left for [`printable`] to escape.
pub fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,=@".contains(c);
    // zsh expands a word that begins with `=`.
    if !word.is_empty() && !word.starts_with('=') && word.chars().all(is_plain) {
        return word.to_owned();
    }
    let mut quoted = String::from("'");
    for c in word.chars() {
        if c == '\'' {
            quoted.push_str(r"'\''");
        } else if is_interpreted(c) {
            // A pasted control character acts on the line editor, even between quotes. So it
            // becomes POSIX's `$'…'`, in which a shell without that syntax finds nothing to run.
            quoted.push_str("'$'");
            for byte in c.encode_utf8(&mut [0; 4]).bytes() {
                write!(quoted, "\\{byte:03o}").expect("a string takes any text");
            }
            quoted.push_str("''");
        } else {
            quoted.push(c);
        }
    }
    quoted + "'"
}

/// Returns `true` for control characters and for Unicode's bidirectional overrides.
fn is_interpreted(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_shell_takes_a_quoted_word_as_it_was() {
        for word in ["", "a b", "it's", "$(id)`id`;*~!", "=ls", "a\nb\x1b[2J\\", "\u{202e}é"] {
            let quoted = quoted(word);
            assert_eq!(printable(&quoted), quoted);
            let script = format!("printf '[%s]' {quoted}");
            let output = Command::new("bash").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("[{word}]"));
        }
    }

    #[test]
    fn a_plain_word_gets_no_quotes() {
        assert_eq!(quoted("m1=https://a.b:2380,/c_d-e"), "m1=https://a.b:2380,/c_d-e");
    }
}
