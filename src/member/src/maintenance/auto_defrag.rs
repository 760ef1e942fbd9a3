//! Automatic defragmentation: a member gives the free pages of its store back to the file system.
//!
//! The store reuses free pages, and the quota does not count them. So a copy is only worth its cost
//! if the store will not need them again soon. The member makes one when more than half of the file
//! has been free for half an hour. The pages that regular compactions free are in use again before
//! that.
//!
//! Each member adds a random delay of up to 15 minutes, so that the disks of a quorum are rarely
//! busy together.

use std::time::Duration;

use mainstay_runtime::buggify;
use tracing::info;

use super::Periodic;

const INTERVAL: Duration = Duration::from_secs(60);

/// The least number of consecutive checks that must find the file mostly free.
const CHECKS_MIN: u64 = 30;

/// A defragmentation must free more than this to be worthwhile.
const FREE_BYTES_MIN: u64 = 32 << 20;

/// Defragments the store whenever that is due, for as long as the member runs.
pub async fn run(mut member: Periodic) {
    let extra = member.runtime().random_u64() % (CHECKS_MIN / 2);
    let mut schedule = Schedule { checks_needed: CHECKS_MIN + extra, checks: 0 };
    loop {
        let hurries = buggify!("auto_defrag_hurries");
        let pause = if hurries { Duration::from_secs(2) } else { INTERVAL };
        let Some(local) = member.after(pause).await else { return };
        let store = local.reader().store();
        let file_bytes = store.storage().file_bytes();
        let used_bytes = store.storage().used_bytes();
        drop(store);

        let is_due = schedule.is_due(file_bytes, used_bytes);
        if is_due || hurries {
            info!(file_bytes, used_bytes, "starting auto defragmentation");
            // The defragmentation logs its own result. After a failure, the whole wait begins
            // again.
            if local.defragment().await.is_ok() {
                local.audit().note("Defragment", |it| it);
            }
        }
    }
}

struct Schedule {
    checks_needed: u64,
    /// The number of consecutive checks that found the file mostly free.
    checks: u64,
}

impl Schedule {
    /// Notes one check, and tells whether the member defragments now.
    fn is_due(&mut self, file_bytes: u64, used_bytes: u64) -> bool {
        let is_mostly_free = file_bytes.saturating_sub(used_bytes) > used_bytes.max(FREE_BYTES_MIN);
        self.checks = if is_mostly_free { self.checks + 1 } else { 0 };
        is_mostly_free && self.checks.is_multiple_of(self.checks_needed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the minutes at which a copy is due. The sizes are in MiB.
    fn copies(file: u64, used: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut schedule = Schedule { checks_needed: CHECKS_MIN, checks: 0 };
        (1..=100).filter(|minute| schedule.is_due(file << 20, used(*minute) << 20)).collect()
    }

    #[test]
    fn a_file_that_stays_mostly_free_is_tried_every_half_hour() {
        assert_eq!(copies(1000, |minute| if minute <= 20 { 900 } else { 499 }), [50, 80]);
    }

    #[test]
    fn pages_stay_if_they_are_few_or_soon_in_use_again() {
        assert!(copies(1000, |_| 500).is_empty());
        assert!(copies(30, |_| 1).is_empty());
        assert!(copies(1000, |minute| 100 + minute % 5 * 200).is_empty());
    }
}
