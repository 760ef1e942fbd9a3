//! `undelete`: puts deleted keys back, with their values and leases.
//!
//! Each key is a transaction of its own, which does nothing if the key exists. So the command overwrites nothing unless the user asks
//! for that, and it can be repeated after an interruption.

use std::collections::BTreeSet;

use clap::{ArgMatches, Command};
use mainstay_archive::RestorePoint;
use mainstay_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use mainstay_proto::etcdserverpb::request_op::Request;
use mainstay_proto::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_store::command::KeyRange;
use tonic::Code;

use super::source::Source;
use super::{key_range_of, shown, with_restore_point};
use crate::ctl::archives::{self, restore_point_of};
use crate::ctl::cli::{Args, arguments, command, switch};
use crate::ctl::failure::{Outcome, failed};
use crate::ctl::{Shell, print};

pub(in crate::ctl) fn definition() -> Command {
    with_restore_point(command(
        "undelete",
        "Puts back the keys of the last deletion, or with --at, all missing keys of that time",
    ))
    .arg(arguments("key"))
    .arg(switch("prefix", "put back keys with this prefix"))
    .arg(switch("overwrite", "also give existing keys their old values"))
    .arg(switch(
        "without-lease",
        "put the keys back without their leases, so that they never expire",
    ))
    .arg(switch("dry-run", "only list the keys"))
}

pub(in crate::ctl) async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let (range, point, client) =
        (key_range_of(matches)?, restore_point_of(shell, matches, "at")?, shell.client()?);
    let source = Source::open(shell, matches).await?;
    if let Source::Archive(archive) = &source {
        let cluster = archives::present(shell, &client, range.to_wire().0).await?;
        let is_own = archive.cluster_id() == Some(cluster.cluster_id);
        if point.is_none()
            && !(is_own
                && archives::wait_for(shell, archive, RestorePoint::Revision(cluster.revision))
                    .await?)
        {
            return Err(failed(
                "the archive lacks this cluster's latest changes, so it may not know the last deletion: name a point in time with --at",
            ));
        } else if !is_own {
            eprintln!("Note: the archive is that of another cluster");
        }
    }
    let old = match point {
        Some(point) => source.keys(shell, &range, point).await?.kvs,
        None => last_deleted(shell, &source, &range).await?,
    };
    if old.is_empty() {
        return Err(failed("no such key existed at that point in time"));
    }
    let present =
        Source::Server(client.clone()).keys(shell, &range, RestorePoint::Latest).await?.kvs;
    let (mut existing, mut left_out) = (0, 0);
    for kv in old {
        let now = present.binary_search_by_key(&&kv.key, |it| &it.key).ok().map(|at| &present[at]);
        if now.is_some_and(|now| !matches.flag("overwrite") || now.value == kv.value) {
            existing += 1;
            continue;
        }
        let name = format!("{} from revision {}", shown(&kv.key), kv.mod_revision);
        if matches.flag("dry-run") {
            print(format!("would put back {name}\n").as_bytes())?;
            continue;
        }
        let kv = if matches.flag("without-lease") { KeyValue { lease: 0, ..kv } } else { kv };
        let obstacle = match client
            .txn(put_if(kv, now.map_or(0, |now| now.mod_revision)), shell.limit())
            .await
        {
            Err(error) if error.code() == Code::NotFound => {
                Some("its lease has ended; see --without-lease")
            }
            response => (!response?.succeeded).then_some("somebody has written it meanwhile"),
        };
        left_out += u64::from(obstacle.is_some());
        match obstacle {
            None => print(format!("put back {name}\n").as_bytes())?,
            Some(reason) => eprintln!("left out {name}: {reason}"),
        }
    }
    if existing > 0 {
        eprintln!("Keys that exist and stay as they are: {existing}");
    }
    if left_out > 0 { Err(failed(format!("keys that were left out: {left_out}"))) } else { Ok(()) }
}

/// Returns the keys that the last deletion in a range has removed.
async fn last_deleted(shell: &Shell, source: &Source, range: &KeyRange) -> Outcome<Vec<KeyValue>> {
    let mut deletions = source.changes(shell, range, None).await?;
    deletions.retain(|change| change.version == 0);
    let revision = deletions
        .last()
        .ok_or_else(|| failed("no recent deletion was found: name a point in time with --at"))?
        .revision;
    let last = deletions.split_off(deletions.partition_point(|it| it.revision < revision));
    let keys: BTreeSet<_> = last.into_iter().map(|it| it.key).collect();
    if deletions.iter().any(|it| !keys.contains(&it.key)) {
        eprintln!(
            "Note: earlier deletions have removed other keys here. `history --prefix` lists them, and --at puts them back too"
        );
    }
    let before = source.keys(shell, range, RestorePoint::Revision(revision - 1)).await?;
    Ok(before.kvs.into_iter().filter(|kv| keys.contains(&kv.key[..])).collect())
}

/// Makes a put that only happens if the key still has this revision. A missing key has the revision 0.
fn put_if(kv: KeyValue, mod_revision: i64) -> TxnRequest {
    let unchanged = Compare {
        key: kv.key.clone(),
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Compare::default()
    };
    let put = PutRequest { key: kv.key, value: kv.value, lease: kv.lease, ..PutRequest::default() };
    TxnRequest {
        compare: vec![unchanged],
        success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
        failure: Vec::new(),
    }
}
