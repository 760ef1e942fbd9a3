//! Creates secrets for the controller, in a pod with an account of its own.
//!
//! Kubernetes fills a secret of a certain type with the token of any service account. An account
//! that may both create and read a secret can therefore act as all others in its namespace, and no
//! rule can limit the type. The controller only reads, and the courier only creates. They talk
//! through the *outbox*, a secret that belongs to the chart.

use std::collections::BTreeMap;
use std::convert::Infallible;

use base64::prelude::*;
use mainstay_shell::Shell;
use mainstay_shell::failure::{Outcome, failed};
use mainstay_types::text::printable;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::PAUSE;
use super::api::{Api, entry};

/// The annotation that says for what we have issued a certificate. A secret without it stays.
pub(super) const ISSUED_FOR: &str = "mainstay/issued-for";

/// All that the controller can choose about a secret.
#[derive(Serialize, Deserialize)]
pub(super) struct Content {
    pub(super) files: BTreeMap<String, String>,
    pub(super) issued_for: Option<String>,
}

/// The secrets to create, by name.
pub(super) type Orders = BTreeMap<String, Content>;

impl Content {
    /// NB: With the label `app.kubernetes.io/instance`, Argo CD would prune the secret.
    pub(super) fn to_secret(&self, name: &str) -> Value {
        let annotations = BTreeMap::from_iter(self.issued_for.iter().map(|it| (ISSUED_FOR, it)));
        json!({
            "metadata": {"name": name, "annotations": annotations},
            "type": "kubernetes.io/tls",
            "stringData": self.files,
        })
    }
}

fn outbox_of(release: &str) -> String {
    format!("secrets/{release}-outbox")
}

/// Replaces what is in the outbox. Succeeds only if no secret is missing.
pub(super) async fn order(api: &Api, release: &str, orders: &Orders) -> Outcome {
    let path = outbox_of(release);
    let mut outbox = api.get(&path).await?;
    if orders.is_empty() && outbox["data"].is_null() {
        return Ok(());
    } else if outbox.is_null() {
        return Err(failed(format!("{path} is missing. Apply the chart again")));
    }
    let encode = |content| BASE64_STANDARD.encode(json!(content).to_string());
    outbox["data"] = orders.iter().map(|(name, content)| (name, encode(content))).collect();
    api.call(Method::PUT, &path, &outbox).await?;
    match orders.keys().next() {
        Some(name) => Err(failed(format!("the pod {release}-courier has to create {name}"))),
        None => Ok(()),
    }
}

/// Creates the secrets in the outbox that have one of these `names`.
pub(super) async fn run(shell: &Shell, api: &Api, release: &str, names: &[&str]) -> Infallible {
    let mut reported = String::new();
    loop {
        if let Err(failure) = deliver(api, release, names).await
            && failure.text != reported
        {
            println!("Waiting: {}", printable(&failure.text));
            reported = failure.text;
        }
        shell.runtime.sleep(PAUSE).await;
    }
}

async fn deliver(api: &Api, release: &str, names: &[&str]) -> Outcome {
    let outbox = api.get(&outbox_of(release)).await?;
    for name in names {
        let Ok(text) = entry(&outbox, "", name) else { continue };
        let content: Content = serde_json::from_str(&text).map_err(failed)?;
        let is_created = api.create("secrets", &content.to_secret(name)).await?;
        if is_created {
            println!("Created the secret {name}.");
        }
    }
    Ok(())
}
