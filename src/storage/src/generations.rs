//! Stores which of several directories contains the current store, and switches atomically from one
//! to another.
//!
//! ```text
//! store/CURRENT               the name of the current generation, with a checksum
//! store/0000000000000003/     an LMDB environment
//! store/0000000000000004/     an environment that is being filled, or an old one after a switch
//! ```
//! A snapshot, a backup or a compacted copy is built in a directory of its own and made durable
//! there. Then a rename replaces `CURRENT`. After a crash at any point, either the old or the new
//! generation is current. Other generations are deleted at the next start, or when the caller has
//! closed the old environment. The exception is an unfinished generation with a *label*: a small
//! file that identifies a snapshot transfer, so that the transfer can be resumed.
//!
//! The functions keep no state. A directory belongs to one member, and the member does one switch
//! at a time.
//!
//! NB: Without `CURRENT`, nothing is deleted. Either the first generation was never finished, or
//! the file was lost. Only the caller knows whether there should be a store.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_runtime::files::read_error;
use mainstay_runtime::{Disk, OpenMode};

/// The file that names the current generation.
pub const CURRENT: &str = "CURRENT";

/// The temporary file that a switch renames to `CURRENT`.
const NEXT: &str = "CURRENT.new";

/// The file that marks a generation as a resumable transfer. It holds a checksum and the label.
const LABEL: &str = "transfer";

/// Returns the directory of the current store, and deletes all other generations except those of
/// resumable snapshot transfers. Call it only at startup, when no LMDB environment is open. If no
/// generation is current yet, it returns `NotFound` and deletes nothing.
pub fn current(disk: &dyn Disk, dir: &Path) -> io::Result<PathBuf> {
    let Some(number) = read_current(disk, dir)? else {
        let text = format!("there is no current store in {}", dir.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, text));
    };
    let path = path(dir, number);
    if !disk.exists(&path) {
        let text = format!("{} is the store in force, and it is missing", path.display());
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    // If the previous process was killed, the rename of `CURRENT` may not be durable yet. Sync it
    // before deleting the other generations.
    disk.sync_dir(dir)?;
    remove_others(disk, dir)?;
    Ok(path)
}

/// Returns the directory of the current store, if there is one. Unlike `current`, it deletes
/// nothing.
pub fn peek(disk: &dyn Disk, dir: &Path) -> io::Result<Option<PathBuf>> {
    Ok(read_current(disk, dir)?.map(|number| path(dir, number)))
}

/// Creates an empty directory in `dir` for a new generation of the store. It creates `dir` too if
/// necessary, and the caller then has to sync the parent of `dir`.
pub fn fresh(disk: &dyn Disk, dir: &Path) -> io::Result<PathBuf> {
    disk.create_dir_all(dir)?;
    let mut number = list(disk, dir)?.last().map_or(1, |last| last + 1);
    loop {
        let path = path(dir, number);
        match disk.create_dir(&path) {
            Ok(()) => return Ok(path),
            // A snapshot and a defragmentation may race for the same number, so try the next one.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(error),
        }
    }
}

/// Makes a generation the current one. Its files must be durable. A restart then uses the new
/// generation, and the old one stays on disk until it is deleted.
pub fn switch(disk: &dyn Disk, dir: &Path, to: &Path) -> io::Result<()> {
    prepare(disk, dir, to)?;
    switch_prepared(disk, dir)
}

/// Prepares a switch to the generation `to`, by writing `CURRENT.new`. Only this step of a switch
/// needs disk space. If it fails, the old generation is still current.
pub fn prepare(disk: &dyn Disk, dir: &Path, to: &Path) -> io::Result<()> {
    let number = to.file_name().and_then(|name| parse_name(name.to_str()?));
    let number = number.ok_or_else(|| io::Error::other("not the directory of a generation"))?;
    disk.sync_dir(to)?;
    disk.sync_dir(dir)?;
    let file = disk.open(&dir.join(NEXT), OpenMode::Create)?;
    file.write_at(encode(number).as_bytes(), 0)?;
    file.sync_data()
}

/// Makes the prepared generation the current one. If this fails, only a restart can find out which
/// one is current.
pub fn switch_prepared(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    disk.rename(&dir.join(NEXT), &dir.join(CURRENT))?;
    disk.sync_dir(dir)
}

/// Durably marks a partly received snapshot, so that a restart keeps its directory and the transfer
/// can resume. `label` identifies the transfer.
pub fn set_label(disk: &dyn Disk, generation: &Path, label: &[u8]) -> io::Result<()> {
    let bytes = [&crc32c::crc32c(label).to_be_bytes(), label].concat();
    let file = disk.open(&generation.join(LABEL), OpenMode::Create)?;
    file.write_at(&bytes, 0)?;
    file.sync_data()?;
    generation.ancestors().take(2).try_for_each(|dir| disk.sync_dir(dir))
}

/// Returns the label that identifies a generation's resumable transfer, if it is present and
/// intact.
pub fn label(disk: &dyn Disk, generation: &Path) -> Option<Vec<u8>> {
    let file = disk.open(&generation.join(LABEL), OpenMode::Read).ok()?;
    let mut bytes = vec![0; 4096];
    let len = file.read_at(&mut bytes, 0).ok()?;
    let (sum, label) = bytes[..len].split_first_chunk()?;
    (crc32c::crc32c(label).to_be_bytes() == *sum).then(|| label.to_vec())
}

/// Tells whether a generation is marked as a resumable transfer. The label is not verified.
pub fn has_label(disk: &dyn Disk, generation: &Path) -> bool {
    disk.list(generation).is_ok_and(|names| names.iter().any(|name| name == LABEL))
}

/// Removes the file that marks a generation as a resumable transfer. Call it before a switch, which
/// makes the removal durable.
pub fn remove_label(disk: &dyn Disk, generation: &Path) -> io::Result<()> {
    let path = generation.join(LABEL);
    if disk.exists(&path) { disk.remove_file(&path) } else { Ok(()) }
}

/// Returns the generations that are marked as resumable transfers, oldest first. The current one is
/// never among them.
pub fn labelled(disk: &dyn Disk, dir: &Path) -> Vec<PathBuf> {
    let numbers = list(disk, dir).unwrap_or_default();
    let is_current = |generation: &PathBuf| {
        peek(disk, dir).is_ok_and(|current| current.as_ref() == Some(generation))
    };
    let all = numbers.into_iter().map(|number| path(dir, number));
    all.filter(|generation| has_label(disk, generation) && !is_current(generation)).collect()
}

/// Deletes the generations of resumable transfers, except those that are open.
pub fn remove_labelled(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    for generation in labelled(disk, dir) {
        let is_open = super::closing(&generation).is_some();
        if !is_open {
            disk.remove_dir_all(&generation)?;
        }
    }
    Ok(())
}

/// Deletes every generation that is neither current nor a resumable transfer. If there is no
/// current one, it deletes nothing. No environment may be open or under construction.
fn remove_others(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let Some(current) = read_current(disk, dir)? else { return Ok(()) };
    for number in list(disk, dir)?.into_iter().filter(|&number| number != current) {
        if !has_label(disk, &path(dir, number)) {
            disk.remove_dir_all(&path(dir, number))?;
        }
    }
    let new = dir.join(NEXT);
    if disk.exists(&new) {
        disk.remove_file(&new)?;
    }
    Ok(())
}

fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}"))
}

fn parse_name(name: &str) -> Option<u64> {
    if name.len() != 16 {
        return None;
    }
    u64::from_str_radix(name, 16).ok()
}

/// Returns the numbers of all generations in ascending order.
fn list(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<u64>> {
    let names = disk.list(dir)?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| parse_name(name)).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Reads and verifies the generation number in `CURRENT`. Returns `None` if the file is missing.
fn read_current(disk: &dyn Disk, dir: &Path) -> io::Result<Option<u64>> {
    let path = dir.join(CURRENT);
    if !disk.exists(&path) {
        return Ok(None);
    }
    let file = disk.open(&path, OpenMode::Read)?;
    let mut text = [0; 128];
    let len = file.read_at(&mut text, 0).map_err(read_error)?;
    let text = std::str::from_utf8(&text[..len]).unwrap_or_default();
    let number = text.split(' ').nth(1).and_then(parse_name);
    match number.filter(|&number| encode(number) == text) {
        Some(number) => Ok(Some(number)),
        None => {
            let text = format!("{} is damaged: it names no generation", path.display());
            Err(io::Error::new(io::ErrorKind::InvalidData, text))
        }
    }
}

/// Returns the content of `CURRENT` for a generation.
fn encode(number: u64) -> String {
    let name = format!("generation {number:016x}");
    format!("{name} {:08x}\n", crc32c::crc32c(name.as_bytes()))
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::mem_disk::{MemDisk, Survives};

    use super::*;

    fn dir() -> &'static Path {
        Path::new("/member/store")
    }

    /// Builds a generation with one durable file that contains its number, and switches to it.
    fn advance(disk: &MemDisk) -> io::Result<()> {
        let built = fresh(disk, dir())?;
        let number = parse_name(built.file_name().and_then(|n| n.to_str()).expect("named"));
        let file = disk.open(&built.join("data.mdb"), OpenMode::Create)?;
        file.write_at(&number.expect("a number").to_le_bytes(), 0)?;
        file.sync_data()?;
        switch(disk, dir(), &built)?;
        remove_others(disk, dir())
    }

    /// Returns the number in the current generation, and checks that there is no other generation.
    fn in_force(disk: &MemDisk) -> Option<u64> {
        let path = match current(disk, dir()) {
            Ok(path) => path,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Err(error) => panic!("rejected after a crash: {error}"),
        };
        let bytes = disk.read(&path.join("data.mdb"));
        assert_eq!(list(disk, dir()).expect("listed").len(), 1, "leftovers are deleted");
        assert!(!disk.exists(&dir().join("CURRENT.new")));
        Some(u64::from_le_bytes(bytes.try_into().expect("eight bytes, whole")))
    }

    #[test]
    fn a_crash_at_any_point_leaves_the_old_generation_or_the_new_one() {
        let empty = MemDisk::default();
        empty.create_dir_all(dir()).expect("made");
        empty.sync_dir(Path::new("/")).expect("synced");
        empty.sync_dir(Path::new("/member")).expect("synced");
        let mut counted = 0;
        for (fuse, switches) in (0..60).flat_map(|fuse| [(fuse, 1), (fuse, 3)]) {
            let disk = empty.copy();
            disk.set_fuse(Some(fuse));
            let mut done = 0;
            while done < switches && advance(&disk).is_ok() {
                done += 1;
            }
            let sectors = disk.unsynced().sectors;
            let names = disk.unsynced().names;
            for (mask, names) in (0..1 << sectors).flat_map(|m| (0..=names).map(move |n| (m, n))) {
                let mut left: u32 = mask;
                let mut sector = || {
                    left = left.rotate_right(1);
                    left >> 31 == 1
                };
                let lost = disk.power_loss(Survives::Sectors { sector: &mut sector, names });
                let found = in_force(&lost).unwrap_or(0);
                assert!(found == done || found == done + 1, "fuse {fuse}: {found} after {done}");
                assert_eq!(in_force(&lost).unwrap_or(0), found, "opening changes nothing");
                counted += 1;
            }
        }
        assert!(counted > 150, "{counted}");
    }

    #[test]
    fn a_label_keeps_a_generation_until_it_is_given_up() {
        let disk = MemDisk::default();
        advance(&disk).expect("switched");
        let unfinished = fresh(&disk, dir()).expect("made");
        set_label(&disk, &unfinished, b"id").expect("written");
        current(&disk, dir()).expect("in force");
        assert_eq!(label(&disk, &unfinished), Some(b"id".to_vec()));
        disk.flip(&unfinished.join(LABEL), 5, 2);
        assert_eq!(label(&disk, &unfinished), None);
        remove_labelled(&disk, dir()).expect("removed");
        assert_eq!(in_force(&disk), Some(1));
    }

    #[test]
    fn damage_and_loss_are_told_apart_from_a_fresh_start() {
        let disk = MemDisk::default();
        let unfinished = fresh(&disk, dir()).expect("made");
        assert_eq!(in_force(&disk), None);
        assert!(disk.exists(&unfinished), "nothing is deleted while nothing is in force");
        advance(&disk).expect("switched");
        assert!(!disk.exists(&unfinished));
        assert_eq!(in_force(&disk), Some(2));

        let name = dir().join("CURRENT");
        for at in 0..disk.read(&name).len() {
            let damaged = disk.copy();
            damaged.flip(&name, at, 2);
            let error = current(&damaged, dir()).expect_err("rejected");
            assert!(error.to_string().contains("damaged"), "byte {at}: {error}");
        }
        disk.lose(&current(&disk, dir()).expect("in force"));
        let error = current(&disk, dir()).expect_err("rejected");
        assert!(error.to_string().contains("missing"), "{error}");
        assert!(switch(&disk, dir(), Path::new("/elsewhere")).is_err());
    }
}
