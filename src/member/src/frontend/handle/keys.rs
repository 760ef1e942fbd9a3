//! Reads and writes keys for clients.
//!
//! A range begins on the serving thread, and most ranges end there. If it has more keys than one
//! batch, a background thread reads the rest in chunks (`api/src/grpc/large_response.rs`).

use std::sync::Arc;

use mainstay_audit::{Entry, Subject, Verdict, announce};
use mainstay_budget::Charge;
use mainstay_command::{
    AuthOp, KeyRange, KeyValue, LongRange, Op, Outcome, Range, RangeOutcome, Rejection, Sender,
    Txn, TxnOutcome,
};
use mainstay_errors::ServeError;
use mainstay_store::auth::{Auth, Requester};
use mainstay_store::mvcc::{Read, Store};

use super::access::Caller;
use super::{CHUNK_BYTES, Handle};
use crate::apply_metrics::count_read_only;
use crate::frontend::{proposing, quota};

/// A transaction that reads at most this many keys takes only a few milliseconds, so it runs
/// through `Handle::chunk`. A larger one runs through `Handle::job`.
const CHUNK_KEYS: u64 = 4096;

impl Handle {
    /// Reads a range. A linearizable read first waits until this member has applied everything that
    /// was committed when the read came in.
    ///
    /// The size of a result is unknown until it is read. So this reads first, and if the result
    /// does not fit into the budget, drops it, waits for memory and reads again. The returned
    /// charge covers the result, or the first chunk of a long one.
    ///
    /// # Errors
    /// When the store rejects the range, or when the wait fails.
    pub async fn range(
        &self,
        caller: &Caller,
        range: &Range,
        linearizable: bool,
    ) -> Result<(Read, Charge), ServeError> {
        let entry = caller.trail.open(|| Subject::Read(range.range.clone()));
        let result = self.read_range(caller, range, linearizable, entry.as_ref()).await;
        if let Some(entry) = entry {
            match &result {
                Ok((Read::Done(outcome), _)) => entry.served(outcome.revision, None),
                Ok((Read::Long(read), _)) => entry.served(read.revision(), None),
                Err(error) => entry.failed(error),
            }
        }
        result
    }

    /// Reads a range from this member's store. The returned charge covers the result's memory.
    async fn read_range(
        &self,
        caller: &Caller,
        range: &Range,
        linearizable: bool,
        entry: Option<&Arc<Entry>>,
    ) -> Result<(Read, Charge), ServeError> {
        if linearizable {
            self.read_barrier(caller).await?;
        }
        self.check_serves_keys()?;
        self.local.metrics().ranges.inc();
        let check = |auth: &Auth, who: &Requester| auth.permits_read(who, &range.range);
        let auth = self.permit(caller, check)?;
        announce(entry).await?;
        let store = self.local.reader().store();
        let mut charge = caller.claim.charge(0);
        loop {
            let read = store.read(range);
            let read =
                read.map_err(|rejection| ServeError::Rejected(rejection, store.revision()))?;
            let bytes = match &read {
                // Count the keys twice: as read, and as encoded in the response.
                Read::Done(outcome) => 2 * KeyValue::weight(&outcome.kvs),
                Read::Long(read) => read.working_bytes() + CHUNK_BYTES,
            };
            if charge.try_cover(bytes) {
                // Permissions may have changed during the read. Later changes do not matter,
                // because even a long read stays at this revision.
                self.recheck_permission(caller, &auth, check)?;
                if linearizable && let Read::Done(outcome) = &read {
                    self.push_progress(range, outcome);
                }
                return Ok((read, charge));
            }
            // The result does not fit into the budget. Free it, wait for memory, and read again.
            drop(read);
            charge.cover(bytes).await?;
        }
    }

    /// Detects the read with which Kubernetes gets the current revision before a consistent list.
    /// Kubernetes then waits for its watcher to reach that revision, so push a progress report at
    /// once. All members do so, because the watcher may be connected to any of them.
    ///
    /// That read is recognisable: it asks for a single, nonexistent key with a limit of 1. Other
    /// clients set no limit when they read a single key, so they do not trigger a push.
    fn push_progress(&self, range: &Range, outcome: &RangeOutcome) {
        const KEY_BYTES_MAX: usize = 512;
        if let Range { range: KeyRange::One(key), limit: 1, revision: ..=0, .. } = range
            && outcome.count == 0
            && key.len() <= KEY_BYTES_MAX
        {
            self.local.resources().hub().push_progress(key, outcome.revision);
            self.local.cluster().push_progress(key, outcome.revision);
        }
    }

    /// Carries out a transaction. A transaction that only reads uses this member's store and does
    /// not go through the log. The returned charge covers the results of such a read-only
    /// transaction.
    ///
    /// # Errors
    /// As for [`Handle::propose`] and [`Handle::range`].
    pub async fn txn(
        &self,
        caller: &Caller,
        txn: Txn,
        linearizable: bool,
    ) -> Result<(TxnOutcome, Charge), ServeError> {
        if !txn.is_read_only() {
            return match self.propose(caller, Op::Txn(txn)).await? {
                Outcome::Txn(outcome) => Ok((outcome, caller.claim.charge(0))),
                other => unreachable!("a transaction came to {other:?}"),
            };
        }
        let entry = caller.trail.open(|| Subject::Command(Op::Txn(txn.clone())));
        let result = self.read_txn(caller, txn, linearizable, entry.as_ref()).await;
        if let Some(entry) = entry {
            match &result {
                Ok((outcome, _)) => entry.served(outcome.revision, Some(outcome)),
                Err(error) => entry.failed(error),
            }
        }
        result
    }

    /// Runs a read-only transaction on this member's store. The returned charge covers the result's
    /// memory.
    async fn read_txn(
        &self,
        caller: &Caller,
        txn: Txn,
        linearizable: bool,
        entry: Option<&Arc<Entry>>,
    ) -> Result<(TxnOutcome, Charge), ServeError> {
        let mut charge = caller.claim.charge(0);
        if linearizable {
            self.read_barrier(caller).await?;
        }
        self.check_serves_keys()?;
        let txn = Arc::new(txn);
        let (permitted, auth) = self.permit_reads(caller, &txn)?;
        announce(entry).await?;
        proposing::check_compares(&self.local, caller, permitted).await?;
        let check = |auth: &Auth, who: &Requester| auth.permits_txn(who, &txn, &|_, _| None);
        let store = self.local.reader().store();
        loop {
            let outcome = if txn.has_only_single_keys() {
                store.txn_read_only(&txn)
            } else {
                charge.cover(CHUNK_BYTES).await?;
                self.read_txn_in_background(caller, &store, &txn).await?
            };
            let outcome =
                outcome.map_err(|rejection| ServeError::Rejected(rejection, store.revision()))?;
            let bytes = 2 * outcome.data_bytes();
            if charge.try_cover(bytes) {
                self.recheck_permission(caller, &auth, check)?;
                count_read_only(self.local.metrics(), &outcome);
                charge.set(bytes);
                return Ok((outcome, charge));
            }
            // The result does not fit into the budget. Free it, wait for memory, and read again.
            drop(outcome);
            charge.cover(bytes).await?;
        }
    }

    /// Runs a read-only transaction as one chunk if it has at most [`CHUNK_KEYS`], or else as a
    /// job. The chunk decides that, because even the estimate is slow for thousands of ranges.
    async fn read_txn_in_background(
        &self,
        caller: &Caller,
        store: &Store,
        txn: &Arc<Txn>,
    ) -> Result<Result<TxnOutcome, Rejection>, ServeError> {
        let read_if_short = {
            let store = store.clone();
            let txn = txn.clone();
            move || {
                let is_short = store.estimate_txn_keys(&txn) <= CHUNK_KEYS;
                is_short.then(|| store.txn_read_only(&txn))
            }
        };
        if let Some(outcome) = self.chunk(caller, read_if_short).await? {
            return Ok(outcome);
        }
        let store = store.clone();
        let txn = txn.clone();
        self.job(caller, move || store.txn_read_only(&txn)).await
    }

    /// Proposes a client's command, and returns its outcome once this member has applied it. The
    /// permissions, the quota, the disk space and the memory cost are checked before proposing, in
    /// that order. The state machine checks the permissions again when it applies the command.
    ///
    /// If users or roles change in between, the machine rejects the command without any effect,
    /// because its auth revision is outdated. This method then identifies the caller again and
    /// retries. A JWT has a fixed auth revision, so its user has to authenticate again.
    ///
    /// # Errors
    /// As for `LocalMember::propose`, and when the caller has no permission.
    pub async fn propose(&self, caller: &Caller, op: Op) -> Result<Outcome, ServeError> {
        let entry = caller.trail.open(|| Subject::Command(op.clone()));
        let result = self.submit(caller, op, entry.as_ref()).await;
        if let Some(entry) = entry
            && let Err(error) = &result
        {
            entry.failed(error);
        }
        result
    }

    /// Proposes `op` and waits for its outcome. Proposes it again if it was rejected because the
    /// caller's identity had become outdated.
    async fn submit(
        &self,
        caller: &Caller,
        mut op: Op,
        entry: Option<&Arc<Entry>>,
    ) -> Result<Outcome, ServeError> {
        let driver = self.local.driver();
        let mut auth = self.local.reader().auth();
        let mut who = self.identify(caller, &auth)?;
        let mut credential = auth.credential(&who.user);
        if self.limits().requires_auth && matches!(op, Op::Auth(AuthOp::Disable)) {
            auth.permits_admin(&who).map_err(|rejection| self.rejected(rejection))?;
            return Err(ServeError::KeepsAuth);
        }
        loop {
            // Reject anonymous compactions and alarms before they cost a log entry.
            auth.permits_anybody_to(&who, &op).map_err(|rejection| self.rejected(rejection))?;
            let sender = Sender::Client { credential };
            let command = Arc::new(driver.command(sender, who.clone(), op));
            let permitted = self.permit_write(caller, &command).await?;
            announce(entry).await?;
            quota::check_write(&self.local, &command.op).await?;
            let (data, charge) = proposing::encode(&self.local, caller, permitted).await?;
            let result = driver.submit(caller.origin, &command, data, charge, entry.cloned()).await;
            if !matches!(&result, Err(ServeError::Rejected(why, _)) if is_about_identity(why)) {
                return result;
            }

            // Retry only if identifying the caller again gives a different result.
            auth = self.local.reader().auth();
            let new_who = self.identify(caller, &auth)?;
            let new_credential = auth.credential(&new_who.user);
            if new_who == who && new_credential == credential {
                return result;
            }
            who = new_who;
            credential = new_credential;
            if let Some(entry) = entry {
                entry.ended(Verdict::Unknown, String::new());
            }
            op = Arc::unwrap_or_clone(command).op;
        }
    }
}

/// Tells whether a command was rejected for an outdated or missing identity, rather than for a lack
/// of permission.
fn is_about_identity(rejection: &Rejection) -> bool {
    matches!(rejection, Rejection::AuthOldRevision | Rejection::UserEmpty)
}
