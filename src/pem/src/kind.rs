//! Tells DER objects apart by their structure. A PEM label cannot do that: DER has none, and Go
//! accepts any kind of private key under any label for one.

use x509_parser::asn1_rs::{Any, FromDer as _};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Certificate,
    RevocationList,
    Pkcs1Key,
    Pkcs8Key,
    Sec1Key,
    EncryptedKey,
    PublicKey,
    RsaPublicKey,
    /// What OpenSSL writes beside a key or a certificate: parameters, or a signing request.
    Auxiliary,
    Unknown,
}

const INTEGER: u8 = 0x02;
const BITS: u8 = 0x03;
const OCTETS: u8 = 0x04;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const SEQUENCE: u8 = 0x30;
const ATTRIBUTES: u8 = 0xa0;

impl Kind {
    pub(crate) fn of(der: &[u8]) -> Self {
        let Some(fields) = fields(der) else { return Self::Unknown };
        match tags(&fields)[..] {
            [SEQUENCE, SEQUENCE, BITS] => Self::of_signed(fields[0]),
            [INTEGER, SEQUENCE, OCTETS, ..] => Self::Pkcs8Key,
            [INTEGER, OCTETS, ..] => Self::Sec1Key,
            [INTEGER, INTEGER] => Self::RsaPublicKey,
            [INTEGER, INTEGER, INTEGER, ..] => Self::Pkcs1Key,
            [SEQUENCE, OCTETS] => Self::EncryptedKey,
            [SEQUENCE, BITS] => Self::PublicKey,
            _ => Self::Unknown,
        }
    }

    /// Takes the part of an object that its signature covers.
    fn of_signed(der: &[u8]) -> Self {
        let Some(fields) = fields(der) else { return Self::Unknown };
        let tags = tags(&fields);
        match tags[..] {
            [INTEGER, SEQUENCE, SEQUENCE] | [INTEGER, SEQUENCE, SEQUENCE, ATTRIBUTES] => {
                Self::Auxiliary
            }
            // A certificate has its times one level deeper.
            _ if tags.contains(&UTC_TIME) || tags.contains(&GENERALIZED_TIME) => {
                Self::RevocationList
            }
            _ => Self::Certificate,
        }
    }

    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Certificate => "a certificate",
            Self::RevocationList => "a revocation list",
            Self::Pkcs1Key | Self::Pkcs8Key | Self::Sec1Key | Self::EncryptedKey => "a private key",
            Self::PublicKey | Self::RsaPublicKey => "a public key",
            Self::Auxiliary => "a signing request or a set of parameters",
            Self::Unknown => {
                "a block that is damaged or in another format, such as PKCS #7 or #12,"
            }
        }
    }
}

/// Returns the encoded fields of `der`, if it is exactly one SEQUENCE.
fn fields(der: &[u8]) -> Option<Vec<&[u8]>> {
    let (after, sequence) = Any::from_der(der).ok()?;
    if der[0] != SEQUENCE || !after.is_empty() {
        return None;
    }
    let mut fields = Vec::new();
    let mut rest = sequence.data;
    while !rest.is_empty() {
        let (after, _) = Any::from_der(rest).ok()?;
        fields.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    Some(fields)
}

fn tags(fields: &[&[u8]]) -> Vec<u8> {
    fields.iter().map(|field| field[0]).collect()
}
