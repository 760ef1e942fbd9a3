//! `/debug`: data about the process for a person who looks for a problem. Only client ports have
//! these pages.
//!
//! - `/debug/vars` has the names and the form of Go's `expvar`.
//! - `/debug/requests` lists the gRPC methods with the numbers of their running and finished calls.
//!   It exists only with `--log-level=debug`, as in etcd.
//! - `/debug/pprof/` exists with `--enable-pprof` or `--log-level=debug`. The profiles of etcd come
//!   from the Go runtime, which this program does not have. Instead,
//!   `/debug/pprof/threads?seconds=N` shows how much CPU time each thread uses. The text of
//!   `/debug/pprof/profile` names the tool for a complete profile.
//!
//! NB: These pages contain no keys, no values and no secrets from the command line.

use std::fmt::Write;
use std::time::Duration;

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use mainstay_config::without_secrets;
use mainstay_member::frontend::LocalMember;
use mainstay_raft::Role;
use serde_json::{Map, Value, json};

/// The upper limit for the `seconds` parameter of `/debug/pprof/threads`.
const SECONDS_MAX: u64 = 60;

/// Builds the `/debug` routes. `profiles` enables `/debug/pprof/`, and `requests` enables
/// `/debug/requests`.
pub fn routes(local: LocalMember, profiles: bool, requests: bool) -> Router {
    let mut routes = Router::new().route("/debug/vars", any(vars));
    if requests {
        routes = routes.route("/debug/requests", any(calls));
    }
    if profiles {
        routes = routes
            .route("/debug/pprof/", any(index))
            .route("/debug/pprof/cmdline", any(cmdline))
            .route("/debug/pprof/threads", any(threads))
            .route("/debug/pprof/{profile}", any(no_profile));
    }
    routes.with_state(local)
}

fn text(status: StatusCode, text: String) -> Response {
    let kind = [(header::CONTENT_TYPE, "text/plain; charset=utf-8")];
    (status, kind, text).into_response()
}

async fn vars(State(local): State<LocalMember>) -> Response {
    let mut vars = Map::new();
    if let Some(program) = local.runtime().program() {
        vars.insert("cmdline".to_owned(), without_secrets(&program.arguments).into());
    }
    if let Some(process) = local.runtime().process() {
        vars.insert("file_descriptor_limit".to_owned(), process.descriptors_max.into());
        let memory = json!({"Sys": process.virtual_bytes, "Resident": process.resident_bytes});
        vars.insert("memstats".to_owned(), memory);
    }
    vars.insert("raft.status".to_owned(), raft_status(&local));
    let text = serde_json::to_string_pretty(&Value::Object(vars)).expect("these are plain values");
    let kind = "application/json; charset=utf-8";
    ([(header::CONTENT_TYPE, kind)], text + "\n").into_response()
}

fn raft_status(local: &LocalMember) -> Value {
    let status = local.status();
    let state = match status.role {
        Role::Leader => "StateLeader",
        Role::Follower => "StateFollower",
        Role::Candidate => "StateCandidate",
        Role::PreCandidate => "StatePreCandidate",
    };
    json!({
        "id": format!("{:x}", local.id().0),
        "term": status.term.0,
        "commit": status.commit.0,
        "applied": status.applied.index.0,
        "lead": format!("{:x}", status.leader.map_or(0, |leader| leader.0)),
        "raftState": state,
    })
}

/// Serves `/debug/requests`: the numbers of running, finished and failed calls per gRPC method.
async fn calls(State(local): State<LocalMember>) -> Response {
    let mut page = format!("{:<48} {:>10} {:>10} {:>10}\n", "method", "running", "ended", "failed");
    for method in local.metrics().calls.methods() {
        let failed: u64 = method.handled[1..].iter().map(mainstay_metrics::Counter::get).sum();
        let ended = method.handled[0].get() + failed;
        let started = method.started.get();
        if started == 0 {
            continue;
        }
        let name = format!("/{}/{}", method.service, method.name);
        let running = started.saturating_sub(ended);
        writeln!(page, "{name:<48} {running:>10} {ended:>10} {failed:>10}").expect("memory");
    }
    text(StatusCode::OK, page)
}

async fn index() -> Response {
    let page = "/debug/pprof/\n\ncmdline  the command line\n\
                threads  the CPU time of each thread, for ?seconds=N\n";
    text(StatusCode::OK, page.to_owned())
}

async fn cmdline(State(local): State<LocalMember>) -> Response {
    let arguments = local.runtime().program().map(|program| program.arguments);
    text(StatusCode::OK, without_secrets(&arguments.unwrap_or_default()).join("\0"))
}

/// Serves `/debug/pprof/threads`: the CPU time that each thread uses in the next `?seconds=N`.
async fn threads(State(local): State<LocalMember>, RawQuery(query): RawQuery) -> Response {
    let query = query.unwrap_or_default();
    let given = query.split('&').find_map(|part| part.strip_prefix("seconds="));
    let seconds = given.and_then(|given| given.parse().ok()).unwrap_or(1).clamp(1, SECONDS_MAX);
    let read = || local.runtime().program().map(|program| program.threads).unwrap_or_default();
    let before = read();
    local.runtime().sleep(Duration::from_secs(seconds)).await;
    let mut page = format!("CPU time of each thread in {seconds} s\n\n");
    for thread in read() {
        let earlier = before.iter().find(|it| it.id == thread.id);
        let used = thread.cpu.saturating_sub(earlier.map_or(Duration::ZERO, |it| it.cpu));
        writeln!(page, "{:>8} ms  {}", used.as_millis(), thread.name).expect("memory");
    }
    text(StatusCode::OK, page)
}

async fn no_profile() -> Response {
    let why = "This program has no Go runtime, so it cannot make this profile. \
               Use `perf record -g -p PID` on the machine, or see /debug/pprof/threads.\n";
    text(StatusCode::NOT_IMPLEMENTED, why.to_owned())
}
