//! Formats a [`Report`] and a [`Failure`] for the terminal.

use std::fmt;

use crate::run::{Failure, Report};

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults: u64 = self.fired.values().sum();
        write!(
            f,
            "seed {}: {:.1} s simulated, {} operations ({} completed, {} rejected, {} unknown), \
             r{}, {} watch events, {} terms, {} faults, {} packets, {} disk calls, {} steps; {} \
             events, hash {:016x}",
            self.seed,
            self.simulated.as_secs_f64(),
            self.score.sent,
            self.score.completed,
            self.score.rejected,
            self.score.unknown,
            self.revision,
            self.events,
            self.terms,
            faults,
            self.network.packets,
            self.disk.operations,
            self.steps,
            self.hash.1,
            self.hash.0,
        )?;
        self.ending.map_or(Ok(()), |ending| write!(f, "; ended {ending}"))?;
        self.heap_peak.map_or(Ok(()), |bytes| write!(f, "; heaps up to {} KiB", bytes >> 10))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.plan)?;
        writeln!(f, "{}", self.report)?;
        writeln!(f, "BROKEN:")?;
        for violation in &self.violations {
            writeln!(f, "  {violation}")?;
        }
        writeln!(f, "members:")?;
        for line in &self.states {
            writeln!(f, "  {line}")?;
        }
        write!(f, "replay: {}", self.replay)
    }
}
