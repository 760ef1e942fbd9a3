//! `mutants FOLDER` copies the source to FOLDER and applies all mutants to the copy.
//!
//! It writes only files whose content changed, so that cargo builds the copy incrementally. The
//! files of `sim/mutants/copy/` are added to the copy, or replace the file of the same name there.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The files and folders that cargo and the tests need.
const COPIED: &[&str] = &["Cargo.lock", "Cargo.toml", "jepsen", "proto", "sim", "src"];

/// The test program that compiles source files of other crates.
const INTERLEAVINGS: &str = "sim/interleavings/tests/interleavings/main.rs";

fn main() -> ExitCode {
    let mut args = std::env::args_os().skip(1);
    let (Some(folder), None) = (args.next(), args.next()) else {
        eprintln!("use: mutants FOLDER");
        return ExitCode::FAILURE;
    };
    match copy(Path::new(&folder)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn copy(folder: &Path) -> Result<(), String> {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let root = here.join("../..");
    let mut files = read(&root)?;
    for (path, text) in mutants::mutate(&root, &mutants::load()?)? {
        files.insert(path.into(), text.into_bytes());
    }
    files.extend(read(&here.join("copy"))?);
    // The switches are in the lowest crate. The others use them by the same path.
    let users = ["archive", "metrics", "net", "raft", "server", "store"]
        .map(|it| format!("src/{it}/src/lib.rs"));
    let users = users.iter().map(String::as_str).chain([INTERLEAVINGS]);
    let users = users.map(|path| (path, "\npub use mainstay_types::mutants;\n"));
    // The tools do not depend on that crate directly.
    let users = users.chain([("src/cli/src/lib.rs", "\nuse mainstay_archive::mutants;\n")]);
    let added = users.chain([("src/types/src/lib.rs", "\npub mod mutants;\n")]);
    for (path, line) in added {
        let lib = files.get_mut(Path::new(path)).ok_or_else(|| format!("there is no {path}"))?;
        lib.extend_from_slice(line.as_bytes());
    }

    let before = read(folder)?;
    for path in before.keys().filter(|path| !files.contains_key(*path)) {
        let path = folder.join(path);
        std::fs::remove_file(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    for (path, bytes) in files.iter().filter(|(path, bytes)| before.get(*path) != Some(bytes)) {
        let path = folder.join(path);
        std::fs::create_dir_all(path.parent().unwrap_or(folder))
            .and_then(|()| std::fs::write(&path, bytes))
            .map_err(|error| format!("{}: {error}", path.display()))?;
    }
    Ok(())
}

/// Reads the files in a folder that belong to a copy. Returns them by their paths relative to the
/// folder.
fn read(folder: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>, String> {
    let mut files = BTreeMap::new();
    let mut left: Vec<PathBuf> = COPIED.iter().map(|name| folder.join(name)).collect();
    while let Some(path) = left.pop() {
        let failed = |error: std::io::Error| format!("{}: {error}", path.display());
        if path.is_dir() {
            for entry in std::fs::read_dir(&path).map_err(failed)? {
                left.push(entry.map_err(failed)?.path());
            }
        } else if path.exists() {
            let bytes = std::fs::read(&path).map_err(failed)?;
            let name = path.strip_prefix(folder).expect("it is below").to_owned();
            files.insert(name, bytes);
        }
    }
    Ok(files)
}
