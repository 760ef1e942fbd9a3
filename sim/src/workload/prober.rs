//! Probes the members as kubelets, load balancers and Prometheus do: plain HTTP/1.1, with a new
//! connection per request. Probes go to the `--listen-metrics-urls` port, which never uses TLS. In
//! runs without client TLS, some go to the client port instead, to mix HTTP/1.1 with gRPC there and
//! to reach the JSON gateway.
//!
//! | checker | rule |
//! |---|---|
//! | `probe` | every complete response has a format that etcd uses for that path |

use std::io;
use std::time::Duration;

use super::ClientContext;
use crate::invariants::{Found, Violation};
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::endpoint::{CLIENT_PORT, Endpoint, PROBE_PORT};

pub struct Prober {
    pub endpoint: Endpoint,
    pub rng: Rng,
    pub shared: ClientContext,
    pub found: Found,
    pub timeout: Duration,
    /// Whether the client port requires TLS.
    pub tls: bool,
}

/// The expected format of a response.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    /// A JSON object with `health` and `reason`.
    Health,
    /// One line per check, with names from this list, or just "ok".
    Checks(&'static [&'static str]),
    Version,
    Metrics,
    NotFound,
    /// We POST this body to the JSON gateway, and expect a message or a gRPC error as JSON.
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
                // The connection was refused, reset or closed early, so there is nothing to check.
                Err(_) => Ok(()),
            };
            if let Err(wrong) = wrong {
                let text = format!("{member}:{port} responds to {target} with {wrong}");
                self.found.add(Violation::new("probe", text));
            }
        }
    }
}

/// Returns `Err` with the status and body if they don't match `form`.
fn judge(target: &str, form: Form, status: u16, body: &str) -> Result<(), String> {
    let right = match (form, status) {
        // During a start or a repair most endpoints are unavailable, but `/livez` must still
        // succeed, and a JSON client must get the code that sends it to another member.
        (Form::Json(_), 503) if body.contains(" IN PROGRESS") => body.contains(r#""code":14,"#),
        (_, 503) if body.contains(" IN PROGRESS") => !target.starts_with("/livez"),
        (Form::Metrics, 200) if body.starts_with("# HELP mainstay_repairs_total") => true,
        (Form::Health, 200) => body == r#"{"health":"true","reason":""}"#,
        (Form::Health, 503) => has_valid_reason(target, body),
        (Form::Checks(_), 200) if !target.contains("verbose") => body == "ok\n",
        (Form::Checks(names), 200) => body
            .strip_suffix("ok\n")
            .is_some_and(|lines| any_check_failed(names, lines) == Some(false)),
        (Form::Checks(names), 503) => body
            .strip_suffix('\n')
            .is_some_and(|lines| any_check_failed(names, lines) == Some(true)),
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

/// Returns `true` if `body` gives a known reason for being unhealthy that `target` didn't exclude.
fn has_valid_reason(target: &str, body: &str) -> bool {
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

/// Parses `[+]name ok` and `[-]name failed: ...` lines. Returns `None` if a line is malformed or
/// its check is not in `names`.
fn any_check_failed(names: &[&str], lines: &str) -> Option<bool> {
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
        let unhealthy =
            |reason: &str| format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}\n");
        let known = |target, form, status, body: &str| judge(target, form, status, body).is_ok();
        assert!(known("/health", Form::Health, 503, &unhealthy("ALARM NOSPACE")));
        assert!(!known("/health?exclude=NOSPACE", Form::Health, 503, &unhealthy("ALARM NOSPACE")));
        assert!(known(
            "/health",
            Form::Health,
            503,
            &unhealthy("RANGE ERROR:etcdserver: no leader")
        ));
        assert!(!known("/health", Form::Health, 200, &unhealthy("RAFT NO LEADER")));
        assert!(!known(
            "/health?serializable=true",
            Form::Health,
            503,
            &unhealthy("RAFT NO LEADER")
        ));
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
