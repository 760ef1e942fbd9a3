//! Issues the certificates that are missing, outdated or revoked. A CA is never replaced.

use std::collections::BTreeMap;

use mainstay_runtime::Runtime;
use mainstay_shell::failure::{Outcome, failed};
use mainstay_types::text::quoted;
use rcgen::{Issuer, KeyPair};
use serde_json::{Value, json};

use super::super::setup::authority::{Usage, ca_params, leaf_params};
use super::api::{Api, entry};
use super::courier::{Content, ISSUED_FOR, Orders};
use super::ledger::Ledger;

const DAYS: u32 = 3650;

/// The certificates of one CA, by the name of their secret.
pub(super) type Leaves = BTreeMap<String, Leaf>;

/// The chart writes this as a list, so the order of the fields matters.
#[derive(serde::Deserialize)]
pub(super) struct Leaf {
    subject: String,
    usage: Usage,
}

impl Leaf {
    /// Returns the value of the annotation `ISSUED_FOR`.
    fn annotation(&self) -> String {
        json!([self.subject, self.usage]).to_string()
    }
}

/// A certificate that has to be issued.
struct Due<'a> {
    name: &'a str,
    leaf: &'a Leaf,
    /// The present secret, or null.
    old: Value,
}

/// Replaces the secrets that exist, and returns those that must be created.
pub(super) async fn issue(
    runtime: &Runtime,
    api: &Api,
    ledger: &Ledger,
    ca: &str,
    leaves: &Leaves,
) -> Outcome<Orders> {
    let mut orders = Orders::new();
    let mut due = Vec::new();
    let mut is_in_use = false;
    for (name, leaf) in leaves {
        let old = api.get(&format!("secrets/{name}")).await?;
        is_in_use |= !old.is_null();
        let issued_for = old["metadata"]["annotations"][ISSUED_FOR].as_str();
        let is_stale = |issued_for| issued_for != leaf.annotation() || ledger.has_revoked(&old);
        if old.is_null() || issued_for.is_some_and(is_stale) {
            due.push(Due { name, leaf, old });
        }
    }
    if due.is_empty() {
        return Ok(orders);
    }

    let stored = api.get(&format!("secrets/{ca}")).await?;
    if stored.is_null() && is_in_use {
        let names = Vec::from_iter(leaves.keys().map(|name| quoted(name))).join(" ");
        return Err(failed(format!(
            "the secret {ca} is lost. Put it back, or get a new CA with `kubectl delete secret \
             {names}`"
        )));
    } else if stored.is_null() {
        let key = KeyPair::generate().map_err(failed)?;
        let own = ca_params(runtime, ca, DAYS)?.self_signed(&key).map_err(failed)?;
        orders.insert(ca.to_owned(), content(own.pem(), &key));
        return Ok(orders);
    }

    let ca_file = entry(&stored, ca, "tls.crt")?;
    let key = entry(&stored, ca, "tls.key")?;
    let key = mainstay_pem::private_key(key.as_bytes()).map_err(failed)?;
    let key = KeyPair::try_from(&key).map_err(failed)?;
    let chain = mainstay_pem::chain(ca_file.as_bytes()).map_err(failed)?;
    let issuer = Issuer::from_ca_cert_der(&chain[0], key).map_err(failed)?;
    for Due { name, leaf, old } in due {
        let key = KeyPair::generate().map_err(failed)?;
        let signed =
            leaf_params(runtime, &leaf.subject, leaf.usage.clone(), DAYS)?.signed_by(&key, &issuer);
        let mut new = content(signed.map_err(failed)?.pem(), &key);
        new.files.insert("ca.crt".to_owned(), ca_file.clone());
        new.issued_for = Some(leaf.annotation());
        if old.is_null() {
            orders.insert(name.to_owned(), new);
        } else {
            api.save("secrets", &old, new.to_secret(name)).await?;
            println!("Issued a new certificate in the secret {name}.");
        }
    }
    Ok(orders)
}

fn content(certificate: String, key: &KeyPair) -> Content {
    let files = [("tls.crt".to_owned(), certificate), ("tls.key".to_owned(), key.serialize_pem())];
    Content { files: files.into(), issued_for: None }
}
