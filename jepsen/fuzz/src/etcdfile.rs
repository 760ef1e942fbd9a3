//! Corrupts etcd's database and WAL files, and feeds them to the readers that `mainstayutl` uses.
//!
//! The fuzzer's input only seeds a random number generator. Each case starts from a valid file and
//! flips bits, overwrites fields with boundary values, copies, swaps or zeroes pages, or truncates
//! or extends the file. Some cases then recompute the checksums, as an attacker would.
//!
//! # What a reader must do
//! - Terminate without panicking.
//! - Read no more than [`PASSES_MAX`] times the file's length in total, and never use a read buffer
//!   larger than the file (both with an allowance of [`BUFFER_BYTES`]).
//! - Return either an error or the correct result. For a WAL, an earlier state is also correct,
//!   because a WAL truncated at a record boundary is indistinguishable from one.
//!
//! bbolt's data pages have no checksums, so each corruption may silently change one row. A backup
//! ends with a hash, however, which must detect any change.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use mainstay_etcdfile::rows::MetaBucket;
use mainstay_etcdfile::{EtcdWal, FileRow, Image, Writer, hash_kv, status};
use mainstay_runtime::{Disk, DiskFile, Lock, OpenMode};
use mainstay_types::Index;
use prost::encoding::{decode_varint, encode_varint};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Seed inputs for both targets. Any bytes will do, since they only seed the generator.
pub(crate) fn corpus() -> Vec<Vec<u8>> {
    (0..16u64).map(|seed| seed.to_le_bytes().to_vec()).collect()
}

/// Reads a database or backup with the corruption that `input` selects.
pub(crate) fn read_database(input: &[u8]) -> Result<(), String> {
    database(&mut random(input)).map(drop)
}

/// Reads a WAL with the corruption that `input` selects.
pub(crate) fn read_log(input: &[u8]) -> Result<(), String> {
    log(&mut random(input)).map(drop)
}

fn random(input: &[u8]) -> StdRng {
    let mut seed = [0; 32];
    for (place, byte) in input.iter().enumerate() {
        seed[place % 32] ^= byte.rotate_left(u32::try_from(place / 32 % 8).expect("less than 8"));
    }
    StdRng::from_seed(seed)
}

/// A read-only in-memory file that tracks how it is read. Reads fail once they exceed
/// [`PASSES_MAX`], which stops a reader that would loop forever.
#[derive(Clone)]
struct MemoryFile {
    bytes: Arc<Vec<u8>>,
    /// The total bytes read, plus one per call so that empty reads count too.
    read: Arc<AtomicU64>,
    /// The size of the largest buffer passed to `read_at`.
    longest: Arc<AtomicU64>,
}

/// The buffer size that a reader may always use, even if the file is smaller.
const BUFFER_BYTES: u64 = 1 << 20;

/// How many times the readers may read the whole file in one case.
const PASSES_MAX: u64 = 200;

impl MemoryFile {
    fn new(bytes: Vec<u8>) -> Self {
        Self { bytes: Arc::new(bytes), read: Arc::default(), longest: Arc::default() }
    }

    fn check(&self) -> Result<(), String> {
        let len = self.bytes.len() as u64;
        let read = self.read.load(Ordering::Relaxed);
        let longest = self.longest.load(Ordering::Relaxed);
        if read > PASSES_MAX * (len + BUFFER_BYTES) {
            return Err(format!(
                "the reader does not terminate: it has read {read} bytes of a file with {len}"
            ));
        }
        if longest > len.max(BUFFER_BYTES) {
            return Err(format!("the reader asks for {longest} bytes of a file with {len}"));
        }
        Ok(())
    }
}

fn rejected<T>() -> io::Result<T> {
    Err(io::ErrorKind::PermissionDenied.into())
}

impl DiskFile for MemoryFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.longest.fetch_max(buf.len() as u64, Ordering::Relaxed);
        let rest = usize::try_from(offset).ok().and_then(|at| self.bytes.get(at..));
        let rest = rest.unwrap_or_default();
        let len = rest.len().min(buf.len());
        buf[..len].copy_from_slice(&rest[..len]);
        let read = self.read.fetch_add(len as u64 + 1, Ordering::Relaxed);
        if read > PASSES_MAX * (self.bytes.len() as u64 + BUFFER_BYTES) {
            rejected()
        } else {
            Ok(len)
        }
    }

    fn write_at(&self, _buf: &[u8], _offset: u64) -> io::Result<()> {
        rejected()
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, _len: u64) -> io::Result<()> {
        rejected()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.bytes.len() as u64)
    }
}

/// A read-only in-memory directory.
#[derive(Clone)]
struct Directory(Arc<BTreeMap<String, MemoryFile>>);

impl Disk for Directory {
    fn share(&self) -> Arc<dyn Disk> {
        Arc::new(self.clone())
    }

    fn open(&self, path: &Path, _how: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let file = self.0.get(name).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(file))
    }

    fn list(&self, _dir: &Path) -> io::Result<Vec<String>> {
        Ok(self.0.keys().cloned().collect())
    }

    fn rename(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        rejected()
    }

    fn remove_file(&self, _path: &Path) -> io::Result<()> {
        rejected()
    }

    fn remove_dir_all(&self, _path: &Path) -> io::Result<()> {
        rejected()
    }

    fn create_dir_all(&self, _path: &Path) -> io::Result<()> {
        rejected()
    }

    fn create_dir(&self, _path: &Path) -> io::Result<()> {
        rejected()
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn exists(&self, path: &Path) -> bool {
        self.open(path, OpenMode::Read).is_ok()
    }

    fn lock(&self, _path: &Path) -> io::Result<Lock> {
        rejected()
    }

    fn free_bytes(&self, _dir: &Path) -> io::Result<u64> {
        Ok(0)
    }

    fn size_bytes(&self, _dir: &Path) -> io::Result<u64> {
        Ok(0)
    }
}

/// Boundary values that tend to expose overflows and missing range checks.
const BOUNDARY_VALUES: [u64; 12] = [
    0,
    1,
    2,
    15,
    0x7f,
    0xff,
    0xffff,
    0x7fff_ffff,
    0xffff_ffff,
    0x7fff_ffff_ffff_ffff,
    0xffff_ffff_ffff_fff0,
    0xffff_ffff_ffff_ffff,
];

/// Applies up to four random corruptions to `bytes`, and returns an upper bound on their number.
/// `pick_offset(random, len)` chooses where to corrupt, so that callers can aim at headers.
fn damage(
    bytes: &mut Vec<u8>,
    random: &mut StdRng,
    page: usize,
    pick_offset: fn(&mut StdRng, usize) -> usize,
) -> usize {
    let places = random.random_range(1..=4);
    for _ in 0..places {
        let len = bytes.len();
        if len < 2 * page {
            break;
        }
        let at = pick_offset(random, len).min(len - 9);
        let pages = len / page;
        match random.random_range(0..100) {
            0..45 => bytes[at] ^= 1 << random.random_range(0..8),
            45..75 => {
                let number = BOUNDARY_VALUES[random.random_range(0..BOUNDARY_VALUES.len())];
                let width = [1, 2, 4, 8][random.random_range(0..4)];
                bytes[at..at + width].copy_from_slice(&number.to_le_bytes()[..width]);
            }
            75..85 => {
                let from = random.random_range(0..pages);
                let to = random.random_range(0..pages);
                let copy = bytes[from * page..(from + 1) * page].to_vec();
                if random.random() {
                    bytes.copy_within(to * page..(to + 1) * page, from * page);
                }
                bytes[to * page..(to + 1) * page].copy_from_slice(&copy);
            }
            85..90 => bytes[at / page * page..].iter_mut().take(page).for_each(|byte| *byte = 0),
            90..97 => bytes.truncate(random.random_range(0..len)),
            _ => {
                let more = random.random_range(1..3 * page);
                bytes.extend((0..more).map(|_| random.random::<u8>()));
            }
        }
    }
    places
}

/// A key, its value, and the value's offset in the file.
type Row = (Vec<u8>, Vec<u8>, u64);

/// Reads all rows of all buckets in one walk.
fn rows(image: &Image) -> Result<Vec<Row>, String> {
    let text = |error: mainstay_etcdfile::FileError| error.to_string();
    let mut walk = image.walk().map_err(text)?;
    let mut rows = Vec::new();
    for name in walk.names() {
        let mut last = None;
        for row in walk.bucket(&name).map_err(text)? {
            let FileRow { key, value, offset: at } = row.map_err(text)?;
            assert!(last.is_none_or(|last| last < key), "the keys do not ascend");
            last = Some(key.clone());
            rows.push((key.to_vec(), value.to_vec(), at));
        }
    }
    Ok(rows)
}

/// An uncorrupted database, and its rows.
struct ValidDatabase {
    bytes: Vec<u8>,
    rows: BTreeSet<(Vec<u8>, Vec<u8>)>,
    /// Set if the file has no stale pages from earlier transactions. Only then do we compare rows,
    /// because a corrupt pointer to a stale page yields old rows that no reader could detect.
    is_packed: bool,
}

const PAGE_BYTES: usize = 4096;

/// Returns backups from etcd 3.4 and 3.7, and a larger, packed database derived from the latter.
fn databases() -> &'static [ValidDatabase] {
    static VALID: OnceLock<Vec<ValidDatabase>> = OnceLock::new();
    VALID.get_or_init(|| {
        let backups = [
            &include_bytes!("../../../src/etcdfile/src/fixtures/etcd-3.4.db")[..],
            &include_bytes!("../../../src/etcdfile/src/fixtures/etcd-3.7.db")[..],
        ];
        let packed = pack(backups[1]);
        let files = backups.into_iter().map(|backup| (backup.to_vec(), false));
        let valid = |(bytes, is_packed): (Vec<u8>, bool)| {
            let image = Image::open(Box::new(MemoryFile::new(bytes.clone())), "sound")
                .expect("the fixture is valid");
            let rows = rows(&image).expect("the fixture is valid").into_iter();
            let rows = rows.map(|(key, value, _)| (key, value)).collect();
            ValidDatabase { bytes, rows, is_packed }
        };
        files.chain([(packed, true)]).map(valid).collect()
    })
}

/// Copies the rows of `backup` to a new database without stale pages, and adds a large bucket.
fn pack(backup: &[u8]) -> Vec<u8> {
    let image = Image::open(Box::new(MemoryFile::new(backup.to_vec())), "sound")
        .expect("the fixture is valid");
    let write = |mut writer: Writer| {
        let mut walk = image.walk().expect("the fixture is valid");
        let mut bytes = Vec::new();
        for name in walk.names() {
            writer.bucket(&name);
            for row in walk.bucket(&name).expect("the fixture is valid") {
                let FileRow { key, value, .. } = row.expect("the fixture is valid");
                writer.row(&key, &value);
            }
        }
        writer.bucket(b"large");
        for number in 0..2_000_u32 {
            let len = if number % 500 == 7 { 9_000 } else { 20 + number as usize % 90 };
            writer.row(&number.to_be_bytes(), &vec![number as u8; len]);
            bytes.extend(writer.take());
        }
        let (layout, rest) = writer.finish().expect("the rows are the same");
        bytes.extend(rest);
        (layout, bytes)
    };
    let (layout, _) = write(Writer::measure());
    write(Writer::write(layout)).1
}

/// Picks an offset in a database, biased towards a page's header and the element table after it.
fn in_header(random: &mut StdRng, len: usize) -> usize {
    let page = random.random_range(0..len.div_ceil(PAGE_BYTES)) * PAGE_BYTES;
    let most = [16, 80, 700, PAGE_BYTES][random.random_range(0..4)];
    page + random.random_range(0..most)
}

/// Recomputes the FNV-1a checksums of bbolt's two meta pages, as an attacker would.
fn fix_meta_checksums(bytes: &mut [u8]) {
    let (pages, _) = bytes.as_chunks_mut::<PAGE_BYTES>();
    for page in pages.iter_mut().take(2) {
        let step =
            |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        let sum = page[16..72].iter().fold(0xcbf2_9ce4_8422_2325, step);
        page[72..80].copy_from_slice(&sum.to_le_bytes());
    }
}

/// Runs one case on a database. Returns `Ok(true)` if the reader rejected the file, `Ok(false)` if
/// it accepted it, and `Err` if it misbehaved.
fn database(random: &mut StdRng) -> Result<bool, String> {
    let valid = &databases()[random.random_range(0..databases().len())];
    let mut bytes = valid.bytes.clone();
    let places = damage(&mut bytes, random, PAGE_BYTES, in_header);
    let is_forged = random.random_range(0..4) == 0;
    if is_forged {
        fix_meta_checksums(&mut bytes);
    }
    let file = MemoryFile::new(bytes.clone());
    let read = Image::open(Box::new(file.clone()), "damaged").map_err(|error| error.to_string());
    let read = read.and_then(|image| {
        if image.has_hash() && image.check_hash().is_ok() && bytes != valid.bytes {
            panic!("the hash does not reveal the damage");
        }
        // We only care that these calls return without panicking.
        let _ = (MetaBucket::read(&image), status(&image), hash_kv(&image, 0));
        rows(&image)
    });
    file.check()?;
    let Ok(found) = read else { return Ok(true) };
    if is_forged || !valid.is_packed {
        return Ok(false);
    }
    if found.len() != valid.rows.len() {
        return Err(format!("{} rows are there instead of {}", found.len(), valid.rows.len()));
    }
    let is_damaged = |from: usize, to: usize| bytes.get(from..to) != valid.bytes.get(from..to);
    let wrong = found.into_iter().filter(|(key, value, at)| {
        let at = usize::try_from(*at).expect("the file is short");
        !valid.rows.contains(&(key.clone(), value.clone()))
            && !is_damaged(at - key.len(), at + value.len())
    });
    match wrong.count() {
        wrong if wrong > places => {
            Err(format!("{wrong} rows are wrong after {places} corruptions"))
        }
        _ => Ok(false),
    }
}

/// A WAL record's type and payload.
type WalRecord = (u64, Option<Vec<u8>>);

/// etcd's record type for a CRC record. (2 is an entry, and 3 is a hard state.)
const CHECKSUM: u64 = 4;

fn varint(bytes: &mut &[u8]) -> u64 {
    decode_varint(bytes).expect("the fixture is valid")
}

/// Splits an uncorrupted WAL segment into its records.
fn records(mut bytes: &[u8]) -> Vec<WalRecord> {
    let mut records = Vec::new();
    while bytes.len() >= 8 {
        let (head, rest) = bytes.split_at(8);
        let head = u64::from_le_bytes(head.try_into().expect("eight bytes"));
        let len = usize::try_from(head & ((1 << 56) - 1)).expect("short");
        if len == 0 {
            break;
        }
        let mut record = &rest[..len];
        let mut kind = 0;
        let mut data = None;
        while !record.is_empty() {
            match varint(&mut record) {
                0x08 => kind = varint(&mut record),
                0x10 => drop(varint(&mut record)),
                _ => {
                    let len = usize::try_from(varint(&mut record)).expect("short");
                    data = Some(record[..len].to_vec());
                    record = &record[len..];
                }
            }
        }
        records.push((kind, data));
        bytes = &rest[len.next_multiple_of(8)..];
    }
    records
}

/// Encodes `records` as a WAL segment, continuing the rolling CRC in `checksum`. Also returns the
/// end offset of each record.
fn segment(records: &[WalRecord], checksum: &mut u32) -> (Vec<u8>, Vec<usize>) {
    let mut bytes = Vec::new();
    let mut ends = Vec::new();
    for (kind, data) in records {
        if *kind != CHECKSUM {
            *checksum = crc32c::crc32c_append(*checksum, data.as_deref().unwrap_or_default());
        }
        let mut record = vec![0x08];
        encode_varint(*kind, &mut record);
        record.push(0x10);
        encode_varint(u64::from(*checksum), &mut record);
        if let Some(data) = data {
            record.push(0x1a);
            encode_varint(data.len() as u64, &mut record);
            record.extend(data);
        }
        let pad = record.len().next_multiple_of(8) - record.len();
        let mark = if pad == 0 { 0 } else { (0x80 | pad as u64) << 56 };
        bytes.extend((record.len() as u64 | mark).to_le_bytes());
        record.resize(record.len() + pad, 0);
        bytes.extend(record);
        ends.push(bytes.len());
    }
    (bytes, ends)
}

/// An uncorrupted WAL with two segments.
struct ValidLog {
    segments: [Vec<u8>; 2],
    records: [Vec<WalRecord>; 2],
    /// The results of reading it with the second segment truncated at each record boundary.
    states: Vec<EtcdWal>,
}

const NAMES: [&str; 2] =
    ["0000000000000000-0000000000000000.wal", "0000000000000001-000000000000000c.wal"];

/// The index from which the reader is asked to recover the log.
const AFTER: Index = Index(3);

fn read_segments(segments: [Vec<u8>; 2]) -> (Result<EtcdWal, String>, Vec<MemoryFile>) {
    let files: Vec<MemoryFile> = segments.into_iter().map(MemoryFile::new).collect();
    let named = NAMES.map(str::to_owned).into_iter().zip(files.iter().cloned());
    let disk = Directory(Arc::new(named.collect()));
    let read = EtcdWal::read(&disk, Path::new("wal"), AFTER).map_err(|error| error.to_string());
    (read, files)
}

fn logs() -> &'static ValidLog {
    static VALID: OnceLock<ValidLog> = OnceLock::new();
    VALID.get_or_init(|| {
        let mut first =
            records(include_bytes!("../../../src/etcdfile/src/fixtures/etcd-3.7.wal").as_slice());
        let metadata = first[1].clone();
        // Split the fixture so that the second segment starts with entry 12, as `NAMES` says.
        let is_entry = |record: &WalRecord| record.0 == 2;
        let entries = first.iter().enumerate().filter(|(_, record)| is_entry(record));
        let split = entries.map(|(place, _)| place).nth(11).expect("the log has 18 entries");
        let state = first[..split].iter().rev().find(|record| record.0 == 3).cloned();
        let rest = first.split_off(split);
        let second: Vec<WalRecord> =
            [(CHECKSUM, None), metadata].into_iter().chain(state).chain(rest).collect();
        let mut checksum = 0;
        let (one, _) = segment(&first, &mut checksum);
        let (two, ends) = segment(&second, &mut checksum);
        let cut = |end: &usize| read_segments([one.clone(), two[..*end].to_vec()]).0;
        let states: Vec<EtcdWal> = ends.iter().filter_map(|end| cut(end).ok()).collect();
        assert!(states.len() > 5, "the fixture is valid");
        ValidLog { segments: [one, two], records: [first, second], states }
    })
}

fn anywhere(random: &mut StdRng, len: usize) -> usize {
    random.random_range(0..len)
}

/// Runs one case on a WAL. The result has the same meaning as for [`database`].
fn log(random: &mut StdRng) -> Result<bool, String> {
    let valid = logs();
    if random.random_range(0..3) == 0 {
        return forged_log(random, valid);
    }
    let mut segments = valid.segments.clone();
    let place = random.random_range(0..2);
    damage(&mut segments[place], random, 64, anywhere);
    let (read, files) = read_segments(segments);
    files.iter().try_for_each(MemoryFile::check)?;
    match read {
        Err(_) => Ok(true),
        Ok(found) if valid.states.contains(&found) => Ok(false),
        Ok(found) => Err(format!("a damaged log was read as {found:?}")),
    }
}

/// Removes, duplicates or corrupts records, and then recomputes all checksums. The reader can't
/// always detect this, so we accept any result as long as it terminates within its limits.
fn forged_log(random: &mut StdRng, valid: &ValidLog) -> Result<bool, String> {
    let mut records = valid.records.clone();
    for _ in 0..random.random_range(1..4) {
        let segment = &mut records[random.random_range(0..2)];
        let place = random.random_range(0..segment.len());
        match random.random_range(0..10) {
            0 => drop(segment.remove(place)),
            1 => segment.insert(place, segment[random.random_range(0..segment.len())].clone()),
            2 => segment[place].0 = random.random_range(0..8),
            _ => {
                let Some(data) = &mut segment[place].1 else { continue };
                let at = random.random_range(0..=data.len());
                let mut number = Vec::new();
                encode_varint(
                    BOUNDARY_VALUES[random.random_range(0..BOUNDARY_VALUES.len())],
                    &mut number,
                );
                let end = (at + random.random_range(0..3)).min(data.len());
                data.splice(at..end, number);
            }
        }
        if segment.is_empty() {
            return Ok(true);
        }
    }
    let mut checksum = 0;
    let segments = records.map(|records| segment(&records, &mut checksum).0);
    let (read, files) = read_segments(segments);
    files.iter().try_for_each(MemoryFile::check)?;
    if let Ok(wal) = &read {
        // These methods compute with numbers from the WAL, so they must not panic either.
        let _ = (wal.barrier(AFTER), wal.position_at(Index(u64::MAX)));
        let _ = wal.members.at(Index(u64::MAX), |_| true);
    }
    Ok(read.is_err())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_files_of_etcd_give_an_error_or_the_right_result() {
        type RunCase = fn(&mut StdRng) -> Result<bool, String>;
        let readers: [(RunCase, u64); 2] = [(database, 1_500), (log, 6_000)];
        for (run_case, cases) in readers {
            let mut rejected = 0;
            for case in 0..cases {
                match run_case(&mut random(&case.to_le_bytes())) {
                    Ok(is_rejected) => rejected += u64::from(is_rejected),
                    Err(wrong) => panic!("case {case}: {wrong}"),
                }
            }
            assert!(rejected > cases / 4 && rejected < cases, "{rejected} of {cases} rejected");
        }
    }
}
