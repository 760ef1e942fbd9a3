//! `certificate revoke`, `certificate reinstate` and `certificate list`.

use std::path::Path;

use clap::{ArgMatches, Command};
use mainstay_client::Client;
use mainstay_command::{Certificate, RevocationChange};
use mainstay_net::tls::certificate_id;
use mainstay_proto::admin::UpgradeStatusRequest;
use mainstay_types::FormatLevel;
use mainstay_types::text::printable;
use serde_json::json;
use x509_parser::pem::Pem;

use super::lossy;
use super::setup::authority::read;
use crate::ctl::cli::{Args, arguments, command, group};
use crate::ctl::failure::{Failure, Outcome, failed};
use crate::ctl::{Shell, print};

/// The server rejects a longer name. A character may have four bytes.
const NAME_CHARS_MAX: usize = 64;

pub(super) fn definition() -> Command {
    let target = || arguments("FILE|ID");
    group("certificate", "Revokes client certificates on all members")
        .subcommand(command("list", "Lists the revoked certificates"))
        .subcommand(command("reinstate", "Takes a revocation back").arg(target()))
        .subcommand(
            command("revoke", "Revokes certificates, by their PEM files or the audit log's ids")
                .arg(target()),
        )
}

pub(super) async fn run(shell: &Shell, action: &str, matches: &ArgMatches) -> Outcome {
    let client = shell.client()?;
    if action == "list" {
        let all = change(shell, &client, RevocationChange::default()).await?;
        return print(listing(shell, &all)?.as_bytes());
    }

    let named =
        matches.arguments().iter().map(|it| find(&lossy(it))).collect::<Outcome<Vec<_>>>()?;
    if named.is_empty() {
        return Err(Failure::bad_args("name the file of a certificate, or its id"));
    }
    let mut wanted = RevocationChange::default();
    let result = if action == "revoke" {
        wanted.revoked.clone_from(&named);
        "is revoked on all members, for their client ports"
    } else {
        wanted.reinstated = named.iter().map(|it| it.id.clone()).collect();
        "is valid, unless a member's file revokes it"
    };
    change(shell, &client, wanted).await?;
    let lines = named.iter().map(|it| format!("Certificate {} {result}.\n", it.id));
    print(String::from_iter(lines).as_bytes())?;
    if action == "revoke" {
        print(b"A member's own certificate needs --peer-crl-file, or `setup --revoke MEMBER`.\n")?;
    }
    Ok(())
}

/// Returns `true` if the cluster's program and format level can replicate revocations.
pub(super) async fn has_set(shell: &Shell, client: &Client) -> Outcome<bool> {
    match client.upgrade_status(UpgradeStatusRequest {}, shell.limit()).await {
        Ok(status) => Ok(FormatLevel::new(status.cluster_level) >= FormatLevel::FIVE),
        Err(error) if error.code() == tonic::Code::Unimplemented => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Makes a change, and returns all revoked certificates.
pub(super) async fn change(
    shell: &Shell,
    client: &Client,
    change: RevocationChange,
) -> Outcome<Vec<Certificate>> {
    match client.change_revocations(change, shell.limit()).await {
        Ok(response) => Ok(response.revoked),
        Err(error) if error.code() == tonic::Code::Unimplemented => Err(failed(
            "this has no effect yet, because etcd or an older release serves. Repeat it after \
             `mainstayctl switch` or the upgrade. Until then, only --client-crl-file revokes",
        )),
        Err(error) => Err(error.into()),
    }
}

fn listing(shell: &Shell, all: &[Certificate]) -> Outcome<String> {
    if shell.wants_json()? {
        let objects = all.iter().map(|it| json!({"id": it.id, "name": it.name}));
        return Ok(format!("{}\n", json!({"revoked": Vec::from_iter(objects)})));
    }
    Ok(all.iter().map(|it| format!("{}, {}\n", it.id, printable(&it.name))).collect())
}

/// Returns the certificate that a command-line argument stands for.
fn find(argument: &str) -> Outcome<Certificate> {
    match read(Path::new(argument))? {
        Some(pem) => of_pem(&pem).map_err(|why| failed(format!("{argument} {why}"))),
        None if mainstay_net::tls::is_certificate_id(argument) => {
            Ok(Certificate { id: argument.to_owned(), name: String::new() })
        }
        None => Err(failed(format!("{argument} is neither a file nor the id of a certificate"))),
    }
}

/// Describes the first certificate in `text`. The error continues a sentence about its file.
pub(super) fn of_pem(text: &str) -> Result<Certificate, &'static str> {
    let mut blocks = Pem::iter_from_buffer(text.as_bytes()).map_while(Result::ok);
    let block = blocks.find(|it| it.label == "CERTIFICATE").ok_or("has no certificate")?;
    let certificate = block.parse_x509().map_err(|_| "has a malformed certificate")?;
    if certificate.is_ca() && certificate.extended_key_usage().ok().flatten().is_none() {
        return Err("is that of a CA. To distrust it, take it out of --trusted-ca-file");
    }
    let name = certificate.subject().iter_common_name().last().and_then(|it| it.as_str().ok());
    Ok(Certificate {
        id: certificate_id(certificate.issuer().as_raw(), &format!("{:x}", certificate.serial)),
        name: name.unwrap_or_default().chars().take(NAME_CHARS_MAX).collect(),
    })
}
