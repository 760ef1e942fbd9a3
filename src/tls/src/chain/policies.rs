//! Certificate policies (RFC 5280, section 6.1).
//!
//! etcd asks for no particular policy, so policies only matter if a CA requires an explicit one,
//! and then it is enough that any policy is valid along the whole path. That needs only the deepest
//! level of the RFC's tree of policies, which is a set.

use std::collections::BTreeSet;

use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{ParsedExtension, PolicyMapping};

/// The contents of the object identifier 2.5.29.32.0.
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 0x20, 0x00];

/// Returns `true` if `path` (leaf first, root last) satisfies its constraints on policies. As in
/// Go, those of the root do not count.
pub(super) fn are_satisfied(path: &[&X509Certificate<'_>]) -> bool {
    let [leaf, intermediates @ .., _root] = path else { return true };
    let mut valid = BTreeSet::from([ANY_POLICY]);
    let mut left = Countdowns::default();
    for signer in intermediates.iter().rev() {
        let stated = Stated::read(signer);
        if stated.maps_any_policy() {
            return false;
        }
        let is_self_issued = signer.subject().as_raw() == signer.issuer().as_raw();
        valid = stated.narrow(&valid, left.any_policy > 0 || is_self_issued);
        valid = stated.map(valid, left.mapping > 0);
        if !is_self_issued {
            left.count_down();
        }
        left.limit_to(&stated.limits);
    }

    let stated = Stated::read(leaf);
    valid = stated.narrow(&valid, left.any_policy > 0);
    left.count_down();
    let needs_policy = left.no_policy == 0 || stated.limits.no_policy == 0;
    !needs_policy || !valid.is_empty()
}

type Policies<'a> = BTreeSet<&'a [u8]>;

/// For how many more certificates a path may have no valid policy, map policies, and use
/// `anyPolicy`.
struct Countdowns {
    no_policy: u32,
    mapping: u32,
    any_policy: u32,
}

impl Default for Countdowns {
    fn default() -> Self {
        Self { no_policy: u32::MAX, mapping: u32::MAX, any_policy: u32::MAX }
    }
}

impl Countdowns {
    fn count_down(&mut self) {
        self.no_policy = self.no_policy.saturating_sub(1);
        self.mapping = self.mapping.saturating_sub(1);
        self.any_policy = self.any_policy.saturating_sub(1);
    }

    fn limit_to(&mut self, limits: &Self) {
        self.no_policy = self.no_policy.min(limits.no_policy);
        self.mapping = self.mapping.min(limits.mapping);
        self.any_policy = self.any_policy.min(limits.any_policy);
    }
}

/// What one certificate says about policies.
#[derive(Default)]
struct Stated<'a> {
    policies: Policies<'a>,
    mappings: &'a [PolicyMapping<'a>],
    limits: Countdowns,
}

impl<'a> Stated<'a> {
    fn read(certificate: &'a X509Certificate<'_>) -> Self {
        let mut stated = Self::default();
        for extension in certificate.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::CertificatePolicies(policies) => {
                    stated.policies = policies.iter().map(|it| it.policy_id.as_bytes()).collect();
                }
                ParsedExtension::PolicyMappings(list) => stated.mappings = &list.mappings,
                ParsedExtension::PolicyConstraints(limits) => {
                    stated.limits.no_policy = limits.require_explicit_policy.unwrap_or(u32::MAX);
                    stated.limits.mapping = limits.inhibit_policy_mapping.unwrap_or(u32::MAX);
                }
                ParsedExtension::InhibitAnyPolicy(limit) => {
                    stated.limits.any_policy = limit.skip_certs;
                }
                _ => {}
            }
        }
        stated
    }

    fn maps_any_policy(&self) -> bool {
        self.mappings.iter().any(|mapping| {
            mapping.issuer_domain_policy.as_bytes() == ANY_POLICY
                || mapping.subject_domain_policy.as_bytes() == ANY_POLICY
        })
    }

    /// Returns the policies that are valid both `above` this certificate and for it.
    fn narrow(&self, above: &Policies<'a>, may_use_any: bool) -> Policies<'a> {
        let mut valid = self.policies.clone();
        valid.remove(ANY_POLICY);
        if !above.contains(ANY_POLICY) {
            valid.retain(|policy| above.contains(policy));
        }
        if may_use_any && self.policies.contains(ANY_POLICY) {
            valid.extend(above);
        }
        valid
    }

    /// Replaces each mapped policy with its equivalents, or drops it if mapping is forbidden.
    fn map(&self, valid: Policies<'a>, may_map: bool) -> Policies<'a> {
        let mut mapped = valid.clone();
        for mapping in self.mappings {
            mapped.remove(mapping.issuer_domain_policy.as_bytes());
        }
        for mapping in self.mappings {
            if may_map && valid.contains(mapping.issuer_domain_policy.as_bytes()) {
                mapped.insert(mapping.subject_domain_policy.as_bytes());
            }
        }
        mapped
    }
}
