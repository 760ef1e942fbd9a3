//! Name constraints, as Go applies them.
//!
//! A CA may limit the DNS names, IP addresses, mailboxes and URIs in the subject alternative names
//! of all certificates below it. The subject itself is not limited. A constraint or a name that
//! cannot be read fails the check. We read the constraints' DER here, because x509-parser silently
//! drops a malformed list.
//!
//! Stricter than Go: below a CA with constraints, we reject quoted mailboxes, and IPv4 addresses in
//! IPv6 form, which would evade an excluded IPv4 network.

use std::net::{IpAddr, Ipv6Addr};

use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::oid_registry::OID_X509_EXT_NAME_CONSTRAINTS;

use super::{Element, SEQUENCE};

/// The tags of the kinds of names that Go knows.
const MAILBOX: u8 = 0x81;
const DNS_NAME: u8 = 0x82;
const URI: u8 = 0x86;
const ADDRESS: u8 = 0x87;

/// The tags of the two lists of constraints.
const PERMITTED: u8 = 0xa0;
const EXCLUDED: u8 = 0xa1;

/// Limits the product of names and constraints, so that the holder of a CA with constraints cannot
/// keep a thread busy. webpki has the same limit.
const COMPARISONS_MAX: usize = 250_000;

/// Returns `true` if the names in `path` (leaf first) satisfy the constraints above them.
pub(super) fn are_permitted(path: &[&X509Certificate<'_>]) -> bool {
    let mut comparisons = 0;
    for (below, signer) in path.iter().enumerate().skip(1) {
        let Ok(extension) = signer.get_extension_unique(&OID_X509_EXT_NAME_CONSTRAINTS) else {
            return false;
        };
        let Some(extension) = extension else { continue };
        let Some(constraints) = Constraints::read(extension.value) else { return false };
        if extension.critical && constraints.has_unknown_kind {
            return false;
        }
        for certificate in &path[..below] {
            let Some(names) = alternative_names(certificate) else { return false };
            comparisons += names.len() * (constraints.permitted.len() + constraints.excluded.len());
            if comparisons > COMPARISONS_MAX || !names.iter().all(|name| constraints.allow(name)) {
                return false;
            }
        }
    }
    true
}

#[derive(Default)]
struct Constraints<'a> {
    permitted: Vec<Name<'a>>,
    excluded: Vec<Name<'a>>,
    /// Whether there are further ones, such as for directory names.
    has_unknown_kind: bool,
}

impl<'a> Constraints<'a> {
    fn read(der: &'a [u8]) -> Option<Self> {
        let mut constraints = Self::default();
        for list in elements(Element::read(der)?.expect(SEQUENCE)?.contents)? {
            let names = match list.tag {
                PERMITTED => &mut constraints.permitted,
                EXCLUDED => &mut constraints.excluded,
                _ => return None,
            };
            for subtree in elements(list.contents)? {
                let base = Element::read(subtree.expect(SEQUENCE)?.contents)?;
                if matches!(base.tag, MAILBOX | DNS_NAME | URI | ADDRESS) {
                    names.push(Name::of_constraint(&base)?);
                } else {
                    constraints.has_unknown_kind = true;
                }
            }
        }
        let is_empty = constraints.permitted.is_empty() && constraints.excluded.is_empty();
        (!is_empty || constraints.has_unknown_kind).then_some(constraints)
    }

    /// A kind of name without any permitted entry is limited only by the excluded ones.
    fn allow(&self, name: &Name<'_>) -> bool {
        let is_limited = self.permitted.iter().any(|it| it.kind == name.kind);
        let is_permitted = !is_limited || self.permitted.iter().any(|it| it.contains(name));
        let is_excluded = self.excluded.iter().any(|it| it.contains(name) || it.overlaps(name));
        is_permitted && !is_excluded
    }
}

/// A name in a certificate, or the base of a constraint. Parts that its kind lacks are empty.
#[derive(Default)]
struct Name<'a> {
    kind: u8,
    /// What a mailbox has before the `@`.
    local_part: &'a str,
    /// A DNS name, or the host of a mailbox or URI, in lower case.
    domain: String,
    address: &'a [u8],
    mask: &'a [u8],
}

impl<'a> Name<'a> {
    fn of_certificate(name: &GeneralName<'a>) -> Option<Self> {
        let name = match *name {
            GeneralName::IPAddress(address) => return Self::address(address),
            GeneralName::RFC822Name(text) => Self::mailbox(text)?,
            GeneralName::URI(text) => Self::domain(URI, host_of(text)?),
            GeneralName::DNSName(text) => Self::domain(DNS_NAME, text),
            _ => return None,
        };
        is_domain(&name.domain).then_some(name)
    }

    fn of_constraint(element: &Element<'a>) -> Option<Self> {
        let kind = element.tag;
        if kind == ADDRESS {
            let (address, mask) = element.contents.split_at(element.contents.len() / 2);
            let is_valid = matches!(element.contents.len(), 8 | 32) && is_mask(mask);
            return is_valid.then(|| Self { kind, address, mask, ..Self::default() });
        }
        let text = str::from_utf8(element.contents).ok()?;
        let name = match kind {
            MAILBOX if text.contains('@') => Self::mailbox(text)?,
            URI if text.parse::<IpAddr>().is_ok() => return None,
            _ => Self::domain(kind, text),
        };
        let parent = name.domain.strip_prefix('.').unwrap_or(&name.domain);
        (text.is_empty() || is_domain(parent)).then_some(name)
    }

    fn address(address: &'a [u8]) -> Option<Self> {
        let is_valid = match <[u8; 16]>::try_from(address) {
            Ok(octets) => Ipv6Addr::from(octets).to_ipv4_mapped().is_none(),
            Err(_) => address.len() == 4,
        };
        is_valid.then(|| Self { kind: ADDRESS, address, ..Self::default() })
    }

    fn domain(kind: u8, domain: &str) -> Self {
        Self { kind, domain: domain.to_ascii_lowercase(), ..Self::default() }
    }

    fn mailbox(text: &'a str) -> Option<Self> {
        let (local_part, domain) = text.split_once('@')?;
        let is_atom = |atom| is_made_of(atom, "!#$%&'*+-/=?^_`{|}~");
        let is_valid = local_part.split('.').all(is_atom) && !domain.contains('@');
        is_valid.then(|| Self { local_part, ..Self::domain(MAILBOX, domain) })
    }

    /// Returns `true` if `name` lies within this constraint. `example.com` contains itself and its
    /// subdomains, `.example.com` only the subdomains, and an empty domain everything.
    fn contains(&self, name: &Name<'_>) -> bool {
        if self.kind != name.kind {
            return false;
        }
        if self.kind == ADDRESS {
            let agrees = |i: usize| (self.address[i] ^ name.address[i]) & self.mask[i] == 0;
            return self.address.len() == name.address.len() && (0..self.mask.len()).all(agrees);
        }
        if !self.local_part.is_empty() {
            return self.local_part == name.local_part && self.domain == name.domain;
        }
        let Some(front) = name.domain.strip_suffix(&self.domain) else { return false };
        let is_at_label = front.is_empty() || front.ends_with('.') || self.domain.starts_with('.');
        self.domain.is_empty() || is_at_label
    }

    /// Returns `true` if `name` is a wildcard that stands for this constraint's domain, as
    /// `*.example.com` does for `a.example.com`.
    fn overlaps(&self, name: &Name<'_>) -> bool {
        let is_wildcard = self.kind == name.kind && name.domain.starts_with('*');
        is_wildcard && self.parent().is_some() && self.parent() == name.parent()
    }

    fn parent(&self) -> Option<&str> {
        self.domain.split_once('.').map(|(_, parent)| parent)
    }
}

/// Returns the names of the kinds that Go knows, or `None` if one of them is malformed.
///
/// NB: `PeerIdentity` must get its names from the same parser. Otherwise a name with an odd tag
/// could identify a peer without having been checked.
fn alternative_names<'a>(certificate: &X509Certificate<'a>) -> Option<Vec<Name<'a>>> {
    use GeneralName::{DNSName, IPAddress, Invalid, RFC822Name};
    let extension = certificate.subject_alternative_name().ok()?;
    let names = extension.iter().flat_map(|extension| &extension.value.general_names);
    let is_checked = |name: &&GeneralName<'_>| {
        matches!(
            name,
            DNSName(_) | IPAddress(_) | RFC822Name(_) | GeneralName::URI(_) | Invalid(..)
        )
    };
    names.filter(is_checked).map(Name::of_certificate).collect()
}

fn elements(mut der: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut elements = Vec::new();
    while !der.is_empty() {
        let element = Element::read(der)?;
        der = element.rest;
        elements.push(element);
    }
    Some(elements)
}

/// Returns the host of a URI, unless it has none or an IP address.
fn host_of(uri: &str) -> Option<&str> {
    let (scheme, rest) = uri.split_once("://")?;
    let authority = rest.split(['/', '?', '#']).next()?;
    let host_and_port = authority.rsplit('@').next()?;
    let (host, port) = host_and_port.split_once(':').unwrap_or((host_and_port, ""));
    let is_valid = is_made_of(scheme, "+-.")
        && is_made_of(host, "-._~*")
        && port.bytes().all(|byte| byte.is_ascii_digit())
        && host.parse::<IpAddr>().is_err();
    is_valid.then_some(host)
}

/// Returns `true` if `text` is not empty, and has only letters, digits and `others`.
fn is_made_of(text: &str, others: &str) -> bool {
    !text.is_empty() && text.chars().all(|it| it.is_ascii_alphanumeric() || others.contains(it))
}

fn is_domain(text: &str) -> bool {
    let is_printable = text.bytes().all(|byte| byte.is_ascii_graphic());
    is_printable && !text.split('.').any(str::is_empty)
}

/// Returns `true` if no bit is set after the first one that is clear.
fn is_mask(mask: &[u8]) -> bool {
    let mut rest = mask.iter().skip_while(|byte| **byte == 0xff);
    let Some(partial) = rest.next() else { return true };
    partial.leading_ones() == partial.count_ones() && rest.all(|byte| *byte == 0)
}

#[cfg(test)]
mod tests {
    use x509_parser::prelude::FromDer;

    use super::*;

    fn element(tag: u8, contents: &[u8]) -> Vec<u8> {
        let length = u8::try_from(contents.len()).expect("a short element");
        [&[tag, length][..], contents].concat()
    }

    /// Returns `true` if a name passes a list with one constraint of its kind.
    fn passes(list: u8, kind: u8, base: &[u8], name: &[u8]) -> bool {
        let der = element(SEQUENCE, &element(list, &element(SEQUENCE, &element(kind, base))));
        let Some(constraints) = Constraints::read(&der) else { return false };
        let name = element(kind, name);
        let (_, name) = GeneralName::from_der(&name).expect("a name");
        Name::of_certificate(&name).is_some_and(|name| constraints.allow(&name))
    }

    #[test]
    fn a_name_within_a_constraint_is_permitted_or_excluded_by_it() {
        let check = |kind, base: &[u8], inside: &[u8], outside: &[u8]| {
            assert!(passes(PERMITTED, kind, base, inside), "{inside:?}");
            assert!(!passes(EXCLUDED, kind, base, inside), "{inside:?}");
            assert!(!passes(PERMITTED, kind, base, outside), "{outside:?}");
            assert!(passes(EXCLUDED, kind, base, outside), "{outside:?}");
        };
        check(DNS_NAME, b"a.test", b"B.A.test", b"ba.test");
        check(DNS_NAME, b".a.test", b"b.a.test", b"a.test");
        check(MAILBOX, b"a.test", b"me@a.test", b"a.test@b.test");
        check(MAILBOX, b"me@a.test", b"me@A.test", b"Me@a.test");
        check(URI, b"a.test", b"spiffe://me@a.test:1/x", b"spiffe://a.test@b.test/a.test");
        check(ADDRESS, &[10, 0, 0, 0, 255, 128, 0, 0], &[10, 127, 0, 1], &[10, 128, 0, 1]);
    }

    #[test]
    fn a_wildcard_does_not_evade_an_excluded_name() {
        assert!(!passes(EXCLUDED, DNS_NAME, b"b.a.test", b"*.a.test"));
        assert!(!passes(PERMITTED, DNS_NAME, b"b.a.test", b"*.a.test"));
    }

    #[test]
    fn what_cannot_be_read_does_not_pass() {
        assert!(!passes(EXCLUDED, DNS_NAME, b"a.test", b"a.test."));
        assert!(!passes(EXCLUDED, DNS_NAME, b"a..test", b"b.test"));
        assert!(!passes(EXCLUDED, URI, b"a.test", b"urn:x://b.test"));
        assert!(!passes(EXCLUDED, URI, b"a.test", b"spiffe://%61.test"));
        assert!(!passes(EXCLUDED, MAILBOX, b"me@a.test", b"\"me\"@a.test"));
        assert!(!passes(EXCLUDED, ADDRESS, &[10, 0, 0, 0, 255, 0, 255, 0], &[11, 0, 0, 1]));
    }
}
