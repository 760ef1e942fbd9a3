//! Restores the latest state into a temporary backup, and compares that with the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use mainstay_client::Client;
use mainstay_etcdfile::{self as etcdfile, Image, rows};
use mainstay_proto::authpb::{Permission, Role, User};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::leasepb::Lease;
use mainstay_runtime::{Runtime, Worker};
use prost::Message;

use crate::cluster::{self, CALL_LIMIT};
use crate::format::{self, Checkpoint, Position};
use crate::{Archive, Error, RestorePoint, Scratch, State, millis, offload};

/// The maximum number of leases whose TTL is compared. Each one costs an RPC.
const TTLS_MAX: usize = 1000;

/// A verification waits for missing leases to appear in the log, and gives up after this long
/// without progress. Leases arrive late, because the archiver lists them only every eight seconds,
/// and then fetches each TTL.
const LEASE_DELAY_MS: u64 = 30_000;

/// The result of a verification that has found no difference.
#[derive(Debug, Default)]
pub struct Verified {
    pub revision: i64,
    /// The time of the restored state, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The revision up to which the keys match a hash that the cluster has reported to the
    /// archiver.
    pub checked_revision: Option<i64>,
    pub keys: u64,
    pub leases: usize,
    pub users: usize,
    /// A sentence for each comparison with the cluster that was not possible.
    pub skipped: Vec<String>,
}

/// The users and roles of a backup or a cluster, without passwords.
#[derive(Default, PartialEq)]
struct Accounts {
    users: BTreeMap<String, Vec<String>>,
    roles: BTreeMap<String, Vec<Permission>>,
}

/// What the restored backup contains besides keys.
struct Restored {
    verified: Verified,
    ttls: BTreeMap<i64, i64>,
    accounts: Accounts,
    auth_version: u64,
}

impl Archive {
    /// Restores the latest state on `worker`. With a client, it compares keys, leases, users and
    /// roles with the cluster.
    ///
    /// # Errors
    /// [`Error::Mismatch`] if something differs, and all errors of a restore.
    pub async fn verify(
        &self,
        client: Option<&Client>,
        scratch: &Scratch,
        worker: &Worker,
    ) -> Result<Verified, Error> {
        let end = self.head().await?.position;
        let mut live = None;
        let mut leases = Vec::new();
        let mut is_behind = false;
        // Query the cluster before the download, during which it might compact `end.revision`.
        if let Some(client) = client {
            let found = cluster::present(client).await?;
            cluster::check(&found, self.identity.unwrap_or_default(), end.revision)?;
            let delay_ms = end.upkeep.as_ref().map_or(0, |it| 3 * it.interval_ms).max(60_000);
            is_behind = found.revision > end.revision
                && end.complete_ms + delay_ms < millis(client.runtime().wall());
            live = cluster::checkpoint(client, end.revision).await?;
            leases = client.lease_leases(pb::LeaseLeasesRequest {}, Some(CALL_LIMIT)).await?.leases;
        }

        let state = self.rebuild(&end, RestorePoint::Latest, scratch).await?;
        (self.progress)("restoring the latest state");
        let scratch = scratch.clone();
        let has_hash = live.is_some();
        let Restored { mut verified, ttls, accounts, auth_version } =
            offload(worker, move || restore(&state, live.as_ref(), &scratch)).await?;
        let Some(client) = client else {
            return Ok(verified);
        };

        let mut skip = |text: &str| verified.skipped.push(text.to_owned());
        if is_behind {
            skip("the cluster's latest changes were not compared, because the archive is behind");
        }
        if !has_hash {
            skip(
                "the keys were not compared, because the cluster has compacted the archive's last \
                 revision",
            );
        }
        let found = accounts_of(client).await;
        if cluster::auth_version(client).await? != auth_version {
            skip(
                "users and roles were not compared, because they have changed since the newest \
                 base",
            );
        } else if found? != accounts {
            return Err(Error::Mismatch(
                "the restored users or roles differ from the cluster's".into(),
            ));
        }
        let alive = leases.iter().map(|lease| lease.id);
        if !self.compare_leases(client, &end, alive.collect(), &ttls).await? {
            skip("the newest leases were not compared, because the archive does not grow");
        }
        Ok(verified)
    }

    /// Like [`Archive::verify`], but after a failure it retries without the cluster, and also
    /// returns the first error. After a disaster, the client may be connected to an empty cluster,
    /// or to one without a quorum.
    ///
    /// # Errors
    /// If the archive fails the verification even without the cluster.
    pub async fn verify_or_restore(
        &self,
        client: Option<&Client>,
        scratch: &Scratch,
        worker: &Worker,
    ) -> Result<(Verified, Option<Error>), Error> {
        let error = match self.verify(client, scratch, worker).await {
            Err(error) if client.is_some() => error,
            result => return Ok((result?, None)),
        };
        let mut verified = self.verify(None, scratch, worker).await?;
        verified.skipped.push(format!(
            "the archive can be restored, but the running cluster does not confirm it: {error}"
        ));
        Ok((verified, Some(error)))
    }

    /// Checks that each of the cluster's leases in `alive` is among the restored `ttls`, or soon
    /// appears in a segment after `end`. Returns `false` if the check is inconclusive, because
    /// archiving has stopped or paused, or the archiver's clock has jumped.
    async fn compare_leases(
        &self,
        client: &Client,
        end: &Position,
        alive: BTreeSet<i64>,
        ttls: &BTreeMap<i64, i64>,
    ) -> Result<bool, Error> {
        let (known, missing): (Vec<i64>, Vec<i64>) =
            alive.iter().partition(|id| ttls.contains_key(id));
        let sample = known.iter().copied().step_by(known.len() / TTLS_MAX + 1).collect();
        let mut wrong = granted_ttls(client, sample).await?;
        wrong.retain(|id, ttl| ttls[id] != *ttl);
        let mut suspects: BTreeSet<i64> = wrong.into_keys().chain(missing).collect();

        let is_conclusive = self.wait_for_leases(client.runtime(), end, &mut suspects).await?;
        if !is_conclusive {
            return Ok(false);
        }

        // Ask the cluster again, because a lease that has ended in the meantime is not a mismatch.
        let suspects = suspects.into_iter().take(TTLS_MAX).collect();
        match granted_ttls(client, suspects).await?.first_key_value() {
            Some((id, _)) => Err(Error::Mismatch(format!(
                "the cluster's lease {id:x} is not restored, or has another TTL"
            ))),
            None => Ok(true),
        }
    }

    /// Follows the log after `end`, and removes each lease that it mentions from `suspects`, until
    /// none is left or none has arrived for `LEASE_DELAY_MS`. Returns `false` if the log stops
    /// growing or begins a new span before that.
    async fn wait_for_leases(
        &self,
        runtime: &Runtime,
        end: &Position,
        suspects: &mut BTreeSet<i64>,
    ) -> Result<bool, Error> {
        let patience_ms = end.upkeep.as_ref().map_or(0, |it| 2 * it.interval_ms).max(15_000);
        let patience = Duration::from_millis(patience_ms);
        let mut reached = end.clone();
        let mut grown = runtime.now();
        let mut noted_ms = end.complete_ms;
        while !suspects.is_empty() && reached.complete_ms < noted_ms + LEASE_DELAY_MS {
            (self.progress)("waiting for the newest leases to reach the archive");
            match self.segment(reached.sequence + 1).await {
                Ok((segment, _)) => {
                    for note in &segment.leases {
                        let was_suspect = suspects.remove(&note.id);
                        if was_suspect {
                            noted_ms = segment.end.complete_ms;
                        }
                    }
                    reached = segment.end;
                    grown = runtime.now();
                }
                Err(Error::Object { .. }) if runtime.now() - grown < patience => {
                    runtime.sleep(Duration::from_millis(500)).await
                }
                Err(Error::Object { .. }) => return Ok(false),
                Err(error) => return Err(error),
            }
            if reached.span_start() != end.span_start() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns the granted TTL by lease id, for those of `ids` that still exist in the cluster.
async fn granted_ttls(client: &Client, ids: Vec<i64>) -> Result<BTreeMap<i64, i64>, Error> {
    let ask = |id| {
        client.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false }, Some(CALL_LIMIT))
    };
    let found: Vec<_> = stream::iter(ids).map(ask).buffered(16).try_collect().await?;
    Ok(found.iter().filter(|it| it.granted_ttl > 0).map(|it| (it.id, it.granted_ttl)).collect())
}

/// The role that may do everything. It is left out of comparisons, because servers report synthetic
/// permissions for it instead of the stored ones.
const ROOT: &str = "root";

/// Returns a hash of the cluster's users and roles, without the passwords. It is empty if a call
/// fails.
pub(crate) async fn accounts_hash(client: &Client) -> Bytes {
    let Ok(Accounts { users, roles }) = accounts_of(client).await else { return Bytes::new() };
    let users = users.into_iter().map(|(name, roles)| {
        User { name: name.into(), roles, ..User::default() }.encode_length_delimited_to_vec()
    });
    let roles = roles.into_iter().map(|(name, key_permission)| {
        Role { name: name.into(), key_permission }.encode_length_delimited_to_vec()
    });
    format::hash(&Vec::from_iter(users.chain(roles).flatten()))
}

async fn accounts_of(client: &Client) -> Result<Accounts, Error> {
    let mut accounts = Accounts::default();
    let limit = Some(CALL_LIMIT);
    for name in client.user_list(pb::AuthUserListRequest {}, limit).await?.users {
        let user = client.user_get(pb::AuthUserGetRequest { name: name.clone() }, limit).await?;
        accounts.users.insert(name, user.roles);
    }
    for role in client.role_list(pb::AuthRoleListRequest {}, limit).await?.roles {
        let found = client.role_get(pb::AuthRoleGetRequest { role: role.clone() }, limit).await?;
        accounts.roles.insert(role, found.perm);
    }
    accounts.roles.remove(ROOT);
    Ok(accounts)
}

/// Writes the backup that `archive restore` would import, reads it back, and checks its hashes.
/// `live` is the running cluster's HashKV result to compare with, if there is one.
fn restore(state: &State, live: Option<&Checkpoint>, scratch: &Scratch) -> Result<Restored, Error> {
    state.check()?;
    if let Some(live) = live {
        state.compare(live, "that the cluster has now")?;
    }
    let file = scratch()?;
    state.write_backup(&file)?;
    let image = Image::open(Box::new(file), "the restored backup")?;
    image.check_hash()?;
    let status = etcdfile::status(&image)?;
    let found = etcdfile::hash_kv(&image, 0).map_err(std::io::Error::other)?;
    let written = Checkpoint {
        revision: state.revision,
        compacted: found.compact_revision,
        hash: found.hash,
        ..Checkpoint::default()
    };
    state.compare(&written, "of the restored backup")?;

    let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
    let leases = table::<Lease>(&image, rows::LEASE)?.into_iter();
    let ttls: BTreeMap<i64, i64> = leases.map(|lease| (lease.id, lease.ttl)).collect();
    let users = table::<User>(&image, rows::AUTH_USERS)?.into_iter();
    let roles = table::<Role>(&image, rows::AUTH_ROLES)?.into_iter();
    let mut accounts = Accounts {
        users: users.map(|user| (text(&user.name), user.roles)).collect(),
        roles: roles.map(|role| (text(&role.name), role.key_permission)).collect(),
    };
    accounts.roles.remove(ROOT);
    let verified = Verified {
        revision: state.revision,
        time_ms: state.time_ms,
        checked_revision: state.checked_revision(),
        keys: status.keys,
        leases: ttls.len(),
        users: accounts.users.len(),
        skipped: Vec::new(),
    };
    Ok(Restored { verified, ttls, accounts, auth_version: state.auth_version })
}

/// Decodes all values of the bbolt bucket `name` in a backup.
fn table<M: Message + Default>(image: &Image, name: &[u8]) -> Result<Vec<M>, Error> {
    let mut walk = image.walk()?;
    let decode = |value| {
        M::decode(value).map_err(|_| Error::Mismatch("a restored row is not readable".into()))
    };
    walk.bucket(name)?.map(|row| decode(row?.value)).collect()
}
