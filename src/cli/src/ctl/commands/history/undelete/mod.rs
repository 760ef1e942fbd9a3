//! `undelete`: puts deleted keys back, with their values and leases.
//!
//! Each write does nothing if its key has changed since the command looked at it. So the command overwrites nothing unless the user
//! asks for that, and it can be repeated after an interruption.
//!
//! Controllers delete an object of Kubernetes again if it comes back in the wrong version or order. `objects.rs` handles those.

mod objects;
mod plan;

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use clap::{ArgMatches, Command};
use mainstay_archive::{Change, RestorePoint};
use mainstay_client::Client;
use mainstay_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use mainstay_proto::etcdserverpb::request_op::Request;
use mainstay_proto::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_store::command::KeyRange;
use tonic::Code;

use super::source::{Selection, Source};
use super::{namespace, shown, with_restore_point};
use crate::ctl::archives::{self, restore_point_of};
use crate::ctl::cli::{Args, arguments, command, switch};
use crate::ctl::failure::{Failure, Outcome, failed};
use crate::ctl::kubernetes::{Content, ObjectKey, decode};
use crate::ctl::{Shell, print};

pub(in crate::ctl) fn definition() -> Command {
    with_restore_point(command(
        "undelete",
        "Puts back the keys of the last deletion, or with --at, all missing keys of that time",
    ))
    .arg(arguments("key"))
    .arg(switch("prefix", "put back keys with this prefix"))
    .arg(namespace().help("put back this namespace of Kubernetes with its objects"))
    .arg(switch("overwrite", "also give existing keys their old values"))
    .arg(switch(
        "without-lease",
        "put the keys back without their leases, so that they never expire",
    ))
    .arg(switch("dry-run", "only list the keys"))
    .arg(switch("yes", "put back objects of Kubernetes without asking"))
    .arg(switch(
        "raw",
        "treat objects of Kubernetes like any other value; controllers may delete them again",
    ))
}

/// One run of the command.
struct Job<'a> {
    shell: &'a Shell,
    matches: &'a ArgMatches,
    /// The cluster that gets the keys.
    client: Client,
    /// The origin of the old values.
    source: Source,
    selection: Selection,
}

pub(in crate::ctl) async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let (selection, point, client) =
        (Selection::of_key(matches)?, restore_point_of(shell, matches, "at")?, shell.client()?);
    if matches.flag("raw") && selection.namespace.is_some() {
        return Err(Failure::bad_args("use either --raw or --namespace"));
    }
    let job =
        Job { shell, matches, client, source: Source::open(shell, matches).await?, selection };
    job.check_archive(point).await?;
    let point = match &job.selection.namespace {
        Some(namespace) => Some(job.before_deletion_of(namespace, point).await?),
        None => point,
    };
    let (revision, mut old) = match point {
        Some(point) => {
            let found = job.source.keys(shell, &job.selection, point).await?;
            (found.header.unwrap_or_default().revision, found.kvs)
        }
        None => job.last_deleted().await?,
    };
    if old.is_empty() {
        return Err(failed("no such key existed at that point in time"));
    }
    if matches.flag("without-lease") {
        old.iter_mut().for_each(|kv| kv.lease = 0);
    }
    if !matches.flag("raw") && old.iter().any(is_object) {
        return job.put_objects_back(old, revision, point.is_none()).await;
    }
    let present = job.present().await?;
    let (mut existing, mut left_out) = (0, 0);
    for kv in old {
        let now = find(&present, &kv.key);
        if now.is_some_and(|now| !matches.flag("overwrite") || now.value == kv.value) {
            existing += 1;
            continue;
        }
        let name = format!("{} from revision {}", shown(&kv.key), kv.mod_revision);
        if matches.flag("dry-run") {
            print(format!("would put back {name}\n").as_bytes())?;
        } else if let [Err(reason)] =
            job.put(&[(&kv, now.map_or(0, |now| now.mod_revision))]).await?[..]
        {
            left_out += 1;
            eprintln!("left out {name}: {reason}");
        } else {
            print(format!("put back {name}\n").as_bytes())?;
        }
    }
    if existing > 0 {
        eprintln!("Keys that exist and stay as they are: {existing}");
    }
    if left_out > 0 { Err(failed(format!("keys that were left out: {left_out}"))) } else { Ok(()) }
}

/// Tells whether an API server has stored a key. Other programs store manifests, which have no UID.
fn is_object(kv: &KeyValue) -> bool {
    ObjectKey::parse(&kv.key).is_some()
        && match decode(&kv.value) {
            Content::Object(object) => !object.uid().is_empty(),
            content => !matches!(content, Content::Other),
        }
}

/// Looks up a key in an ordered list.
fn find<'a>(kvs: &'a [KeyValue], key: &[u8]) -> Option<&'a KeyValue> {
    kvs.binary_search_by_key(&key, |it| &it.key).ok().map(|at| &kvs[at])
}

impl Job<'_> {
    /// Fails if the command has to search for a deletion in an archive that is not up to date.
    async fn check_archive(&self, point: Option<RestorePoint>) -> Outcome {
        let Source::Archive(archive) = &self.source else { return Ok(()) };
        let cluster =
            archives::present(self.shell, &self.client, self.selection.range.to_wire().0).await?;
        let is_own = archive.cluster_id() == Some(cluster.cluster_id);
        if point.is_none()
            && !(is_own
                && archives::wait_for(
                    self.shell,
                    archive,
                    RestorePoint::Revision(cluster.revision),
                )
                .await?)
        {
            return Err(failed(
                "the archive lacks this cluster's latest changes, so it may not know the last deletion: name a point in time with --at",
            ));
        } else if !is_own {
            eprintln!("Note: the archive is that of another cluster");
        }
        Ok(())
    }

    /// Returns the selected keys that the cluster has now.
    async fn present(&self) -> Outcome<Vec<KeyValue>> {
        Ok(Source::Server(self.client.clone())
            .keys(self.shell, &self.selection, RestorePoint::Latest)
            .await?
            .kvs)
    }

    /// Returns the revision before the last deletion of selected keys, and the keys that this deletion has removed.
    async fn last_deleted(&self) -> Outcome<(i64, Vec<KeyValue>)> {
        if matches!(self.selection.range, KeyRange::One(_))
            && !self.matches.flag("raw")
            && let [kv] = &self.present().await?[..]
            && decode(&kv.value).is_terminating()
        {
            // Kubernetes has begun a deletion, and waits for finalizers.
            return Ok((kv.mod_revision, vec![kv.clone()]));
        }
        let mut deletions = Vec::new();
        let note = |change: Change, _: &KeyValue| {
            deletions.extend((change.version == 0).then_some(change))
        };
        let gaps = self.source.changes(self.shell, &self.selection, None, false, note).await?;
        let revision = deletions
            .last()
            .ok_or_else(|| self.not_found("no recent deletion was found", &gaps))?
            .revision;
        self.warn_of(&gaps);
        let last = deletions.split_off(deletions.partition_point(|it| it.revision < revision));
        let keys: BTreeSet<_> = last.into_iter().map(|it| it.key).collect();
        if deletions.iter().any(|it| !keys.contains(&it.key)) {
            eprintln!(
                "Note: earlier deletions have removed other keys here. `history --prefix` lists them, and --at puts them back too"
            );
        }
        let before = self
            .source
            .keys(self.shell, &self.selection, RestorePoint::Revision(revision - 1))
            .await?;
        Ok((revision - 1, before.kvs.into_iter().filter(|kv| keys.contains(&kv.key[..])).collect()))
    }

    /// Prints the gaps in an archive, which may hide a later deletion. A server only lacks older history.
    fn warn_of(&self, gaps: &[String]) {
        if let Source::Archive(_) = self.source {
            gaps.iter().for_each(|gap| eprintln!("Note: {gap}"));
        }
    }

    /// Makes the error for a search that has found nothing. `gaps` are the parts of the history that it has not seen.
    fn not_found(&self, what: &str, gaps: &[String]) -> Failure {
        let notes: String = gaps.iter().map(|gap| format!("\nNote: {gap}")).collect();
        failed(format!("{what}. Name a point in time with --at{notes}"))
    }

    /// Writes keys, each only if it still has the given revision. A missing key has the revision 0. The keys are written in one
    /// transaction if that succeeds, or else one by one.
    ///
    /// Returns the new revision of each key, or the reason why it was not written.
    async fn put(&self, puts: &[(&KeyValue, i64)]) -> Outcome<Vec<Result<i64, &'static str>>> {
        let (mut batches, mut results) = (VecDeque::from([puts]), Vec::new());
        while let Some(batch) = batches.pop_front() {
            match self.client.txn(put_if(batch), self.shell.limit()).await {
                Ok(response) if response.succeeded => {
                    results
                        .extend(vec![Ok(response.header.unwrap_or_default().revision); batch.len()])
                }
                Ok(_) if batch.len() == 1 => results.push(Err("somebody has written it meanwhile")),
                Err(error) if batch.len() == 1 && error.code() == Code::NotFound => {
                    results.push(Err("its lease has ended; see --without-lease"))
                }
                // A server may have lower limits for transactions.
                Err(error)
                    if batch.len() == 1
                        || ![Code::NotFound, Code::InvalidArgument].contains(&error.code()) =>
                {
                    return Err(error.into());
                }
                _ => batches.extend(batch.chunks(1)),
            }
        }
        Ok(results)
    }
}

fn unchanged(key: &Bytes, mod_revision: i64) -> Compare {
    Compare {
        key: key.clone(),
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Compare::default()
    }
}

fn put_if(puts: &[(&KeyValue, i64)]) -> TxnRequest {
    let each = puts.iter().map(|(kv, mod_revision)| {
        let put = PutRequest {
            key: kv.key.clone(),
            value: kv.value.clone(),
            lease: kv.lease,
            ..PutRequest::default()
        };
        (unchanged(&kv.key, *mod_revision), RequestOp { request: Some(Request::RequestPut(put)) })
    });
    let (compare, success) = each.unzip();
    TxnRequest { compare, success, failure: Vec::new() }
}
