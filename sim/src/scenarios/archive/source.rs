//! The cluster being archived, its only writer, and a record of every state that it has been in.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use mainstay_archive::millis;
use mainstay_client::Client;
use mainstay_datadir::{self as datadir, BootError, DataDirPaths, NewMember};
use mainstay_etcdfile::Image;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_proto::{authpb, etcdserverpb as pb};
use mainstay_runtime::DiskFile;
use mainstay_store::cluster::identity::bootstrap_member_id;
use mainstay_store::machine::backup::restore;
use mainstay_store::machine::bootstrap_entries;
use mainstay_wal::WalOptions;

use super::{Run, client, scratch, violation};
use crate::invariants::Violation;
use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;
use crate::scenarios::{Act, Scene, must};

const LIMIT: Option<Duration> = Some(Duration::from_secs(10));

/// A lease's TTL is `TTL_MIN + id` seconds, so the checks can derive it from the id.
pub(super) const TTL_MIN: i64 = 10_000;

/// The prefix of the values that we write, which `damage::forge` searches for.
pub(super) const MARK: &str = "genuine";

/// One recorded state of the cluster.
#[derive(Clone, Default)]
pub(super) struct Note {
    /// The state began no earlier than `since_ms` and ended no later than `until_ms`, in true time.
    pub since_ms: u64,
    pub until_ms: u64,
    pub revision: i64,
    pub keys: Vec<KeyValue>,
    /// The result of HashKV, and its compact revision.
    pub hash: (u32, i64),
    pub leases: BTreeSet<i64>,
    /// One string per user, per role, and per role granted to a user.
    pub accounts: BTreeSet<String>,
}

pub(super) struct Source {
    pub client: Client,
    pub compacts: bool,
    pub changes_users: bool,
    /// In chronological order. Revisions can repeat after a restore.
    pub notes: Vec<Note>,
    now: Note,
    rng: Rng,
}

impl Source {
    pub(crate) async fn new(scene: &Scene, rng: Rng, compacts: bool) -> Result<Self, Violation> {
        let client = client(scene, "writer", Default::default());
        let notes = Vec::new();
        let now = Note::default();
        let mut source = Self { client, compacts, changes_users: false, notes, now, rng };
        source.note(0).await.map(|()| source)
    }

    pub(crate) fn reconnect(&mut self, scene: &Scene) {
        self.client = client(scene, "writer", Default::default());
    }

    pub(crate) fn now_ms(&self) -> u64 {
        millis(self.client.runtime().wall())
    }

    pub(crate) fn revision(&self) -> i64 {
        self.now.revision
    }

    /// Records the cluster's state after a change that was sent at `since_ms` and has just been
    /// acknowledged.
    async fn note(&mut self, since_ms: u64) -> Act {
        let now_ms = self.now_ms();
        self.notes.last_mut().into_iter().for_each(|last| last.until_ms = now_ms);
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let all = self.client.range(all, LIMIT).await.map_err(violation)?;
        let hash = self
            .client
            .hash_kv(pb::HashKvRequest { revision: 0 }, LIMIT)
            .await
            .map_err(violation)?;
        let now = &mut self.now;
        now.since_ms = since_ms;
        now.until_ms = u64::MAX;
        now.revision = all.header.unwrap_or_default().revision;
        now.keys = all.kvs;
        now.hash = (hash.hash, hash.compact_revision);
        self.notes.push(now.clone());
        Ok(())
    }

    /// Makes one random change.
    pub(crate) async fn write(&mut self) -> Act {
        let sent_ms = self.now_ms();
        let first = self.rng.below(20);
        let key = |number: u64| format!("k{number:02}");
        match self.rng.below(20) {
            0 => return self.grant().await,
            1 if self.now.leases.len() > 2 => {
                let id = self.now.leases.pop_first().expect("there are some");
                self.client
                    .lease_revoke(pb::LeaseRevokeRequest { id }, LIMIT)
                    .await
                    .map_err(violation)?;
            }
            2 if self.compacts => {
                let revision = self.revision() - self.rng.pick(&[0, 5, 40]);
                return self.compact(revision).await;
            }
            3 if self.changes_users => return self.change_users().await,
            3..6 => return self.delete(key(first), key(first + 3)).await,
            _ => {
                let rng = &mut self.rng;
                let leases = &self.now.leases;
                let puts = (first..=first + rng.below(3)).map(|number| {
                    let lease = leases.iter().nth(rng.index(8) * 2).copied().unwrap_or(0);
                    let value = format!("{MARK}{sent_ms}").repeat(rng.index(12)).into();
                    let put = pb::PutRequest {
                        key: key(number).into(),
                        value,
                        lease,
                        ..Default::default()
                    };
                    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
                });
                let request = pb::TxnRequest { success: puts.collect(), ..Default::default() };
                self.client.txn(request, LIMIT).await.map_err(violation)?;
            }
        }
        self.note(sent_ms).await
    }

    pub(crate) async fn grant(&mut self) -> Act {
        let sent_ms = self.now_ms();
        let id = i64::try_from(self.rng.below(1 << 30)).expect("it fits") + 1;
        self.now.leases.insert(id);
        let request = pb::LeaseGrantRequest { id, ttl: TTL_MIN + id };
        self.client.lease_grant(request, LIMIT).await.map_err(violation)?;
        self.note(sent_ms).await
    }

    /// Puts the constant value `MARK`.
    pub(crate) async fn put(&mut self, key: &str) -> Act {
        let sent_ms = self.now_ms();
        let key = key.to_owned().into();
        let request = pb::PutRequest { key, value: MARK.into(), ..Default::default() };
        self.client.put(request, LIMIT).await.map_err(violation)?;
        self.note(sent_ms).await
    }

    async fn delete(&mut self, key: String, end: String) -> Act {
        let sent_ms = self.now_ms();
        let key = key.into();
        let range_end = end.into();
        let request = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        self.client.delete_range(request, LIMIT).await.map_err(violation)?;
        self.note(sent_ms).await
    }

    pub(crate) async fn compact(&mut self, revision: i64) -> Act {
        let sent_ms = self.now_ms();
        let request = pb::CompactionRequest { revision: revision.max(2), physical: false };
        // This fails if the revision is already compacted.
        let _ = self.client.compact(request, LIMIT).await;
        self.note(sent_ms).await
    }

    /// Adds a role or a user, grants a role, or deletes a user.
    async fn change_users(&mut self) -> Act {
        let sent_ms = self.now_ms();
        let client = &self.client;
        let accounts = &mut self.now.accounts;
        let last =
            |kind| accounts.iter().rev().find_map(|it| it.strip_prefix(kind)).map(str::to_owned);
        let done = match (self.rng.below(3), last("user "), last("role ")) {
            (0, Some(user), Some(role)) => {
                accounts.insert(format!("{user} has {role}"));
                client
                    .user_grant_role(pb::AuthUserGrantRoleRequest { user, role }, LIMIT)
                    .await
                    .map(drop)
            }
            (1, Some(name), _) => {
                accounts.retain(|it| !it.contains(&name));
                client.user_delete(pb::AuthUserDeleteRequest { name }, LIMIT).await.map(drop)
            }
            (_, None, _) => {
                let name = format!("u{sent_ms}");
                accounts.insert(format!("user {name}"));
                let options = Some(authpb::UserAddOptions { no_password: true });
                let request = pb::AuthUserAddRequest { name, options, ..Default::default() };
                client.user_add(request, LIMIT).await.map(drop)
            }
            _ => return self.add_role().await,
        };
        done.map_err(violation)?;
        self.note(sent_ms).await
    }

    async fn add_role(&mut self) -> Act {
        let sent_ms = self.now_ms();
        let name = format!("r{sent_ms}");
        self.now.accounts.insert(format!("role {name}"));
        self.client.role_add(pb::AuthRoleAddRequest { name }, LIMIT).await.map_err(violation)?;
        self.note(sent_ms).await
    }

    /// Writes three keys that are unique to this history, then puts and deletes a canary key as a
    /// monitoring tool would. Two histories that diverge this way end in identical events.
    async fn diverge(&mut self) -> Act {
        for number in 0..3 {
            self.put(&format!("order{}-{number}", self.notes.len())).await?;
        }
        self.put("canary").await?;
        self.delete("canary".to_owned(), String::new()).await
    }

    async fn raft_index(&self) -> Result<u64, Violation> {
        Ok(self.client.status(pb::StatusRequest {}, LIMIT).await.map_err(violation)?.raft_index)
    }

    /// Advances the Raft index past `index` with no-op deletes, which create no revision.
    async fn pass_index(&self, index: u64) -> Act {
        for _ in self.raft_index().await?..index + 10 {
            let request = pb::DeleteRangeRequest { key: "none".into(), ..Default::default() };
            self.client.delete_range(request, LIMIT).await.map_err(violation)?;
        }
        Ok(())
    }

    async fn save(&self) -> Result<(Image, Note), Violation> {
        let file = scratch()().map_err(violation)?;
        let mut snapshot =
            self.client.snapshot(Duration::from_secs(10)).await.map_err(violation)?;
        while let Some(piece) = snapshot.next().await.map_err(violation)? {
            file.len().and_then(|end| file.write_at(&piece.blob, end)).map_err(violation)?;
        }
        Ok((Image::open(Box::new(file), "the backup").map_err(violation)?, self.now.clone()))
    }

    /// Restores all members from a backup with their original flags, so the cluster id stays the
    /// same.
    async fn restore(&mut self, scene: &mut Scene, (image, note): (Image, Note)) -> Act {
        let sent_ms = self.now_ms();
        let world = scene.world.clone();
        let members: Vec<_> =
            scene.names.iter().map(|name| (name.clone(), vec![world.peer_url(name)])).collect();
        let token = world.token();
        let (cluster_id, _, entries) = bootstrap_entries(&members, &token).map_err(violation)?;
        for (name, urls) in &members {
            world.wipe(scene.at(name)).await;
            let host = &world.slots[scene.at(name)].disk;
            let disk = host.boot();
            let paths = DataDirPaths::new(&host.root().join("data"), None);
            let id = bootstrap_member_id(urls, &token);
            let member = NewMember { id, cluster_id, entries: entries.clone() };
            let fill = |dir: &Path| {
                let restored = restore(&image, dir, /* bump_revision */ 0);
                Ok::<_, BootError>(restored.expect("the backup is sound").storage)
            };
            let held = datadir::take(&disk, &paths).map_err(violation)?;
            let random = || self.rng.next_u64();
            datadir::restore(&disk, &paths, &member, WalOptions::default(), random, |_| (), fill)
                .map_err(violation)?;
            drop(held);
            world.kill(scene.at(name)).await;
        }
        scene.start_all().await?;
        self.reconnect(scene);
        self.now = note;
        self.note(sent_ms).await
    }
}

impl Run {
    /// Restores the cluster from an older backup, and checks that the archivers don't splice the
    /// two histories together. In cases 0 and 1, the cluster reuses the lost revisions for
    /// different writes, except that the last ones are identical. In case 2, the keys are the same,
    /// but the roles differ at the same auth revision.
    #[expect(
        clippy::cognitive_complexity,
        reason = "a straight script, in which each `.await` counts"
    )]
    pub(super) async fn restore_source(&mut self, scene: &mut Scene, case: u64) -> Act {
        let backup = self.source.save().await?;
        let has_other_keys = case != 2;
        let saved = self.source.revision();
        match has_other_keys {
            true => self.source.diverge().await?,
            false => self.source.add_role().await?,
        }
        // After a minute, the archive holds a hash of the revisions that we're about to lose, and a
        // base with the lost role.
        sleep(Duration::from_secs(if case > 0 { 65 } else { 3 })).await;
        if !has_other_keys || self.rng.chance(500_000) {
            self.kill_all().await?;
        }
        let archive = self.open(&self.bucket.frozen()).await.map_err(violation)?;
        let inventory = archive.inventory(false).await.map_err(violation)?;
        let last = inventory.windows.last().filter(|_| inventory.has_latest);
        let archived = last.map_or(0, |it| it.last_revision);
        let index = self.source.raft_index().await?;
        self.harm.is_restored = true;
        self.harm.allows_rejection = true;
        self.source.restore(scene, backup).await?;
        let mut compacted = 0;
        if has_other_keys {
            self.source.diverge().await?;
            self.source.put("later").await?;
            if self.source.compacts {
                compacted = *self.rng.pick(&[0, saved + 1, self.source.revision()]);
            }
        } else {
            self.source.add_role().await?;
        }
        if compacted > 0 {
            self.source.compact(compacted).await?;
        }
        if self.variant % 4 < 3 {
            self.source.pass_index(index).await?;
        }
        sleep(Duration::from_secs(2)).await;
        self.start_archivers(scene);
        // If the archive's last revision has been compacted away (or wasn't lost), the archiver
        // can't tell the histories apart, and may start a new window instead of stopping.
        let must_end = archived > saved.max(compacted) && !self.harm.is_damaged;
        for second in 0.. {
            if !has_other_keys {
                // Keep writing, because an idle archiver only records the state of the users every
                // 10 s.
                self.source.put("later").await?;
            }
            sleep(Duration::from_secs(1)).await;
            self.sample(false).await?;
            if self.ended() == self.hosts.len() || (!must_end && second > 8) {
                break;
            }
            must(second < 120, "an archiver continues the archive with another history")?;
        }
        Ok(())
    }
}
