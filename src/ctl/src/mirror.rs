//! `make-mirror`: copies keys to another cluster, and then every change.
//!
//! The mirror writes one thing after the other, and each revision of the source in transactions of
//! its own. The destination therefore goes through the same states as the source, only later. It
//! keeps leases and revisions of its own.
//!
//! When a connection breaks or one of the clusters has no leader, the mirror waits and resumes. It
//! retries a write that got no response, which is safe because its writes are idempotent. etcdctl
//! exits in these cases.
//!
//! The source may compact a revision that the mirror still needs. Then the mirror copies all keys
//! again, at a newer revision. It remembers which keys it has written, so it can delete those that
//! the source has deleted meanwhile. It never deletes keys that the destination has from elsewhere.
//! With `--rev`, it ends instead, as etcdctl does, because a copy would contain older keys.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::{ArgMatches, Command};
use mainstay_client::{Client, Credentials, Error, Rejection, WatchSpec};
use mainstay_proto::etcdserverpb::request_op::Request;
use mainstay_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use mainstay_proto::mvccpb::event::EventType;
use mainstay_proto::mvccpb::{Event, KeyValue};
use mainstay_runtime::Executor;
use mainstay_shell::cli::{Args, arguments, command, integer, switch, text};
use mainstay_shell::failure::{Failure, Outcome, exit};
use mainstay_shell::words::prefix_range;
use mainstay_shell::{Security, Shell, print, prompt};
use tonic::Code;

/// The error of a request for a revision that was compacted.
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// How often the number of written keys is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// The number of keys that are read at a time.
const PAGE_KEYS: i64 = 1000;

const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub fn definition() -> Command {
    command("make-mirror", "Makes a mirror at the destination etcd cluster")
        .arg(arguments("destination"))
        .arg(text("prefix", "copy only the keys with this prefix"))
        .arg(integer("rev", "copy only the changes from this revision on").default_value("0"))
        .arg(integer("max-txn-ops", "the most operations in a transaction").default_value("128"))
        .arg(text("dest-prefix", "the prefix at the destination, in place of --prefix"))
        .arg(switch("no-dest-prefix", "leave the prefix out at the destination"))
        .arg(text("dest-cert", "the certificate for the destination"))
        .arg(text("dest-key", "the key of that certificate"))
        .arg(text("dest-cacert", "the CAs that the destination's certificate must come from"))
        .arg(
            switch(
                "dest-insecure-transport",
                "no TLS unless the endpoint or a certificate asks for it",
            )
            .default_value("true"),
        )
        .arg(text("dest-user", "username[:password] at the destination"))
        .arg(text("dest-password", "the password at the destination"))
}

pub async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let [destination] = &matches.arguments()[..] else {
        return Err(Failure::bad_args("make-mirror takes one destination argument"));
    };
    let other = matches.string("dest-prefix");
    if matches.flag("no-dest-prefix") && !other.is_empty() {
        return Err(Failure::bad_args(
            "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
        ));
    }
    let prefix = matches.string("prefix");
    let keeps_prefix = other.is_empty() && !matches.flag("no-dest-prefix");
    let mirror = Mirror {
        to: connect(shell, matches, &mainstay_shell::words::lossy(destination))?,
        from: shell.client()?,
        prefix: prefix.to_owned(),
        dest_prefix: if keeps_prefix { prefix } else { other }.to_owned(),
        ops_max: usize::try_from(matches.number("max-txn-ops")).unwrap_or(1).max(1),
        written: Arc::default(),
    };
    report_regularly(shell, mirror.written.clone());

    let mut keys = Keys::new();
    // As in etcdctl, `--rev=1` is the same as no `--rev`: the mirror starts with a full copy.
    let first = matches.number("rev");
    if first > 1 {
        return mirror.follow(first, &mut keys).await;
    }
    loop {
        let result = match mirror.copy(&mut keys).await {
            Ok(revision) => mirror.follow(revision + 1, &mut keys).await,
            Err(failure) => Err(failure),
        };
        match result {
            Err(failure) if failure.is_compacted() => eprintln!(
                "The source has compacted a revision that the mirror still needed. All keys are \
                 copied again."
            ),
            result => return result,
        }
    }
}

/// Spawns a task that prints `written` every `REPORT_INTERVAL`.
fn report_regularly(shell: &Shell, written: Arc<AtomicU64>) {
    let runtime = shell.runtime.clone();
    drop(shell.runtime.spawn(Executor::Serve, "report", async move {
        loop {
            runtime.sleep(REPORT_INTERVAL).await;
            // Keep mirroring even if stdout is closed.
            let _ = print(format!("{}\n", written.load(Ordering::Relaxed)).as_bytes());
        }
    }));
}

/// Makes the client for the destination.
fn connect(shell: &Shell, matches: &ArgMatches, endpoint: &str) -> Outcome<Client> {
    let user = matches.string("dest-user");
    let password = matches.string("dest-password");
    let (user, password) = if user.is_empty() || !password.is_empty() {
        (user, password.to_owned())
    } else if let Some((user, password)) = user.split_once(':') {
        (user, password.to_owned())
    } else {
        (user, prompt::password("Destination Password: ")?)
    };
    let credentials = if user.is_empty() || password.is_empty() {
        Credentials::None
    } else {
        Credentials::Password { user: user.to_owned(), password }
    };

    let file = |name| Some(matches.string(name)).filter(|path| !path.is_empty()).map(Into::into);
    let security = Security {
        cert: file("dest-cert"),
        key: file("dest-key"),
        cacert: file("dest-cacert"),
        insecure_transport: matches.flag("dest-insecure-transport"),
        insecure_skip_tls_verify: false,
        domain: None,
    };
    shell.connect(vec![endpoint.to_owned()], credentials, security)
}

/// The keys that the mirror has written to the destination and not yet deleted. They are stored
/// with the source's prefix. A repeated copy uses them to find the keys that the source has
/// deleted.
type Keys = BTreeSet<Vec<u8>>;

/// A mirror of all keys with a prefix.
struct Mirror {
    from: Client,
    to: Client,
    prefix: String,
    dest_prefix: String,
    ops_max: usize,
    /// The number of keys that were written or deleted at the destination.
    written: Arc<AtomicU64>,
}

impl Mirror {
    /// Maps a source key to its destination key by replacing the prefix.
    fn dest_key(&self, key: &[u8]) -> Bytes {
        let rest = key.get(self.prefix.len()..).unwrap_or_default();
        [self.dest_prefix.as_bytes(), rest].concat().into()
    }

    /// Copies all keys at the source's current revision, and returns that revision. `keys` tracks
    /// what has been mirrored. Any of them that the source no longer has are deleted at the
    /// destination.
    async fn copy(&self, keys: &mut Keys) -> Outcome<i64> {
        let (mut key, range_end) = prefix_range(&self.prefix);
        let mut revision = 0;
        loop {
            let page = RangeRequest {
                key: key.clone(),
                range_end: range_end.clone(),
                limit: PAGE_KEYS,
                revision,
                ..RangeRequest::default()
            };
            let page = self.repeated(|| self.from.range(page.clone(), None)).await?;
            if revision == 0 {
                revision = page.header.map_or(0, |header| header.revision);
            }

            let gone = missing(keys, &key, &page.kvs, page.more);
            for gone in gone.chunks(self.ops_max) {
                self.write(gone.iter().map(|key| self.delete(key)).collect()).await?;
                for key in gone {
                    keys.remove(key);
                }
            }
            for kv in &page.kvs {
                self.write(vec![self.put(&kv.key, &kv.value)]).await?;
                keys.insert(kv.key.to_vec());
            }
            match page.kvs.last() {
                Some(last) if page.more => key = [&last.key[..], &[0]].concat().into(),
                _ => return Ok(revision),
            }
        }
    }

    /// Watches the source from `revision` on, and applies each change to the destination and to
    /// `keys`. Returns only on an error.
    async fn follow(&self, revision: i64, keys: &mut Keys) -> Outcome {
        let (key, range_end) = prefix_range(&self.prefix);
        // Progress notifications let the watch resume at a recent revision after a reconnect, so it
        // rarely runs into a compaction.
        let progress_notify = true;
        let spec = WatchSpec { key, range_end, revision, progress_notify, ..WatchSpec::default() };
        let mut watcher = self.from.watch(spec);
        loop {
            let response = match watcher.next().await {
                Ok(response) => response,
                Err(error) if is_temporary(&error) => {
                    self.from.runtime().sleep(RETRY_PAUSE).await;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            if response.compact_revision != 0 {
                return Err(Failure::compacted(COMPACTED));
            }
            if response.canceled {
                return Err(Failure::new(exit::ERROR, response.cancel_reason));
            }
            for batch in batches(&response.events, self.ops_max) {
                self.write(batch.iter().map(|event| self.op(event)).collect()).await?;
                for event in batch {
                    let key = event.kv.as_ref().map(|kv| kv.key.to_vec()).unwrap_or_default();
                    if is_put(event) {
                        keys.insert(key);
                    } else {
                        keys.remove(&key);
                    }
                }
            }
        }
    }

    fn put(&self, key: &[u8], value: &Bytes) -> Request {
        let key = self.dest_key(key);
        let value = value.clone();
        Request::RequestPut(PutRequest { key, value, ..PutRequest::default() })
    }

    fn op(&self, event: &Event) -> Request {
        let kv = event.kv.clone().unwrap_or_default();
        if is_put(event) { self.put(&kv.key, &kv.value) } else { self.delete(&kv.key) }
    }

    fn delete(&self, key: &[u8]) -> Request {
        let key = self.dest_key(key);
        Request::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() })
    }

    async fn write(&self, ops: Vec<Request>) -> Outcome {
        let count = ops.len() as u64;
        let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
        let txn = TxnRequest { success, ..TxnRequest::default() };
        self.repeated(|| self.to.txn(txn.clone(), None)).await?;
        self.written.fetch_add(count, Ordering::Relaxed);
        Ok(())
    }

    /// Repeats a request until there is a response or a permanent error.
    async fn repeated<T, F>(&self, request: impl Fn() -> F) -> Outcome<T>
    where
        F: Future<Output = Result<T, Error>>,
    {
        loop {
            match request().await {
                Err(error) if is_temporary(&error) => self.to.runtime().sleep(RETRY_PAUSE).await,
                result => return Ok(result?),
            }
        }
    }
}

fn is_put(event: &Event) -> bool {
    event.r#type == i32::from(EventType::Put)
}

/// Returns the mirrored `keys` that fall into the range of `page` but are not in it, because the
/// source has deleted them. The range begins at `first`. It ends at the page's last key if there
/// are `more` pages, and is unbounded otherwise.
fn missing(keys: &Keys, first: &[u8], page: &[KeyValue], more: bool) -> Vec<Vec<u8>> {
    let last = if more { page.last().map(|kv| &kv.key[..]) } else { None };
    let covered = keys.range(first.to_vec()..);
    let covered = covered.take_while(|key| last.is_none_or(|last| &key[..] <= last));
    let is_missing = |key: &&Vec<u8>| page.binary_search_by(|kv| kv.key[..].cmp(key)).is_err();
    covered.filter(is_missing).cloned().collect()
}

/// Tells whether an error is transient, so that the request is worth retrying. A cluster without a
/// leader returns `Unavailable` or `DeadlineExceeded`, and an overloaded one "too many requests".
fn is_temporary(error: &Error) -> bool {
    matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded)
        || error.rejection() == Some(Rejection::TooManyRequests)
}

/// Splits events into batches, one for each transaction. A batch has at most `ops_max` events, all
/// of the same revision and with distinct keys.
fn batches(events: &[Event], ops_max: usize) -> Vec<&[Event]> {
    let mut batches = Vec::new();
    let mut begin = 0;
    let mut revision = 0;
    let mut keys = BTreeSet::new();
    for (at, event) in events.iter().enumerate() {
        let Some(kv) = &event.kv else { continue };
        if kv.mod_revision != revision || at - begin == ops_max || keys.contains(&kv.key) {
            batches.push(&events[begin..at]);
            begin = at;
            revision = kv.mod_revision;
            keys.clear();
        }
        keys.insert(&kv.key);
    }
    batches.push(&events[begin..]);
    batches.retain(|batch| !batch.is_empty());
    batches
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn the_mirror_waits_for_a_leader_and_ends_when_space_is_exceeded() {
        let is_temporary = |code, text: &str| is_temporary(&Error::Status(Status::new(code, text)));
        assert!(is_temporary(Code::Unavailable, "etcdserver: no leader"));
        assert!(is_temporary(Code::DeadlineExceeded, "context deadline exceeded"));
        assert!(is_temporary(Code::Unknown, "etcdserver: too many requests"));
        let full = "etcdserver: mvcc: database space exceeded";
        assert!(!is_temporary(Code::ResourceExhausted, full));
    }

    #[test]
    fn a_second_copy_finds_the_keys_that_were_deleted() {
        let keys: Keys = ["a", "b", "c", "d", "e"].map(|key| key.as_bytes().to_vec()).into();
        let missing = |first: &str, page: &[&'static str], more| {
            let kv = |key: &&'static str| KeyValue { key: (*key).into(), ..Default::default() };
            let page: Vec<KeyValue> = page.iter().map(kv).collect();
            String::from_utf8(missing(&keys, first.as_bytes(), &page, more).concat()).expect("text")
        };
        assert_eq!(missing("\0", &["b", "bb", "c"], true), "a");
        assert_eq!(missing("c\0", &["cc", "d"], false), "e");
        assert_eq!(missing("c\0", &[], false), "de");
        assert_eq!(missing("a", &["a", "b", "c", "d", "e"], false), "");
    }

    #[test]
    fn a_transaction_has_one_revision_and_no_key_twice() {
        let lengths = |events: &[(i64, &'static str)], ops_max| {
            let event = |(mod_revision, key): &(i64, &'static str)| {
                let kv = KeyValue {
                    key: (*key).into(),
                    mod_revision: *mod_revision,
                    ..Default::default()
                };
                Event { kv: Some(kv), ..Default::default() }
            };
            let events: Vec<Event> = events.iter().map(event).collect();
            batches(&events, ops_max).iter().map(|batch| batch.len()).collect::<Vec<_>>()
        };
        assert!(lengths(&[], 5).is_empty());
        let events = [(3, "a"), (3, "b"), (3, "c"), (4, "a"), (5, "a"), (5, "a"), (5, "b")];
        assert_eq!(lengths(&events, 5), [3, 1, 1, 2]);
        assert_eq!(lengths(&events, 2), [2, 1, 1, 1, 2]);
        assert_eq!(lengths(&events, 1), [1; 7]);
    }
}
