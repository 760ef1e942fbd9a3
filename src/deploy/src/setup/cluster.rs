//! What the earlier runs were asked for, and which certificates they have issued.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use mainstay_command::Certificate;
use mainstay_runtime::Runtime;
use mainstay_shell::failure::{Outcome, failed};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::address::{Address, Port};
use super::authority::{self, read, serial, write};
use super::shared::Entries;

/// The content of `setup.json`.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Cluster {
    pub(super) token: String,
    pub(super) members: BTreeMap<String, Address>,
    /// The names of the read replicas. They are left out of `initial-cluster`, because a restore
    /// would turn every member listed there into a voter.
    pub(super) replicas: BTreeSet<String>,
    /// The names of the voters that are left out of the clients' endpoints.
    #[serde(default)]
    pub(super) arbiters: BTreeSet<String>,
    pub(super) clients: BTreeSet<String>,
    pub(super) alternative_names: BTreeSet<String>,
    #[serde(default)]
    pub(super) gateway_clients: BTreeSet<String>,
    /// The serial numbers that each certificate file has ever had, because a renewal leaves the old
    /// certificate valid.
    #[serde(default)]
    pub(super) issued: BTreeMap<String, BTreeSet<u64>>,
    #[serde(default)]
    pub(super) revoked: BTreeSet<u64>,
    /// What `settings.yaml` had at the end of the last run.
    #[serde(default)]
    pub(super) shared: Entries,
    /// Whether the members have had `require-auth` since the first run. Only then can no client
    /// lose its access when a grant enables authentication.
    #[serde(default)]
    pub(super) is_born_closed: bool,
    /// The grants that the running cluster has not taken yet, by client. We forget each one once it
    /// has, or a later run would give back what root has withdrawn.
    #[serde(default)]
    pub(super) waiting_grants: BTreeMap<String, Grant>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Grant {
    pub(super) is_admin: bool,
    /// The client may read and write the keys with these prefixes.
    pub(super) prefixes: BTreeSet<String>,
}

impl Cluster {
    /// Reads `setup.json`. Without one, it returns a new cluster that has no members yet.
    pub(super) fn load(runtime: &Runtime, dir: &Path) -> Outcome<Self> {
        let path = dir.join("setup.json");
        if let Some(json) = read(&path)? {
            return serde_json::from_str(&json)
                .map_err(|error| failed(format!("{}: {error}", path.display())));
        }
        Ok(Self {
            token: format!("mainstay-{:016x}", runtime.random_u64()),
            clients: ["root".to_owned()].into(),
            is_born_closed: true,
            ..Self::default()
        })
    }

    /// Fails if `dir` already has a file that `setup` would write. Called on the first run, so that
    /// unrelated files are not overwritten.
    pub(super) fn check_free(&self, dir: &Path) -> Outcome {
        let stems = self
            .clients
            .iter()
            .chain(&self.gateway_clients)
            .map(String::as_str)
            .chain(["ca", "peer-ca"]);
        let files = stems.flat_map(|stem| ["crt", "key", "env"].map(|it| format!("{stem}.{it}")));
        match files.chain(self.members.keys().cloned()).find(|name| dir.join(name).exists()) {
            Some(name) => {
                Err(failed(format!("{name} is not from this command: use another --dir")))
            }
            None => Ok(()),
        }
    }

    /// Adds the certificates in `dir` to `issued`, including those of removed members.
    pub(super) fn note_certificates(&mut self, dir: &Path) -> Outcome {
        for entry in dir.read_dir().map_err(failed)?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let stem = name.strip_suffix(".crt").filter(|it| !matches!(*it, "ca" | "peer-ca"));
            for file in certificate_files(stem.unwrap_or(&name)) {
                if dir.join(&file).is_file()
                    && let Some(serial) = serial(&dir.join(&file), &self.token)?
                {
                    self.issued.entry(file).or_default().insert(serial);
                }
            }
        }
        Ok(())
    }

    pub(super) fn revoked_clients(&self, dir: &Path) -> Outcome<Vec<Certificate>> {
        let issuer = authority::issuer(&dir.join("root.crt"))?;
        let mut revoked = Vec::new();
        for (file, serials) in self.issued.iter().filter(|(file, _)| !file.contains('/')) {
            for serial in serials.intersection(&self.revoked) {
                let id = mainstay_tls::certificate_id(&issuer, &format!("{serial:x}"));
                let name = file.trim_end_matches(".crt").to_owned();
                revoked.push(Certificate { id, name });
            }
        }
        Ok(revoked)
    }

    /// Revokes all certificates that these files have had. Returns `false` if there are none.
    pub(super) fn revoke(&mut self, files: &[String]) -> bool {
        self.revoked.extend(files.iter().filter_map(|it| self.issued.get(it)).flatten());
        files.iter().any(|it| self.issued.contains_key(it))
    }

    pub(super) fn save(&self, dir: &Path) -> Outcome {
        write(&dir.join("setup.json"), format!("{:#}\n", json!(self)))
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = (&String, &Address)> {
        self.members.iter().filter(|(name, _)| !self.replicas.contains(*name))
    }

    /// Returns the `ETCDCTL_*` variables for the client `name`.
    pub(super) fn client_variables(&self, dir: &Path, name: &str) -> BTreeMap<String, String> {
        let serving = self.voters().filter(|(name, _)| !self.arbiters.contains(*name));
        let endpoints = serving.map(|(_, at)| at.url(Port::Client));
        let dir = dir.display();
        let variables = [
            ("ENDPOINTS", Vec::from_iter(endpoints).join(",")),
            ("CACERT", format!("{dir}/ca.crt")),
            ("CERT", format!("{dir}/{name}.crt")),
            ("KEY", format!("{dir}/{name}.key")),
        ];
        variables.map(|(name, value)| (format!("ETCDCTL_{name}"), value)).into()
    }
}

/// Returns the file of a client with this name, and then the two of a member.
pub(super) fn certificate_files(name: &str) -> [String; 3] {
    [".crt", "/server.crt", "/peer.crt"].map(|end| format!("{name}{end}"))
}
