//! What a member's flags ask for.

use mainstay_types::{ClusterId, NodeId};

/// What the settings ask of a member without data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Intent {
    /// `--initial-cluster-state=new`: create the cluster unless a peer objects.
    #[default]
    New,
    /// `--initial-cluster-state=unanimous`: create it only if all listed members are blank, and
    /// otherwise act like `Join`.
    Unanimous,
    /// `--initial-cluster-state=existing`: take the id from `member add`.
    Existing,
    /// `--join`: wait until the cluster lists this member.
    Join,
}

impl Intent {
    /// Returns `true` if a member that was added as a learner asks for its own promotion.
    pub fn wants_promotion(self) -> bool {
        matches!(self, Self::Join | Self::Unanimous)
    }
}

/// Whether the member may repair itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Permit {
    #[default]
    Allowed,
    /// There were three repairs within a day.
    Exhausted,
    /// `--auto-repair=false` or `--force-new-cluster` is set.
    Off,
}

/// The ids that a bootstrap with this member's flags would give.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Founding {
    pub cluster: ClusterId,
    pub own: NodeId,
    pub members: Vec<NodeId>,
}

/// A member's flags, and the few things that it remembers beside its data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Settings {
    pub intent: Intent,
    /// The peer URLs of each member in `--initial-cluster`, including this one.
    pub listed: Vec<Vec<String>>,
    /// `None` while a discovery service has not named the members yet.
    pub founding: Option<Founding>,
    pub has_default_token: bool,
    /// `--force-new-cluster`.
    pub is_forced: bool,
    pub permit: Permit,
    /// Whether this process has created the data directory.
    pub is_new: bool,
    /// Whether the member knows the URL of any other member.
    pub knows_peers: bool,
    /// Some members that `--force-new-cluster` has removed. Their cluster lacks the later writes.
    pub abandoned: Vec<NodeId>,
}

impl Settings {
    pub(crate) fn names(&self, url: &String) -> bool {
        self.listed.iter().any(|urls| urls.contains(url))
    }

    /// Returns `true` if `--initial-cluster` has only this member, as on kubeadm's first node.
    pub fn names_only_itself(&self) -> bool {
        self.listed.len() <= 1
    }

    /// Returns the cluster that this member would create, if its settings let it create one.
    pub(crate) fn own_cluster(&self) -> Option<&Founding> {
        match self.intent {
            Intent::New | Intent::Unanimous => self.founding.as_ref(),
            Intent::Existing | Intent::Join => None,
        }
    }
}
