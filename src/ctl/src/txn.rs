//! `txn`: reads a transaction from stdin.
//!
//! ```text
//!   mod("key1") > "0"              compares
//!                                  an empty line
//!   put key1 "overwritten"         operations that run if all compares are true
//!                                  an empty line
//!   get key1                       operations that run otherwise
//!                                  an empty line
//! ```

use std::ffi::OsString;
use std::io::{BufRead, IsTerminal};
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use mainstay_proto::etcdserverpb::request_op::Request;
use mainstay_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};
use mainstay_runtime::timeout;
use mainstay_shell::cli::{self, Args, arguments, command};
use mainstay_shell::failure::{Failure, Outcome, exit};
use mainstay_shell::text::quote;
use mainstay_shell::words::{decimal, lossy};
use mainstay_shell::{Shell, print, unused};

use super::kv;
use crate::lines::{quoted, trimmed, words};

/// How long the command waits for the end of its input after the transaction. A program may keep
/// the pipe open until it has the result.
const END_WAIT: Duration = Duration::from_millis(250);

pub fn definition() -> Command {
    command("txn", "Processes all requests on stdin in one transaction")
        .arg(arguments(""))
        .arg(cli::switch("interactive", "Prompt for each part").short('i'))
}

pub async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    if !matches.arguments().is_empty() {
        return Err(Failure::bad_args("txn command does not accept argument"));
    }
    let client = shell.client()?;
    let request = read(&mut std::io::stdin().lock(), matches.flag("interactive"))?;
    if !std::io::stdin().is_terminal() {
        let worker = shell.runtime.worker("stdin");
        let end = worker.ask(|| check_end(&mut std::io::stdin().lock()));
        if let Ok(Some(checked)) = timeout(&shell.runtime, END_WAIT, end).await {
            checked?;
        }
    }
    let response = client.txn(request, None).await?;
    shell.print(&response)
}

/// Reads a transaction's compares, success operations and failure operations. With `interactive`,
/// prints a prompt before each section.
fn read(stdin: &mut dyn BufRead, interactive: bool) -> Outcome<TxnRequest> {
    let prompt = |text: &str| if interactive { print(text.as_bytes()) } else { Ok(()) };
    let mut request = TxnRequest::default();
    prompt("compares:\n")?;
    while let Some(line) = next_line(stdin)? {
        request.compare.push(compare(&line)?);
    }
    prompt("success requests (get, put, del):\n")?;
    while let Some(line) = next_line(stdin)? {
        request.success.push(op(&line, stdin)?);
    }
    prompt("failure requests (get, put, del):\n")?;
    while let Some(line) = next_line(stdin)? {
        request.failure.push(op(&line, stdin)?);
    }
    Ok(request)
}

/// Fails if anything but white space follows the transaction. With one empty line too many, its
/// last operations would be dropped, and the others would be in the wrong section.
fn check_end(stdin: &mut dyn BufRead) -> Outcome {
    let mut lines = stdin.split(b'\n').map_while(Result::ok);
    let Some(line) = lines.find(|line| !is_comment(trimmed(line))) else { return Ok(()) };
    let line = lossy(trimmed(&line));
    Err(invalid(format!("the third empty line ends the transaction, but more follows: {line}")))
}

/// Returns `true` if `text` is empty or begins with `#`. Scripts for etcdctl may have comments in
/// the places where it drops text.
fn is_comment(text: &[u8]) -> bool {
    matches!(text, [] | [b'#', ..])
}

/// Reads a line. Returns `None` for an empty line, which ends a section of the transaction.
/// Reaching the end of the input is an error.
fn next_line(stdin: &mut dyn BufRead) -> Outcome<Option<Vec<u8>>> {
    let mut line = Vec::new();
    stdin.read_until(b'\n', &mut line).map_err(|error| invalid(error.to_string()))?;
    if !line.ends_with(b"\n") {
        let detail = "A transaction has three sections, and an empty line must end each of them.";
        return Err(Failure { detail: Some(detail.to_owned()), ..invalid("EOF") });
    }
    let line = trimmed(&line).to_vec();
    Ok(Some(line).filter(|line| !line.is_empty()))
}

fn invalid(text: impl Into<String>) -> Failure {
    Failure::new(exit::INVALID_INPUT, text)
}

/// Parses a comparison, such as `mod("key1") > "0"`.
fn compare(line: &[u8]) -> Outcome<Compare> {
    let shown = lossy(line);
    let malformed = || invalid(format!("malformed comparison: {shown}"));
    let open = line.iter().position(|byte| *byte == b'(').ok_or_else(malformed)?;
    let target = &line[..open];
    let rest = &line[open + 1..];
    let Operands { key, operator, value, rest } = operands(rest);
    let Some(value) = value else {
        let parsed = format!("{}({}) {} \"\"", lossy(target), quote(&key), lossy(&operator));
        return Err(invalid(format!("malformed comparison: {shown}; got {parsed}")));
    };

    if !is_comment(rest.trim_ascii()) {
        return Err(invalid(format!("malformed comparison: {shown} (text after the value)")));
    }

    let number =
        || decimal(&value).map_err(|_| invalid(format!("invalid txn compare request: {shown}")));
    let (target, operand) = match target {
        b"ver" | b"version" => (CompareTarget::Version, TargetUnion::Version(number()?)),
        b"c" | b"create" => (CompareTarget::Create, TargetUnion::CreateRevision(number()?)),
        b"m" | b"mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number()?)),
        b"val" | b"value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        // etcdctl panics on a lease comparison. Use the exit code of a Go panic, which is 2.
        b"lease" => return Err(Failure::new(2, "a lease cannot be compared")),
        other => {
            let target = lossy(other);
            return Err(invalid(format!(
                "malformed comparison: {shown} (unknown target {target})"
            )));
        }
    };
    let result = match operator.as_slice() {
        b"=" => CompareResult::Equal,
        b"!=" => CompareResult::NotEqual,
        b"<" => CompareResult::Less,
        b">" => CompareResult::Greater,
        other => return Err(Failure::new(2, format!("unknown result op {}", quote(other)))),
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        range_end: Vec::new().into(),
        target_union: Some(operand),
    })
}

/// The parts of `"key") op "value"`. Those after a syntax error are empty.
#[derive(Default)]
struct Operands {
    key: Vec<u8>,
    operator: Vec<u8>,
    value: Option<Vec<u8>>,
    /// The text after the value.
    rest: Vec<u8>,
}

fn operands(text: &[u8]) -> Operands {
    let Some((key, rest)) = quoted(text) else { return Operands::default() };
    let Some(rest) = rest.strip_prefix(b")") else {
        return Operands { key, ..Operands::default() };
    };
    let rest = rest.trim_ascii_start();
    let end = rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len());
    let operator = rest[..end].to_vec();
    match quoted(rest[end..].trim_ascii_start()) {
        Some((value, rest)) => Operands { key, operator, value: Some(value), rest: rest.to_vec() },
        None => Operands { key, operator, ..Operands::default() },
    }
}

/// Parses one operation, which has the syntax of the command `get`, `put` or `del`. A `put` without
/// a value reads it from `stdin`.
fn op(line: &[u8], stdin: &mut dyn BufRead) -> Outcome<RequestOp> {
    let words = words(line)?;
    let shown = lossy(line);
    if words.len() < 2 {
        return Err(invalid(format!("invalid txn compare request: {shown}")));
    }
    let definition = match words[0].as_slice() {
        b"get" => kv::get(),
        b"put" => kv::put(),
        b"del" => kv::del(),
        _ => return Err(invalid(format!("invalid txn request: {shown}"))),
    };
    let arguments: Vec<OsString> = words.iter().cloned().map(OsString::from_vec).collect();
    let matches = definition
        .args_override_self(true)
        .try_get_matches_from(&arguments)
        .map_err(|_| invalid(format!("invalid txn request: {shown}")))?;
    let given = matches.arguments();
    // Only a lone `#` begins a comment, because `put title issue #5` lacks its quotes.
    let has_comment = given.get(2).is_some_and(|word| word == b"#");
    if !has_comment {
        unused::check_arguments(&lossy(&words[0]), &given, &arguments)?;
    }
    let request = match words[0].as_slice() {
        b"get" => Request::RequestRange(kv::range_request(&matches)?),
        b"put" => Request::RequestPut(kv::put_request(&matches, stdin)?),
        _ => Request::RequestDeleteRange(kv::delete_request(&matches)?),
    };
    Ok(RequestOp { request: Some(request) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(text: &str) -> Result<TxnRequest, (u8, String)> {
        let mut stdin = text.as_bytes();
        let request = read(&mut stdin, false).and_then(|it| check_end(&mut stdin).map(|()| it));
        request.map_err(|failure| (failure.code, failure.text))
    }

    #[test]
    fn no_text_is_dropped() {
        for text in [
            "mod(\"a\") > \"0\" && mod(\"b\") > \"0\"\n\n\n\n",
            "\nput k two words\n\n\n",
            "\nput k issue #5\n\n\n",
            "\nput k \"say \"hi\"\"\n\n\n",
            "\nput a 1\n\n\nput b 2\n\n",
        ] {
            assert!(outcome(text).is_err(), "{text}");
        }
    }

    #[test]
    fn comments_and_the_marks_of_editors_change_nothing() {
        let plain = outcome("mod(\"k\") > \"0\"\n\nput k v\n\n\n").expect("it parses");
        let saved = "\u{feff}mod(\"k\") > \"0\" # set\r\n\r\nput k v # new\r\n\r\n\r\n \r\n# end";
        assert_eq!(outcome(saved), Ok(plain));
    }

    #[test]
    fn a_transaction_has_three_parts() {
        let text = "mod(\"k\") > \"3\"\nvalue(\"k\") = \"a b\"\n\nput k 'v w' --prev-kv\nget k \
                    --prefix\n\ndel k z\n\n";
        let request = outcome(text).expect("it parses");
        assert_eq!(request.compare[0].target_union, Some(TargetUnion::ModRevision(3)));
        assert_eq!(request.compare[1].target_union, Some(TargetUnion::Value("a b".into())));
        let Some(Request::RequestPut(put)) = &request.success[0].request else { panic!("a put") };
        assert_eq!((&put.value[..], put.prev_kv), (&b"v w"[..], true));
        let Some(Request::RequestRange(get)) = &request.success[1].request else { panic!("a get") };
        assert_eq!(&get.range_end[..], b"l");
        let Some(Request::RequestDeleteRange(del)) = &request.failure[0].request else {
            panic!("a deletion")
        };
        assert_eq!(&del.range_end[..], b"z");
    }

    #[test]
    fn what_is_wrong_ends_it_with_etcdctls_code() {
        let cases = [
            ("mod(\"k\") > \"0\"\n", 3, "EOF"),
            ("mod \"k\"\n", 3, "malformed comparison: mod \"k\""),
            ("x(\"k\") = \"1\"\n", 3, "malformed comparison: x(\"k\") = \"1\" (unknown target x)"),
            ("mod(\"k\") = \"one\"\n", 3, "invalid txn compare request: mod(\"k\") = \"one\""),
            ("mod(\"k\") >= \"1\"\n", 2, "unknown result op \">=\""),
            ("lease(\"k\") = \"1\"\n", 2, "a lease cannot be compared"),
            ("\nget\n", 3, "invalid txn compare request: get"),
            ("\nlist k\n", 3, "invalid txn request: list k"),
            ("\nput k v --nope\n", 3, "invalid txn request: put k v --nope"),
            ("\nget k --order=UP\n", 4, "bad sort order UP"),
        ];
        for (text, code, sentence) in cases {
            assert_eq!(outcome(text), Err((code, sentence.to_owned())), "{text}");
        }
    }
}
