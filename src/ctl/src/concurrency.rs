//! `lock` and `elect`: wait for a lock or for the leadership of an election, and keep it until a
//! signal comes.

use std::ffi::{OsStr, OsString};
use std::future::Future;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};

use bytes::Bytes;
use clap::{ArgMatches, Command};
use mainstay_client::{Client, WatchSpec};
use mainstay_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, RangeResponse};
use mainstay_proto::mvccpb::event::EventType;
use mainstay_runtime::Executor;
use mainstay_shell::Shell;
use mainstay_shell::cli::{Args, arguments, command, integer, switch};
use mainstay_shell::failure::{Failure, Outcome, exit};
use mainstay_shell::text::quote;
use tokio::sync::oneshot;

/// The TTL of the session's lease for `elect`, and for `lock` if `--ttl` is not positive.
const TTL_SECONDS: i64 = 60;

pub fn lock() -> Command {
    command("lock", "Acquires a named lock")
        .arg(arguments("lockname [exec-command arg1 arg2 …]"))
        .arg(integer("ttl", "timeout for session").default_value("10"))
}

pub fn elect() -> Command {
    command("elect", "Observes and participates in leader election")
        .arg(arguments("election-name [proposal]"))
        .arg(switch("listen", "observation mode").short('l'))
}

/// The lease of a candidate for a lock or an election. It is renewed as long as this value exists.
struct Session {
    client: Client,
    lease: i64,
    /// Closes when the lease has ended or cannot be renewed.
    ended: oneshot::Receiver<()>,
}

impl Session {
    /// Grants a lease, and spawns a task that keeps it alive until the session is dropped.
    async fn start(shell: &Shell, ttl: i64) -> Outcome<Self> {
        let client = shell.client()?;
        let ttl = if ttl > 0 { ttl } else { TTL_SECONDS };
        let granted = client.lease_grant(LeaseGrantRequest { ttl, id: 0 }, None).await?;
        let lease = granted.id;
        let mut beats = client.keep_alive(granted.id);
        beats.confirm(granted.ttl);
        let (mut tell, ended) = oneshot::channel();
        shell.runtime.spawn(Executor::Serve, "keep alive", async move {
            let renew =
                async { while beats.next().await.is_ok_and(|response| response.ttl > 0) {} };
            tokio::select! {
                biased;
                () = tell.closed() => {}
                () = renew => {}
            }
        });
        Ok(Self { client, lease, ended })
    }

    /// Ends the lease, and so deletes the candidate's key.
    async fn end(&self, shell: &Shell) -> Outcome {
        let revoke = LeaseRevokeRequest { id: self.lease };
        self.client.lease_revoke(revoke, shell.limit()).await?;
        Ok(())
    }

    /// Queues up for the lock or election `name`, and waits until this candidate owns it. Returns
    /// the candidate's key, or an empty response if the lease ends first. A signal cancels the wait
    /// and revokes the lease.
    async fn own(
        &mut self,
        shell: &Shell,
        name: &[u8],
        value: Bytes,
        signal: &mut (impl Future + Unpin),
    ) -> Outcome<RangeResponse> {
        let client = self.client.clone();
        let lease = self.lease;
        let owned = async {
            let candidate = client.queue_up(name, lease, value).await?;
            client.first_in_queue(&candidate).await
        };
        tokio::select! {
            biased;
            _ = signal => {
                self.end(shell).await?;
                Err(Failure::new(exit::ERROR, "context canceled"))
            }
            _ = &mut self.ended => Ok(RangeResponse::default()),
            owned = owned => match owned {
                Ok(own) => Ok(own),
                Err(error) => {
                    // Report the original error, even if revoking the lease fails too.
                    let _ = self.end(shell).await;
                    Err(error.into())
                }
            },
        }
    }

    /// Holds the lock or the leadership until a signal arrives, and then releases it. If the lease
    /// ends first, fails with the message `lost`.
    async fn hold(
        mut self,
        shell: &Shell,
        signal: &mut (impl Future + Unpin),
        lost: &str,
    ) -> Outcome {
        tokio::select! {
            biased;
            _ = signal => self.end(shell).await,
            _ = &mut self.ended => Err(Failure::new(exit::ERROR, lost)),
        }
    }
}

pub async fn run_lock(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let args = matches.arguments();
    let [name, exec @ ..] = args.as_slice() else {
        let text = "lock takes a lock name argument and an optional command to execute";
        return Err(Failure::bad_args(text));
    };
    let mut signal = shell.signal()?;
    let mut session = Session::start(shell, matches.number("ttl")).await?;
    let own = session.own(shell, name, Bytes::new(), &mut signal).await?;
    let Some(kv) = own.kvs.first() else {
        return Err(Failure::new(exit::ERROR, "mutex: session is expired"));
    };
    if exec.is_empty() {
        shell.print(&own)?;
        return session.hold(shell, &mut signal, "session expired").await;
    }
    let revision = own.header.as_ref().map_or(0, |header| header.revision);
    let mut command = std::pin::pin!(execute(shell, exec, &kv.key, revision));
    let ran = tokio::select! {
        biased;
        ran = &mut command => ran,
        _ = &mut session.ended => {
            eprintln!("Warning: the lock's lease cannot be renewed, but the command still runs");
            command.await
        }
    };
    let ended = session.end(shell).await;
    ran.and(ended)
}

/// Runs a child process while the lock is held. This program ignores stop signals meanwhile, so the
/// child decides when the lock is released.
async fn execute(shell: &Shell, exec: &[Vec<u8>], key: &[u8], revision: i64) -> Outcome {
    let words: Vec<OsString> = exec.iter().cloned().map(OsString::from_vec).collect();
    let mut child = std::process::Command::new(&words[0]);
    child
        .args(&words[1..])
        .env("ETCD_LOCK_KEY", OsStr::from_bytes(key))
        .env("ETCD_LOCK_REV", revision.to_string())
        .stdin(Stdio::null());
    let (tell, ended) = oneshot::channel();
    shell.runtime.worker("exec").run(move || drop(tell.send(child.status())));
    match ended.await {
        Ok(Ok(status)) => outcome_of(status),
        Ok(Err(error))
            if error.kind() == std::io::ErrorKind::NotFound && !exec[0].contains(&b'/') =>
        {
            let text = format!("exec: {}: executable file not found in $PATH", quote(&exec[0]));
            Err(Failure::new(exit::ERROR, text))
        }
        Ok(Err(error)) => {
            let text = format!("fork/exec {}: {error}", words[0].display());
            Err(Failure::new(exit::ERROR, text))
        }
        Err(_) => Err(Failure::new(exit::ERROR, "the command did not run")),
    }
}

/// Converts a child's exit status into an outcome with the same exit code, or 255 after a signal.
fn outcome_of(status: ExitStatus) -> Outcome {
    match (status.code(), status.signal()) {
        (Some(0), _) => Ok(()),
        (Some(code), _) => {
            let text = format!("exit status {code}");
            Err(Failure::new(u8::try_from(code).unwrap_or(u8::MAX), text))
        }
        (None, signal) => {
            let text = format!("signal: {}", signal.unwrap_or_default());
            Err(Failure::new(u8::MAX, text))
        }
    }
}

pub async fn run_elect(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let args = matches.arguments();
    let reject = |text| Err(Failure::bad_args(text));
    match (args.as_slice(), matches.flag("listen")) {
        ([name], true) => observe(shell, name).await,
        ([_], false) => reject("no proposal argument but -l not set"),
        ([_, _], true) => reject("proposal given but -l is set"),
        ([name, proposal], false) => campaign(shell, name, proposal).await,
        _ => reject("elect takes one election name argument and an optional proposal argument"),
    }
}

async fn campaign(shell: &Shell, name: &[u8], proposal: &[u8]) -> Outcome {
    let mut signal = shell.signal()?;
    let mut session = Session::start(shell, TTL_SECONDS).await?;
    let proposal = Bytes::copy_from_slice(proposal);
    let own = session.own(shell, name, proposal, &mut signal).await?;
    if own.kvs.is_empty() {
        return Err(Failure::new(exit::ERROR, "elect: session expired"));
    }
    shell.print(&own)?;
    session.hold(shell, &mut signal, "elect: session expired").await
}

/// Prints each leader and each of its proposals until a signal comes.
async fn observe(shell: &Shell, name: &[u8]) -> Outcome {
    let signal = shell.signal()?;
    let client = shell.client()?;
    tokio::select! {
        biased;
        _ = signal => Ok(()),
        Err(failure) = follow(shell, &client, name) => Err(failure),
    }
}

/// Prints the election's leader and watches its key for new proposals, starting over when the key
/// is deleted. While there is no leader, it watches the election's prefix for a candidate.
async fn follow(shell: &Shell, client: &Client, name: &[u8]) -> Outcome<std::convert::Infallible> {
    loop {
        let found = client.leader(name).await?;
        let revision = found.header.as_ref().map_or(0, |header| header.revision + 1);
        if let Some(leader) = found.kvs.first() {
            let key = leader.key.clone();
            shell.print(&RangeResponse { count: 0, more: false, ..found })?;
            print_proposals(shell, client, key, revision).await?;
        } else {
            wait_for_candidate(client, name, revision).await?;
        }
    }
}

/// Prints the leader's proposals from `revision` on, until its `key` is deleted or the watch is
/// cancelled.
async fn print_proposals(shell: &Shell, client: &Client, key: Bytes, revision: i64) -> Outcome {
    let mut watcher = client.watch(WatchSpec { key, revision, ..WatchSpec::default() });
    loop {
        let changes = watcher.next().await?;
        for event in changes.events {
            if event.r#type == i32::from(EventType::Delete) {
                return Ok(());
            }
            let kvs = event.kv.into_iter().collect();
            shell.print(&RangeResponse {
                header: changes.header,
                kvs,
                ..RangeResponse::default()
            })?;
        }
        if changes.canceled {
            return Ok(());
        }
    }
}

/// Waits until a key of the election `name` changes at or after `revision`, or the watch is
/// cancelled.
async fn wait_for_candidate(client: &Client, name: &[u8], revision: i64) -> Outcome {
    let key = [name, b"/"].concat();
    let range_end = mainstay_shell::words::prefix_end(&key).into();
    let spec = WatchSpec { key: key.into(), range_end, revision, ..WatchSpec::default() };
    let mut watcher = client.watch(spec);
    loop {
        let changes = watcher.next().await?;
        if !changes.events.is_empty() || changes.canceled {
            return Ok(());
        }
    }
}
