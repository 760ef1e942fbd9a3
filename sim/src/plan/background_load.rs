//! Load that a cluster must bear. It is no fault: nothing breaks, and no message is late. But
//! members have much to do.
//!
//! In a healthy cluster, no load may cause an election (`invariants/leaders.rs`).

use std::fmt;

use super::FaultLevel;
use crate::runtime::rng::Rng;

/// The load of a run, in addition to its clients. It is drawn from a random stream of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackgroundLoad {
    /// The longest time in milliseconds that a member needs to apply an entry or to read many keys;
    /// 0 for the usual time.
    pub computing: u64,
    /// The longest time of a disk job in milliseconds; 0 for the usual time.
    pub disk: u64,
    /// How many requests a client sends at once, again and again; 0 for none.
    pub flood: u64,
}

impl BackgroundLoad {
    /// Draws the load of a run with this election timeout, in milliseconds. A run without faults
    /// always has some.
    pub(super) fn draw(seed: u64, fault_level: FaultLevel, election: u64) -> Self {
        let rng = &mut Rng::new(seed, "background load");
        let mut background_load = Self::default();
        if fault_level != FaultLevel::Calm && rng.below(4) != 0 {
            return background_load;
        }
        let kinds = rng.between(1, 7);
        if kinds & 1 != 0 {
            // This is longer than a follower waits for its leader.
            background_load.computing = rng.between(election, election * 3);
        }
        if kinds & 2 != 0 {
            // A leader whose disk does nothing for too long rightly gives up its place.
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
