//! What the operator has done to one machine, and so what its server can still know.

use std::time::Duration;

use operator::Flag;

/// A member's machine, or the spare one that runs a duplicate.
#[derive(Clone, Default)]
pub(super) struct Machine {
    /// The index of the member whose name and peer URL it uses.
    pub(super) member: usize,
    /// Whether the operator keeps the process down.
    pub(super) is_stopped: bool,
    pub(super) is_unmounted: bool,
    pub(super) is_full: bool,
    /// Whether its next start is slow.
    pub(super) starts_slowly: bool,
    /// Whether the step that made the partition has named it.
    pub(super) is_cut_off: bool,
    /// The member that the attached volume belongs to.
    pub(super) volume_owner: usize,
    pub(super) volume: Past,
    /// The root disk's directory at the mount point.
    pub(super) root_dir: Past,
    /// The directory of [`Flag::WrongDataDir`].
    pub(super) wrong_dir: Past,

    pub(super) wrong_flags: Vec<Flag>,
    /// Whether it has the flags of [`operator::Action::Reuse`].
    pub(super) is_scratch: bool,
    /// Whether the bystander cluster has it. It then counts as a scratch server too.
    pub(super) is_lent: bool,
    /// Whether its log and its store may ever have come from different directories or times.
    pub(super) has_mixed_files: bool,
    /// `--initial-cluster` as `member add` printed it, if the member was ever added again.
    pub(super) added_with: Option<String>,

    /// Counts the times that the operator has disturbed it, so that we can ignore a response that
    /// was under way.
    pub(super) disturbances: u64,
    /// Whether it has served as a voter since the last disturbance.
    pub(super) is_healthy: bool,
    /// Whether it has served the last read.
    pub(super) is_serving: bool,
    /// The revision of the last read, or 0 if the operator has changed its directory since.
    pub(super) revision_seen: i64,
    /// Whether the directory had no files when the operator last started the process.
    pub(super) started_empty: bool,
    /// The error of the last exit, unless it has been disturbed or has served since.
    pub(super) exit: Option<String>,
    /// The process (by its number of starts) knows how far all members were at this time.
    pub(super) informed: Option<(u64, Duration)>,
}

/// What may have happened to a directory. The default is an intact one, which has kept every vote
/// and entry of the member in it. When in doubt we set a field, which only excuses the server.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Past {
    /// It has lost data, and the server can tell.
    pub(super) is_damaged: bool,
    /// It may look as if no member had ever run in it.
    pub(super) is_blank: bool,
    /// It was reverted to its state at this time.
    pub(super) reverted_to: Option<Duration>,
    /// It may hold a founding member of another history, which needs a second one for a quorum.
    pub(super) is_founder: bool,
    /// It may hold a cluster of its own.
    pub(super) is_foreign: bool,
}

impl Past {
    pub(super) fn blank() -> Self {
        Self { is_blank: true, ..Self::default() }
    }

    pub(super) fn is_intact(self) -> bool {
        self == Self::default()
    }
}

impl Machine {
    pub(super) fn new(member: usize) -> Self {
        let root_dir = Past::blank();
        let wrong_dir = Past::blank();
        Self { member, volume_owner: member, root_dir, wrong_dir, ..Self::default() }
    }

    pub(super) fn has(&self, flag: Flag) -> bool {
        self.wrong_flags.contains(&flag)
    }

    /// Returns `true` if `--initial-cluster-state` is `new`.
    pub(super) fn says_new(&self) -> bool {
        self.is_scratch || self.added_with.is_some() == self.has(Flag::OtherState)
    }

    pub(super) fn has_other_token(&self) -> bool {
        self.is_scratch || self.has(Flag::OtherToken)
    }

    pub(super) fn uses_volume(&self) -> bool {
        !self.is_unmounted && !self.has(Flag::WrongDataDir)
    }

    /// The directory at the correct `--data-dir`.
    pub(super) fn data_dir(&mut self) -> &mut Past {
        if self.is_unmounted { &mut self.root_dir } else { &mut self.volume }
    }

    /// The directory that the process uses.
    pub(super) fn used_dir(&mut self) -> &mut Past {
        if self.has(Flag::WrongDataDir) { &mut self.wrong_dir } else { self.data_dir() }
    }

    pub(super) fn past(&self) -> Past {
        match (self.has(Flag::WrongDataDir), self.is_unmounted) {
            (true, _) => self.wrong_dir,
            (false, true) => self.root_dir,
            (false, false) => self.volume,
        }
    }

    /// Returns `true` if its process, while it runs, can tell others about the real history.
    pub(super) fn can_testify(&self) -> bool {
        self.past().is_intact()
            && self.volume_owner == self.member
            && !(self.is_full || self.is_scratch || self.has(Flag::WrongWalDir))
            && self.exit.is_none()
    }

    /// Returns `true` if nothing is wrong with its mount, volume, flags, free space or links.
    pub(super) fn is_plain(&self) -> bool {
        self.volume_owner == self.member
            && self.wrong_flags.is_empty()
            && !(self.is_unmounted || self.is_full || self.is_cut_off || self.is_scratch)
    }

    /// Returns `true` if its process uses the correct flags, on files that are at worst old.
    pub(super) fn has_sound_files(&self) -> bool {
        self.wrong_flags.is_empty()
            && !(self.past().is_damaged || self.has_mixed_files || self.is_scratch)
    }

    pub(super) fn disturb(&mut self) {
        self.disturbances += 1;
        self.is_healthy = false;
        self.is_serving = false;
    }
}
