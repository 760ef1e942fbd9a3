//! Gives the member the values of the settings that its peers compare with theirs.

use std::collections::BTreeMap;
use std::sync::Arc;

use mainstay_config::{AuditSettings, AutoCompaction, Config};
use mainstay_member::agreement::{Agreement, FINGERPRINT, QUOTA};
use mainstay_member::authentication::TokenKind;
use mainstay_tls::{Serials, ServerTls, fingerprint};

use super::Certificates;

/// Returns the values that cannot change while the member runs.
pub(super) fn of_flags(config: &Config, tokens: &TokenKind) -> Agreement {
    let quota = config.quota_backend_bytes.map_or("-1".to_owned(), |it| it.to_string());
    let compaction = match config.auto_compaction {
        AutoCompaction::Off => "off".to_owned(),
        AutoCompaction::Periodic(period) => format!("{}s", period.as_secs()),
        AutoCompaction::Revision(count) => format!("{count} revisions"),
    };
    let tokens = match tokens {
        TokenKind::Simple(_) => "simple".to_owned(),
        TokenKind::Signed(jwt) => hashed(jwt.identity()),
        TokenKind::Disabled => "none".to_owned(),
    };

    let agreement = Agreement::default();
    agreement.set(QUOTA, quota);
    agreement.set("max-request-bytes", config.max_request_bytes.to_string());
    agreement.set("max-txn-ops", config.max_txn_ops.to_string());
    agreement.set("max-learners", config.max_learners.to_string());
    agreement.set("auth-token", tokens);
    agreement.set("require-auth", config.require_auth.to_string());
    agreement.set("auto-compaction-retention", compaction);
    agreement.set("enable-grpc-gateway", config.enable_grpc_gateway.to_string());
    agreement.set("audit-log", if config.audit.is_some() { "on" } else { "off" }.to_owned());
    if let Some(AuditSettings { is_strict, reads, ignored, .. }) = &config.audit {
        agreement.set("audit-strict", is_strict.to_string());
        agreement.set("audit-reads", hashed(reads));
        agreement.set("audit-ignore", hashed(ignored));
    }
    agreement
}

/// The revocation lists whose fingerprints the agreement has, by flag. Hashing a long list again
/// and again would keep an idle member busy.
#[derive(Default)]
pub(super) struct HashedLists(BTreeMap<&'static str, Arc<Serials>>);

/// Reads the CAs and the revocation lists again, which may block.
pub(super) fn read_files(agreement: &Agreement, tls: &Certificates, known: &mut HashedLists) {
    let sides = [
        (&tls.client, "trusted-ca-file", "client-crl-file"),
        (&tls.peer, "peer-trusted-ca-file", "peer-crl-file"),
    ];
    for (tls, ca_flag, crl_flag) in sides {
        let authorities = tls.as_deref().map(ServerTls::authorities).unwrap_or_default();
        agreement.set(ca_flag, hashed(authorities));

        let previous = known.0.remove(crl_flag);
        let Ok(serials) = tls.as_deref().and_then(ServerTls::revoked_serials).transpose() else {
            agreement.set(crl_flag, "unusable".to_owned());
            continue;
        };
        let serials = serials.unwrap_or_default();
        if !previous.is_some_and(|it| Arc::ptr_eq(&it, &serials)) {
            agreement.set(crl_flag, hashed(serials.iter()));
        }
        known.0.insert(crl_flag, serials);
    }
}

/// Returns a value that is equal for equal sets.
fn hashed(items: impl IntoIterator<Item: AsRef<[u8]>>) -> String {
    let mut hashes = Vec::from_iter(items.into_iter().map(|it| fingerprint(it.as_ref())));
    hashes.sort();
    hashes.dedup();
    if hashes.is_empty() {
        return "none".to_owned();
    }
    format!("{FINGERPRINT}{}", fingerprint(hashes.concat().as_bytes()))
}
