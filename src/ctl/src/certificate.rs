//! `certificate revoke`, `certificate reinstate` and `certificate list`.

use std::io::ErrorKind;

use clap::{ArgMatches, Command};
use mainstay_client::Client;
use mainstay_command::{Certificate, RevocationChange};
use mainstay_proto::admin::{RevocationStatusRequest, UpgradeStatusRequest};
use mainstay_shell::cli::{Args, arguments, command, group};
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::words::lossy;
use mainstay_shell::{Shell, print};
use mainstay_tls::PeerIdentity;
use mainstay_types::FormatLevel;
use mainstay_types::text::printable;
use serde_json::json;
use x509_parser::parse_x509_certificate;

/// The server rejects a longer name. A character may have four bytes.
const NAME_CHARS_MAX: usize = 64;

const IS_CA: &str = "names a CA, whose clients would still get in. Take it out of \
                     --trusted-ca-file, or put an intermediate CA into --client-crl-file";

pub fn definition() -> Command {
    let target = || arguments("FILE|ID");
    group("certificate", "Revokes client certificates on all members")
        .subcommand(command("list", "Lists the revoked certificates"))
        .subcommand(
            command(
                "reinstate",
                "Takes a revocation back, or dismisses one that a restore has lost",
            )
            .arg(target()),
        )
        .subcommand(
            command("revoke", "Revokes certificates, by their PEM files or the audit log's ids")
                .arg(target()),
        )
}

pub async fn run(shell: &Shell, action: &str, matches: &ArgMatches) -> Outcome {
    let wants_json = shell.wants_json();
    let client = shell.client()?;
    if action == "list" {
        let all = change(shell, &client, RevocationChange::default()).await?;
        if wants_json {
            return print_json("revoked", &all);
        }
        let lines =
            all.iter().map(|it| format!("{}, {}\n", printable(&it.id), printable(&it.name)));
        return print(String::from_iter(lines).as_bytes());
    }

    let mut named = Vec::new();
    for argument in matches.arguments() {
        named.extend(find(&lossy(&argument))?);
    }
    if named.is_empty() {
        return Err(Failure::bad_args("name the file of a certificate, or its id"));
    }
    let mut wanted = RevocationChange::default();
    let (field, result) = if action == "revoke" {
        check_effect(shell, &client, &named).await?;
        wanted.revoked.clone_from(&named);
        ("revoked", "is revoked on all members, for their client ports")
    } else {
        wanted.reinstated = named.iter().map(|it| it.id.clone()).collect();
        ("reinstated", "is valid, unless a member's file revokes it")
    };
    change(shell, &client, wanted).await?;
    if wants_json {
        return print_json(field, &named);
    }
    let lines = named.iter().map(|it| format!("Certificate {} {result}.\n", it.id));
    print(String::from_iter(lines).as_bytes())?;
    if action == "revoke" {
        print(b"A member's own certificate needs --peer-crl-file, or `setup --revoke MEMBER`.\n")?;
    }
    Ok(())
}

/// Fails if revoking `named` would keep no client out.
async fn check_effect(shell: &Shell, client: &Client, named: &[Certificate]) -> Outcome {
    // An id does not show that it is a CA's, but this client's own files may have that CA.
    for path in shell.globals.cacert.iter().chain(&shell.globals.cert) {
        let file = std::fs::read(path).unwrap_or_default();
        for Found { certificate, is_ca, .. } in certificates_in(&file).unwrap_or_default() {
            if is_ca && named.iter().any(|it| it.id == certificate.id) {
                return Err(failed(format!("{} {IS_CA}", certificate.id)));
            }
        }
    }
    match client.revocation_status(RevocationStatusRequest {}, shell.limit()).await {
        Ok(status) if !status.asks_for_certificates => Err(failed(
            "this would have no effect, because the member asks no client for a certificate. It \
             needs a client URL with https, and --client-cert-auth",
        )),
        // Release 0.5.0 cannot tell, and `change` fails with etcd.
        Err(error) if error.code() != tonic::Code::Unimplemented => Err(error.into()),
        _ => Ok(()),
    }
}

/// Returns `true` if the cluster's program and format level can replicate revocations.
pub async fn has_set(shell: &Shell, client: &Client) -> Outcome<bool> {
    match client.upgrade_status(UpgradeStatusRequest {}, shell.limit()).await {
        Ok(status) => Ok(FormatLevel::new(status.cluster_level) >= FormatLevel::FIVE),
        Err(error) if error.code() == tonic::Code::Unimplemented => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Makes a change, and returns all revoked certificates.
pub async fn change(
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

fn print_json(field: &str, certificates: &[Certificate]) -> Outcome {
    let objects = certificates.iter().map(|it| json!({"id": it.id, "name": it.name}));
    print(format!("{}\n", json!({field: Vec::from_iter(objects)})).as_bytes())
}

/// Returns the certificates that a command-line argument stands for.
fn find(argument: &str) -> Outcome<Vec<Certificate>> {
    let shown = printable(argument);
    match std::fs::read(argument) {
        Ok(file) => holders(&file).map_err(|why| failed(format!("{shown} {why}"))),
        Err(_) if mainstay_tls::is_certificate_id(argument) => {
            Ok(vec![Certificate { id: argument.to_owned(), name: String::new() }])
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Err(failed(format!("{shown} is neither a file nor the id of a certificate")))
        }
        Err(error) => Err(failed(format!("{shown}: {error}"))),
    }
}

/// Describes the first of the [`holders`] in `text`.
pub fn of_pem(text: &str) -> Result<Certificate, String> {
    Ok(holders(text.as_bytes())?.swap_remove(0))
}

/// Describes all certificates in `file` except the CAs of their chains. There is at least one. The
/// error continues a sentence about the file.
///
/// Any other CA is an error, because members look up only the certificate that a client presents as
/// its own. They would still accept all that this CA has issued.
fn holders(file: &[u8]) -> Result<Vec<Certificate>, String> {
    let all = certificates_in(file)?;
    let is_in_chain =
        |ca: &Found| all.iter().any(|it| it.issuer == ca.subject && it.subject != ca.subject);
    let holders = Vec::from_iter(all.iter().filter(|it| !it.is_ca));
    if holders.is_empty() || all.iter().any(|it| it.is_ca && !is_in_chain(it)) {
        Err(IS_CA.to_owned())
    } else {
        Ok(holders.into_iter().map(|it| it.certificate.clone()).collect())
    }
}

/// One certificate of a file. The names are in DER.
struct Found {
    certificate: Certificate,
    is_ca: bool,
    subject: Vec<u8>,
    issuer: Vec<u8>,
}

fn certificates_in(file: &[u8]) -> Result<Vec<Found>, String> {
    let chain = mainstay_pem::chain(file).map_err(|error| match error {
        mainstay_pem::Error::NoCertificate => "has no certificate".to_owned(),
        error => format!("is malformed: {error}"),
    })?;
    let mut all = Vec::new();
    for der in chain {
        let (_, parsed) =
            parse_x509_certificate(&der).map_err(|_| "has a malformed certificate")?;
        let identity = PeerIdentity::read(&der).map_err(|_| "has a malformed certificate")?;
        let name = identity.common_name().chars().take(NAME_CHARS_MAX).collect();
        all.push(Found {
            certificate: Certificate { id: identity.id().to_owned(), name },
            is_ca: parsed.is_ca(),
            subject: parsed.subject().as_raw().to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
        });
    }
    Ok(all)
}
