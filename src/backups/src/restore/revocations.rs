//! Finds the revocations that a restore undoes, and tells the operator how to repeat them.

use std::collections::BTreeMap;

use mainstay_command::Certificate;
use mainstay_config::LogLevel;
use mainstay_datadir::{BootError, DataDirPaths, lost_revocations};
use mainstay_etcdfile::Image;
use mainstay_runtime::Runtime;
use mainstay_shell::NAME;
use mainstay_shell::failure::{Outcome, failed};
use mainstay_store::machine::backup::revoked_in;
use mainstay_types::text::{printable, quoted};

use super::log;

/// Returns the certificates that `image` admits, although the stopped member at `paths` has revoked
/// them or still reports them from an earlier restore. `is_replaced` says that there is such a
/// member, and that the caller has locked it.
///
/// Old data that cannot be read only causes a warning, because damage is a common reason for a
/// restore.
pub(super) fn lost(
    runtime: &Runtime,
    paths: &DataDirPaths,
    is_replaced: bool,
    image: &Image,
) -> Outcome<Vec<Certificate>> {
    let disk = &*runtime.disk();
    let or_warn = |read: Result<Vec<Certificate>, BootError>| {
        read.unwrap_or_else(|error| {
            let text = "the revocations of the old data are unknown; revoke again any certificate \
                        that was revoked after the backup";
            log(runtime, LogLevel::Warn, text, &serde_json::json!({ "error": error.to_string() }));
            Vec::new()
        })
    };
    let mut old = or_warn(lost_revocations::read(disk, paths));
    if is_replaced && disk.exists(&paths.stores) {
        old.extend(or_warn(lost_revocations::revoked_by(disk, paths)));
    }
    if old.is_empty() {
        // The image's hash may still be unchecked, and that check explains any damage better.
        return Ok(old);
    }
    let mut by_id = BTreeMap::from_iter(old.into_iter().map(|it| (it.id.clone(), it)));
    for kept in revoked_in(image).map_err(failed)? {
        by_id.remove(&kept.id);
    }
    Ok(by_id.into_values().collect())
}

/// Prints the command that revokes `lost` again, if there are any.
pub(super) fn report(lost: &[Certificate]) {
    if lost.is_empty() {
        return;
    }
    eprintln!("Warning: the replaced data had revoked these certificates, and the backup has not:");
    for Certificate { id, name } in lost {
        eprintln!("  {}, {}", printable(id), printable(name));
    }
    let ids = Vec::from_iter(lost.iter().map(|it| quoted(&it.id))).join(" ");
    eprintln!("As soon as all members run, revoke them again:\n  {NAME} certificate revoke {ids}");
}
