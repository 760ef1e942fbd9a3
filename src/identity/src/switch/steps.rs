//! Says what a member does next in a switch.

use mainstay_types::Index;

use super::poll::{self, Poll, Verdict};
use super::{Attempt, Promise, Stage, Status, Trial};
use crate::History;

/// Everything that a decision depends on.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    pub own: &'a Status,
    /// The members that have responded at their registered URLs. That includes this process, unless
    /// it runs on a copy of a directory.
    pub present: &'a [Status],
    pub voters: &'a [u64],
    /// The voters, and the learners that have ever started.
    pub members: &'a [u64],
    /// The last entry in the member's state.
    pub applied: Index,
    /// Whether the member has waited long enough since its own last step.
    pub is_late: bool,
    /// Whether the trial has passed on a majority so long ago that the others do not matter.
    pub skips_slow_trials: bool,
}

impl Facts<'_> {
    pub(super) fn everyone(&self) -> impl Iterator<Item = &Status> {
        self.present.iter().chain([self.own])
    }

    pub(super) fn is_original(&self) -> bool {
        self.present.iter().any(|it| it.member == self.own.member)
    }

    pub(super) fn is_majority(&self, count: usize) -> bool {
        count > self.voters.len() / 2
    }

    /// Returns `true` if a majority of the voters has responded with a status that `fits`.
    pub fn has_majority(&self, fits: impl Fn(&Status) -> bool) -> bool {
        self.is_majority(self.count_voters(fits))
    }

    fn count_voters(&self, fits: impl Fn(&Status) -> bool) -> usize {
        self.present.iter().filter(|it| self.voters.contains(&it.member) && fits(it)).count()
    }

    fn is_unanimous(&self, fits: impl Fn(&Status) -> bool) -> bool {
        let agrees = |id: &u64| self.present.iter().any(|it| it.member == *id && fits(it));
        self.members.iter().all(agrees)
    }

    fn has_objection(&self, attempt: Attempt) -> bool {
        self.everyone().any(|it| it.objects_to(attempt) || it.ballot.has_left_behind(attempt))
    }

    /// Returns the state with which a peer has gone on from this member's etcd. After a switch
    /// back, etcd's index is beyond the start of the earlier switch.
    fn switched_peer(&self) -> Option<Promise> {
        if !self.is_original() {
            return None;
        }
        self.present.iter().find_map(|peer| match peer.ballot.stage {
            Stage::Switched(promise) if self.applied < promise.attempt.start() => Some(promise),
            _ => None,
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// No attempt is open.
    Serve,
    /// Ask again soon.
    Wait,
    /// Make the next program's directory, and object if that fails. On the way in, this also stops
    /// etcd and makes the promise.
    Stage(Attempt),
    /// Propose that the fence is final.
    Release,
    /// Make the promise on the way back, and stop Mainstay.
    Promise(Promise),
    /// Start the next program on trial.
    Try,
    /// Tell the peers that this member gives the attempt up.
    Object(Attempt),
    /// Store this poll, and only then show it.
    Record(Poll),
    /// Store the verdict to fall back, and run the previous program.
    FallBack(Attempt),
    /// Propose to end the alarm or the fence, so that the current program serves again.
    Lift(Attempt),
    /// Put the next program's directory in place.
    Commit,
    /// Retire etcd's files, and get the state from the members that have switched.
    Follow(Promise),
}

/// Decides whether a member takes root's order for a new attempt, or for the `named` one.
///
/// # Errors
/// The reason for the command's user.
pub fn check_order(facts: &Facts<'_>, named: Option<Attempt>) -> Result<(), &'static str> {
    if facts.voters.is_empty() || !facts.is_unanimous(|_| true) {
        return Err("not all members respond to it");
    }
    if facts.everyone().any(|it| it.attempt.is_some() || it.ballot.is_undecided()) {
        return Err("another switch has not ended yet");
    }
    // An attempt becomes a Raft index, so only a member may make one up.
    if named.is_some() && !facts.present.iter().any(|it| it.order == named) {
        return Err("no member has named this attempt");
    }
    Ok(())
}

/// Decides for a member whose etcd runs.
pub fn way_in(facts: &Facts<'_>) -> Step {
    let own = facts.own;
    if let Some(promise) = facts.switched_peer() {
        // A member that was merely slow has the same state, and needs no copy of it.
        let has_same_state = is_ready(own, promise.attempt);
        return if has_same_state { Step::Stage(promise.attempt) } else { Step::Follow(promise) };
    }
    if let Some(attempt) = undecided_attempt(facts) {
        return beside_promises(facts, attempt);
    }

    let Some(attempt) = own.attempt else { return Step::Serve };
    if own.objects_to(attempt) || own.ballot.has_left_behind(attempt) {
        Step::Lift(attempt)
    } else if own.order != Some(attempt) || facts.has_objection(attempt) {
        Step::Object(attempt)
    } else if facts.is_unanimous(|it| is_ready(it, attempt)) {
        Step::Stage(attempt)
    } else if facts.is_late {
        Step::Object(attempt)
    } else {
        Step::Wait
    }
}

/// Returns `true` if root has ordered `attempt` from the member, and it could promise now.
fn is_ready(member: &Status, attempt: Attempt) -> bool {
    let is_ordered = member.order == Some(attempt) && member.attempt == Some(attempt);
    is_ordered && member.is_frozen && !member.objects_to(attempt)
}

/// Returns the attempt for whose verdict a peer may need this member, which has made no promise.
fn undecided_attempt(facts: &Facts<'_>) -> Option<Attempt> {
    let ballot = &facts.own.ballot;
    if let Some(poll) = ballot.poll {
        return Some(poll.attempt);
    }
    let of_peer = |peer: &Status| match peer.ballot.stage {
        Stage::Promised(promise) => Some(promise.attempt),
        _ if peer.ballot.returning.is_some() => None,
        _ => peer.ballot.poll.map(|it| it.attempt),
    };
    facts.present.iter().filter_map(of_peer).find(|attempt| !ballot.has_left_behind(*attempt))
}

/// Decides for a member whose etcd still runs, although a peer has made a promise.
fn beside_promises(facts: &Facts<'_>, attempt: Attempt) -> Step {
    let own = facts.own;
    let verdict = poll::verdict(facts, attempt);
    if verdict == Some(Verdict::FallBack) {
        return Step::FallBack(attempt);
    }
    let is_wanted = verdict.is_some() || !facts.has_objection(attempt);
    if is_wanted && is_ready(own, attempt) && facts.is_original() {
        return Step::Stage(attempt);
    }
    if verdict.is_some() {
        // The member follows as soon as a peer has committed.
        return Step::Wait;
    }

    let wish = if own.objects_to(attempt) { Some(Verdict::FallBack) } else { None };
    if let Some(poll) = poll::advance(facts, attempt, wish) {
        return Step::Record(poll);
    }
    match own.attempt {
        // The peers without a promise may be a quorum of etcd, which needs no verdict.
        Some(alarm) if own.objects_to(attempt) => Step::Lift(alarm),
        _ if facts.is_late && !own.objects_to(attempt) => Step::Object(attempt),
        _ => Step::Wait,
    }
}

/// Decides for a member that has stopped the previous program with `promise`, in either direction.
pub fn once_promised(facts: &Facts<'_>, promise: Promise) -> Step {
    let own = facts.own;
    let attempt = promise.attempt;
    if own.ballot.returning.is_some() {
        if facts.present.iter().any(|it| it.ballot.stage == Stage::Returned(promise)) {
            return Step::Commit;
        }
    } else if let Some(switched) = facts.switched_peer() {
        return if switched == promise { Step::Commit } else { Step::Follow(switched) };
    }
    match poll::verdict(facts, attempt) {
        Some(Verdict::FallBack) => return Step::FallBack(attempt),
        Some(Verdict::Commit(digest)) if digest == promise.digest && facts.is_original() => {
            return Step::Commit;
        }
        // The member follows as soon as a peer has committed.
        Some(Verdict::Commit(_)) => return Step::Wait,
        None => {}
    }

    let agrees = |member: &Status| member.ballot.promise() == Some(promise);
    let has_passed = facts.has_majority(|it| agrees(it) && it.trial == Trial::Passed);
    // A program that fails on one member would leave the cluster without a spare voter.
    let may_still_fail = |member: &Status| {
        let will_try = member.ballot.promise().is_none_or(|it| it == promise);
        member.attempt == Some(attempt) && will_try && member.trial != Trial::Passed
    };
    let is_complete = facts.skips_slow_trials || !facts.present.iter().any(may_still_fail);
    let wish = if facts.has_objection(attempt) {
        Some(Verdict::FallBack)
    } else if has_passed && is_complete {
        Some(Verdict::Commit(promise.digest))
    } else {
        None
    };
    if let Some(poll) = poll::advance(facts, attempt, wish) {
        return Step::Record(poll);
    }

    let may_try = facts.is_original() && facts.has_majority(agrees);
    if wish.is_none() && may_try && !own.ballot.has_tried {
        Step::Try
    } else if facts.is_late && !own.objects_to(attempt) {
        Step::Object(attempt)
    } else {
        Step::Wait
    }
}

/// Decides for a running member of Mainstay. `is_released` describes the fence in its state.
pub fn way_back(facts: &Facts<'_>, is_released: bool) -> Step {
    let Facts { own, present, .. } = *facts;
    // The quorum may have left before this member has heard of the release.
    let has_left = |promise| present.iter().any(|it| it.ballot.stage == Stage::Returned(promise));
    if own.exported.is_some_and(has_left) {
        return Step::Commit;
    }
    let Some(attempt) = own.attempt else { return without_fence(facts) };
    if facts.everyone().any(|it| it.ballot.has_left_behind(attempt)) {
        return Step::Lift(attempt);
    }

    let export_of = |member: &Status| member.exported.filter(|it| it.attempt == attempt);
    let has_promised =
        |member: &Status| member.ballot.returning.is_some_and(|it| it.attempt == attempt);
    if is_released || present.iter().any(has_promised) {
        return export_of(own).map_or(Step::Stage(attempt), Step::Promise);
    }

    let has_other_state = |peer: &Status| {
        export_of(peer).zip(export_of(own)).is_some_and(|(theirs, ours)| theirs != ours)
    };
    let is_opposed = facts.has_objection(attempt) || present.iter().any(has_other_state);
    if own.objects_to(attempt) {
        Step::Lift(attempt)
    } else if own.order != Some(attempt) || is_opposed || facts.is_late {
        Step::Object(attempt)
    } else if export_of(own).is_none() {
        Step::Stage(attempt)
    } else if facts.is_unanimous(|it| export_of(it) == export_of(own)) {
        Step::Release
    } else {
        Step::Wait
    }
}

/// Decides for a member of Mainstay whose fence is gone. A peer may have missed that verdict, and
/// the member that knew it may be lost, so this one still takes part in the poll.
fn without_fence(facts: &Facts<'_>) -> Step {
    let ballot = &facts.own.ballot;
    let promised = facts.present.iter().filter_map(|it| Some(it.ballot.returning?.attempt));
    let mut attempts = ballot.poll.map(|it| it.attempt).into_iter().chain(promised);
    let Some(attempt) = attempts.find(|it| !ballot.has_left_behind(*it)) else {
        return Step::Serve;
    };
    if poll::verdict(facts, attempt) == Some(Verdict::FallBack) {
        return Step::FallBack(attempt);
    }
    poll::advance(facts, attempt, None).map_or(Step::Wait, Step::Record)
}

/// Decides whether a member of Mainstay may set its files aside and run an empty etcd, given that
/// `etcd_voters` of its peers run etcd. `digest` is the one that its export would have. With
/// `is_current`, a leader has confirmed that `history` has all writes.
///
/// It must not if the others were rolled back, because it then has the only copy of later writes.
pub fn may_follow_etcd(
    facts: &Facts<'_>,
    history: &History,
    digest: u64,
    is_current: bool,
    etcd_voters: usize,
) -> bool {
    let own = facts.own;
    // A member that is on its way back has a better directory for etcd.
    let is_open = |attempt| !facts.everyone().any(|it| it.ballot.has_left_behind(attempt));
    if own.attempt.is_some_and(is_open) || own.exported.is_some_and(|it| is_open(it.attempt)) {
        return false;
    }
    // The peers' etcd may only be on trial, and clients would reach it through this member.
    if facts.present.iter().any(|it| it.ballot.returning.is_some()) {
        return false;
    }

    let has_returned_with_our_data = |peer: &Status| match peer.ballot.stage {
        Stage::Returned(state) => state.digest == digest && history.last < state.attempt.start(),
        _ => false,
    };
    if facts.present.iter().any(has_returned_with_our_data) {
        return true;
    }

    // We do not wait for silent peers, because etcd on this disk would not either: it would restore
    // the quorum. As in etcd, that loses writes if the other member of that quorum lacks them.
    let is_alone = facts.present.iter().all(|it| it.runs_etcd || it.member == own.member);
    let lacks_quorum = is_alone || facts.is_majority(etcd_voters);

    // A restored etcd has one entry for each member, and one that has served has more.
    let has_taken_over = match own.ballot.stage {
        Stage::Switched(state) => state.attempt.index().0 > facts.members.len() as u64,
        _ => false,
    };
    let has_had_no_leader = history.position(history.last).term.0 == 1 && !has_taken_over;
    let is_unused = history.writes == 0
        && own.ballot.stage == Stage::Untouched
        && facts.applied == history.last;
    (has_had_no_leader && lacks_quorum) || (is_unused && (is_current || lacks_quorum))
}
