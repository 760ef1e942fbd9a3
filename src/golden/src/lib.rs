//! A small runner for golden scripts. Only tests depend on this crate.
//!
//! A script begins with comments, followed by blocks. A block contains commands, a line `---`, and
//! the output of the commands, and ends with an empty line. A command in parentheses has no output.
//! With `UPDATE_GOLDENFILES=1`, the current output is written to the files, and the reviewer reads
//! the diff. Without it, any difference fails the test, and the test shows the lines that differ.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

/// A command with its words in the written order.
#[derive(Debug, Clone)]
pub struct Line {
    /// The whole command, for interpreters that have a syntax of their own.
    pub text: String,
    /// The first word.
    pub name: String,
    /// The words without `=`.
    pub args: Vec<String>,
    /// The words with `=`, split at the first one.
    pub options: Vec<(String, String)>,
}

impl Line {
    /// Splits a line into its words.
    pub fn parse(text: &str) -> Line {
        let mut words = text.split_whitespace();
        let name = words.next().expect("the line is not empty").to_owned();
        let mut line = Line { text: text.to_owned(), name, args: Vec::new(), options: Vec::new() };
        for word in words {
            match word.split_once('=') {
                Some((key, value)) if !key.is_empty() => {
                    line.options.push((key.to_owned(), value.to_owned()));
                }
                _ => line.args.push(word.to_owned()),
            }
        }
        line
    }

    /// Returns the value of `key=value`.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.options.iter().find(|(k, _)| k == key).map(|(_, v)| v.as_str())
    }

    /// Parses the value of `key=value` as a number, or returns `default` if the key is absent.
    pub fn number<T: std::str::FromStr>(&self, key: &str, default: T) -> T {
        match self.get(key) {
            None => default,
            Some(text) => text.parse().ok().unwrap_or_else(|| panic!("{key}={text}: not a number")),
        }
    }

    /// Returns the positional argument at index `place`. Panics if it is missing.
    pub fn arg(&self, place: usize) -> &str {
        self.args.get(place).unwrap_or_else(|| panic!("{}: argument {place} is missing", self.name))
    }

    /// Tells whether `flag` is one of the positional arguments.
    pub fn has(&self, flag: &str) -> bool {
        self.args.iter().any(|a| a == flag)
    }
}

/// Runs the commands of a script and returns their output.
pub trait Interpreter {
    /// Runs one command. The output may have any number of lines.
    fn run(&mut self, line: &Line) -> String;
}

/// Returns the scripts in a folder and its subfolders.
fn scripts(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    let paths = entries.map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| if path.is_dir() { scripts(&path) } else { vec![path] })
        .filter(|path| path.extension().is_some_and(|e| e == "txt"))
        .collect()
}

/// Runs every script below `dir` with a new interpreter. Callers build `dir` from their own
/// `CARGO_MANIFEST_DIR`.
pub fn check_all<I: Interpreter>(dir: &str, fresh: impl Fn() -> I) {
    let root = Path::new(dir);
    let mut files = scripts(root);
    files.sort();
    assert!(!files.is_empty(), "{}: no scripts", root.display());
    let update = std::env::var_os("UPDATE_GOLDENFILES").is_some_and(|v| v == "1");
    let mut failures = String::new();
    for path in files {
        let wanted = std::fs::read_to_string(&path).unwrap();
        // A failed test shows this line, so that a panic can be traced to its script.
        println!("running {}", path.display());
        let got = replay(&wanted, &mut fresh());
        if got == wanted {
            continue;
        }
        if update {
            std::fs::write(&path, got).unwrap();
        } else {
            let _ = writeln!(failures, "{}:\n{}", path.display(), difference(&wanted, &got));
        }
    }
    assert!(failures.is_empty(), "scripts print something else now:\n{failures}");
}

/// Runs a script. Returns its commands with their current output.
pub fn replay(script: &str, interpreter: &mut impl Interpreter) -> String {
    let mut out = String::new();
    let mut printed = String::new();
    let mut lines = script.lines();
    while let Some(line) = lines.next() {
        let trimmed = line.trim();
        if trimmed == "---" {
            out.push_str("---\n");
            out.push_str(&printed);
            printed.clear();
            for old in lines.by_ref() {
                if old.trim().is_empty() {
                    out.push('\n');
                    break;
                }
            }
            continue;
        }
        out.push_str(line);
        out.push('\n');
        if trimmed.is_empty() || trimmed.starts_with('#') {
            continue;
        }
        let silent = trimmed.starts_with('(') && trimmed.ends_with(')');
        let command = if silent { &trimmed[1..trimmed.len() - 1] } else { trimmed };
        let output = interpreter.run(&Line::parse(command));
        if silent {
            continue;
        }
        for effect in output.lines() {
            assert!(!effect.trim().is_empty(), "`{command}` printed an empty line");
            printed.push_str(effect.trim_end());
            printed.push('\n');
        }
    }
    assert!(printed.is_empty(), "the last block has no `---`");
    out.truncate(out.trim_end().len());
    out.push('\n');
    out
}

fn difference(wanted: &str, got: &str) -> String {
    let mut text = String::new();
    let wanted: Vec<&str> = wanted.lines().collect();
    let got: Vec<&str> = got.lines().collect();
    for place in 0..wanted.len().max(got.len()) {
        let old = wanted.get(place);
        let new = got.get(place);
        if old != new {
            let _ = writeln!(text, "line {}:\n  wanted {old:?}\n  got    {new:?}", place + 1);
        }
    }
    text
}
