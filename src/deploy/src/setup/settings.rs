//! Reads `settings.yaml`, and merges it with the members' files by the rules of [`shared`].

use std::path::Path;

use mainstay_shell::failure::{Outcome, failed};

use super::authority::read;
use super::cluster::Cluster;
use super::config::config_of;
use super::shared::{self, Changes, PLAIN_FORM};

/// The shared settings of a new cluster.
const DEFAULTS: &str = "auto-compaction-retention: 12h\nrequire-auth: true";

/// The shared settings of one run.
pub(super) struct Settings {
    /// The new content of `settings.yaml`.
    pub(super) text: String,
    /// What the operator has changed there since the last run.
    pub(super) edits: Changes,
}

impl Settings {
    /// `requires_auth` is the value of `--require-auth`, if that is given.
    pub(super) fn merge(old: &Cluster, dir: &Path, requires_auth: Option<bool>) -> Outcome<Self> {
        let mut last = old.shared.clone();
        if old.members.is_empty() {
            last = shared::entries(DEFAULTS);
        }
        let path = dir.join("settings.yaml");
        let found = read(&path)?;
        let is_complete = found.is_some() && !old.members.is_empty();
        let mut text = found.unwrap_or(shared::HEADER.to_owned());
        if !is_complete {
            // A file from before the first run only adds to the defaults.
            let mut all = last.clone();
            all.extend(shared::entries(&text));
            text = shared::with(&text, &all);
        }
        if let Some(requires_auth) = requires_auth {
            let line = requires_auth.then(|| "require-auth: true\n".to_owned());
            text = shared::edited(&text, &[("require-auth".to_owned(), line)].into());
        }
        Self::check(&text).map_err(|why| failed(format!("{}: {why}", path.display())))?;

        let edits = shared::changes(&last, &shared::entries(&text));
        let configs = old.members.keys().filter_map(|name| config_of(dir, name));
        let members = Vec::from_iter(configs.map(|it| shared::entries(&it)));
        let mut adoptions = shared::changes(&last, &shared::adopted(&last, &members));
        adoptions.retain(|key, _| !edits.contains_key(key));
        Ok(Self { text: shared::edited(&text, &adoptions), edits })
    }

    fn check(text: &str) -> Result<(), String> {
        let entries = shared::entries(text);
        if let Some(key) = entries.keys().find(|key| shared::is_own(key)) {
            return Err(format!("{key} belongs into the mainstay.yaml of one member"));
        }
        mainstay_config::check_file(text)?;
        let keys = mainstay_config::top_level_keys(text).unwrap_or_default();
        let is_entry = |key: &String| entries.contains_key(&key.to_lowercase());
        if !shared::is_editable(text) || !keys.iter().all(is_entry) {
            return Err(PLAIN_FORM.to_owned());
        }
        Ok(())
    }
}
