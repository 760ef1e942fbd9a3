//! Sends the requests of kubelets, load balancers and Prometheus: plain HTTP/1.1, with a new
//! connection for each request. They go to the port of `--listen-metrics-urls`, which never uses
//! TLS. If clients do not use TLS either, some requests go to the clients' port, so that both
//! protocols meet there. Only that port has the JSON gateway.
//!
//! | checker | rule |
//! |---|---|
//! | `probe` | a complete response has one of the forms that etcd uses for that path |

use std::io;
use std::time::Duration;

use super::ClientContext;
use crate::invariants::{Found, Violation};
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::endpoint::{CLIENT_PORT, Endpoint, PROBE_PORT};

/// The prober.
pub struct Prober {
    /// Its connection to the members.
    pub endpoint: Endpoint,
    /// Its own random stream.
    pub rng: Rng,
    /// The state that all clients share.
    pub shared: ClientContext,
    /// Where violations go.
    pub found: Found,
    /// How long it waits for a response.
    pub timeout: Duration,
    /// Whether the clients' port accepts only TLS.
    pub tls: bool,
}

/// The form of a path's response.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    /// One JSON document with a reason.
    Health,
    /// A line for each of these checks, or only "ok".
    Checks(&'static [&'static str]),
    Version,
    Metrics,
    NotFound,
    /// A message of the JSON gateway or its error, for this request.
    Json(&'static str),
}

const LIVEZ: &[&str] = &["serializable_read"];
const READYZ: &[&str] =
    &["data_corruption", "serializable_read", "linearizable_read", "non_learner"];

const TARGETS: &[(&str, Form)] = &[
    ("/health", Form::Health),
    ("/health?serializable=true", Form::Health),
    ("/health?exclude=NOSPACE&exclude=CORRUPT", Form::Health),
    ("/livez", Form::Checks(LIVEZ)),
    ("/livez?verbose", Form::Checks(LIVEZ)),
    ("/livez/serializable_read", Form::Checks(LIVEZ)),
    ("/readyz", Form::Checks(READYZ)),
    ("/readyz?verbose", Form::Checks(READYZ)),
    ("/readyz?exclude=linearizable_read", Form::Checks(READYZ)),
    ("/readyz/data_corruption?verbose", Form::Checks(READYZ)),
    ("/readyz/linearizable_read", Form::Checks(READYZ)),
    ("/readyz/non_learner", Form::Checks(READYZ)),
    ("/readyz/nothing", Form::NotFound),
    ("/version", Form::Version),
    ("/metrics", Form::Metrics),
    ("/v3/kv/range", Form::Json(r#"{"key":"AA==","range_end":"AA==","limit":"5"}"#)),
    ("/v3/kv/range", Form::Json(r#"{"key":"YQ","serializable":true}"#)),
    ("/v3/kv/txn", Form::Json(r#"{"success":[{"request_range":{"key":"YQ=="}}]}"#)),
    ("/v3/kv/put", Form::Json("")),
    ("/v3/cluster/member/list", Form::Json("{}")),
    ("/v3/maintenance/status", Form::Json("{}")),
];

impl Prober {
    /// Sends probes until told to stop.
    pub async fn run(mut self) {
        while !self.shared.stopped() {
            let pause = self.rng.between(200, 3_000);
            sleep(Duration::from_millis(pause)).await;
            let names = lock(&self.shared.members).clone();
            if names.is_empty() {
                continue;
            }
            let member = self.rng.pick(&names).clone();
            let (target, form) = *self.rng.pick(TARGETS);
            let port = if self.tls || self.rng.below(2) == 0 { PROBE_PORT } else { CLIENT_PORT };
            let response = match form {
                Form::Json(_) if self.tls => continue,
                Form::Json(request) => {
                    within(self.timeout, self.endpoint.post(&member, target, request)).await
                }
                _ => within(self.timeout, self.endpoint.get(&member, port, target)).await,
            };
            let Some(response) = response else { continue };
            let wrong = match response {
                Ok((status, body)) => judge(target, form, status, &body),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(error.to_string()),
                // The connection was rejected, reset or closed too early, so there is no response.
                Err(_) => Ok(()),
            };
            if let Err(wrong) = wrong {
                let text = format!("{member}:{port} responds to {target} with {wrong}");
                self.found.add(Violation::new("probe", text));
            }
        }
    }
}

/// Checks a response, and returns what is wrong with it.
fn judge(target: &str, form: Form, status: u16, body: &str) -> Result<(), String> {
    let right = match (form, status) {
        // A member has few pages while it is being repaired, and it must still count as alive.
        (_, 503) if body.contains("REPAIR IN PROGRESS") => !target.starts_with("/livez"),
        (Form::Metrics, 200) if body.starts_with("# HELP mainstay_repairs_total") => true,
        (Form::Health, 200) => body == r#"{"health":"true","reason":""}"#,
        (Form::Health, 503) => is_reason(target, body),
        (Form::Checks(_), 200) if !target.contains("verbose") => body == "ok\n",
        (Form::Checks(names), 200) => {
            body.strip_suffix("ok\n").is_some_and(|lines| are_checks(names, lines) == Some(false))
        }
        (Form::Checks(names), 503) => {
            body.strip_suffix('\n').is_some_and(|lines| are_checks(names, lines) == Some(true))
        }
        (Form::Version, 200) => {
            body.starts_with(r#"{"etcdserver":"3."#) && body.contains(r#""etcdcluster":""#)
        }
        (Form::Metrics, 200) => body.contains("\netcd_server_has_leader ") && body.ends_with('\n'),
        (Form::NotFound, 404) => body == "404 page not found\n",
        (Form::Json(request), 200) => {
            !request.is_empty() && body.starts_with(r#"{"header":{"cluster_id":""#)
        }
        (Form::Json(_), 400..) => body.starts_with(r#"{"code":"#) && body.ends_with("\"}"),
        _ => false,
    };
    if right { Ok(()) } else { Err(format!("{status} {body:?}")) }
}

/// Tells whether a body names a known reason for being unhealthy. It must not name a reason that
/// the request excluded.
fn is_reason(target: &str, body: &str) -> bool {
    let reason = body
        .strip_prefix(r#"{"health":"false","reason":""#)
        .and_then(|rest| rest.strip_suffix("\"}\n"))
        .unwrap_or_default();
    match reason {
        "ALARM NOSPACE" | "ALARM CORRUPT" => !target.contains("exclude"),
        "RAFT NO LEADER" => !target.contains("serializable"),
        _ => reason.starts_with("RANGE ERROR:"),
    }
}

/// If all lines are checks that were asked for, returns whether any of them failed. Otherwise
/// returns `None`.
fn are_checks(names: &[&str], lines: &str) -> Option<bool> {
    let mut failed = false;
    for line in lines.lines() {
        let (sign, rest) = line.split_at_checked(3)?;
        let (name, outcome) = rest.split_once(' ')?;
        let known = names.contains(&name);
        match sign {
            "[+]" if known && outcome == "ok" => {}
            "[-]" if known && outcome.starts_with("failed: ") => failed = true,
            _ => return None,
        }
    }
    Some(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_that_etcd_does_not_give_are_seen() {
        let ready = Form::Checks(READYZ);
        let ill = |reason: &str| format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}\n");
        let known = |target, form, status, body: &str| judge(target, form, status, body).is_ok();
        assert!(known("/health", Form::Health, 503, &ill("ALARM NOSPACE")));
        assert!(!known("/health?exclude=NOSPACE", Form::Health, 503, &ill("ALARM NOSPACE")));
        assert!(known("/health", Form::Health, 503, &ill("RANGE ERROR:etcdserver: no leader")));
        assert!(!known("/health", Form::Health, 200, &ill("RAFT NO LEADER")));
        assert!(!known("/health?serializable=true", Form::Health, 503, &ill("RAFT NO LEADER")));
        assert!(known("/readyz", ready, 200, "ok\n"));
        assert!(!known("/readyz", ready, 200, "[+]non_learner ok\nok\n"));
        assert!(known("/readyz?verbose", ready, 200, "[+]non_learner ok\nok\n"));
        assert!(!known("/readyz", ready, 503, "[+]non_learner ok\n\n"));
        assert!(known(
            "/readyz",
            ready,
            503,
            "[+]non_learner ok\n[-]linearizable_read failed: x\n\n"
        ));
        assert!(!known("/livez", Form::Checks(LIVEZ), 503, "[-]non_learner failed: x\n\n"));
        assert!(!known("/metrics", Form::Metrics, 200, ""));
        assert!(!known("/readyz/nothing", Form::NotFound, 200, "ok\n"));
        assert!(known(
            "",
            Form::Json("{}"),
            503,
            r#"{"code":14,"message":"etcdserver: no leader"}"#
        ));
        assert!(!known("", Form::Json("{}"), 200, "{}"));
    }
}
