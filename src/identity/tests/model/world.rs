//! The state of the model, and the reports and settings that the server would derive from it.

use std::fmt;
use std::rc::Rc;

use mainstay_identity::{
    Clock, Finding, Founding, History, Holds, Intent, Notes, Order, Permit, Report, Settings,
};
use mainstay_types::{ClusterId, HistoryName, Index, LogPosition, NodeId, StoreId, Term};

use crate::log::{Hosts, Log, Writes, each, founder, place, url};

pub(crate) const ALL: Hosts = 0b111;

/// The fourth machine, on which the operator may start a duplicate of the member `c`.
pub(crate) const SPARE: usize = 3;

pub(crate) const DEFAULT_TOKEN: u64 = 0;
pub(crate) const TOKEN: u64 = 1;

/// The files of one member.
#[derive(Clone, Default, Hash)]
pub(crate) struct Files {
    pub(crate) cluster: ClusterId,
    pub(crate) member: NodeId,
    pub(crate) store: StoreId,
    pub(crate) term: Term,
    pub(crate) log: Log,
    /// The committed prefix of `log`, which the store has applied.
    pub(crate) applied: Log,
    pub(crate) is_log_damaged: bool,
    pub(crate) is_store_damaged: bool,
    /// Whether the operator has reverted the files. Only the checker knows this.
    pub(crate) is_reverted: bool,
}

impl Files {
    /// Returns the writes that these files alone can bring back.
    pub(crate) fn writes(&self) -> Writes {
        match (self.is_store_damaged, self.is_log_damaged) {
            (true, _) => 0,
            (false, true) => self.applied.writes,
            (false, false) => self.log.writes,
        }
    }

    pub(crate) fn history(&self, is_running: bool) -> Option<History> {
        let log = if self.is_log_damaged { &self.applied } else { &self.log };
        let last = log.last.index;
        let committed = self.applied.last.index;
        let applied = if self.is_store_damaged { Index(0) } else { committed };
        let mut spans = log.spans.clone();
        for span in spans.iter_mut().filter(|it| it.first.index > applied) {
            span.writes_before = None;
        }
        let unapplied = if log.last_write > applied { log.last_write } else { Index(0) };
        let (writes, last_write) = match (is_running, self.is_store_damaged) {
            (true, _) => (self.applied.writes.count_ones().into(), last),
            (_, true) if self.is_log_damaged => return None,
            // The beginning of the log was trimmed, so only the store knew the number.
            (_, true) if log.writes != 0 => (u64::MAX, unapplied),
            _ => (log.writes.count_ones().into(), unapplied),
        };
        Some(History { spans, last, committed, last_write, writes })
    }
}

/// A data directory: the member's files, its repair record and its quarantine.
#[derive(Clone, Default, Hash)]
pub(crate) struct Directory {
    pub(crate) files: Option<Files>,
    pub(crate) finding: Option<Finding>,
    pub(crate) order: Option<Order>,
    pub(crate) cancelled: Option<HistoryName>,
    pub(crate) origin: Option<HistoryName>,
    pub(crate) has_served: bool,
    pub(crate) abandoned: Vec<NodeId>,
    /// The writes in quarantined files that only an operator may delete.
    pub(crate) kept: Writes,
    /// The writes in quarantined files that have a proof. The model deletes them as early as a
    /// full disk would: when the member votes again.
    pub(crate) contained: Writes,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Flags {
    pub(crate) intent: Intent,
    pub(crate) token: u64,
    pub(crate) listed: Hosts,
    pub(crate) is_forced: bool,
    pub(crate) permit: Permit,
}

impl Flags {
    pub(crate) fn usual(intent: Intent) -> Self {
        Self { intent, token: TOKEN, listed: ALL, is_forced: false, permit: Permit::Allowed }
    }
}

pub(crate) fn cluster_id(token: u64, hosts: Hosts) -> ClusterId {
    ClusterId(8 * token + u64::from(hosts))
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Stage {
    Stopped,
    /// The process has exited with an error, and its supervisor keeps restarting it.
    Failing,
    /// The process is slow to read its directory.
    Reading,
    #[default]
    Deciding,
    Running,
}

/// What a restart forgets.
#[derive(Clone, Default, Hash)]
pub(crate) struct Process {
    pub(crate) stage: Stage,
    /// Its time stays 0, so that waiting makes no new states. `Event::Timeout` uses a later copy.
    pub(crate) clock: Clock,
    pub(crate) is_new: bool,
    pub(crate) is_misplaced: bool,
    /// The machines with which Raft has a connection.
    pub(crate) links: Hosts,
    /// The machine of the leader, which may be this one.
    pub(crate) leader: Option<usize>,
    /// Whether this leader has had a write since the operator's last action.
    pub(crate) has_written: bool,
    pub(crate) watermarks: Vec<(StoreId, Index)>,
    /// What each machine's member had committed at the last handshake.
    pub(crate) commits: [(NodeId, LogPosition); 4],
}

#[derive(Clone, Hash)]
pub(crate) struct Host {
    pub(crate) dir: Directory,
    /// The directory on the volume while that is not mounted, and otherwise the one beneath it.
    pub(crate) hidden: Option<Rc<Directory>>,
    pub(crate) snapshot: Option<Rc<Directory>>,
    pub(crate) is_mounted: bool,
    pub(crate) is_isolated: bool,
    pub(crate) flags: Flags,
    pub(crate) process: Process,
    /// How many random ids were drawn here.
    pub(crate) draws: u64,
}

/// What only the checker knows.
#[derive(Clone, Default, Hash)]
pub(crate) struct Truth {
    pub(crate) acknowledged: Writes,
    /// The machines whose directories were wiped, damaged, restored or hidden.
    pub(crate) harmed: Hosts,
    pub(crate) reverted: Hosts,
    /// Whether the operator has changed the members, or has overruled them with a command.
    pub(crate) is_overruled: bool,
    /// Whether a member has begun again, or gone on alone, without a quorum that knew its past.
    pub(crate) has_begun_again: bool,
    /// Whether a leader has lacked an acknowledged write, or a committed entry of another member.
    pub(crate) is_split: bool,
}

#[derive(Clone, Hash)]
pub(crate) struct World {
    pub(crate) hosts: [Host; 4],
    /// The intent in the correct flags.
    pub(crate) intent: Intent,
    pub(crate) has_clients: bool,
    /// Whether new connections to the URL of `c` reach its duplicate.
    pub(crate) is_rerouted: bool,
    /// The leader of another cluster, at a URL of its own. It calls the members that it lists.
    pub(crate) stranger: Option<Rc<Report>>,
    pub(crate) truth: Truth,
}

impl World {
    /// Makes three blank machines whose members are stopped.
    pub(crate) fn new(intent: Intent) -> Self {
        let host = |_| Host {
            dir: Directory::default(),
            hidden: None,
            snapshot: None,
            is_mounted: true,
            is_isolated: false,
            flags: Flags::usual(intent),
            process: Process { stage: Stage::Stopped, ..Process::default() },
            draws: 0,
        };
        let hosts = std::array::from_fn(host);
        let truth = Truth::default();
        Self { hosts, intent, has_clients: true, is_rerouted: false, stranger: None, truth }
    }

    /// Returns a new "random" id. Each machine numbers its own, so that the order of independent
    /// events makes no difference to the state.
    pub(crate) fn draw(&mut self, host: usize) -> u64 {
        self.hosts[host].draws += 1;
        4 * self.hosts[host].draws + host as u64
    }

    pub(crate) fn files(&self, host: usize) -> &Files {
        self.hosts[host].dir.files.as_ref().expect("the member has files")
    }

    pub(crate) fn files_mut(&mut self, host: usize) -> &mut Files {
        self.hosts[host].dir.files.as_mut().expect("the member has files")
    }

    pub(crate) fn restart(&mut self, host: usize, stage: Stage) {
        self.hosts[host].process = Process { stage, ..Process::default() };
    }

    pub(crate) fn is_running(&self, host: usize) -> bool {
        self.hosts[host].process.stage == Stage::Running
    }

    pub(crate) fn leads(&self, host: usize) -> bool {
        self.hosts[host].process.leader == Some(host)
    }

    pub(crate) fn leaders(&self) -> impl Iterator<Item = usize> {
        (0..4).filter(|host| self.leads(*host))
    }

    /// Returns the machine that new connections to the URL of `address` reach.
    pub(crate) fn route(&self, address: usize) -> usize {
        if address == 2 && self.is_rerouted { SPARE } else { address }
    }

    pub(crate) fn responds(&self, host: usize) -> bool {
        let Host { process, is_isolated, .. } = &self.hosts[host];
        !is_isolated && !matches!(process.stage, Stage::Stopped | Stage::Failing)
    }

    /// Returns the files of `host` if their member list is readable.
    pub(crate) fn readable(&self, host: usize) -> Option<&Files> {
        self.hosts[host].dir.files.as_ref().filter(|it| !it.is_store_damaged)
    }

    fn lists(&self, host: usize, address: usize) -> bool {
        (!self.is_running(host) && self.hosts[host].flags.listed & (1 << address) != 0)
            || self.readable(host).is_some_and(|it| it.applied.members.at(address).is_some())
    }

    /// Returns the machines that respond to `host`, at a URL that it lists or that has called it.
    pub(crate) fn peers(&self, host: usize) -> Vec<usize> {
        let own = address(host);
        let calls = |peer: usize| {
            let is_quiet = self.hosts[peer].flags.is_forced && !self.is_running(peer);
            self.route(own) == host && self.lists(peer, own) && !is_quiet
        };
        let is_known = |peer: usize| match address(peer) == own {
            true => self.holds(host).is_whole() && !self.is_running(host),
            false => self.lists(host, address(peer)) || calls(peer),
        };
        let peers = (0..3).map(|it| self.route(it)).filter(|it| *it != host && self.responds(*it));
        peers.filter(|it| !self.hosts[host].is_isolated && is_known(*it)).collect()
    }

    pub(crate) fn notes(&self, host: usize) -> Notes {
        let Host { dir, flags, process, .. } = &self.hosts[host];
        Notes {
            finding: dir.finding,
            permit: flags.permit,
            is_forced: flags.is_forced,
            has_order: dir.order.is_some(),
            is_misplaced: process.is_misplaced,
            ..Notes::default()
        }
    }

    pub(crate) fn holds(&self, host: usize) -> Holds {
        use mainstay_identity::Files::{Blank, LogOnly, Pieces, Replaced, Whole};
        let Host { dir, process, .. } = &self.hosts[host];
        let files = match &dir.files {
            _ if process.stage == Stage::Reading => return Holds::Unknown,
            _ if process.stage == Stage::Running => return Holds::Everything,
            None => Blank,
            Some(files) if files.is_log_damaged => Pieces,
            Some(files) if files.is_store_damaged => LogOnly,
            Some(files) if files.applied.members.is_replaced(files.member) => Replaced,
            Some(_) => Whole,
        };
        self.notes(host).holds(files)
    }

    pub(crate) fn report(&self, host: usize) -> Report {
        let Host { dir, flags, process, is_mounted, .. } = &self.hosts[host];
        let mut report = Report {
            url: url(address(host)),
            process: host as u64 + 1,
            holds: self.holds(host),
            name: url(address(host)),
            peer_urls: vec![url(address(host))],
            place: place(*is_mounted),
            token: flags.token,
            is_running: self.is_running(host),
            leader: process.leader.map(|it| self.files(it).member),
            watermarks: process.watermarks.clone(),
            order: dir.order,
            cancelled: dir.cancelled,
            flags_peers: each(flags.listed & !(1 << address(host))).map(url).collect(),
            flags_cluster: cluster_id(flags.token, flags.listed),
            ..Report::default()
        };
        let Some(files) = dir.files.as_ref().filter(|_| report.holds != Holds::Unknown) else {
            return report;
        };
        report.origin = dir.origin;
        report.has_served = dir.has_served;
        report.store = Some(files.store);
        report.history = files.history(report.is_running);
        if !files.is_store_damaged {
            let members = &files.applied.members;
            report.cluster = files.cluster;
            report.seats = members.seats.clone();
            report.replaced = members.replaced.clone();
            report.removed = members.removed.clone();
        }
        if !files.is_log_damaged {
            report.cluster = files.cluster;
            report.member = files.member;
        } else if let Some(seat) = report.seats.iter().find(|it| it.store == report.store) {
            report.member = seat.id;
        }
        report
    }

    pub(crate) fn settings(&self, host: usize, has_peers: bool) -> Settings {
        let Host { dir, flags, process, .. } = &self.hosts[host];
        let lists_others = (0..3).any(|it| it != address(host) && self.lists(host, it));
        Settings {
            intent: flags.intent,
            listed: each(flags.listed).map(|it| vec![url(it)]).collect(),
            founding: Some(Founding {
                cluster: cluster_id(flags.token, flags.listed),
                own: founder(flags.token, address(host)),
                members: each(flags.listed).map(|it| founder(flags.token, it)).collect(),
            }),
            has_default_token: flags.token == DEFAULT_TOKEN,
            is_forced: flags.is_forced && !self.is_running(host),
            permit: self.notes(host).permit(self.holds(host)),
            is_new: process.is_new,
            knows_peers: has_peers || lists_others,
            abandoned: dir.abandoned.clone(),
        }
    }
}

/// Returns the machine whose peer URL the member on `host` advertises.
pub(crate) fn address(host: usize) -> usize {
    host.min(2)
}

impl fmt::Display for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (host, Host { dir, process, .. }) in self.hosts.iter().enumerate() {
            if host == SPARE && process.stage == Stage::Stopped {
                continue;
            }
            let leads = if self.leads(host) { "*" } else { "" };
            write!(f, " [{host}{leads} {:?} {:?}", process.stage, self.holds(host))?;
            if let Some(Files { member, log, applied, .. }) = &dir.files {
                let last = log.last.index.0;
                let applied = applied.last.index.0;
                write!(f, " id={} log={applied}/{last} writes={:b}", member.0, log.writes)?;
            }
            write!(f, "]")?;
        }
        Ok(())
    }
}
