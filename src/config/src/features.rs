//! Feature gates: switches with a name, a stage and a default. One flag sets them all, as in
//! `--feature-gates=A=true,B=false`.
//!
//! `AllAlpha` and `AllBeta` set all gates of a stage. A gate that the flag also names keeps the
//! value given there, in whatever order the two appear.
//!
//! Every gate accepts both values. Either the feature works, or the server behaves correctly with
//! both values: it always replicates the remaining time of leases, and a defragmentation does not
//! interrupt the service.

use std::collections::BTreeMap;
use std::fmt;

use super::goflag::{parse_bool, quote};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// The health service reports NOT_SERVING during a defragmentation.
    StopGrpcServiceOnDefrag,
    /// A restarted member compares its data with its peers before it serves clients.
    InitialCorruptCheck,
    /// The leader compares the hashes that the members compute during compactions.
    CompactHashCheck,
    /// A write transaction of etcd shares its read buffer. This only affects etcd's performance.
    TxnModeWriteWithSharedBuffer,
    /// The leader replicates the remaining time of leases.
    LeaseCheckpoint,
    /// The members store the remaining time of leases.
    LeaseCheckpointPersist,
    /// Outgoing peer connections use this member's first usable advertised IP as source address.
    SetMemberLocalAddr,
    /// The leader renews a lease without waiting until it has applied all committed entries.
    FastLeaseKeepAlive,
    /// The server accepts revocations of leases when it rejects other writes because of overload.
    PriorityRequest,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The feature is off by default.
    Alpha,
    /// The feature is on by default.
    Beta,
}

impl Feature {
    /// All features, in the order of the documentation.
    pub const ALL: [Feature; 9] = [
        Feature::StopGrpcServiceOnDefrag,
        Feature::InitialCorruptCheck,
        Feature::CompactHashCheck,
        Feature::TxnModeWriteWithSharedBuffer,
        Feature::LeaseCheckpoint,
        Feature::LeaseCheckpointPersist,
        Feature::SetMemberLocalAddr,
        Feature::FastLeaseKeepAlive,
        Feature::PriorityRequest,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Feature::StopGrpcServiceOnDefrag => "StopGRPCServiceOnDefrag",
            Feature::InitialCorruptCheck => "InitialCorruptCheck",
            Feature::CompactHashCheck => "CompactHashCheck",
            Feature::TxnModeWriteWithSharedBuffer => "TxnModeWriteWithSharedBuffer",
            Feature::LeaseCheckpoint => "LeaseCheckpoint",
            Feature::LeaseCheckpointPersist => "LeaseCheckpointPersist",
            Feature::SetMemberLocalAddr => "SetMemberLocalAddr",
            Feature::FastLeaseKeepAlive => "FastLeaseKeepAlive",
            Feature::PriorityRequest => "PriorityRequest",
        }
    }

    pub const fn stage(self) -> Stage {
        match self {
            Feature::TxnModeWriteWithSharedBuffer | Feature::FastLeaseKeepAlive => Stage::Beta,
            _ => Stage::Alpha,
        }
    }

    pub(crate) const fn default_on(self) -> bool {
        matches!(self.stage(), Stage::Beta)
    }

    fn named(name: &str) -> Option<Feature> {
        Feature::ALL.into_iter().find(|feature| feature.name() == name)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FeatureGates {
    chosen: BTreeMap<Feature, bool>,
}

/// A gate as the metrics show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GateState {
    pub name: &'static str,
    /// `ALPHA` or `BETA`.
    pub stage: &'static str,
    pub is_on: bool,
}

impl FeatureGates {
    pub fn enabled(&self, feature: Feature) -> bool {
        self.chosen.get(&feature).copied().unwrap_or(feature.default_on())
    }

    pub fn all(&self) -> impl Iterator<Item = GateState> + '_ {
        Feature::ALL.into_iter().map(|feature| {
            let stage = match feature.stage() {
                Stage::Alpha => "ALPHA",
                Stage::Beta => "BETA",
            };
            GateState { name: feature.name(), stage, is_on: self.enabled(feature) }
        })
    }

    /// Parses `Gate=bool,…` and adds it to the gates that are set already. An error changes no
    /// gate. A bad value is reported before an unknown name, as in etcd.
    pub fn set(&mut self, text: &str) -> Result<(), String> {
        let mut pairs = Vec::new();
        for pair in text.split(',').filter(|pair| !pair.is_empty()) {
            let Some((name, value)) = pair.split_once('=') else {
                return Err(format!("missing bool value for {}", pair.trim()));
            };
            let name = name.trim();
            let value = value.trim();
            let on = parse_bool(value).ok_or_else(|| {
                let reason = format!("parsing {}: invalid syntax", quote(value));
                format!("invalid value of {name}={value}, err: strconv.ParseBool: {reason}")
            })?;
            pairs.push((name, on));
        }
        let mut chosen = self.chosen.clone();
        for (name, on) in pairs {
            let stage = match name {
                "AllAlpha" => Stage::Alpha,
                "AllBeta" => Stage::Beta,
                _ => {
                    let feature = Feature::named(name)
                        .ok_or_else(|| format!("unrecognized feature gate: {name}"))?;
                    chosen.insert(feature, on);
                    continue;
                }
            };
            for feature in Feature::ALL.into_iter().filter(|feature| feature.stage() == stage) {
                chosen.entry(feature).or_insert(on);
            }
        }
        self.chosen = chosen;
        Ok(())
    }
}

impl fmt::Display for FeatureGates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (feature, on)) in self.chosen.iter().enumerate() {
            write!(f, "{}{}={on}", if i > 0 { "," } else { "" }, feature.name())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the names of the features that are on.
    fn on(text: &str) -> Result<Vec<&'static str>, String> {
        let mut gates = FeatureGates::default();
        gates.set(text)?;
        let on = Feature::ALL.into_iter().filter(|feature| gates.enabled(*feature));
        Ok(on.map(Feature::name).collect())
    }

    #[test]
    fn gates_follow_name_before_stage_before_default() {
        let beta = ["TxnModeWriteWithSharedBuffer", "FastLeaseKeepAlive"];
        assert_eq!(on("").as_deref(), Ok(&beta[..]));
        assert_eq!(on("AllBeta=false").as_deref(), Ok(&[][..]));
        assert_eq!(on("AllBeta=false,FastLeaseKeepAlive=true").as_deref(), Ok(&beta[1..]));
        assert_eq!(on("FastLeaseKeepAlive=1,,AllBeta=F").as_deref(), Ok(&beta[1..]));
        assert_eq!(on(" LeaseCheckpoint = true ").map(|on| on.len()), Ok(3));
        assert_eq!(on("AllAlpha=true").map(|on| on.len()), Ok(9));
        assert_eq!(on("AllAlpha=true,PriorityRequest=false").map(|on| on.len()), Ok(8));
    }

    #[test]
    fn bad_gates_are_rejected_in_etcds_words() {
        for (text, error) in [
            ("X=true", "unrecognized feature gate: X"),
            ("LeaseCheckpoint", "missing bool value for LeaseCheckpoint"),
            (
                "LeaseCheckpoint=yes",
                "invalid value of LeaseCheckpoint=yes, err: strconv.ParseBool: \
                 parsing \"yes\": invalid syntax",
            ),
            ("X=true,LeaseCheckpoint", "missing bool value for LeaseCheckpoint"),
            ("leasecheckpoint=true", "unrecognized feature gate: leasecheckpoint"),
        ] {
            assert_eq!(on(text), Err(error.to_owned()), "{text}");
        }
    }

    #[test]
    fn an_error_leaves_the_gates_alone() {
        let mut gates = FeatureGates::default();
        assert!(gates.set("LeaseCheckpoint=true,X=true").is_err());
        assert_eq!(gates, FeatureGates::default());
        gates.set("LeaseCheckpoint=true").expect("the gate exists");
        gates.set("LeaseCheckpointPersist=true").expect("the gate exists");
        assert_eq!(gates.to_string(), "LeaseCheckpoint=true,LeaseCheckpointPersist=true");
    }
}
