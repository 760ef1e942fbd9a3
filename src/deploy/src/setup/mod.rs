//! `setup`: writes the certificates and the configuration files of a cluster with mutual TLS.
//!
//! ```text
//! DIR/setup.json               what the earlier runs were asked for
//! DIR/settings.yaml            the settings that all members share
//! DIR/{ca,peer-ca}.{crt,key}   two authorities, so that no client can act as a member
//! DIR/CLIENT.{crt,key,env}     a client's certificate, and the variables for mainstayctl
//! DIR/MEMBER/                  mainstay.yaml and the certificates of one machine
//! ```
//!
//! A later run only replaces revoked keys, and keeps the operator's changes in `mainstay.yaml`.
//! It writes `setup.json` last, so an interrupted run can be repeated.
//!
//! A new cluster has `require-auth`, so it serves only root's certificate. The first grant enables
//! authentication, and from then on each client has what its user was granted.

mod address;
mod advice;
pub(super) mod authority;
mod cluster;
mod config;
mod folders;
mod inherit;
mod request;
mod running;
mod settings;
mod shared;

use std::path::Path;

use clap::{ArgAction, ArgMatches, Command};
use mainstay_runtime::Runtime;
use mainstay_shell::cli::{Args, arguments, command, integer, list, switch, text};
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::print;
use mainstay_types::text::printable;

use self::authority::write;
use self::cluster::Cluster;
use self::config::{Change, Files};
use self::request::{is_given, values};
use self::running::Running;
use self::settings::Settings;

pub fn definition() -> Command {
    command("setup", "Writes the certificates and configuration files of a cluster with TLS")
        .arg(arguments("NAME=HOST[:PORT]"))
        .arg(
            text("dir", "the directory for the files; use the same one for later changes")
                .default_value("."),
        )
        .arg(list("client", "also issue a certificate for this user; --prefix gives it access"))
        .arg(
            text("prefix", "let the --client read and write the keys with this prefix; repeatable")
                .action(ArgAction::Append),
        )
        .arg(list("admin", "add a client that may do everything, such as an API server"))
        .arg(switch("grant", "carry out each --prefix and --admin from before the cluster ran"))
        .arg(list("san", "a further name or address for clients, such as that of a load balancer"))
        .arg(list(
            "gateway-client",
            "also issue a certificate without a user, for the JSON gateway",
        ))
        .arg(list("remove", "take this member out of the other members' files, and revoke it"))
        .arg(list(
            "revoke",
            "revoke this client's or member's certificates; root and members get new ones",
        ))
        .arg(switch("read-replica", "the named members are read replicas, and never vote"))
        .arg(list("arbiter", "this member only adds a vote, and gets no clients"))
        .arg(switch(
            "require-auth",
            "serve only root and granted clients; a new cluster has it unless it is false",
        ))
        .arg(switch(
            "renew",
            "issue all certificates again, with their old keys unless those are revoked",
        ))
        .arg(
            integer("days", "the validity of new certificates; the CAs get ten years more")
                .default_value("365"),
        )
}

/// Runs `setup`: applies the command line to the cluster in `setup.json`, creates or updates the
/// files of each member and client, and then tells the running cluster what it must know.
pub async fn run(runtime: Runtime, matches: &ArgMatches) -> Outcome<u8> {
    let dir = std::path::absolute(matches.string("dir")).map_err(failed)?;
    if dir.to_str().is_none_or(|it| printable(it) != it) {
        return Err(Failure::bad_args("the path of --dir must be printable UTF-8"));
    }
    let mut old = Cluster::load(&runtime, &dir)?;
    let is_first = old.members.is_empty();
    if is_first && matches.flag("grant") {
        return Err(Failure::bad_args("--grant needs the --dir of a cluster that runs"));
    }
    if !is_first {
        old.note_certificates(&dir)?;
    }
    let connect = |cluster: &Cluster| Running::new(runtime.clone(), matches, &dir, cluster);
    if !is_first && matches.flag("renew") {
        connect(&old)?.adopt_revocations(&mut old).await?;
    }
    let names_grant = is_given(matches, "prefix") || is_given(matches, "admin");
    let grants = matches.flag("grant") || (names_grant && !is_first);
    let (mut cluster, files) = write_files(&runtime, matches, &dir, &old)?;

    let revoked = Vec::from_iter(values(matches, "revoke"));
    if grants || !revoked.is_empty() {
        let running = connect(&cluster)?;
        // Revoke first, so that a stolen certificate never has the new access.
        if !revoked.is_empty() {
            running.revoke(&cluster, &files, &revoked).await?;
        }
        if grants {
            running.grant(&mut cluster).await?;
        }
    }
    print(advice::access(matches, &dir, &old, &cluster, &files).as_bytes())?;
    Ok(0)
}

/// Returns the cluster and its members' files as they are afterwards.
fn write_files(
    runtime: &Runtime,
    matches: &ArgMatches,
    dir: &Path,
    old: &Cluster,
) -> Outcome<(Cluster, Files)> {
    let days = request::days(matches)?;
    let mut new = old.changed_by(matches)?;
    if !dir.join("setup.json").exists() {
        new.check_free(dir)?;
    }
    let requires_auth = is_given(matches, "require-auth").then(|| matches.flag("require-auth"));
    let settings = Settings::merge(old, dir, requires_auth)?;
    new.shared = shared::entries(&settings.text);
    let change = Change { dir, old, new: &new, edits: &settings.edits };
    let files = change.files()?;

    old.save(dir)?;
    folders::write_all(runtime, &change, &files, days, matches.flag("renew"))?;
    let next_steps = advice::next_steps(&change, &files);
    new.is_born_closed &= files.values().all(|it| it.parsed.require_auth);
    new.note_certificates(dir)?;
    write(&dir.join("settings.yaml"), &settings.text)?;
    new.save(dir)?;
    print(next_steps.as_bytes())?;
    Ok((new, files))
}
