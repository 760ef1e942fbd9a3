//! Extra load that keeps the members busy without being a fault: nothing breaks, and no message is
//! delayed. In a healthy cluster, it must never cause an election (see `invariants/leaders.rs`).

use std::fmt;

use super::FaultLevel;
use crate::runtime::rng::Rng;

/// Drawn from its own random stream, independently of the rest of the plan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackgroundLoad {
    /// The maximum time to apply an entry or to read many keys, in milliseconds; 0 for the default.
    pub computing: u64,
    /// The maximum duration of a disk job, in milliseconds; 0 for the default.
    pub disk: u64,
    /// How many concurrent requests an extra client sends in each burst; 0 for no such client.
    pub flood: u64,
}

impl BackgroundLoad {
    /// `election` is the election timeout in milliseconds. Calm runs always get some load, and the
    /// others in one case out of four.
    pub(super) fn draw(seed: u64, fault_level: FaultLevel, election: u64) -> Self {
        let rng = &mut Rng::new(seed, "background load");
        let mut background_load = Self::default();
        if fault_level != FaultLevel::Calm && rng.below(4) != 0 {
            return background_load;
        }
        let kinds = rng.between(1, 7);
        if kinds & 1 != 0 {
            // At least an election timeout, so that followers would campaign if this delayed
            // heartbeats.
            background_load.computing = rng.between(election, election * 3);
        }
        if kinds & 2 != 0 {
            // Far below the election timeout, because a leader whose disk stalls is supposed to
            // step down.
            background_load.disk = rng.between(1, (election / 24).max(1));
        }
        if kinds & 4 != 0 {
            background_load.flood = rng.between(100, 800);
        }
        background_load
    }
}

impl fmt::Display for BackgroundLoad {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.computing > 0 {
            write!(f, "; entries take up to {} ms", self.computing)?;
        }
        if self.disk > 0 {
            write!(f, "; disk jobs take up to {} ms", self.disk)?;
        }
        if self.flood > 0 {
            write!(f, "; floods of {} requests", self.flood)?;
        }
        Ok(())
    }
}
