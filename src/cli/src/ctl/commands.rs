//! The table of all commands: their definitions, and the function that runs each one.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_backups::{archive, snapshot};
use mainstay_client::Rejection;
use mainstay_ctl::{
    auth, certificate, check, cluster, concurrency, defrag, endpoint, kv, lease, mirror, recover,
    replace, switch, sync, txn, upgrade, watch,
};
use mainstay_deploy::{reconcile, setup};
use mainstay_doctor::{doctor, top};
use mainstay_history as history;
use mainstay_runtime::Runtime;
use mainstay_shell::cli::path_of;
use mainstay_shell::failure::{Failure, Outcome, exit};
use mainstay_shell::globals::{self, Globals, Merged};
use mainstay_shell::{Shell, Signals, completion, print, unused};

use super::basic;
use crate::ctl::parse::root;

/// Returns the definitions, ordered by name.
pub(crate) fn all() -> Vec<Command> {
    vec![
        cluster::alarm(),
        archive::definition(),
        auth::auth(),
        certificate::definition(),
        check::definition(),
        kv::compaction(),
        completion::definition(),
        defrag::definition(),
        kv::del(),
        history::diff(),
        doctor::definition(),
        // The short aliases in this list preserve etcdctl's abbreviations, which Mainstay's extra
        // commands would make ambiguous: `do` also matches `doctor`.
        cluster::downgrade().alias("do"),
        history::du(),
        concurrency::elect(),
        endpoint::group(),
        history::with_decoding(history::with_restore_point(kv::get()))
            .arg(history::namespace().help("the namespace of the Kubernetes object TYPE/NAME")),
        basic::help().alias("h"),
        history::history(),
        lease::group(),
        concurrency::lock(),
        mirror::definition(),
        cluster::member([replace::definition(), sync::definition()]),
        cluster::move_leader(),
        basic::options(),
        kv::put(),
        reconcile::definition(),
        recover::definition(),
        history::rewind(),
        auth::role(),
        setup::definition(),
        snapshot::group().alias("s"),
        switch::definition(),
        top::definition(),
        txn::definition().alias("t"),
        history::undelete(),
        history::unprotect(),
        upgrade::definition(),
        auth::user().alias("u"),
        basic::version(),
        watch::definition(),
    ]
}

pub(crate) async fn dispatch(
    runtime: Runtime,
    args: &[OsString],
    environment: &BTreeMap<String, String>,
    matches: &ArgMatches,
    signals: Signals,
) -> Outcome<u8> {
    let (name, below) = matches.subcommand().expect("the parser has seen to it");
    let (path, deepest) = path_of(matches);
    unused::check(&path, deepest, args)?;
    match name {
        "version" => {
            return print(mainstay_shell::text::version("etcdctl", args).as_bytes()).map(|()| 0);
        }
        "setup" => return setup::run(runtime, below).await,
        "recover" => return recover::run(&runtime, below).await,
        "completion" => {
            print(&completion::script(below, root())?)?;
            return Ok(0);
        }
        "help" => return basic::print_help(below),
        "options" => return basic::print_options(),
        _ => {}
    }

    let child = below.subcommand_name().unwrap_or_default();
    let names = globals::names();
    let mut names: Vec<&str> = names.iter().map(String::as_str).collect();
    if name == "endpoint" {
        names.push("cluster");
    }
    let merged = Merged::new(deepest, environment, &names);
    let mut globals = Globals::read(&merged)?;
    // `ETCDCTL_WRITE_OUT` is meant for the commands that have its format.
    if unused::own_formats(&path, deepest).is_some_and(|it| !it.contains(&&*globals.write_out)) {
        "simple".clone_into(&mut globals.write_out);
    }
    if globals.debug {
        Globals::explain(&merged, &names);
    }
    globals.discover(runtime.names()).await?;
    let shell = Shell::new(runtime, globals, signals)?;

    // These commands need the environment, or choose their own exit code.
    let outcome = match name {
        "watch" => watch::run(&shell, deepest, args, environment).await,
        "archive" => archive::dispatch(&shell, child, deepest).await,
        "doctor" => doctor::run(&shell, deepest, environment).await,
        "reconcile" => reconcile::run(&shell, deepest, environment).await.map(|()| 0),
        _ => run(&shell, name, child, deepest, &merged).await.map(|()| 0),
    };
    match outcome {
        Ok(code) => Ok(code),
        Err(failure) => Err(explain_hangup(explain_denial(failure, &shell.globals), &shell).await),
    }
}

/// A member that waits closes gRPC connections just like one that rejects their certificate, but it
/// answers probes.
async fn explain_hangup(mut failure: Failure, shell: &Shell) -> Failure {
    if !failure.detail.as_ref().is_some_and(|it| it.contains("error reading server preface")) {
        return failure;
    }
    for endpoint in &shell.globals.endpoints {
        let Ok(client) = shell.client_of(vec![endpoint.clone()]) else { continue };
        if client.page("/livez", Some(Duration::from_secs(1))).await.is_ok() {
            failure.detail = Some(format!(
                "Cannot connect: {endpoint} runs, but serves no gRPC. It may wait for other \
                 members, and `mainstayctl doctor` says for which."
            ));
            break;
        }
    }
    failure
}

/// Adds a line that says who was denied. The error itself stays etcd's, because scripts match it.
fn explain_denial(mut failure: Failure, globals: &Globals) -> Failure {
    let has_login = !globals.user.is_empty() || !globals.auth_jwt_token.is_empty();
    let pem = globals.cert.as_deref().and_then(|path| std::fs::read_to_string(path).ok());
    let name = pem.and_then(|it| certificate::of_pem(&it).ok()).map(|it| it.name);
    let hint = match (failure.rejection, name) {
        _ if has_login => return failure,
        (Some(Rejection::NoUser), _) => {
            "Authentication is on, also in a restored backup. Give --user, or a certificate to a \
             member that has --client-cert-auth."
                .to_owned()
        }
        (Some(Rejection::Denied), Some(name)) => format!(
            "The certificate names the user {name:?}, who must exist and have a role that permits \
             this. As root, see `mainstayctl user get`."
        ),
        _ => return failure,
    };
    let lines = Vec::from_iter(failure.detail.into_iter().chain([hint]));
    failure.detail = Some(lines.join("\n"));
    failure
}

/// Runs the command `name`. `child` is the subcommand of a group, and empty otherwise.
#[expect(clippy::cognitive_complexity, reason = "a flat table with one `await` for each command")]
async fn run(
    shell: &Shell,
    name: &str,
    child: &str,
    matches: &ArgMatches,
    merged: &Merged<'_>,
) -> Outcome {
    let explicit_limit = merged.is_set("command-timeout").then_some(shell.globals.command_timeout);
    match (name, child) {
        ("get", _) => kv::run_get(shell, matches).await,
        ("put", _) => kv::run_put(shell, matches).await,
        ("del", _) => kv::run_del(shell, matches).await,
        ("compaction", _) => kv::run_compaction(shell, matches).await,
        ("txn", _) => txn::run(shell, matches).await,
        ("lease", "grant") => lease::run_grant(shell, matches).await,
        ("lease", "revoke") => lease::run_revoke(shell, matches).await,
        ("lease", "timetolive") => lease::run_timetolive(shell, matches).await,
        ("lease", "list") => lease::run_list(shell).await,
        ("lease", "keep-alive") => lease::run_keep_alive(shell, matches).await,
        ("check", "perf") => check::run_perf(shell, matches).await,
        ("check", "datascale") => check::run_datascale(shell, matches).await,
        ("lock", _) => concurrency::run_lock(shell, matches).await,
        ("elect", _) => concurrency::run_elect(shell, matches).await,
        ("member", "list") => cluster::run_list(shell, matches).await,
        ("member", "add") => cluster::run_add(shell, matches).await,
        ("member", "remove") => cluster::run_remove(shell, matches).await,
        ("member", "update") => cluster::run_update(shell, matches).await,
        ("member", "promote") => cluster::run_promote(shell, matches).await,
        ("member", "replace") => replace::run(shell, matches).await,
        ("member", "sync") => sync::run(shell, matches).await,
        ("history", _) => history::run_history(shell, matches).await,
        ("du", _) => history::run_du(shell, matches).await,
        ("diff", _) => history::run_diff(shell, matches).await,
        ("undelete", _) => history::run_undelete(shell, matches).await,
        ("rewind", _) => history::run_rewind(shell, matches).await,
        ("unprotect-volumes", _) => history::run_unprotect(shell, matches).await,
        ("top", _) => top::run(shell, matches).await,
        ("switch", _) => switch::run(shell, matches).await,
        ("make-mirror", _) => mirror::run(shell, matches).await,
        ("move-leader", _) => cluster::run_move_leader(shell, matches).await,
        ("downgrade", action) => cluster::run_downgrade(shell, matches, action).await,
        ("certificate", action) => certificate::run(shell, action, matches).await,
        ("upgrade", action) => upgrade::run(shell, action).await,
        ("alarm", "list") => cluster::run_alarm_list(shell).await,
        ("alarm", "disarm") => cluster::run_alarm_disarm(shell).await,
        ("auth", "enable") => auth::run_enable(shell, matches).await,
        ("auth", "disable") => auth::run_disable(shell, matches).await,
        ("auth", "status") => auth::run_status(shell, matches).await,
        ("user", "add") => auth::run_user_add(shell, matches).await,
        ("user", "delete") => auth::run_user_delete(shell, matches).await,
        ("user", "get") => auth::run_user_get(shell, matches).await,
        ("user", "list") => auth::run_user_list(shell, matches).await,
        ("user", "passwd") => auth::run_passwd(shell, matches).await,
        ("user", "grant-role") => auth::run_grant_role(shell, matches).await,
        ("user", "revoke-role") => auth::run_revoke_role(shell, matches).await,
        ("role", "add") => auth::run_role_add(shell, matches).await,
        ("role", "delete") => auth::run_role_delete(shell, matches).await,
        ("role", "get") => auth::run_role_get(shell, matches).await,
        ("role", "list") => auth::run_role_list(shell, matches).await,
        ("role", "grant-permission") => auth::run_grant_permission(shell, matches).await,
        ("role", "revoke-permission") => auth::run_revoke_permission(shell, matches).await,
        ("endpoint", "health") => endpoint::run_health(shell, merged.flag("cluster")).await,
        ("endpoint", "status") => endpoint::run_status(shell, merged.flag("cluster")).await,
        ("endpoint", "hashkv") => {
            endpoint::run_hashkv(shell, merged.flag("cluster"), matches).await
        }
        ("defrag", _) => defrag::run(shell, matches, explicit_limit).await,
        ("snapshot", "save") => snapshot::run_save(shell, matches, explicit_limit).await,
        _ => Err(Failure::new(exit::ERROR, format!("{name} {child} is not there"))),
    }
}
