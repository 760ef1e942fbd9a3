//! `mutants FOLDER` copies the workspace to `FOLDER` and applies all mutants to the copy.
//!
//! The files in `sim/mutants/copy/`, which implement the switches, are laid over the copy. Only
//! files whose content changed are written, so that Cargo can rebuild incrementally.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// What Cargo needs to build the workspace.
const COPIED: &[&str] = &["Cargo.lock", "Cargo.toml", "jepsen", "proto", "sim", "src"];

const SWITCHES_CRATE: &str = "src/types";

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().skip(1).collect();
    let [folder] = args.as_slice() else {
        eprintln!("usage: mutants FOLDER");
        return ExitCode::FAILURE;
    };
    match copy(Path::new(folder)) {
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
    let mut edited_crates = BTreeSet::new();
    for (path, text) in mutants::mutate(&root, &mutants::load()?)? {
        edited_crates.extend(path.split_once("/src/").map(|(dir, _)| dir.to_owned()));
        files.insert(path.into(), text.into_bytes());
    }
    files.extend(read(&here.join("copy"))?);
    // The switches live in `mainstay-types`. Every edited crate re-exports them, so that all edits
    // can write `crate::mutants::active`.
    edited_crates.insert(SWITCHES_CRATE.to_owned());
    for dir in edited_crates {
        let path = format!("{dir}/src/lib.rs");
        let line = if dir == SWITCHES_CRATE {
            "\npub mod mutants;\n"
        } else {
            "\npub use mainstay_types::mutants;\n"
        };
        let lib = files.get_mut(Path::new(&path)).ok_or_else(|| format!("there is no {path}"))?;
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

/// Reads the [`COPIED`] files under `folder`, keyed by their relative paths.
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
