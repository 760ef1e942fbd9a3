//! Remembers each client certificate of the release, to revoke it when its name leaves the values.
//!
//! The ledger is the ConfigMap `NAME-clients`. Like the certificates, it has no owner and survives
//! a reinstallation. The members also read it as their revocation list, because a restore loses the
//! replicated set.

use std::collections::BTreeMap;

use mainstay_command::{Certificate, RevocationChange};
use mainstay_ctl::certificate::{change, has_set, of_pem};
use mainstay_shell::Shell;
use mainstay_shell::failure::{Outcome, failed};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::api::{Api, entry, text};

#[derive(Deserialize)]
pub(super) struct Clients {
    /// The secrets that have the clients' certificates.
    secrets: Vec<String>,
    /// The secret whose old certificate ends when it gets a new one, or an empty string.
    replaceable: String,
    /// The serial numbers that the operator has revoked.
    serials: Vec<String>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Issued {
    secret: String,
    name: String,
    is_revoked: bool,
}

pub(super) struct Ledger {
    name: String,
    stored: Value,
    /// By the id of the certificate.
    issued: BTreeMap<String, Issued>,
}

impl Ledger {
    pub(super) async fn read(api: &Api, release: &str) -> Outcome<Self> {
        let name = format!("{release}-clients");
        let stored = api.get(&format!("configmaps/{name}")).await?;
        let issued = match text(&stored["data"]["issued"]) {
            _ if stored.is_null() => BTreeMap::new(),
            json => serde_json::from_str(json)
                .map_err(|it| failed(format!("the ConfigMap {name} is not ours: {it}")))?,
        };
        Ok(Self { name, stored, issued })
    }

    /// Returns `true` if the certificate in `secret` is revoked.
    pub(super) fn has_revoked(&self, secret: &Value) -> bool {
        let issued = certificate_in(secret).and_then(|it| self.issued.get(&it.id));
        issued.is_some_and(|it| it.is_revoked)
    }

    /// Notes the present certificates, revokes those that are no longer wanted, and saves that.
    ///
    /// # Errors
    /// Also if a wanted secret has a revoked certificate, as after a name was added again.
    pub(super) async fn update(&mut self, api: &Api, clients: &Clients) -> Outcome {
        let mut useless = None;
        for secret in &clients.secrets {
            let found = certificate_in(&api.get(&format!("secrets/{secret}")).await?);
            let Some(Certificate { id, name }) = found else { continue };
            for (old_id, old) in &mut self.issued {
                let is_replaced = old.secret == *secret && *old_id != id;
                old.is_revoked |= is_replaced && *secret == clients.replaceable;
            }
            let new = Issued { secret: secret.clone(), name, is_revoked: false };
            let present = self.issued.entry(id).or_insert(new);
            // The operator may have moved the certificate to another secret.
            present.secret.clone_from(secret);
            if present.is_revoked {
                useless = Some(secret);
            }
        }
        // Without any secrets, the operator issues the certificates now, and may keep the old ones.
        if !clients.secrets.is_empty() {
            for old in self.issued.values_mut() {
                old.is_revoked |= !clients.secrets.contains(&old.secret);
            }
        }

        let mut words = vec!["revoked:".to_owned()];
        words.extend(clients.serials.iter().cloned());
        words.extend(self.revoked().filter_map(|it| Some(it.id.split_once(':')?.1.to_owned())));
        let data = json!({"issued": json!(self.issued).to_string(), "serials": words.join(" ")});
        if self.stored["data"] != data {
            let new = json!({"metadata": {"name": self.name}, "data": data});
            self.stored = api.save("configmaps", &self.stored, new).await?;
        }
        match useless {
            Some(secret) => Err(failed(format!(
                "a client's certificate is revoked. Get a new one: kubectl delete secret {secret}"
            ))),
            None => Ok(()),
        }
    }

    /// Adds the revoked certificates to the cluster's set. A kubelet takes a minute for the file.
    pub(super) async fn replicate(&self, shell: &Shell) -> Outcome {
        if self.revoked().next().is_none() {
            return Ok(());
        }
        let client = shell.client()?;
        if !has_set(shell, &client).await? {
            return Ok(());
        }
        let known = change(shell, &client, RevocationChange::default()).await?;
        let revoked = self.revoked().filter(|own| known.iter().all(|it| it.id != own.id)).collect();
        change(shell, &client, RevocationChange { revoked, reinstated: Vec::new() }).await.map(drop)
    }

    fn revoked(&self) -> impl Iterator<Item = Certificate> {
        let revoked = self.issued.iter().filter(|(_, it)| it.is_revoked);
        revoked.map(|(id, it)| Certificate { id: id.clone(), name: it.name.clone() })
    }
}

fn certificate_in(secret: &Value) -> Option<Certificate> {
    of_pem(&entry(secret, "", "tls.crt").ok()?).ok()
}
