//! `hashkv`: the hash of all keys at one revision, of a stopped member, a backup or a database of
//! etcd's.

use std::path::{Path, PathBuf};

use clap::{Arg, ArgMatches, Command, value_parser};
use mainstay_command::Rejection;
use mainstay_etcdfile::{FileHash, hash_kv};
use mainstay_runtime::Disk;
use mainstay_shell::cli::{Args, integer};
use mainstay_shell::failure::Outcome;
use mainstay_shell::printer::{Lines, Object, Printable, Style};
use mainstay_shell::text::table;
use mainstay_store::mvcc::{HashKv, Store};
use serde_json::Value;

use super::{failed, member_store, open, shown};

pub(super) fn definition() -> Command {
    let paths =
        Arg::new("paths").num_args(0..).value_parser(value_parser!(PathBuf)).value_name("PATH");
    Command::new("hashkv")
        .about("Prints the KV history hash of a stopped member's data directory, or of a backup")
        .arg(paths)
        .arg(
            integer("rev", "maximum revision to hash (default: latest revision)")
                .default_value("0"),
        )
}

pub(super) fn run(disk: &dyn Disk, matches: &ArgMatches) -> Outcome<Vec<u8>> {
    let paths: Vec<&PathBuf> = matches.get_many("paths").unwrap_or_default().collect();
    let [path] = paths.as_slice() else {
        return Err(failed(format!("accepts 1 arg(s), received {}", paths.len())));
    };
    // Reject an invalid `--write-out` before the slow hashing.
    super::format(matches)?;
    let revision = matches.number("rev");
    // A path that can be listed is a data directory. Anything else is a backup or etcd's database.
    let hash = if disk.list(path).is_ok() {
        hash_of_directory(disk, path, revision)?
    } else {
        let FileHash { hash, compact_revision, hash_revision } =
            hash_kv(&open(disk, path)?, revision).map_err(failed)?;
        HashKv { hash, compact_revision, hash_revision }
    };
    shown(&Hash(hash), matches)
}

/// Hashes the keys of a stopped member.
fn hash_of_directory(disk: &dyn Disk, dir: &Path, revision: i64) -> Outcome<HashKv> {
    let storage = member_store(disk, dir)?;
    let shown = dir.display();
    let store = Store::open(storage).map_err(failed)?;
    store.hash_kv(revision).map_err(|rejection| {
        failed(match rejection {
            Rejection::Compacted(_) => "mvcc: required revision has been compacted".to_owned(),
            Rejection::FutureRevision => "mvcc: required revision is a future revision".to_owned(),
            other => format!("{shown}: {other:?}"),
        })
    })
}

struct Hash(HashKv);

impl Hash {
    fn row(&self) -> Vec<String> {
        let HashKv { hash, compact_revision, hash_revision } = self.0;
        vec![hash.to_string(), hash_revision.to_string(), compact_revision.to_string()]
    }
}

impl Printable for Hash {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        format!("{}\n", self.row().join(", ")).into_bytes()
    }

    fn fields(&self, _style: &Style) -> Option<String> {
        let mut lines = Lines::default();
        lines
            .put("Hash", self.0.hash)
            .put("Hash revision", self.0.hash_revision)
            .put("Compact revision", self.0.compact_revision);
        Some(lines.0)
    }

    fn json(&self, _style: &Style) -> Value {
        Object::default()
            .always("hash", self.0.hash)
            .always("hashRevision", self.0.hash_revision)
            .always("compactRevision", self.0.compact_revision)
            .done()
    }

    fn table(&self) -> Option<String> {
        Some(table(&["hash", "hash revision", "compact revision"], &[self.row()]))
    }
}

#[cfg(test)]
mod tests {
    use mainstay_shell::failure::exit;
    use mainstay_shell::printer::{Format, render};

    use super::*;

    #[test]
    fn the_hash_is_printed_as_etcdutl_prints_it() {
        let hash = Hash(HashKv { hash: 7, compact_revision: -1, hash_revision: 38 });
        let text = |format| {
            let bytes = render(&hash, &Style { format, hex: false });
            bytes.map(|bytes| String::from_utf8(bytes).expect("text")).map_err(|it| it.code)
        };
        assert_eq!(text(Format::Simple), Ok("7, 38, -1\n".to_owned()));
        assert_eq!(
            text(Format::Json),
            Ok("{\"hash\":7,\"hashRevision\":38,\"compactRevision\":-1}\n".to_owned())
        );
        let fields = "\"Hash\" : 7\n\"Hash revision\" : 38\n\"Compact revision\" : -1\n";
        assert_eq!(text(Format::Fields), Ok(fields.to_owned()));
        assert_eq!(text(Format::Protobuf), Err(exit::BAD_FEATURE));
    }
}
