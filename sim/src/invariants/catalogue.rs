//! The list of all checks, which `sim invariants` prints. Each has one of these levels:
//!
//! - *L0*: checked in the simulation of the Raft core alone.
//! - *L1*: checked in simulations of whole servers.
//! - *history*: checked by `jepsen/checker` on what the clients recorded, after both simulated and
//!   real runs.
//! - *disk*: checked on a stopped member's disk, in the crash matrix and at the end of each run
//!   (see [`storage`](super::storage)).

#[derive(Clone, Copy, Debug)]
pub struct Check {
    /// `L0`, `L1`, `history` or `disk` (see the module docs).
    pub level: &'static str,
    /// The name under which a violation is reported.
    pub name: &'static str,
    /// The paper, API or design that the rule comes from.
    pub source: &'static str,
    /// What must hold.
    pub must: &'static str,
}

const fn check(
    level: &'static str,
    name: &'static str,
    source: &'static str,
    must: &'static str,
) -> Check {
    Check { level, name, source, must }
}

const RAFT: &str = "Raft, figure 3";
const ETCD: &str = "etcd's API guarantees";
const REPAIR: &str = "the promises of repair";

pub const CHECKS: &[Check] = &[
    check("L0", "one_leader_per_term", RAFT, "there is at most one leader per term"),
    check("L0", "log_matching", RAFT, "index and term identify an entry and all entries before it"),
    check("L0", "leader_completeness", RAFT, "a leader has all entries committed in earlier terms"),
    check(
        "L0",
        "state_machine_safety",
        RAFT,
        "all state machines apply the same committed entry at each index",
    ),
    check("L0", "leader_append_only", RAFT, "a leader only appends to its log"),
    check("L0", "one_vote_per_term", "Raft, §5.2", "a node votes at most once per term"),
    check("L0", "term_only_grows", "Raft, §5.1", "a running node's term never decreases"),
    check(
        "L0",
        "no_message_from_a_later_term",
        "Raft, §5.1",
        "a message's term is at most its sender's term",
    ),
    check(
        "L0",
        "commit_is_of_this_term",
        "Raft, figure 8",
        "a leader commits by counting replicas only for entries of its own term",
    ),
    check("L0", "commit_only_grows", "Raft, §5.3", "a commit index never decreases"),
    check("L0", "commits_agree", "Raft, §5.3", "all nodes commit the same entry at an index"),
    check("L0", "durable_is_on_disk", "Raft, §5.3", "what a node considers durable is on its disk"),
    check("L0", "commit_is_durable", "Raft, §5.3", "a committed entry is on the disks of a quorum"),
    check(
        "L0",
        "applied_contiguous",
        "Raft, §5.3",
        "entries are applied without gaps or duplicates",
    ),
    check(
        "L0",
        "machine_is_not_ahead",
        "Raft, figure 2",
        "a state machine applies only entries that its node knows to be committed",
    ),
    check(
        "L0",
        "hard_state_only_grows",
        "Raft, §5.1",
        "the term on disk never decreases, and a vote never changes within a term",
    ),
    check(
        "L0",
        "promises_are_durable",
        "Raft, §5.1",
        "a vote or an append acknowledgement is sent only once it is durable",
    ),
    check(
        "L0",
        "promises_survive",
        "Raft, §5.1",
        "votes and acknowledged entries survive a power cut",
    ),
    check(
        "L0",
        "votes_are_asked_by_the_durable",
        "Raft, §5.2",
        "a candidate's term, vote and log are durable before it requests votes",
    ),
    check(
        "L0",
        "reads_are_linearizable",
        "Thesis, §6.4",
        "a read sees everything that was committed before it began",
    ),
    check(
        "L0",
        "campaigns_can_win",
        "Thesis, §9.6",
        "with pre-vote, a node starts a new term only if its log could win the election",
    ),
    check("L0", "only_voters_campaign", "Thesis, §4.2.1", "only voters campaign"),
    check(
        "L0",
        "configuration_is_the_applied_one",
        "Thesis, §4.1",
        "a node uses the configuration that its state machine has applied",
    ),
    check(
        "L0",
        "config_chain",
        "Thesis, §4.3",
        "the quorums of consecutive configurations overlap",
    ),
    check(
        "L0",
        "one_change_at_a_time",
        "Thesis, §4.1",
        "a membership change starts only after the previous one is applied",
    ),
    check(
        "L0",
        "transfer_takes_no_commands",
        "Thesis, §3.10",
        "a leader accepts no commands during a leadership transfer",
    ),
    check(
        "L0",
        "appends_are_earned",
        "RFC 5681, §3.1",
        "a leader sends no more appends than the follower's responses allow",
    ),
    check("L0", "protocol_is_kept", "Raft, §5", "no node detects a protocol violation by a peer"),
    check("L0", "must_boot", "Raft, §5.1", "a node can restart from whatever a power cut leaves"),
    check("L0", "progress", "Thesis, §3.9", "a connected majority soon commits and converges"),
    check("L0", "calm", "Thesis, §4.2.3", "a leader is not deposed in the absence of faults"),
    check("L0", "converged", RAFT, "without faults, all state machines converge"),
    check("L0", "does_not_end", "the simulator", "a run terminates"),
    check("L0, L1", "panic", "the code's assertions", "nothing panics"),
    check("L1", "one-leader-a-term", RAFT, "all members report the same leader for a term"),
    check(
        "L1",
        "needless-election",
        "Thesis, §3.9",
        "a leader that all members can reach is not replaced",
    ),
    check("L1", "prompt-response", "the simulator", "a leadership transfer doesn't stall requests"),
    check("L1", "protocol", "Raft, §5", "no member logs a protocol violation by a peer"),
    check(
        "L1",
        "member-monotonic",
        ETCD,
        "a member's revision never decreases, even across restarts",
    ),
    check(
        "L1",
        "unexplained-end",
        "the simulator",
        "no process exits or refuses to start without an injected cause",
    ),
    check(
        "L1",
        "unexplained-repair",
        "the simulator",
        "no member needs a repair unless its disk has failed or lost data",
    ),
    check("L1", "does-not-end", "the simulator", "a run terminates"),
    check("L1", "undecided", "the simulator", "the checker reaches a verdict within its budget"),
    check("L1", "switch-ends", RAFT, "a switch ends with all members serving with one program"),
    check("L1", "same-members", RAFT, "a switch keeps the voters and the learners"),
    check(
        "L1",
        "green-means-restorable",
        "the archive's status",
        "if the status is good, a restore yields a real state as recent as it claims",
    ),
    check("L1", "other-cluster", "Raft, §5.2", "no member votes in another cluster"),
    check(
        "L1",
        "removed-member",
        "Thesis, §4.2.3",
        "a removed member does not serve, even after a restart",
    ),
    check(
        "L1",
        "rollback-possible",
        "format levels",
        "no format level rises before an upgrade is finalized",
    ),
    check("L1", "graceful-stop", "etcd's server", "a process exits in time after SIGTERM"),
    check("L1", "liveness", "Thesis, §3.9", "a healed cluster accepts a put through every member"),
    check("L1", "ready", "Kubernetes' probes", "a healed member reports that it is ready"),
    check("L1", "probe", "etcd's HTTP API", "HTTP/1.1 probes get a response that etcd could give"),
    check(
        "L1",
        "convergence",
        "Thesis, §3.9",
        "all members reach the same applied index and leader",
    ),
    check(
        "L1",
        "membership-liveness",
        "Thesis, §4.2",
        "a membership change that has started eventually completes",
    ),
    check("L1", "promotion", "Thesis, §4.2.1", "a learner that never ran does not become a voter"),
    check("L1", "watch-liveness", ETCD, "an open watch eventually receives all its events"),
    check(
        "L1",
        "wiped-voter-rejected",
        "Raft, §5.1",
        "a wiped voter does not come back under its old id",
    ),
    check(
        "L1",
        "self-repair",
        "docs/repair.md",
        "a member with a working disk recovers without an operator, while writes continue",
    ),
    check("L1", "equal-hash", "etcd's corruption check", "HashKV is equal on all members"),
    check("L1", "one-owner", "etcd's lock service", "a lock never has two owners at a time"),
    check(
        "L1",
        "permitted-write",
        "etcd's roles",
        "a write takes effect only while its user may write the key",
    ),
    check(
        "L1",
        "permitted-read",
        "etcd's roles",
        "a read returns only what its user may read at that revision",
    ),
    check(
        "L1",
        "audit-log",
        "docs/audit.md",
        "an acknowledged write has one line with its user and revision, unless a crash follows",
    ),
    check(
        "L1",
        "permitted-watch",
        "the watch service",
        "a watch delivers no event that its user may not read now",
    ),
    check(
        "L1",
        "token-ends",
        "etcd's tokens",
        "a token is invalidated by a password change, user deletion or disabling auth",
    ),
    check("L1", "token-expires", "etcd's tokens", "an idle token expires after its TTL"),
    check("L1", "password-ends", "etcd's users", "an old password no longer authenticates"),
    check("L1", "change-visible", ETCD, "an acknowledged change of users and roles is visible"),
    check("L1", "equal-users", RAFT, "healed members have the same users, roles and auth revision"),
    check("L1", "alarm", "etcd's alarms", "an active alarm is listed, and blocks puts"),
    check(
        "L1",
        "range-stream",
        "etcd 3.7's RangeStream",
        "a streamed read returns the same as a plain one",
    ),
    check(
        "L1",
        "range-txn",
        "etcd's Txn",
        "a read in a transaction returns the same as a plain one",
    ),
    check(
        "L1",
        "compare",
        "etcd 3.7.1, observed",
        "nonsensical compares have the same outcomes as in etcd",
    ),
    check("L1", "lease-exists", "etcd's Lease", "an existing lease is not granted again"),
    check("L1", "lease-list", ETCD, "only requested leases are listed, each once"),
    check("L1", "member-list", "Thesis, §4.1", "each member has its own id and peer URL"),
    check(
        "L1",
        "unsent-costs-nothing",
        "the network layer",
        "a member allocates no memory for a message that is announced but not sent",
    ),
    check(
        "L1",
        "heap-within-budget",
        "the memory budget",
        "a member never allocates more than its budget",
    ),
    check(
        "L1",
        "memory-is-free",
        "the memory budget",
        "no client is rejected while memory is free",
    ),
    check(
        "L1",
        "charges-match-heap",
        "the memory budget",
        "the charges to the budget are close to the real heap usage",
    ),
    check(
        "L1",
        "stable-overload",
        "the memory budget",
        "a full member serves its clients, and recovers when they leave",
    ),
    check(
        "L1",
        "well-behaved-client",
        "the memory budget",
        "a well-behaved client is served in time, whatever other clients do",
    ),
    check(
        "L1",
        "renewed-lease",
        ETCD,
        "a lease that is being renewed survives abusive clients and slow links",
    ),
    check(
        "L1",
        "control-before-data",
        "the watch service",
        "responses to watch requests don't wait behind a backlog of events",
    ),
    check("L1", "large-write", "etcd's server", "the largest value can be written over slow links"),
    check(
        "L1",
        "catches-up",
        "Thesis, §5.1",
        "a lagging member catches up over any link that is faster than the writes",
    ),
    check(
        "L1",
        "uses-long-link",
        "RFC 7323, §1.1",
        "a snapshot has megabytes in flight on a long link",
    ),
    check(
        "L1",
        "undialled-serves",
        ETCD,
        "a member serves clients even if its peers can't connect to it",
    ),
    check(
        "L1",
        "foreign-data-rejected",
        "the compatibility contract",
        "a member does not start on another program's data",
    ),
    check(
        "L1",
        "rejection",
        "etcd's server",
        "an impossible request is rejected with etcd's code and message",
    ),
    check(
        "L1",
        "promise-a",
        REPAIR,
        "a cluster that the operator has left alone keeps serving its own data with its IDs",
    ),
    check("L1", "promise-b", REPAIR, "no new history begins without the operator's command"),
    check(
        "L1",
        "promise-c",
        REPAIR,
        "one `recover` serves the writes that the disks hold, or the history that was chosen",
    ),
    check(
        "L1",
        "heals-by-itself",
        REPAIR,
        "damage to a minority, and mistakes that destroy nothing, need no command",
    ),
    check(
        "L1",
        "last-copy-stays",
        REPAIR,
        "the server never deletes or gives up the last copy of an acknowledged write",
    ),
    check(
        "L1",
        "repair-keeps-copy",
        REPAIR,
        "a repair fetches new files before it gives up old ones",
    ),
    check(
        "L1",
        "old-copy-stays-out",
        REPAIR,
        "a rolled-back member gets a new ID if a reachable member remembers that it was further",
    ),
    check(
        "L1",
        "no-stale-history",
        REPAIR,
        "no member serves without a write that a reachable member knows of",
    ),
    check("L1", "one-history", REPAIR, "the voters of one cluster serve the same keys"),
    check(
        "L1",
        "settings-outrank-callers",
        REPAIR,
        "a member never joins a cluster that its settings contradict",
    ),
    check(
        "L1",
        "quorum-stays",
        REPAIR,
        "a healthy quorum that the operator leaves alone keeps serving",
    ),
    check(
        "L1",
        "repairs-are-limited",
        REPAIR,
        "a directory uses up at most three member IDs a day",
    ),
    check(
        "L1",
        "missing-volume-waits",
        REPAIR,
        "a member does not repair itself onto another disk than its volume",
    ),
    check(
        "L1",
        "wait-has-exit",
        REPAIR,
        "once mistakes are undone, the cluster heals by itself or as its members advise",
    ),
    check("history", "history", "the recorder's rules", "the recorded history is well formed"),
    check("history", "revision-unique", ETCD, "no two writes have the same revision"),
    check(
        "history",
        "real-time",
        ETCD,
        "a write's revision is above all revisions observed before it began",
    ),
    check(
        "history",
        "stale-read",
        ETCD,
        "a linearizable response is no older than anything observed before it began",
    ),
    check(
        "history",
        "compaction",
        ETCD,
        "a read fails as compacted exactly when its revision is compacted",
    ),
    check("history", "lost-write", ETCD, "a read shows every write at or below its revision"),
    check("history", "txn-atomic", ETCD, "a transaction's writes are seen together"),
    check("history", "dirty-read", ETCD, "every value that is read was written"),
    check("history", "future-read", ETCD, "no key is newer than its reply's revision"),
    check(
        "history",
        "key-metadata",
        ETCD,
        "a key's version, create revision, mod revision and lease are correct",
    ),
    check("history", "order", ETCD, "keys are returned in the requested order"),
    check(
        "history",
        "serializable-state",
        ETCD,
        "a serializable read returns a state that existed at some time",
    ),
    check("history", "count", ETCD, "a range's count and more fields are correct"),
    check("history", "prev-kv", ETCD, "prev_kv is the key's previous state, if requested"),
    check("history", "delete-count", ETCD, "a delete reports how many keys it deleted"),
    check("history", "txn-branch", ETCD, "a transaction takes the branch that its compares select"),
    check("history", "txn-results", ETCD, "a transaction's responses match its operations"),
    check("history", "rejected", "etcd's server", "the server rejects what etcd rejects"),
    check(
        "history",
        "effect",
        ETCD,
        "a response is consistent with whether the request changed any key",
    ),
    check("history", "gap", ETCD, "every revision is explained by some operation"),
    check("history", "duplicate-apply", ETCD, "no write is applied twice"),
    check(
        "history",
        "lease-atomic",
        ETCD,
        "all keys of an expired or revoked lease are deleted in one revision",
    ),
    check("history", "lease-revoke", ETCD, "the keys of a revoked lease are removed"),
    check("history", "final-state", ETCD, "the members' final states match the model"),
    check("history", "ground-truth", "the apply log", "replies agree with what was applied"),
    check(
        "history",
        "register",
        "Wing & Gong 1993; Lowe 2017",
        "single keys are linearizable, whatever their revisions",
    ),
    check("history", "serial", "Adya 2000; Elle", "transactions have no dependency cycles"),
    check(
        "history",
        "serial-order",
        "Adya 2000; Elle",
        "all clients see the versions of a key in the same order",
    ),
    check(
        "history",
        "serial-phantom",
        "Adya 2000; Elle",
        "no transaction reads a value that was never written",
    ),
    check("history", "lease-early", ETCD, "a lease lives at least its TTL after grant and renewal"),
    check(
        "history",
        "lease-late",
        "the lease design",
        "a new leader does not reset a lease to its full TTL",
    ),
    check("history", "lease-renew-after-end", ETCD, "an expired or revoked lease can't be renewed"),
    check("history", "lease-ttl", ETCD, "reported TTLs are correct"),
    check("history", "watch", ETCD, "a watch's events match the writes that happened"),
    check("history", "watch-ordered", ETCD, "events arrive in revision order"),
    check("history", "watch-unique", ETCD, "no event is delivered twice"),
    check("history", "watch-atomic", ETCD, "the events of a revision arrive together"),
    check("history", "watch-reliable", ETCD, "no event is skipped between two delivered events"),
    check(
        "history",
        "watch-resumable",
        ETCD,
        "no event is skipped between the start revision and the first event",
    ),
    check(
        "history",
        "watch-bookmarkable",
        ETCD,
        "a progress notification at r follows all events up to r",
    ),
    check(
        "history",
        "watch-filtered",
        ETCD,
        "events match the watch's range, filters and start revision",
    ),
    check(
        "history",
        "watch-phantom",
        ETCD,
        "no event is delivered for a write that never happened",
    ),
    check("history", "watch-value", ETCD, "an event's value, lease and revision are those written"),
    check(
        "history",
        "watch-create-flag",
        ETCD,
        "version and create revision show whether a key is new",
    ),
    check(
        "history",
        "watch-prev-kv",
        ETCD,
        "prev_kv is the key's state before the event, if requested",
    ),
    check(
        "history",
        "watch-compaction",
        ETCD,
        "a compaction is reported exactly when it hides events",
    ),
    check(
        "history",
        "watch-header",
        ETCD,
        "a header is not before its events, nor past a later one",
    ),
    check(
        "history",
        "watch-stale",
        ETCD,
        "a watch isn't created at a revision older than its member has already returned",
    ),
    check("history", "watch-canceled", ETCD, "nothing is delivered after a watch is cancelled"),
    check("disk", "crash-matrix", "the disk's contract", "fsynced data survives any power cut"),
    check(
        "disk",
        "bit-rot",
        "the formats' checksums",
        "a flipped bit is either detected or harmless",
    ),
    check("disk", "disk-read", "crash recovery", "a killed member's data can be read"),
    check(
        "disk",
        "log-contiguous",
        "Raft, §5.3",
        "the log has no gaps, and its terms never decrease",
    ),
    check("disk", "commit-in-log", "Raft, §5.3", "the commit index on disk is within the log"),
    check("disk", "term-of-log", "Raft, §5.1", "the term on disk is not below the last entry's"),
    check("disk", "store-in-log", "Raft, §5.3", "the log has the entry at the store's position"),
    check(
        "disk",
        "log-reaches-store",
        "Raft, §7",
        "no entry is missing between the store and the log",
    ),
    check(
        "disk",
        "log-and-store-of-one",
        "Raft, §5.1",
        "the log and the store belong to the same cluster and data directory",
    ),
    check("disk", "logs-match", RAFT, "index and term identify the same entry on all disks"),
    check(
        "disk",
        "leftovers",
        "storage's generations",
        "a restart removes the temporary files that a crash left behind",
    ),
    check("disk", "stored-forms", "the formats' checksums", "everything in the store can be read"),
    check(
        "disk",
        "compact-in-history",
        ETCD,
        "the compact revision is at most the current revision",
    ),
    check(
        "disk",
        "revisions-contiguous",
        ETCD,
        "each revision after the compact revision has its rows",
    ),
    check(
        "disk",
        "row-chains",
        "mvcc's chain of rows",
        "each row links to the previous row of its key",
    ),
    check("disk", "row-versions", ETCD, "versions count the writes since a key's creation"),
    check(
        "disk",
        "index-names-newest",
        "mvcc's index",
        "each key's index entry matches its newest row",
    ),
    check(
        "disk",
        "counts-are-true",
        "mvcc's counts",
        "the stored counts equal the numbers of live keys",
    ),
    check("disk", "compacted-is-gone", ETCD, "physically compacted rows are gone"),
    check("disk", "lease-keys", "lease's rows", "there is a row for each live key with a lease"),
    check("disk", "leases-exist", ETCD, "the lease of a live key exists"),
    check(
        "disk",
        "members-are-configured",
        "Thesis, §4.1",
        "the member list matches the Raft configuration",
    ),
    check("disk", "equal-tables", RAFT, "members at the same entry hold equal data, byte for byte"),
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Keeps `sim invariants` complete.
    #[test]
    fn every_check_in_the_sources_is_listed() {
        let listed: BTreeSet<&str> = CHECKS.iter().map(|check| check.name).collect();
        assert_eq!(listed.len(), CHECKS.len(), "a name is listed twice");
        let mut used: BTreeSet<String> = BTreeSet::new();
        let sources = ["src", "../jepsen/checker/src"].into_iter().flat_map(crate::sources);
        for (_, text) in sources {
            for before in
                ["Violation::new(\"", "Broken { name: \"", "report(\"", "must!(\n        \""]
            {
                let names = text.split(before).skip(1).filter_map(|rest| rest.split('"').next());
                used.extend(names.map(str::to_owned));
            }
        }
        // Scenarios have their own checks.
        let known = |name: &String| listed.contains(name.as_str()) || name == "scenario";
        let unlisted: Vec<String> = used.into_iter().filter(|name| !known(name)).collect();
        assert_eq!(unlisted, Vec::<String>::new());
    }
}
