//! Deletes, corrupts and forges archive objects.

use std::time::Duration;

use age::x25519::Identity;
use bytes::Bytes;
use mainstay_archive::Keys;
use sha2::{Digest, Sha256};

use super::source::MARK;
use super::{Run, SimBucket};
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;
use crate::scenarios::{Act, Scene};

/// What the scenario has done to an archive and its cluster, and thus which failures are excused.
#[derive(Default)]
pub(super) struct Harm {
    pub is_restored: bool,
    pub is_damaged: bool,
    /// Whether an archiver may refuse to continue.
    pub allows_rejection: bool,
    pub lost: Option<Lost>,
    /// Objects damaged in the live bucket. Their loss may already have been acknowledged.
    damaged: Vec<String>,
    /// A damaged object that no restore needs. The operator must delete it.
    stray: Option<String>,
}

/// A loss that the status must keep reporting until a newer waiver acknowledges it.
#[derive(Clone)]
pub(super) struct Lost {
    /// The deleted object, which a delayed write may recreate. `None` if the bucket was emptied.
    name: Option<String>,
    waiver: Option<String>,
}

impl Lost {
    pub(crate) fn is_open(&self, bucket: &SimBucket) -> bool {
        self.name.as_ref().is_none_or(|name| bucket.stored(name).is_empty())
            && newest_waiver(bucket) <= self.waiver
    }
}

fn newest_waiver(bucket: &SimBucket) -> Option<String> {
    bucket.stored("waivers").pop().map(|(name, _)| name)
}

impl Run {
    /// Damages one object in the live bucket or, in every fourth `case`, empties the bucket.
    pub(super) async fn damage_archive(&mut self, scene: &Scene, case: u64) -> Act {
        self.harm.is_damaged = true;
        if case % 4 != 1 {
            let (what, lost) = self.damage(&self.bucket.clone());
            let name = what.split(' ').next().unwrap_or_default().to_owned();
            self.harm.damaged.push(name.clone());
            self.harm.allows_rejection |= name == "identity";
            self.harm.stray = Some(name).filter(|it| it == "identity" || it.starts_with("waivers"));
            self.harm.lost = lost;
            return Ok(());
        }
        // Let delayed writes finish first. One that landed in the emptied bucket would look like
        // the start of an archive.
        let faults = std::mem::take(&mut lock(&self.bucket.0).faults);
        sleep(Duration::from_secs(if faults > 0 { 100 } else { 2 })).await;
        self.write(10).await?;
        if case % 8 == 1 {
            self.kill_all().await?;
            sleep(Duration::from_secs(1)).await;
        }
        let keeps_header = case % 16 == 1;
        lock(&self.bucket.0).objects.retain(|name, _| keeps_header && name == "identity");
        self.harm.allows_rejection = true;
        self.harm.lost = Some(Lost { name: None, waiver: None });
        self.start_archivers(scene);
        for _ in 0..8 {
            self.write(6).await?;
            self.sample(false).await?;
        }
        lock(&self.bucket.0).faults = faults;
        Ok(())
    }

    /// Deletes `Harm::stray`, as the operator would. Returns `true` if there was one.
    pub(super) fn remove_strays(&mut self) -> bool {
        self.harm.stray.take().map(|name| lock(&self.bucket.0).objects.remove(&name)).is_some()
    }

    /// Damages one object, usually one of the newest. Returns a description that starts with the
    /// object's name, and the loss if the status is required to report it.
    pub(super) fn damage(&mut self, bucket: &SimBucket) -> (String, Option<Lost>) {
        let folders = ["log", "log", "log", "bases", "parts", "parts", "identity", "waivers"];
        let mut folder = *self.rng.pick(&folders);
        let rng = &mut self.rng;
        if bucket.stored(folder).is_empty() {
            folder = "";
        }
        let names = bucket.stored(folder);
        if names.is_empty() {
            return ("nothing".to_owned(), None);
        }
        let back = if rng.chance(600_000) { rng.index(2) } else { rng.index(names.len()) };
        let name = names[names.len().saturating_sub(back + 1)].0.clone();
        let other =
            rng.pick(&bucket.stored(if folder == "identity" { "" } else { folder })).0.clone();
        let content = |name: &str| lock(&bucket.0).objects[name].0.to_vec();
        let mut bytes = content(&name);
        let position = rng.next_u64() as usize;
        let choice = rng.index(3);
        let length = bytes.len();
        let key_file = self.key_file.as_deref().filter(|_| name != "identity");
        let what = match rng.below(if key_file.is_some() && folder == "log" { 7 } else { 4 }) {
            1 if length > 0 => {
                bytes.truncate([0, 10, length - 1][choice]);
                "is truncated"
            }
            2 if length > 16 => {
                // If encrypted, flip only within the last 16 bytes: the effect of a flip in the age
                // header depends on its random content, which would make the run irreproducible.
                bytes[length - 1 - position % if key_file.is_some() { 16 } else { length }] ^= 1;
                "has a flipped bit"
            }
            3 if other != name => {
                bytes = content(&other);
                if key_file.is_some() && bytes.len() == length {
                    bytes.push(0);
                }
                "has the content of another object"
            }
            4.. => {
                bytes = key_file.and_then(|file| forge(&bytes, file, choice)).unwrap_or_default();
                "is forged"
            }
            _ => {
                let lost = (is_needed(bucket, &name) && !self.harm.damaged.contains(&name))
                    .then(|| Lost { name: Some(name.clone()), waiver: newest_waiver(bucket) });
                lock(&bucket.0).objects.remove(&name);
                return (format!("{name} is removed"), lost);
            }
        };
        lock(&bucket.0).objects.entry(name.clone()).and_modify(|it| it.0 = Bytes::from(bytes));
        (format!("{name} {what}"), None)
    }
}

/// Returns `true` if deleting `name` must be detected: it holds history that no waiver covers, and
/// later segments prove that it existed.
fn is_needed(bucket: &SimBucket, name: &str) -> bool {
    let expiry = bucket.stored("waivers").into_iter().rfind(|it| !it.0.contains('.'));
    let log = bucket.stored("log");
    let waiver = expiry.unwrap_or_default().0;
    let waived = waiver.strip_prefix("waivers/").unwrap_or("000000000000");
    match name.split('/').collect::<Vec<_>>()[..] {
        ["log", _, sequence] => sequence > waived && log.last().is_some_and(|it| it.0 != name),
        ["parts", label, _] => {
            label >= waived && !bucket.stored(&format!("bases/{label}")).is_empty()
        }
        ["bases", label] => {
            let is_oldest = bucket.stored("bases")[0].0 == name;
            let stored_ms = bucket.stored(name)[0].1;
            is_oldest && label >= waived && log.iter().filter(|it| it.1 > stored_ms).count() > 3
        }
        _ => false,
    }
}

/// Alters the values in an encrypted segment and fixes up its checksum. Depending on `kind`, the
/// result is unencrypted (0), encrypted for another key (1), or encrypted for the right public key.
/// This models an attacker who knows the plaintext but can't compute authentication tags, and so
/// reuses the old ones.
fn forge(stored: &[u8], key_file: &str, kind: usize) -> Option<Vec<u8>> {
    let identity = |file: &str| file.lines().last()?.parse::<Identity>().ok();
    let plain = age::decrypt(&identity(key_file)?, stored).ok()?;
    let (tags, record) = plain.split_at(1 + 32);
    let (head, compressed) = record[..record.len() - 32].split_at("mainstay-archive".len() + 1);
    let mut message = zstd::decode_all(compressed).expect("a record is compressed");
    for at in 0..message.len() {
        if message[at..].starts_with(MARK.as_bytes()) {
            message[at] = b'!';
        }
    }
    let mut record = [head, &zstd::bulk::compress(&message, 1).ok()?].concat();
    record.extend_from_slice(&Sha256::digest(&record));
    let recipient = match kind {
        0 => return Some(record),
        1 => identity(&Keys::generate())?,
        _ => identity(key_file)?,
    };
    age::encrypt(&recipient.to_public(), &[tags, &record].concat()).ok()
}
