//! Calls the Kubernetes API from a pod, within that pod's namespace.

use std::time::Duration;

use base64::prelude::*;
use mainstay_shell::failure::{Failure, Outcome, failed};
use reqwest::{Certificate, Client, Method, StatusCode};
use serde_json::Value;

pub(super) struct Api {
    pub client: Client,
    server: String,
    pub namespace: String,
}

fn account_file(name: &str) -> Outcome<String> {
    let path = format!("/var/run/secrets/kubernetes.io/serviceaccount/{name}");
    std::fs::read_to_string(&path)
        .map_err(|error| failed(format!("this needs a pod's service account: {path}: {error}")))
}

impl Api {
    pub(super) fn of_pod() -> Outcome<Self> {
        mainstay_tls::cryptography::install();
        let roots =
            mainstay_pem::authorities(account_file("ca.crt")?.as_bytes()).map_err(failed)?;
        let roots: Result<Vec<_>, _> = roots.iter().map(|der| Certificate::from_der(der)).collect();
        let client = Client::builder().tls_certs_only(roots.map_err(failed)?).no_proxy();
        let [host, port] = ["HOST", "PORT"]
            .map(|it| std::env::var(format!("KUBERNETES_SERVICE_{it}")).unwrap_or_default());
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        Ok(Self {
            client: client.timeout(Duration::from_secs(15)).build().map_err(failed)?,
            server: format!("https://{host}:{port}"),
            namespace: account_file("namespace")?,
        })
    }

    /// Returns the object at a `path` such as `secrets/a`, or null if there is none.
    pub(super) async fn get(&self, path: &str) -> Outcome<Value> {
        self.call(Method::GET, path, &Value::Null).await
    }

    /// Creates `new`, or replaces `old` with it. Fails if the object is no longer `old`.
    pub(super) async fn save(&self, kind: &str, old: &Value, mut new: Value) -> Outcome<Value> {
        if old.is_null() {
            return self.call(Method::POST, kind, &new).await;
        }
        new["metadata"]["resourceVersion"] = old["metadata"]["resourceVersion"].clone();
        self.call(Method::PUT, &format!("{kind}/{}", text(&old["metadata"]["name"])), &new).await
    }

    /// Creates `new`. Returns `false` if an object with its name exists already.
    pub(super) async fn create(&self, kind: &str, new: &Value) -> Outcome<bool> {
        let (status, object) = self.send(&Method::POST, kind, new).await?;
        if status.is_success() {
            Ok(true)
        } else if object["reason"] == "AlreadyExists" {
            Ok(false)
        } else {
            Err(rejected(&Method::POST, kind, &object))
        }
    }

    pub(super) async fn call(&self, method: Method, path: &str, body: &Value) -> Outcome<Value> {
        let (status, object) = self.send(&method, path, body).await?;
        match status {
            StatusCode::NOT_FOUND if matches!(method, Method::GET | Method::DELETE) => {
                Ok(Value::Null)
            }
            _ if status.is_success() => Ok(object),
            _ => Err(rejected(&method, path, &object)),
        }
    }

    async fn send(&self, verb: &Method, path: &str, body: &Value) -> Outcome<(StatusCode, Value)> {
        let group = match path.split('/').next() {
            Some("statefulsets") => "apis/apps",
            Some("poddisruptionbudgets") => "apis/policy",
            _ => "api",
        };
        let url = format!("{}/{group}/v1/namespaces/{}/{path}", self.server, self.namespace);
        // The kubelet replaces the token regularly.
        let mut request =
            self.client.request(verb.clone(), url).bearer_auth(account_file("token")?);
        if !body.is_null() {
            let form = if *verb == Method::PATCH { "merge-patch+json" } else { "json" };
            request = request.header("content-type", format!("application/{form}"));
            request = request.body(body.to_string());
        }
        let response = request.send().await.map_err(|error| failed(format!("{error:?}")))?;
        let status = response.status();
        let bytes = response.bytes().await.map_err(failed)?;
        Ok((status, serde_json::from_slice(&bytes).map_err(failed)?))
    }
}

fn rejected(method: &Method, path: &str, response: &Value) -> Failure {
    failed(format!("{method} {path}: {}", text(&response["message"])))
}

/// Returns a string field, or "" if it is missing.
pub(super) fn text(field: &Value) -> &str {
    field.as_str().unwrap_or_default()
}

/// Returns one entry of the secret that is called `name`.
pub(super) fn entry(secret: &Value, name: &str, key: &str) -> Outcome<String> {
    let bytes = BASE64_STANDARD.decode(text(&secret["data"][key])).unwrap_or_default();
    let entry = String::from_utf8(bytes).ok().filter(|it| !it.is_empty());
    entry.ok_or_else(|| failed(format!("the secret {name} is missing, or has no {key}")))
}
