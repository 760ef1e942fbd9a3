//! `watch`: prints events when they arrive. It can also run a command for each event, or read
//! several watches from stdin.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::BufRead;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::process::Stdio;

use clap::{Arg, ArgMatches, Command, value_parser};
use mainstay_client::{Client, WatchSpec};
use mainstay_proto::etcdserverpb::WatchResponse;
use mainstay_runtime::{Executor, Runtime, Worker};
use mainstay_shell::cli::{Args, arguments, command, integer, sentence, switch};
use mainstay_shell::failure::{Failure, Outcome, exit};
use mainstay_shell::printer::watch::kind;
use mainstay_shell::printer::{Style, render};
use mainstay_shell::text::quote;
use mainstay_shell::words::range;
use mainstay_shell::{Shell, print, unused};
use tokio::sync::{broadcast, mpsc, oneshot};

use crate::lines::{trimmed, words};

pub fn definition() -> Command {
    command("watch", "Watches events stream on keys or prefixes")
        .arg(arguments("key [range_end]"))
        .arg(
            Arg::new("exec")
                .last(true)
                .num_args(0..)
                .value_parser(value_parser!(OsString))
                .value_name("exec-command arg1 arg2 …")
                .help("Run for each event, which it finds in its environment"),
        )
        .arg(switch("interactive", "Read watches from stdin").short('i'))
        .arg(switch("prefix", "Watch on a prefix if prefix is set"))
        .arg(integer("rev", "Revision to start watching").default_value("0"))
        .arg(switch("prev-kv", "get the previous key-value pair before the event happens"))
        .arg(switch("progress-notify", "get periodic watch progress notification from server"))
}

/// A watch that the user has requested. `exec` is the command to run for each event, and may be
/// empty.
struct Wanted {
    spec: WatchSpec,
    exec: Vec<OsString>,
}

const KEY: &str = "ETCDCTL_WATCH_KEY";
const RANGE_END: &str = "ETCDCTL_WATCH_RANGE_END";

/// Returns the key and the range end, as far as they are set, from `ETCDCTL_WATCH_KEY` and
/// `ETCDCTL_WATCH_RANGE_END`. These variables are an alternative to the arguments.
fn keys_of(environment: &BTreeMap<String, String>) -> Result<Vec<Vec<u8>>, String> {
    let variable = |name| environment.get(name).filter(|value| !value.is_empty());
    match (variable(KEY), variable(RANGE_END)) {
        (None, Some(end)) => {
            Err(format!("{KEY} is empty but got {RANGE_END}={}", quote(end.as_bytes())))
        }
        (key, end) => Ok([key, end].into_iter().flatten().map(|it| it.clone().into()).collect()),
    }
}

/// Returns the key and optional range end to watch. They must come either from the arguments or
/// from `environment`, not both. `words` is the raw command line, for detecting a trailing `--`.
fn keys(
    matches: &ArgMatches,
    words: &[OsString],
    environment: &[Vec<u8>],
) -> Result<Vec<Vec<u8>>, String> {
    let args = matches.arguments();
    if words.last().is_some_and(|word| word == "--") {
        return Err("bad number of arguments (found separator --, but no commands)".to_owned());
    }
    match (&args[..], environment) {
        ([], []) => Err("bad number of arguments".to_owned()),
        (_, []) => Ok(args),
        ([], _) => Ok(environment.to_vec()),
        _ => Err("bad number of arguments (found conflicting environment key)".to_owned()),
    }
}

/// Makes a watch from the keys and flags of a command line.
fn wanted(matches: &ArgMatches, mut args: Vec<Vec<u8>>) -> Result<Wanted, String> {
    let exec = matches.get_many::<OsString>("exec").unwrap_or_default().cloned().collect();
    let end = args.get(1).cloned();
    if end.is_some() && matches.flag("prefix") {
        return Err("`range_end` and `--prefix` are mutually exclusive".to_owned());
    }
    let key = args.remove(0);
    let (key, range_end) = range(key, end, matches.flag("prefix"), /* from_key */ false);
    let spec = WatchSpec {
        key: key.into(),
        range_end: range_end.into(),
        revision: matches.number("rev"),
        prev_kv: matches.flag("prev-kv"),
        progress_notify: matches.flag("progress-notify"),
    };
    Ok(Wanted { spec, exec })
}

pub async fn run(
    shell: &Shell,
    matches: &ArgMatches,
    args: &[OsString],
    environment: &BTreeMap<String, String>,
) -> Outcome<u8> {
    let environment_keys = keys_of(environment).map_err(Failure::bad_args)?;
    if matches.flag("interactive") {
        let is_for_one_watch = !matches.arguments().is_empty()
            || matches.contains_id("exec")
            || matches.flag("prefix")
            || matches.flag("prev-kv")
            || matches.number("rev") != 0;
        if is_for_one_watch {
            return Err(Failure::bad_args(
                "with --interactive, the keys, flags and command of a watch belong on its line",
            ));
        }
        return interactive(shell, &environment_keys, matches.flag("progress-notify")).await;
    }
    let keys = keys(matches, args, &environment_keys).map_err(Failure::bad_args)?;
    let wanted = wanted(matches, keys).map_err(Failure::bad_args)?;
    // Only interactive watches can request progress, so nothing is ever sent on this channel.
    let (_keep, progress) = broadcast::channel(1);
    let worker = shell.runtime.worker("exec");
    watch(&shell.client()?, wanted, &shell.style, progress, &worker).await?;
    Err(Failure::new(exit::INTERRUPTED, "watch is canceled by the server"))
}

/// Reads watches from stdin and runs them at the same time. A line without a key watches the key
/// from the environment. `progress_notify` applies to all of them.
async fn interactive(
    shell: &Shell,
    environment_keys: &[Vec<u8>],
    progress_notify: bool,
) -> Outcome<u8> {
    let client = shell.client()?;
    let (ask, _) = broadcast::channel(16);
    let mut lines = lines_of_stdin(&shell.runtime);
    while let Some(line) = lines.recv().await {
        let words: Vec<OsString> =
            words(trimmed(&line))?.into_iter().map(OsString::from_vec).collect();
        match words.first().map(|word| word.as_bytes()) {
            // NB: The progress request goes to all existing watches. A watch that is still being
            // created may miss it.
            Some(b"progress") if words.len() == 1 => drop(ask.send(())),
            Some(b"watch") => match wanted_by_line(&words, environment_keys)? {
                Ok(mut wanted) => {
                    wanted.spec.progress_notify |= progress_notify;
                    start(shell, &client, wanted, ask.subscribe());
                }
                Err(error) => {
                    let line = String::from_utf8_lossy(&line);
                    eprintln!("Invalid command {} ({error})", line.trim_end());
                }
            },
            _ => {
                let line = String::from_utf8_lossy(&line);
                eprintln!("Invalid command {} (only support watch and progress)", line.trim_end());
            }
        }
    }
    Err(Failure::new(exit::INVALID_INPUT, "error reading watch request line: EOF"))
}

/// Parses one `watch` line. As in etcdctl, most mistakes end the program (the outer error), but
/// some only skip the line (the inner error).
fn wanted_by_line(
    words: &[OsString],
    environment_keys: &[Vec<u8>],
) -> Outcome<Result<Wanted, String>> {
    if words.len() < 2 && environment_keys.is_empty() {
        return Ok(Err("command type or key is not provided".to_owned()));
    }
    let matches = definition().args_override_self(true).try_get_matches_from(words);
    let matches = matches.map_err(|error| Failure::bad_args(sentence(&error, words)))?;
    unused::check_arguments("watch", &matches.arguments(), words)?;
    let keys = keys(&matches, words, environment_keys).map_err(Failure::bad_args)?;
    Ok(wanted(&matches, keys))
}

/// Runs a watch in a background task, which exits the process if it fails.
fn start(shell: &Shell, client: &Client, wanted: Wanted, progress: broadcast::Receiver<()>) {
    let client = client.clone();
    let style = shell.style;
    let worker = shell.runtime.worker("exec");
    shell.runtime.spawn(Executor::Serve, "watch", async move {
        if let Err(failure) = watch(&client, wanted, &style, progress, &worker).await {
            eprintln!("Error: {}", failure.text);
            std::process::exit(failure.code.into());
        }
    });
}

/// Reads whole lines on a separate thread. The channel is closed at the end of the input.
fn lines_of_stdin(runtime: &Runtime) -> mpsc::Receiver<Vec<u8>> {
    let (tell, lines) = mpsc::channel(16);
    runtime.worker("stdin").run(move || {
        let mut stdin = std::io::stdin().lock();
        loop {
            let mut line = Vec::new();
            match stdin.read_until(b'\n', &mut line) {
                Ok(_) if line.ends_with(b"\n") => {}
                _ => return,
            }
            if tell.blocking_send(line).is_err() {
                return;
            }
        }
    });
    lines
}

/// Prints a watch's responses until the server cancels it. Each message on `progress` requests a
/// progress notification. `worker` runs the user's command for each event.
async fn watch(
    client: &Client,
    wanted: Wanted,
    style: &Style,
    mut progress: broadcast::Receiver<()>,
    worker: &Worker,
) -> Outcome {
    let mut watcher = client.watch(wanted.spec);
    loop {
        let response = tokio::select! {
            biased;
            Ok(()) = progress.recv() => {
                watcher.request_progress().await;
                continue;
            }
            response = watcher.next() => response,
        };
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                eprintln!("watch was canceled ({error})");
                return Ok(());
            }
        };
        if response.created && !response.canceled {
            continue;
        }
        if response.canceled {
            eprintln!("watch was canceled ({})", why_canceled(&response));
        } else if let Some(header) = &response.header
            && response.events.is_empty()
            && response.compact_revision == 0
        {
            print(format!("progress notify: {}\n", header.revision).as_bytes())?;
        }
        print(&render(&response, style)?)?;
        execute(&wanted.exec, &response, worker).await?;
        if response.canceled {
            return Ok(());
        }
    }
}

/// Returns the error message that etcd's client gives for a canceled watch.
fn why_canceled(response: &WatchResponse) -> String {
    if response.compact_revision != 0 {
        return "etcdserver: mvcc: required revision has been compacted".to_owned();
    }
    match response.cancel_reason.as_str() {
        "" => "etcdserver: mvcc: required revision is a future revision".to_owned(),
        reason if reason.starts_with("etcdserver: ") => reason.to_owned(),
        reason => format!("rpc error: code = FailedPrecondition desc = {reason}"),
    }
}

/// Runs the user's command `exec`, if any, once for each event in `response`. Exits the process if
/// the command fails.
async fn execute(exec: &[OsString], response: &WatchResponse, worker: &Worker) -> Outcome {
    let [program, args @ ..] = exec else { return Ok(()) };
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    for event in &response.events {
        let kv = event.kv.clone().unwrap_or_default();
        let mut child = std::process::Command::new(program);
        child
            .args(args)
            // NB: The type, key and value are quoted on purpose: the child sees the quotation
            // marks.
            .env("ETCD_WATCH_REVISION", revision.to_string())
            .env("ETCD_WATCH_EVENT_TYPE", quote(kind(event).as_bytes()))
            .env("ETCD_WATCH_KEY", quote(&kv.key))
            .env("ETCD_WATCH_VALUE", quote(&kv.value))
            .stdin(Stdio::null());
        let (tell, ended) = oneshot::channel();
        // Wait for the child on a worker thread, so that this thread can keep serving the
        // connection.
        worker.run(move || drop(tell.send(child.status())));
        let why = match ended.await {
            Ok(Ok(status)) if status.success() => continue,
            Ok(Ok(status)) => match status.code() {
                Some(code) => format!("exit status {code}"),
                None => status.to_string(),
            },
            Ok(Err(error)) => error.to_string(),
            Err(_) => "not run".to_owned(),
        };
        let words: Vec<String> = exec.iter().map(|word| quote(word.as_bytes())).collect();
        let text = format!("command [{}] error ({why})", words.join(" "));
        eprintln!("{text}");
        std::process::exit(exit::ERROR.into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str, variables: &[(&str, &str)]) -> Result<(Vec<u8>, Vec<u8>, usize), String> {
        let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let matches = definition().try_get_matches_from(&words).expect("it parses");
        let pair = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        let environment = keys_of(&variables.iter().map(pair).collect())?;
        let it = wanted(&matches, keys(&matches, &words, &environment)?)?;
        Ok((it.spec.key.to_vec(), it.spec.range_end.to_vec(), it.exec.len()))
    }

    #[test]
    fn a_line_without_a_key_watches_the_key_of_the_environment() {
        let read = |line: &str, keys: &[&[u8]]| {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let keys: Vec<_> = keys.iter().map(|key| key.to_vec()).collect();
            match wanted_by_line(&words, &keys) {
                Ok(Ok(it)) => Ok((it.spec.key.to_vec(), it.spec.range_end.to_vec())),
                Ok(Err(skipped)) => Err((0, skipped)),
                Err(failure) => Err((failure.code, failure.text)),
            }
        };
        assert_eq!(read("watch --rev 1", &[b"k", b"z"]), Ok((b"k".to_vec(), b"z".to_vec())));
        assert_eq!(read("watch", &[b"k"]), Ok((b"k".to_vec(), Vec::new())));
        assert_eq!(read("watch a", &[]), Ok((b"a".to_vec(), Vec::new())));
        let end = |text: &str| Err((exit::BAD_ARGS, text.to_owned()));
        let skip = |text: &str| Err((0, text.to_owned()));
        assert_eq!(
            read("watch a", &[b"k"]),
            end("bad number of arguments (found conflicting environment key)")
        );
        assert_eq!(read("watch --rev 1", &[]), end("bad number of arguments"));
        assert_eq!(read("watch --nope a", &[]), end("unknown flag: --nope"));
        assert_eq!(read("watch", &[]), skip("command type or key is not provided"));
        assert_eq!(
            read("watch a b --prefix", &[]),
            skip("`range_end` and `--prefix` are mutually exclusive")
        );
    }

    #[test]
    fn key_range_and_command_come_from_where_they_may() {
        let end = |text: &str| text.as_bytes().to_vec();
        assert_eq!(read("watch a b", &[]), Ok((end("a"), end("b"), 0)));
        assert_eq!(read("watch a --prefix -- echo x", &[]), Ok((end("a"), end("b"), 2)));
        assert_eq!(
            read("watch -- echo", &[(KEY, "k"), (RANGE_END, "z")]),
            Ok((end("k"), end("z"), 1))
        );
        let cases: [(&str, &[_], &str); 5] = [
            ("watch", &[], "bad number of arguments"),
            ("watch a --", &[], "bad number of arguments (found separator --, but no commands)"),
            (
                "watch a",
                &[(KEY, "k")],
                "bad number of arguments (found conflicting environment key)",
            ),
            (
                "watch a",
                &[(RANGE_END, "z")],
                "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END=\"z\"",
            ),
            ("watch a b --prefix", &[], "`range_end` and `--prefix` are mutually exclusive"),
        ];
        for (line, variables, text) in cases {
            assert_eq!(read(line, variables), Err(text.to_owned()), "{line}");
        }
    }
}
