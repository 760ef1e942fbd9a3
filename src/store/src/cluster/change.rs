//! A membership change as an entry of the log contains it: the kind of change, the id of the
//! member, and a JSON context with the record of the member.
//!
//! Only this file handles the quirks of etcd's encoding:
//! - To promote a learner, etcd adds a voter and sets `isPromote`.
//! - A removal has no context.
//! - The entries of the first configuration only contain the record. Later entries also contain
//!   `isPromote`.
//!
//! Mainstay adds the field `learnersMax`. The maximum number of learners is a flag of the proposing
//! member, and applying an entry must not depend on the flags of other members.

use bytes::Bytes;
use mainstay_types::NodeId;
use serde::{Deserialize, Serialize};

use super::member::{Member, to_go_json, unknown_field};

/// The fields that the JSON context of a membership entry may have besides the member's record.
/// `machine` adds and reads the last two.
const CONTEXT_FIELDS: &[&str] = &["isPromote", "learnersMax", "storeID", "requestID", "client"];

/// The effect of an entry on the Raft configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// Adds a voter, or promotes a learner.
    AddVoter,
    AddLearner,
    Remove,
    /// Removes the given member, and adds a learner in its place.
    Replace(NodeId),
    /// Changes nothing in the Raft configuration.
    Update,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a member. It is a voter, unless its record says that it is a learner.
    Add {
        member: Member,
        /// The proposer's `--max-learners`. The entry carries it, so that all members apply the
        /// same limit. `None` means the default.
        learners_max: Option<u32>,
    },
    Promote(NodeId),
    /// Removes a member. Its id is never used again.
    Remove(NodeId),
    /// Removes a member that has lost its WAL, and adds a learner with the same name and URLs. It
    /// is one entry, because a crash between two would look like a removal by an operator.
    Replace {
        /// The id to remove. It can never be used again, so repeating the change has no effect.
        old: NodeId,
        /// The id of the learner.
        new: NodeId,
        /// The id of the learner's data directory.
        store_id: u64,
        /// Whether the leader promotes the learner automatically even if `old` was not a voter. A
        /// voter's replacement is always promoted.
        promote: bool,
    },
    /// Replaces the peer URLs of a member.
    Update {
        id: NodeId,
        /// All new peer URLs.
        peer_urls: Vec<String>,
    },
}

/// Why an entry is not a valid change of the membership.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The context is not the record of a member.
    #[error("the context of a membership entry for {0} is not the record of a member")]
    NotARecord(NodeId),
    /// The context belongs to another member.
    #[error("the context of a membership entry for {0} is about {1}")]
    OtherMember(NodeId, NodeId),
    /// The context has a field that this program does not know.
    #[error("the context of a membership entry for {0} has the unknown field {1:?}")]
    UnknownField(NodeId, String),
    /// The id of the member is 0.
    #[error("a membership entry for member 0")]
    NoId,
}

/// The JSON context of a membership entry: the member's record, and the options of the change.
#[derive(Default, Serialize, Deserialize)]
struct Context {
    #[serde(flatten)]
    member: Member,
    #[serde(rename = "isPromote", default)]
    promote: bool,
    #[serde(rename = "learnersMax", default, skip_serializing_if = "Option::is_none")]
    learners_max: Option<u32>,
    #[serde(rename = "storeID", default, skip_serializing_if = "Option::is_none")]
    store_id: Option<u64>,
}

impl Change {
    pub fn id(&self) -> NodeId {
        match self {
            Self::Add { member, .. } => member.id,
            Self::Replace { new, .. } => *new,
            Self::Promote(id) | Self::Remove(id) | Self::Update { id, .. } => *id,
        }
    }

    /// Returns the effect on the Raft configuration.
    pub fn kind(&self) -> ChangeKind {
        match self {
            Self::Add { member, .. } if member.learner => ChangeKind::AddLearner,
            Self::Add { .. } | Self::Promote(_) => ChangeKind::AddVoter,
            Self::Remove(_) => ChangeKind::Remove,
            Self::Replace { old, .. } => ChangeKind::Replace(*old),
            Self::Update { .. } => ChangeKind::Update,
        }
    }

    /// Encodes the change as the JSON context of its Raft entry. A removal has an empty context.
    pub fn context(&self) -> Bytes {
        let json = match self {
            Self::Add { member, learners_max } => to_go_json(&Context {
                member: member.clone(),
                learners_max: *learners_max,
                ..Context::default()
            }),
            // etcd writes `null` for the peer URLs here. We write `[]`, which decodes the same.
            Self::Promote(id) => to_go_json(&Context {
                member: Member::new(*id, Vec::new()),
                promote: true,
                ..Context::default()
            }),
            Self::Replace { new, store_id, promote, .. } => to_go_json(&Context {
                promote: *promote,
                member: Member::new(*new, Vec::new()),
                store_id: Some(*store_id),
                ..Context::default()
            }),
            Self::Remove(_) => return Bytes::new(),
            Self::Update { id, peer_urls } => Member::new(*id, peer_urls.clone()).to_json(),
        };
        Bytes::from(json)
    }

    /// Decodes the change of an entry. The bytes are not trusted, because a peer of another version
    /// may have written them.
    pub fn parse(kind: ChangeKind, id: NodeId, context: &[u8]) -> Result<Self, ChangeError> {
        if let Some(field) = unknown_field(context, CONTEXT_FIELDS) {
            return Err(ChangeError::UnknownField(id, field));
        }
        let context =
            if context.is_empty() && kind == ChangeKind::Remove { b"{}" } else { context };
        let context: Context =
            serde_json::from_slice(context).map_err(|_| ChangeError::NotARecord(id))?;
        let Context { mut member, promote, learners_max, store_id } = context;
        if id.0 == 0 {
            return Err(ChangeError::NoId);
        }
        if member.id != id && kind != ChangeKind::Remove {
            return Err(ChangeError::OtherMember(id, member.id));
        }
        Ok(match kind {
            ChangeKind::AddVoter if promote => Self::Promote(id),
            ChangeKind::AddVoter | ChangeKind::AddLearner => {
                member.learner = kind == ChangeKind::AddLearner;
                Self::Add { member, learners_max }
            }
            ChangeKind::Update => Self::Update { id, peer_urls: member.peer_urls },
            ChangeKind::Remove => Self::Remove(id),
            ChangeKind::Replace(old) => {
                let store_id = store_id.ok_or(ChangeError::NotARecord(id))?;
                Self::Replace { old, new: id, store_id, promote }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_survives_its_entry() {
        let mut learner = Member::new(NodeId(9), vec!["http://a:1".into(), "http://b:1".into()]);
        learner.learner = true;
        for change in [
            Change::Add {
                member: Member::new(NodeId(8), vec!["http://v:1".into()]),
                learners_max: None,
            },
            Change::Add { member: learner, learners_max: Some(2) },
            Change::Promote(NodeId(9)),
            Change::Remove(NodeId(9)),
            Change::Replace { old: NodeId(8), new: NodeId(9), store_id: u64::MAX, promote: true },
            Change::Update { id: NodeId(9), peer_urls: vec!["http://c:1?a&b".into()] },
        ] {
            let context = change.context();
            assert_eq!(Change::parse(change.kind(), change.id(), &context), Ok(change));
        }
    }

    #[test]
    fn contexts_are_etcds() {
        let add = Change::Add {
            member: Member::new(NodeId(8), vec!["http://v:1".into()]),
            learners_max: None,
        };
        assert_eq!(add.context(), r#"{"id":8,"peerURLs":["http://v:1"],"isPromote":false}"#);
        let etcd_promotes = br#"{"id":8,"peerURLs":null,"isPromote":true}"#;
        assert_eq!(
            Change::parse(ChangeKind::AddVoter, NodeId(8), etcd_promotes),
            Ok(Change::Promote(NodeId(8)))
        );
        let bootstrap = br#"{"id":8,"peerURLs":["http://v:1"],"name":"m1"}"#;
        let Ok(Change::Add { member, .. }) =
            Change::parse(ChangeKind::AddVoter, NodeId(8), bootstrap)
        else {
            panic!("a first member is added");
        };
        assert_eq!(member.name, "m1");
    }

    #[test]
    fn nonsense_is_an_error_and_no_panic() {
        let parse = |kind, id, context: &[u8]| Change::parse(kind, NodeId(id), context);
        assert_eq!(parse(ChangeKind::Remove, 0, b""), Err(ChangeError::NoId));
        for kind in [ChangeKind::AddVoter, ChangeKind::AddLearner, ChangeKind::Update] {
            assert_eq!(parse(kind, 8, b"\xff{"), Err(ChangeError::NotARecord(NodeId(8))));
            let other = ChangeError::OtherMember(NodeId(8), NodeId(7));
            assert_eq!(parse(kind, 8, br#"{"id":7}"#), Err(other));
        }
    }
}
