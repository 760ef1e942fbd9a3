//! Lists all checks: where each one looks, its name, its source, and what it requires.
//!
//! - *L0*: the bare Raft core.
//! - *L1*: whole servers.
//! - *history*: what clients and watchers recorded. `jepsen/checker` judges it after simulated runs
//!   and after real ones.
//! - *disk*: the disk of a stopped member, in the crash matrix and at the end of each run
//!   (`storage/`).

/// One check.
#[derive(Clone, Copy, Debug)]
pub struct Check {
    /// Where it looks.
    pub level: &'static str,
    /// Its name in a verdict.
    pub name: &'static str,
    /// The source that requires it.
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

/// All of them.
pub const CHECKS: &[Check] = &[
    check("L0", "one_leader_per_term", RAFT, "a term has one leader"),
    check("L0", "log_matching", RAFT, "index and term identify an entry and all entries before it"),
    check("L0", "leader_completeness", RAFT, "a leader holds what was committed in earlier terms"),
    check(
        "L0",
        "state_machine_safety",
        RAFT,
        "at each index, all machines apply the same committed entry",
    ),
    check("L0", "leader_append_only", RAFT, "a leader only appends to its log"),
    check("L0", "one_vote_per_term", "Raft, §5.2", "a node gives one vote a term"),
    check("L0", "term_only_grows", "Raft, §5.1", "a running node's term never falls"),
    check(
        "L0",
        "no_message_from_a_later_term",
        "Raft, §5.1",
        "a message's term is not beyond its sender's",
    ),
    check(
        "L0",
        "commit_is_of_this_term",
        "Raft, figure 8",
        "a leader commits by counting only entries of its term",
    ),
    check("L0", "commit_only_grows", "Raft, §5.3", "a commit index never falls"),
    check("L0", "commits_agree", "Raft, §5.3", "all nodes commit the same entry at an index"),
    check("L0", "durable_is_on_disk", "Raft, §5.3", "a node's disk holds what the node relies on"),
    check("L0", "commit_is_durable", "Raft, §5.3", "a quorum's disks hold what a leader commits"),
    check(
        "L0",
        "applied_contiguous",
        "Raft, §5.3",
        "entries are delivered without gap or repetition",
    ),
    check(
        "L0",
        "machine_is_not_ahead",
        "Raft, figure 2",
        "a machine applies only what its node knows to be committed",
    ),
    check(
        "L0",
        "hard_state_only_grows",
        "Raft, §5.1",
        "the term on disk never falls, and a vote never changes",
    ),
    check(
        "L0",
        "promises_are_durable",
        "Raft, §5.1",
        "a vote or acceptance is sent only when it is on the disk",
    ),
    check("L0", "promises_survive", "Raft, §5.1", "votes and acceptances survive a power loss"),
    check(
        "L0",
        "votes_are_asked_by_the_durable",
        "Raft, §5.2",
        "a candidate's term, vote and log are durable when it asks",
    ),
    check(
        "L0",
        "reads_are_linearizable",
        "Thesis, §6.4",
        "a read sees all that was committed before",
    ),
    check(
        "L0",
        "campaigns_can_win",
        "Thesis, §9.6",
        "with pre-votes, nobody begins a term without a log that can win it",
    ),
    check("L0", "only_voters_campaign", "Thesis, §4.2.1", "only voters campaign"),
    check(
        "L0",
        "configuration_is_the_applied_one",
        "Thesis, §4.1",
        "the core uses the configuration that its machine has applied",
    ),
    check(
        "L0",
        "config_chain",
        "Thesis, §4.3",
        "the quorums of neighbouring configurations overlap",
    ),
    check(
        "L0",
        "one_change_at_a_time",
        "Thesis, §4.1",
        "a change begins only after the previous one is applied",
    ),
    check(
        "L0",
        "transfer_takes_no_commands",
        "Thesis, §3.10",
        "a leader that hands over accepts no commands",
    ),
    check(
        "L0",
        "appends_are_earned",
        "RFC 5681, §3.1",
        "a leader sends only as many appends as the responses account for",
    ),
    check("L0", "protocol_is_kept", "Raft, §5", "no core sees another break the protocol"),
    check("L0", "must_boot", "Raft, §5.1", "what a power loss leaves is enough to start"),
    check("L0", "progress", "Thesis, §3.9", "a connected majority soon commits and converges"),
    check("L0", "calm", "Thesis, §4.2.3", "without a fault, nobody deposes the leader"),
    check("L0", "converged", RAFT, "without faults, all machines become equal"),
    check("L0", "does_not_end", "the simulator's own", "a run ends"),
    check("L0, L1", "panic", "the code's assertions", "nothing panics"),
    check("L1", "one-leader-a-term", RAFT, "members name one leader for a term"),
    check(
        "L1",
        "needless-election",
        "Thesis, §3.9",
        "a leader that everybody can reach is not replaced",
    ),
    check(
        "L1",
        "prompt-response",
        "the simulator's own",
        "a request does not wait for long because leadership has moved",
    ),
    check("L1", "protocol", "Raft, §5", "no member logs that a peer broke the protocol"),
    check("L1", "member-monotonic", ETCD, "a member's revisions never go back, restarts included"),
    check(
        "L1",
        "unexplained-end",
        "the simulator's own",
        "no process ends or refuses to start by itself",
    ),
    check(
        "L1",
        "unexplained-repair",
        "the simulator's own",
        "no member needs a repair unless its disk has failed or lost data",
    ),
    check("L1", "does-not-end", "the run's own", "a run ends"),
    check("L1", "undecided", "the run's own", "the checker decides the history within its budget"),
    check(
        "L1",
        "import-keeps-promises",
        RAFT,
        "a member of etcd keeps its term, vote and entries when it is imported",
    ),
    check(
        "L1",
        "green-means-restorable",
        "the archive's status",
        "if it is good, a restore has a real state that is as recent as it claims",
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
        "no level rises before an upgrade is finalized",
    ),
    check("L1", "graceful-stop", "etcd's server", "SIGTERM ends a process in time"),
    check("L1", "liveness", "Thesis, §3.9", "a healed cluster accepts a put through every member"),
    check("L1", "ready", "Kubernetes' probes", "a healed member reports that it is ready"),
    check("L1", "probe", "etcd's HTTP side", "probes over HTTP/1.1 get one of etcd's responses"),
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
        "a membership change that has begun is completed",
    ),
    check("L1", "promotion", "Thesis, §4.2.1", "a learner that never ran does not become a voter"),
    check("L1", "watch-liveness", ETCD, "an open watch receives all its events in the end"),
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
        "a member with a working disk returns without an operator, and writes go on meanwhile",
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
        "permitted-watch",
        "the watch service's own",
        "a watch delivers no event that its user may not read now",
    ),
    check(
        "L1",
        "token-ends",
        "etcd's tokens",
        "a token ends with its password, its user, and authentication",
    ),
    check("L1", "token-expires", "etcd's tokens", "a token that nobody uses ends after its time"),
    check("L1", "password-ends", "etcd's users", "nobody authenticates with a replaced password"),
    check("L1", "change-visible", ETCD, "an acknowledged change of users and roles is visible"),
    check("L1", "equal-users", RAFT, "healed members have the same users, roles and auth revision"),
    check("L1", "alarm", "etcd's alarms", "an active alarm is listed, and stops puts"),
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
        "compares that make no sense have known outcomes",
    ),
    check("L1", "lease-exists", "etcd's Lease", "an existing lease is not granted again"),
    check("L1", "lease-list", ETCD, "no lease is listed that nobody asked for, and none twice"),
    check("L1", "member-list", "Thesis, §4.1", "each member has its own id and peer URL"),
    check(
        "L1",
        "unsent-costs-nothing",
        "the network layer's own",
        "a member allocates no memory for a message that was only announced",
    ),
    check(
        "L1",
        "heap-within-budget",
        "the memory budget",
        "a member never allocates more than its budget",
    ),
    check("L1", "memory-is-free", "the memory budget", "nobody is rejected while memory is free"),
    check("L1", "charges-match-heap", "the memory budget", "charges are close to the real use"),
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
        "a client that asks for little is served in time, whatever its neighbours do",
    ),
    check("L1", "renewed-lease", ETCD, "a renewed lease survives any neighbour and any slow link"),
    check(
        "L1",
        "control-before-data",
        "the watch service's own",
        "a stream's responses to requests do not wait for its backlog",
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
    check("L1", "undialled-serves", ETCD, "a member that can dial the others serves"),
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
        "history",
        "history",
        "the recorder's rules",
        "the history follows the rules for recorders",
    ),
    check("history", "revision-unique", ETCD, "no two writes have one revision"),
    check(
        "history",
        "real-time",
        ETCD,
        "a write's revision is above all revisions shown before it began",
    ),
    check(
        "history",
        "stale-read",
        ETCD,
        "a linearizable response is no older than what was shown before",
    ),
    check(
        "history",
        "compaction",
        ETCD,
        "nobody reads below a compaction, or is rejected without one",
    ),
    check("history", "lost-write", ETCD, "a read shows every write at or below its revision"),
    check("history", "txn-atomic", ETCD, "a transaction's writes are seen together"),
    check("history", "dirty-read", ETCD, "no value is read that nobody wrote"),
    check("history", "future-read", ETCD, "no key is newer than its reply's revision"),
    check("history", "key-metadata", ETCD, "version, create and mod revision and lease are right"),
    check("history", "order", ETCD, "keys come in the order asked for"),
    check("history", "serializable-state", ETCD, "a serializable read is the state at some moment"),
    check("history", "count", ETCD, "count and more are right"),
    check("history", "prev-kv", ETCD, "prev_kv is the key before, if asked for"),
    check("history", "delete-count", ETCD, "a delete tells how many it deleted"),
    check("history", "txn-branch", ETCD, "a transaction takes the branch that its compares select"),
    check("history", "txn-results", ETCD, "a transaction's inner replies fit its operations"),
    check("history", "rejected", "etcd's server", "the server rejects what etcd rejects"),
    check("history", "effect", ETCD, "a reply tells whether keys changed"),
    check("history", "gap", ETCD, "every revision has an operation that made it"),
    check("history", "duplicate-apply", ETCD, "no write happens twice"),
    check(
        "history",
        "lease-atomic",
        ETCD,
        "all keys of an ended lease are removed in one revision",
    ),
    check("history", "lease-revoke", ETCD, "the keys of a revoked lease are removed"),
    check("history", "final-state", ETCD, "the members' final states are the model's"),
    check("history", "ground-truth", "the apply log", "replies agree with what was applied"),
    check(
        "history",
        "register",
        "Wing & Gong 1993; Lowe 2017",
        "single keys are linearizable, whatever their revisions",
    ),
    check("history", "serial", "Adya 2000; Elle", "transactions have an order without cycles"),
    check("history", "serial-order", "Adya 2000; Elle", "versions of a key are in one order"),
    check(
        "history",
        "serial-phantom",
        "Adya 2000; Elle",
        "no transaction sees a value that nobody wrote",
    ),
    check("history", "lease-early", ETCD, "a lease lives at least its TTL after grant and renewal"),
    check(
        "history",
        "lease-late",
        "src/core/lease's own",
        "a new leader does not start a lease again with its full TTL",
    ),
    check("history", "lease-renew-after-end", ETCD, "an ended lease is not renewed"),
    check("history", "lease-ttl", ETCD, "reported TTLs are right"),
    check("history", "watch", ETCD, "the events of a watch have happened"),
    check("history", "watch-ordered", ETCD, "events come in the order of revisions"),
    check("history", "watch-unique", ETCD, "no event comes twice"),
    check("history", "watch-atomic", ETCD, "the events of a revision arrive together"),
    check("history", "watch-reliable", ETCD, "nothing is missing between two events"),
    check("history", "watch-resumable", ETCD, "nothing is missing between start and first event"),
    check("history", "watch-bookmarkable", ETCD, "progress at r comes after everything up to r"),
    check("history", "watch-filtered", ETCD, "no event outside range, filters or start"),
    check("history", "watch-phantom", ETCD, "no event that never happened"),
    check("history", "watch-value", ETCD, "an event's value, lease and revision are those written"),
    check(
        "history",
        "watch-create-flag",
        ETCD,
        "version and create revision show whether a key is new",
    ),
    check("history", "watch-prev-kv", ETCD, "prev_kv is the key before the event, if asked for"),
    check(
        "history",
        "watch-compaction",
        ETCD,
        "a compaction is reported exactly when it hides events",
    ),
    check("history", "watch-header", ETCD, "a response's header is not older than its events"),
    check(
        "history",
        "watch-stale",
        ETCD,
        "a watch is not created before what its member has shown",
    ),
    check("history", "watch-canceled", ETCD, "nothing comes after a watch's end"),
    check("disk", "crash-matrix", "the disk's contract", "synced data survives any power loss"),
    check("disk", "bit-rot", "the formats' checksums", "a flipped bit is noticed or harmless"),
    check("disk", "disk-read", "the start's own rules", "a killed member's data can be read"),
    check(
        "disk",
        "log-contiguous",
        "Raft, §5.3",
        "the log's entries have no gap, and terms never fall",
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
    check("disk", "log-and-store-of-one", "Raft, §5.1", "a vote stays with its directory"),
    check("disk", "logs-match", RAFT, "index and term identify the same entry on all disks"),
    check(
        "disk",
        "leftovers",
        "storage's generations",
        "the next start removes what a crash has left",
    ),
    check("disk", "stored-forms", "the formats' checksums", "everything in the store can be read"),
    check("disk", "compact-in-history", ETCD, "no compaction is in the future"),
    check("disk", "revisions-contiguous", ETCD, "each revision above the compact one has its rows"),
    check(
        "disk",
        "row-chains",
        "mvcc's chain of rows",
        "each row names the previous row of its key",
    ),
    check("disk", "row-versions", ETCD, "versions count the writes since a key's creation"),
    check(
        "disk",
        "index-names-newest",
        "mvcc's index",
        "each key's entry agrees with its newest row",
    ),
    check("disk", "counts-are-true", "mvcc's counts", "the counts are the numbers of live keys"),
    check("disk", "compacted-is-gone", ETCD, "physically compacted rows are gone"),
    check("disk", "lease-keys", "lease's rows", "there is a row for each live key with a lease"),
    check("disk", "leases-exist", ETCD, "the lease of a live key exists"),
    check("disk", "members-are-configured", "Thesis, §4.1", "the members are Raft's configuration"),
    check("disk", "equal-tables", RAFT, "members at the same entry hold equal data, byte for byte"),
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// If a check is not listed here, nobody knows about it.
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
