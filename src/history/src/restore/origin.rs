//! Checks that an old state comes from the cluster that it is about to be written to.

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstay_client::Rejection;
use mainstay_kubernetes::restore::find;
use mainstay_proto::etcdserverpb::{MemberListRequest, RangeRequest};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_shell::failure::Outcome;

use super::super::shown;
use super::super::source::Selection;
use super::super::state::{Data, State, Versions};
use super::{Refusal, Target};

/// How many keys of the whole store are compared, because the selected ones may prove nothing.
const SAMPLE_KEYS: usize = 200;

/// Returns a refusal if `old` seems not to be an earlier state of the cluster that has `now`.
/// `compared` has the keys that the caller has read in both.
pub(in super::super) async fn doubt(
    target: &Target<'_>,
    old: &State,
    now: &State,
    compared: &[Versions],
) -> Outcome<Option<Refusal>> {
    let evidence = evidence(target, old, now, compared).await?;
    Ok(evidence.map(|evidence| Refusal {
        cause: format!("the source seems to be from another cluster: {evidence}"),
        flag: "from-other-cluster",
    }))
}

/// Equal keys prove nothing, because two clusters may have begun with the same writes. Neither do
/// equal ids, which equal flags give to two clusters. So the ids must fit, and the keys too.
async fn evidence(
    target: &Target<'_>,
    old: &State,
    now: &State,
    compared: &[Versions],
) -> Outcome<Option<String>> {
    if old.revision > now.revision {
        return Ok(Some(format!(
            "it has revision {}, and the cluster has only reached {}",
            old.revision, now.revision
        )));
    }
    let stranger = match &old.data {
        Data::Server(_) => return Ok(None),
        Data::Partial(_) => return Ok(other_id(old, now)),
        Data::Archive(_) => other_id(old, now),
        Data::Backup(backup) => other_members(target, &backup.members).await?,
    };
    if stranger.is_some() {
        return Ok(stranger);
    }

    let sample = sample(target, old, now).await?;
    let mut all = compared.iter().chain(&sample);
    let witness = match all.find(|versions| contradicts(versions, old.revision)) {
        Some(versions) => Some(versions.key.clone()),
        None => {
            let some = compared.iter().take(SAMPLE_KEYS).chain(&sample);
            let changed = Vec::from_iter(some.filter(|it| it.old != it.new));
            differing_in_the_past(target, &changed, old.revision).await?
        }
    };
    Ok(witness.map(|key| {
        format!(
            "the key {} had another history in the cluster up to revision {}",
            shown(&key),
            old.revision
        )
    }))
}

async fn other_members(target: &Target<'_>, ids: &BTreeSet<u64>) -> Outcome<Option<String>> {
    let request = MemberListRequest::default();
    let members = target.client.member_list(request, target.shell.limit()).await?.members;
    let shares_one = members.iter().any(|member| ids.contains(&member.id));
    let text = "they have no member ID in common, which a restore can cause too";
    Ok((!shares_one).then(|| text.to_owned()))
}

/// Returns a key of `compared` whose old version is not what the cluster had at `revision`. Returns
/// `None` too if the cluster has compacted that revision.
async fn differing_in_the_past(
    target: &Target<'_>,
    compared: &[&Versions],
    revision: i64,
) -> Outcome<Option<Bytes>> {
    let Some(first) = compared.first() else { return Ok(None) };
    let probe = RangeRequest { key: first.key.clone(), revision, ..RangeRequest::default() };
    match target.client.range(probe, target.shell.limit()).await {
        Err(error) if error.rejection() == Some(Rejection::Compacted) => return Ok(None),
        response => response?,
    };

    let past = State { revision, cluster_id: 0, data: Data::Server(target.client.clone()) };
    let keys = compared.iter().map(|it| it.key.clone()).collect();
    let then = past.values(target.shell, &keys).await?;
    let differing = compared.iter().find(|it| find(&then, &it.key) != it.old.as_ref());
    Ok(differing.map(|it| it.key.clone()))
}

fn other_id(old: &State, now: &State) -> Option<String> {
    (old.cluster_id != now.cluster_id).then(|| {
        format!(
            "it has the cluster id {:x}, and the cluster has {:x}",
            old.cluster_id, now.cluster_id
        )
    })
}

/// Returns the first keys of the cluster in both states. It is empty for a user who may not read
/// all keys.
async fn sample(target: &Target<'_>, old: &State, now: &State) -> Outcome<Vec<Versions>> {
    let (key, range_end) = Selection::prefix(&[]).range.to_wire();
    let request = RangeRequest {
        key,
        range_end,
        revision: now.revision,
        limit: i64::try_from(SAMPLE_KEYS).expect("it is small"),
        keys_only: true,
        ..RangeRequest::default()
    };
    let first = match target.client.range(request, target.shell.limit()).await {
        Err(error) if error.rejection() == Some(Rejection::Denied) => return Ok(Vec::new()),
        response => response?.kvs,
    };
    let keys: BTreeSet<Bytes> = first.iter().map(|kv| kv.key.clone()).collect();
    let then = old.values(target.shell, &keys).await?;

    let versions = |kv: KeyValue| Versions {
        key: kv.key.clone(),
        old: find(&then, &kv.key).cloned(),
        new: Some(kv),
    };
    Ok(now.values(target.shell, &keys).await?.into_iter().map(versions).collect())
}

/// Returns `true` if no history can have `versions.old` at `revision` and `versions.new` later. For
/// example, a key that was last written at revision 7 must be the same in a backup of revision 9.
fn contradicts(versions: &Versions, revision: i64) -> bool {
    let Some(new) = &versions.new else { return false };
    let old = versions.old.as_ref();
    if new.mod_revision <= revision {
        old.is_none_or(|old| old.mod_revision != new.mod_revision || old.value != new.value)
    } else if new.create_revision <= revision {
        old.is_none_or(|old| old.create_revision != new.create_revision)
    } else {
        false
    }
}
