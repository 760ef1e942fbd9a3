//! `/health`, `/livez` and `/readyz`. These probes return the same messages as etcd.

use axum::extract::{Path, RawQuery, State};
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use mainstay_command::{KeyRange, Range};
use mainstay_errors::status;
use mainstay_member::frontend::LocalMember;
use mainstay_net::pages::{not_found, only_get};
use mainstay_proto::etcdserverpb::AlarmType;
use tracing::error;

/// Finds all values of a query parameter. It does not decode percent signs, because probes only
/// send plain words.
fn values<'q>(query: Option<&'q str>, name: &str) -> Vec<&'q str> {
    query
        .unwrap_or_default()
        .split('&')
        .filter_map(|pair| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            (key == name).then_some(value)
        })
        .collect()
}

/// Performs the test read of a probe. The error is the reason that the probe reports.
async fn read_one_key(local: &LocalMember, serializable: bool) -> Result<(), String> {
    if !serializable {
        local.read_barrier().await.map_err(|e| status::status(&e).message().to_owned())?;
        // Report the following conditions as a failed read, not as checks of their own. In etcd,
        // stalled writes fail this read too, and existing probes rely on that.
        if local.status().is_stalled {
            return Err("mainstay: writes do not become durable".to_owned());
        }
        if let Some(obstacle) = local.agreement().obstacle() {
            return Err(format!("mainstay: {obstacle}"));
        }
        if local.audit().is_blocking() {
            return Err("mainstay: the strict audit log cannot be written".to_owned());
        }
        if local.status().is_fenced {
            return Err(status::FENCED.to_owned());
        }
        if local.repairs().record().unfinished.is_some() {
            return Err("mainstay: the member is being repaired".to_owned());
        }
    }
    let range = Range { limit: 1, ..Range::newest(KeyRange::One(Bytes::from_static(b"a"))) };
    local
        .reader()
        .store()
        .range(&range)
        .map(drop)
        .map_err(|r| status::rejected(&r).message().to_owned())
}

pub(super) async fn health(
    State(local): State<LocalMember>,
    method: Method,
    RawQuery(query): RawQuery,
) -> Response {
    if let Some(rejected) = only_get(&method) {
        return rejected;
    }
    let query = query.as_deref();
    let serializable = values(query, "serializable").contains(&"true");
    let reason = unhealthy(&local, serializable, &values(query, "exclude")).await;
    local.metrics().health.of(reason.is_none()).inc();
    match reason {
        None => {
            let mut well = text(StatusCode::OK, r#"{"health":"true","reason":""}"#.to_owned());
            // etcd omits this header from a successful `/health`, unlike from its other probes.
            well.headers_mut().remove(header::X_CONTENT_TYPE_OPTIONS);
            well
        }
        Some(reason) => {
            let body = serde_json::json!({ "health": "false", "reason": reason });
            text(StatusCode::SERVICE_UNAVAILABLE, format!("{body}\n"))
        }
    }
}

/// Returns the name of an alarm for messages and labels.
pub(super) fn alarm_name(kind: i32) -> &'static str {
    match AlarmType::try_from(kind) {
        Ok(AlarmType::Nospace) => "NOSPACE",
        Ok(AlarmType::Corrupt) => "CORRUPT",
        _ => "UNKNOWN",
    }
}

/// Returns the reason why `/health` fails, if any. Alarms named in `exclude` are ignored.
async fn unhealthy(local: &LocalMember, serializable: bool, exclude: &[&str]) -> Option<String> {
    for alarm in local.reader().alarms() {
        let name = alarm_name(alarm.kind);
        if !exclude.contains(&name) {
            return Some(format!("ALARM {name}"));
        }
    }
    if !serializable && local.status().leader.is_none() {
        return Some("RAFT NO LEADER".to_owned());
    }
    match read_one_key(local, serializable).await {
        Ok(()) => None,
        Err(error) => Some(format!("RANGE ERROR:{error}")),
    }
}

fn text(status: StatusCode, body: String) -> Response {
    (
        status,
        [
            (header::CONTENT_TYPE, "text/plain; charset=utf-8"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        ],
        body,
    )
        .into_response()
}

#[derive(Clone, Copy)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }
}

const LIVEZ: &[Check] = &[Check::SerializableRead];
const READYZ: &[Check] =
    &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

async fn run(local: &LocalMember, check: Check) -> Result<(), String> {
    match check {
        Check::DataCorruption => {
            let corrupt = AlarmType::Corrupt as i32;
            let alarmed = local.reader().has_alarm(corrupt);
            if alarmed { Err("alarm activated: CORRUPT".to_owned()) } else { Ok(()) }
        }
        Check::SerializableRead => read_one_key(local, /* serializable */ true).await,
        Check::LinearizableRead => read_one_key(local, /* serializable */ false).await,
        // NB: Use the applied membership. `status().is_learner` may lag behind the entries that the
        // linearizable read has waited for.
        Check::NonLearner
            if !local.limits().read_replica
                && local.reader().members().member(local.id()).is_some_and(|it| it.learner) =>
        {
            Err("not supported for learner".to_owned())
        }
        Check::NonLearner => Ok(()),
    }
}

/// Runs the checks in `all`, except those that `query` excludes, and builds the response for `path`
/// (`/livez` or `/readyz`). Also records each result in the metrics.
async fn checks(
    local: &LocalMember,
    path: &'static str,
    all: &[Check],
    query: Option<&str>,
) -> Response {
    let exclude = values(query, "exclude");
    let verbose = !values(query, "verbose").is_empty();
    let mut lines = String::new();
    let mut failed = false;
    for check in all {
        let name = check.name();
        if exclude.contains(&name) {
            continue;
        }
        let result = run(local, *check).await;
        let counts = local.metrics().health_checks.of((path.trim_start_matches('/'), name));
        counts.done.of(result.is_ok()).inc();
        counts.last.set(usize::from(result.is_ok()));
        match result {
            Ok(()) => lines.push_str(&format!("[+]{name} ok\n")),
            Err(reason) => {
                failed = true;
                error!(path, check = name, reason, "Health check error");
                lines.push_str(&format!("[-]{name} failed: {reason}\n"));
            }
        }
    }
    if failed {
        text(StatusCode::SERVICE_UNAVAILABLE, format!("{lines}\n"))
    } else {
        text(StatusCode::OK, if verbose { format!("{lines}ok\n") } else { "ok\n".to_owned() })
    }
}

/// Runs the single check `name`, as in `/readyz/NAME`.
async fn one(
    local: &LocalMember,
    path: &'static str,
    all: &[Check],
    name: &str,
    query: Option<&str>,
) -> Response {
    match all.iter().find(|check| check.name() == name) {
        Some(check) => checks(local, path, std::slice::from_ref(check), query).await,
        None => not_found().await,
    }
}

pub(super) async fn livez(
    State(local): State<LocalMember>,
    method: Method,
    RawQuery(query): RawQuery,
) -> Response {
    match only_get(&method) {
        Some(rejected) => rejected,
        None => checks(&local, "/livez", LIVEZ, query.as_deref()).await,
    }
}

pub(super) async fn readyz(
    State(local): State<LocalMember>,
    method: Method,
    RawQuery(query): RawQuery,
) -> Response {
    match only_get(&method) {
        Some(rejected) => rejected,
        None => checks(&local, "/readyz", READYZ, query.as_deref()).await,
    }
}

pub(super) async fn livez_one(
    State(local): State<LocalMember>,
    method: Method,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Response {
    match only_get(&method) {
        Some(rejected) => rejected,
        None => one(&local, "/livez", LIVEZ, &name, query.as_deref()).await,
    }
}

pub(super) async fn readyz_one(
    State(local): State<LocalMember>,
    method: Method,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Response {
    match only_get(&method) {
        Some(rejected) => rejected,
        None => one(&local, "/readyz", READYZ, &name, query.as_deref()).await,
    }
}
