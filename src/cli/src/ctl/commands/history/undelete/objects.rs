//! Puts back objects of Kubernetes: it chooses their versions, shows a plan, asks, writes, and
//! checks that they stay.
//!
//! Values are written byte for byte. So the objects keep their UIDs, and encrypted ones stay valid.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use mainstay_archive::{Change, RestorePoint};
use mainstay_metrics::stats::units::printable;
use mainstay_proto::etcdserverpb::request_op::Request;
use mainstay_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_store::command::KeyRange;
use serde_json::Value;

use super::plan::{self, Action, Entry, counted};
use super::writer::{Writer, unchanged};
use super::{Job, find, verdict};
use crate::ctl::cli::Args;
use crate::ctl::commands::history::shown;
use crate::ctl::commands::history::source::{Selection, Source, server_pages};
use crate::ctl::failure::{Outcome, failed};
use crate::ctl::kubernetes::{
    Content, DEFAULT_ROOT, DEFINITIONS, ObjectKey, decode, items, root_of, string,
};
use crate::ctl::print;

/// The time in which controllers learn of one wave, before the next one is written.
const WAVE_PAUSE: Duration = Duration::from_secs(2);

/// The objects must stay for this long. The slowest controller, that of namespaces, acts after 5 s.
const CHECK_AFTER: Duration = Duration::from_secs(10);

/// The controller has stopped emptying a namespace when nothing in it has changed for this many
/// seconds. An admission webhook may delay each of its deletions by up to 30 s.
const QUIET_SECONDS: u32 = 35;

/// The namespaces whose deletion must be stopped, and the warnings that follow the plan.
#[derive(Default)]
struct Surroundings {
    /// The keys of the namespaces that come back, but whose deletion is still going on.
    terminating: BTreeSet<Bytes>,
    warnings: Vec<String>,
}

fn namespace_key(root: &str, name: &str) -> Bytes {
    format!("{root}namespaces/{name}").into()
}

impl Job<'_> {
    /// Returns the point at which a namespace was last intact: `at`, or the revision before its
    /// last deletion began.
    pub(super) async fn before_deletion_of(
        &self,
        name: &str,
        at: Option<RestorePoint>,
    ) -> Outcome<RestorePoint> {
        let start = self.selection.range.to_wire().0;
        let selection = Selection::all_of(KeyRange::One(namespace_key(
            root_of(&start).unwrap_or(DEFAULT_ROOT),
            name,
        )));
        let mut until = None;
        if let Some(at) = at {
            let then = self.source.keys(self.shell, &selection, at).await?;
            match then.kvs.first() {
                None => {
                    return Err(failed(format!(
                        "the namespace {name} did not exist at that point in time"
                    )));
                }
                Some(kv) if decode(&kv.value).is_terminating() => until = Some(kv.mod_revision),
                Some(_) => return Ok(at),
            }
        }
        // The revision at which the last deletion began, and whether it is still going on.
        let (mut began, mut is_terminating, mut is_encrypted) = (None, false, false);
        let mut time = None;
        let follow = |change: Change, kv: &KeyValue| {
            let content = decode(&kv.value);
            if until.is_none_or(|until| change.revision <= until) {
                if !is_terminating && (change.version == 0 || content.is_terminating()) {
                    began = Some(change.revision);
                    time = content
                        .object()
                        .map(|it| printable(string(&it.metadata()["deletionTimestamp"])));
                }
                is_terminating = content.is_terminating();
                is_encrypted |= matches!(content, Content::Encrypted(_));
            }
        };
        let gaps = self
            .source
            .changes(self.shell, &selection, self.search_start(until), false, follow)
            .await?;
        let began = match began {
            _ if is_encrypted => {
                return Err(self.not_found(
                    "the namespace is encrypted, so the start of its deletion is unknown",
                    &[],
                ));
            }
            Some(began) => began,
            None => {
                let what = format!(
                    "no recent deletion of the namespace {name} was found. If only objects in it \
                     were deleted, see `history --namespace {name} --decode`"
                );
                return Err(self.not_found(&what, &gaps));
            }
        };
        self.warn_of(&gaps);
        let before = RestorePoint::Revision(began - 1);
        let then = self.source.keys(self.shell, &selection, before).await?;
        if then.kvs.first().is_none_or(|kv| decode(&kv.value).is_terminating()) {
            return Err(self.not_found(
                "the deletion of the namespace began before the history that was searched",
                &gaps,
            ));
        }
        let time = time.map(|it| format!(" ({it})")).unwrap_or_default();
        print(
            format!("The deletion of the namespace {name} began at revision {began}{time}.\n")
                .as_bytes(),
        )?;
        Ok(before)
    }

    /// Returns the start of a search for the versions before a revision. An archive begins at the
    /// backup before this point.
    fn search_start(&self, revision: Option<i64>) -> Option<RestorePoint> {
        revision.filter(|_| matches!(self.source, Source::Archive(_))).map(RestorePoint::Revision)
    }

    /// Puts back the keys that existed at `revision`. `is_last_deletion` means that the next
    /// revision has deleted all of them.
    pub(super) async fn put_objects_back(
        &self,
        old: Vec<KeyValue>,
        revision: i64,
        is_last_deletion: bool,
    ) -> Outcome {
        let is_one = matches!(self.selection.range, KeyRange::One(_));
        let mut entries: Vec<Entry> = old.into_iter().map(Entry::new).collect();
        let count = entries.len();
        // Events would expire soon, and the other keys with leases are the addresses of API
        // servers.
        entries.retain(|it| {
            is_one
                || it.key().is_none_or(|key| {
                    it.kv.lease == 0 && !["events", "masterleases"].contains(&&*key.resource)
                })
        });
        let expiring = count - entries.len();
        let began = if is_one || is_last_deletion {
            self.take_intact_versions(&mut entries).await?
        } else {
            None
        };
        let revision = began.map_or(revision, |began| began - 1);
        let mut surroundings = self.decide(&mut entries).await?;
        if self.add_dependents(&mut entries, revision).await? {
            surroundings = self.decide(&mut entries).await?;
        }
        print(plan::text(&entries, revision, "object").as_bytes())?;
        if expiring > 0 {
            print(
                format!("Events and other expiring objects, which are not put back: {expiring}\n")
                    .as_bytes(),
            )?;
        }
        surroundings.warnings.iter().for_each(|it| eprintln!("Warning: {}", printable(it)));

        let puts = entries.iter().filter(|it| it.is_put()).count();
        let mut failures = 0;
        if self.confirm(puts, "object", !is_one || entries.len() > 1)? {
            if !surroundings.terminating.is_empty() {
                self.stop_deletions(&surroundings.terminating).await?;
                self.decide(&mut entries).await?;
                print(
                    format!(
                        "The deletion has stopped. {}",
                        plan::text(&entries, revision, "object")
                    )
                    .as_bytes(),
                )?;
            }
            failures = self.write_and_check(&entries, !surroundings.terminating.is_empty()).await?;
        }
        verdict(&entries, failures, "object")
    }

    /// Adds the dependents that the returning objects had at a revision, if the selection lacks
    /// them. Otherwise, a StatefulSet would come back without its volume claims, and get empty
    /// ones. Returns whether there were any.
    async fn add_dependents(&self, entries: &mut Vec<Entry>, revision: i64) -> Outcome<bool> {
        let owners = || entries.iter().filter(|it| it.is_put());
        let homes: BTreeSet<_> =
            owners().filter_map(Entry::key).map(|key| (key.root, key.namespace)).collect();
        let Some(&(root, namespace)) = homes.first() else { return Ok(false) };
        let around = Selection {
            namespace: namespace.filter(|_| homes.len() == 1).map(str::to_owned),
            ..Selection::prefix(root.as_bytes())
        };
        if around.range == self.selection.range {
            return Ok(false);
        }
        let mut uids: BTreeSet<String> = owners().filter_map(|it| it.uid.clone()).collect();
        // The deletion of a CustomResourceDefinition takes its objects along, although it owns
        // none.
        let definitions = format!("{root}{DEFINITIONS}/");
        let resources: BTreeSet<Vec<u8>> = owners()
            .filter_map(|it| Some(it.kv.key.strip_prefix(definitions.as_bytes())?.to_vec()))
            .collect();
        let is_defined =
            |it: &Entry| it.key().is_some_and(|key| resources.contains(key.resource.as_bytes()));
        let known: BTreeSet<Bytes> = entries.iter().map(|it| it.kv.key.clone()).collect();
        let found =
            self.source.keys(self.shell, &around, RestorePoint::Revision(revision)).await?.kvs;
        let mut others: Vec<Entry> = found
            .into_iter()
            .filter(|kv| !known.contains(&kv.key))
            .map(Entry::new)
            .filter(|it| !it.owners().is_empty() || is_defined(it))
            .collect();
        loop {
            let dependents: Vec<Entry> = others
                .extract_if(.., |it| {
                    is_defined(it)
                        || it.owners().iter().any(|owner| uids.contains(string(&owner["uid"])))
                })
                .collect();
            if dependents.is_empty() {
                return Ok(entries.len() > known.len());
            }
            uids.extend(dependents.iter().filter_map(|it| it.uid.clone()));
            entries.extend(dependents);
        }
    }

    /// Replaces each version whose deletion has begun with the last one from before. Returns the
    /// revision at which the last of these deletions began.
    async fn take_intact_versions(&self, entries: &mut [Entry]) -> Outcome<Option<i64>> {
        let terminating = entries.iter_mut().filter(|it| it.content.is_terminating());
        let mut wanted: BTreeMap<Bytes, (&mut Entry, Option<KeyValue>)> =
            terminating.map(|it| (it.kv.key.clone(), (it, None))).collect();
        let Some(oldest) = wanted.values().map(|(it, _)| it.kv.mod_revision).min() else {
            return Ok(None);
        };
        let mut began = None;
        let remember = |change: Change, kv: &KeyValue| {
            let Some((entry, intact)) = wanted.get_mut(&kv.key) else { return };
            if !(entry.kv.create_revision..=entry.kv.mod_revision).contains(&change.revision) {
                return;
            }
            if !decode(&kv.value).is_terminating() {
                *intact = Some(KeyValue {
                    value: Bytes::copy_from_slice(&kv.value),
                    mod_revision: change.revision,
                    ..entry.kv.clone()
                });
                // An earlier deletion of this object was stopped.
                began = None;
            } else if intact.is_some() {
                began.get_or_insert(change.revision);
            }
        };
        self.source
            .changes(self.shell, &self.selection, self.search_start(Some(oldest)), false, remember)
            .await?;
        for (entry, intact) in wanted.into_values() {
            match intact {
                Some(kv) => *entry = Entry::new(kv),
                None => {
                    entry.action = Action::LeaveOut(
                        "the history has no version from before its deletion began; see --at and \
                         --archive"
                            .to_owned(),
                    )
                }
            }
        }
        Ok(began)
    }

    async fn read(&self, key: Bytes) -> Outcome<Option<KeyValue>> {
        Ok(self
            .client
            .range(RangeRequest { key, ..RangeRequest::default() }, self.shell.limit())
            .await?
            .kvs
            .pop())
    }

    async fn get(&self, key: Bytes) -> Outcome<Option<Content>> {
        Ok(self.read(key).await?.map(|kv| decode(&kv.value)))
    }

    /// Like [`Job::present`], with the dependents outside the selection.
    async fn present_with(&self, entries: &[Entry]) -> Outcome<Vec<KeyValue>> {
        let mut present = self.present().await?;
        for entry in entries.iter().filter(|it| !self.selection.contains(&it.kv.key)) {
            present.extend(self.read(entry.kv.key.clone()).await?);
        }
        present.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(present)
    }

    /// Compares the old objects with the present cluster, and chooses the action for each one that
    /// is still to be put back.
    async fn decide(&self, entries: &mut [Entry]) -> Outcome<Surroundings> {
        plan::infer_uids(entries);
        let present = self.present_with(entries).await?;
        let mut surroundings = Surroundings::default();
        let home =
            |entry: &Entry| entry.key().and_then(|key| Some(namespace_key(key.root, key.home()?)));
        let returning: BTreeSet<Bytes> = entries
            .iter()
            .filter(|it| it.is_put() && !it.content.is_terminating())
            .map(|it| it.kv.key.clone())
            .collect();
        let mut namespaces = BTreeMap::new();
        for key in entries.iter().filter_map(home).collect::<BTreeSet<_>>() {
            namespaces.insert(key.clone(), self.get(key).await?);
        }
        for entry in entries.iter_mut().filter(|it| it.is_put()) {
            let (mut now, mut is_live) = (find(&present, &entry.kv.key), true);
            if entry.content.is_terminating() {
                // Some pods are ending at any time, and nobody misses them.
                let is_missed = self.matches.contains_id("at")
                    && entry.key().is_some_and(|key| key.resource != "pods");
                entry.action = match is_missed {
                    true => Action::LeaveOut(
                        "its deletion had already begun; name an earlier point with --at"
                            .to_owned(),
                    ),
                    false => Action::Skip("its deletion had already begun".to_owned()),
                };
                continue;
            } else if let Some(key) = home(entry)
                && namespaces[&key].as_ref().is_none_or(Content::is_terminating)
            {
                is_live = false;
                if !returning.contains(&key) {
                    let name = entry.key().and_then(|it| it.namespace).unwrap_or_default();
                    entry.action = Action::LeaveOut(format!(
                        "its namespace is deleted; use --namespace {name}"
                    ));
                    continue;
                } else if namespaces[&key].is_some() {
                    // The object may be gone too when the user has answered.
                    surroundings.terminating.insert(key);
                    now = None;
                }
            }
            entry.action = now.map_or(Action::Put(0), |now| {
                // In a namespace that was being deleted, an encrypted object has probably changed
                // because of that.
                let is_suspect = !is_live && entry.is_encrypted();
                action_for_existing(entry, now, is_suspect || self.matches.flag("overwrite"))
            });
        }
        let is_stopped = |key: &Bytes| {
            format!(
                "Kubernetes is still deleting {}. The command stops that first",
                String::from_utf8_lossy(key)
            )
        };
        surroundings.warnings.extend(surroundings.terminating.iter().map(is_stopped));
        self.decide_leases(entries);
        self.leave_out_clashing_services(entries).await?;
        let existing = self.existing_owners(entries).await?;
        for entry in entries
            .iter_mut()
            .filter(|it| it.is_put() && it.key().is_some_and(|key| key.resource == "pods"))
        {
            // The controller would see too many pods, and might delete those that run.
            let is_live = home(entry).is_some_and(|key| {
                namespaces[&key].as_ref().is_some_and(|it| !it.is_terminating())
            });
            if is_live
                && entry
                    .owners()
                    .iter()
                    .any(|it| it["controller"] == true && existing.contains(string(&it["uid"])))
            {
                entry.action = Action::Skip("its controller exists, and replaces it".to_owned());
            }
        }
        plan::leave_out_orphans(entries, &existing);
        let puts = || entries.iter().filter(|it| it.is_put());
        let caveats = [
            (
                puts().any(Entry::is_encrypted),
                "the command cannot read encrypted objects. Check with kubectl that none of them \
                 is terminating",
            ),
            (
                puts().any(|it| allocations(it).iter().any(|it| it.starts_with("node port"))),
                "the API server needs up to 3 minutes to reserve the node ports again. Create no \
                 Service with a node port until then",
            ),
        ];
        surroundings.warnings.extend(
            caveats.iter().filter(|(applies, _)| *applies).map(|(_, text)| (*text).to_owned()),
        );
        for entry in entries.iter().filter(|it| it.is_put()) {
            if let Some((key, what)) = needed_beside(entry)
                && !returning.contains(&key)
                && self.get(key).await?.is_none_or(|it| it.is_terminating())
                && !surroundings.warnings.contains(&what)
            {
                surroundings.warnings.push(what);
            }
        }
        Ok(surroundings)
    }

    /// Returns the UIDs of the owners that exist and stay. An encrypted object counts if it has the
    /// name of an owner.
    async fn existing_owners(&self, entries: &[Entry]) -> Outcome<BTreeSet<String>> {
        let puts = || entries.iter().filter(|it| it.is_put());
        let returning: BTreeSet<&str> = puts()
            .filter(|it| it.action == Action::Put(0))
            .filter_map(|it| it.uid.as_deref())
            .collect();
        // The UIDs by the name of the owner.
        let (mut wanted, mut roots) = (BTreeMap::<&str, BTreeSet<&str>>::new(), BTreeSet::new());
        for entry in puts() {
            for owner in entry.owners().iter().filter(|it| !returning.contains(string(&it["uid"])))
            {
                wanted.entry(string(&owner["name"])).or_default().insert(string(&owner["uid"]));
                roots.extend(root_of(&entry.kv.key));
            }
        }
        let mut candidates = Vec::new();
        for root in roots {
            // A reference has the kind of the owner, and not the resource that is in its key. So
            // only the name can be searched.
            let note = |kv: KeyValue| {
                let uids = ObjectKey::parse(&kv.key).and_then(|it| wanted.get(it.name));
                candidates.extend(uids.map(|uids| (Bytes::copy_from_slice(&kv.key), uids)));
            };
            server_pages(
                self.shell,
                &self.client,
                &Selection::prefix(root.as_bytes()),
                0,
                true,
                note,
            )
            .await?;
        }
        let mut existing = BTreeSet::new();
        for (key, uids) in candidates {
            match self.get(key).await? {
                Some(Content::Encrypted(_)) => {
                    existing.extend(uids.iter().map(|it| (*it).to_owned()))
                }
                Some(content) if !content.is_terminating() => {
                    existing.extend(content.object().map(|it| it.uid().to_owned()))
                }
                _ => {}
            }
        }
        Ok(existing)
    }

    /// Leaves out the Services whose address or node port another Service has got meanwhile. The
    /// API server would not notice that.
    async fn leave_out_clashing_services(&self, entries: &mut [Entry]) -> Outcome {
        let is_service =
            |it: &Entry| it.is_put() && it.key().is_some_and(|key| key.resource == "services");
        let Some(root) =
            entries.iter().filter(|it| is_service(it)).find_map(|it| root_of(&it.kv.key))
        else {
            return Ok(());
        };
        let (services, mut taken) =
            (Selection::prefix(format!("{root}services/specs/").as_bytes()), BTreeMap::new());
        let note = |kv: KeyValue| {
            let other = Entry::new(kv);
            taken.extend(
                allocations(&other)
                    .into_iter()
                    .map(|it| (it, (other.kv.key.to_vec(), other.title().1))),
            );
        };
        server_pages(self.shell, &self.client, &services, 0, false, note).await?;
        for entry in entries.iter_mut().filter(|it| is_service(it)) {
            let clash = allocations(entry).into_iter().find_map(|what| {
                Some((taken.get(&what).filter(|(key, _)| *key != entry.kv.key)?, what))
            });
            if let Some(((_, other), what)) = clash {
                entry.action = Action::LeaveOut(format!("the Service {other} has its {what} now"));
            }
        }
        Ok(())
    }

    /// Stops the controller that empties these namespaces, by removing their keys. That also
    /// freezes the objects in them, so a volume claim that is still there keeps its volume. The
    /// keys come back with the last wave.
    async fn stop_deletions(&self, namespaces: &BTreeSet<Bytes>) -> Outcome {
        eprintln!(
            "Stopping the deletion, which takes at least {QUIET_SECONDS} s. If the command is \
             interrupted from here on, repeat it"
        );
        for key in namespaces {
            while let Some(kv) = self.read(key.clone()).await? {
                if !decode(&kv.value).is_terminating() {
                    return Err(failed(format!(
                        "somebody has created {} again, so the plan is outdated. Repeat the \
                         command",
                        shown(key)
                    )));
                }
                let delete = Request::RequestDeleteRange(DeleteRangeRequest {
                    key: key.clone(),
                    ..DeleteRangeRequest::default()
                });
                let (compare, success) = (
                    vec![unchanged(key, kv.mod_revision)],
                    vec![RequestOp { request: Some(delete) }],
                );
                self.client
                    .txn(TxnRequest { compare, success, failure: Vec::new() }, self.shell.limit())
                    .await?;
            }
        }
        // The controller completes the pass that it has begun.
        let (mut before, mut quiet_seconds) = (None, 0);
        while quiet_seconds < QUIET_SECONDS {
            self.shell.runtime.sleep(Duration::from_secs(1)).await;
            let mut revisions = Vec::new();
            for key in namespaces.iter().filter_map(|key| ObjectKey::parse(key)) {
                let selection = Selection {
                    namespace: Some(key.name.to_owned()),
                    ..Selection::prefix(key.root.as_bytes())
                };
                server_pages(self.shell, &self.client, &selection, 0, true, |kv| {
                    revisions.push(kv.mod_revision)
                })
                .await?;
            }
            quiet_seconds = if before.as_ref() == Some(&revisions) { quiet_seconds + 1 } else { 0 };
            before = Some(revisions);
        }
        Ok(())
    }

    /// Writes the objects. Returns how many of them were not written or did not stay. After a
    /// deletion was stopped, the objects that it has not reached must stay too.
    async fn write_and_check(&self, entries: &[Entry], was_stopped: bool) -> Outcome<usize> {
        let (runtime, waves) = (&self.shell.runtime, plan::waves(entries));
        let (mut writer, mut written) = (Writer::new(self.shell, &self.client), Vec::new());
        for (number, wave) in waves.iter().enumerate() {
            if number > 0 {
                runtime.sleep(WAVE_PAUSE).await;
            }
            eprintln!(
                "Writing {} (step {} of {})",
                objects(wave.iter().map(Vec::len).sum()),
                number + 1,
                waves.len()
            );
            written.extend(writer.write(wave).await?);
        }
        let mut failures = entries.iter().filter(|it| it.is_put()).count() - written.len();
        let mut fail = |entry: &Entry, reason: &str| {
            let (kind, name) = entry.title();
            eprintln!("Not put back: {kind} {name}: {reason}");
            failures += 1;
        };
        if !written.is_empty() {
            eprintln!("Checking in {} s that Kubernetes keeps them", CHECK_AFTER.as_secs());
            runtime.sleep(CHECK_AFTER).await;
            let present = self
                .present_with(entries)
                .await
                .map_err(|it| it.with_context("the objects were written, but not checked: ", ""))?;
            for entry in
                entries.iter().filter(|it| was_stopped && it.action == Action::Skip(String::new()))
            {
                if find(&present, &entry.kv.key)
                    .is_none_or(|now| decode(&now.value).is_terminating())
                {
                    fail(
                        entry,
                        "the deletion went on; restart kube-controller-manager, and repeat the \
                         command",
                    );
                }
            }
            written.retain(|(entry, revision)| {
                // An object that a controller has replaced was created after the write.
                let stays = find(&present, &entry.kv.key).is_some_and(|now| {
                    now.create_revision <= *revision && !decode(&now.value).is_terminating()
                });
                if !stays {
                    fail(entry, "Kubernetes has deleted it again");
                }
                stays
            });
            if written.iter().any(|(it, _)| !it.owners().is_empty()) {
                eprintln!(
                    "Note: the garbage collector may still take the owners for deleted. A restart \
                     of kube-controller-manager clears that"
                );
            }
            print(format!("Put back {}.\n", objects(written.len())).as_bytes())?;
        }
        Ok(failures)
    }
}

fn action_for_existing(entry: &Entry, now: &KeyValue, overwrites: bool) -> Action {
    let content = decode(&now.value);
    let is_another = content
        .object()
        .zip(entry.content.object())
        .is_some_and(|(now, old)| now.uid() != old.uid());
    let (kind, name) = entry.key().map(|it| (it.resource, it.name)).unwrap_or_default();
    // Kubernetes makes these by itself, and any one is as good as the old one.
    let is_replaceable = matches!(
        (&*kind, name),
        ("namespaces", _) | ("serviceaccounts", "default") | ("configmaps", "kube-root-ca.crt")
    );
    let is_controlled_pod = kind == "pods" && !entry.owners().is_empty();
    if content.is_terminating() && (kind == "pods" || is_another) {
        // A kubelet does not resume a pod that it has begun to stop.
        Action::LeaveOut(
            "Kubernetes is still deleting it; repeat the command when it is gone".to_owned(),
        )
    } else if is_another && (is_replaceable || is_controlled_pod) {
        Action::Skip("it was created anew".to_owned())
    } else if is_another {
        // An overwrite would bypass the finalizers of the new object, and release its volume.
        Action::LeaveOut(
            "a new object has its name; delete that with kubectl to get the old one".to_owned(),
        )
    } else if content.is_terminating() || (overwrites && now.value != entry.kv.value) {
        Action::Put(now.mod_revision)
    } else if entry.is_encrypted() && now.value != entry.kv.value {
        Action::Skip(
            "it has changed, and is encrypted; if it is being deleted, use --overwrite".to_owned(),
        )
    } else {
        Action::Skip(String::new())
    }
}

/// Returns the addresses and the node ports of a Service, in words.
fn allocations(service: &Entry) -> Vec<String> {
    let spec = service.content.object().map_or(&Value::Null, |it| &it.tree["spec"]);
    let addresses = items(&spec["clusterIPs"])
        .iter()
        .map(string)
        .filter(|it| *it != "None")
        .map(|it| format!("address {it}"));
    let ports = items(&spec["ports"])
        .iter()
        .map(|it| &it["nodePort"])
        .chain([&spec["healthCheckNodePort"]])
        .filter_map(Value::as_u64);
    addresses.chain(ports.map(|it| format!("node port {it}"))).collect()
}

/// Returns the key of another object without which this one is of no use, and the warning for its
/// absence.
fn needed_beside(entry: &Entry) -> Option<(Bytes, String)> {
    let (ObjectKey { root, resource, .. }, (_, name)) = (entry.key()?, entry.title());
    if resource == "persistentvolumeclaims" {
        let volume = entry.content.object()?.tree["spec"]["volumeName"].as_str()?;
        let warning = format!(
            "the volume {volume} of the claim {name} is deleted. This command cannot bring back \
             its data"
        );
        return Some((format!("{root}persistentvolumes/{volume}").into(), warning));
    }
    let (_, group) = resource.split_once('.')?;
    let is_custom = !["apiextensions.k8s.io", "apiregistration.k8s.io"].contains(&group);
    let warning = format!(
        "the CustomResourceDefinition {resource} is deleted. Its objects are invisible until it \
         is back"
    );
    is_custom.then(|| (format!("{root}{DEFINITIONS}/{resource}").into(), warning))
}

fn objects(count: usize) -> String {
    counted(count, "object")
}
