//! Passes the commit to the program as `BUILD_COMMIT`, for `--version`. It is empty if the commit
//! is not known.
//!
//! The variable `MAINSTAY_COMMIT` overrides git, for builds from a source tarball. No other package
//! has such a script, so a new commit rebuilds only the program.

use std::path::Path;
use std::process::Command;

/// Returns the output of a git command, or `None` without git or a repository.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok().filter(|it| it.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

/// Returns the short id of HEAD, and tells cargo to run this script again when HEAD moves.
fn head() -> Option<String> {
    // NB: Watch only paths that exist. A missing path makes Cargo rerun this script in every build.
    let watch = |path: &Path| println!("cargo::rerun-if-changed={}", path.display());
    let path_of = |name: &str| git(&["rev-parse", "--git-path", name]);
    watch(Path::new(&path_of("HEAD")?));
    if let Some(branch) = git(&["symbolic-ref", "HEAD"]) {
        // A packed branch has no file until its next commit, so watch the directory in which the
        // file will appear.
        watch(Path::new(&path_of(&branch)?).ancestors().find(|path| path.exists())?);
    }
    // With the reftable format, all references are in this directory, and the files above never
    // change.
    if let Some(table) = path_of("reftable").filter(|path| Path::new(path).exists()) {
        watch(Path::new(&table));
    }
    git(&["rev-parse", "--short", "HEAD"])
}

fn main() {
    println!("cargo::rerun-if-env-changed=MAINSTAY_COMMIT");
    let commit = std::env::var("MAINSTAY_COMMIT").ok().or_else(head).unwrap_or_default();
    println!("cargo::rustc-env=BUILD_COMMIT={commit}");
}
