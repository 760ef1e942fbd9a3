//! Flips bits in a small member's files. Each flip must be detected or change no response. This
//! test covers every 61st byte, and `sim crash-matrix` covers all of them.

use std::path::Path;

use sim::crash_matrix::bit_rot::{FlipCounts, Verdict, sweep};

fn count(sweep: &FlipCounts, verdict: Verdict) -> u64 {
    sweep.verdicts.get(&verdict).copied().unwrap_or(0)
}

#[test]
fn flipped_bits_are_found_or_harmless() {
    let sweeps = sweep(Path::new(env!("CARGO_BIN_EXE_sim")), 61);
    let (stores, logs): (Vec<&FlipCounts>, Vec<&FlipCounts>) =
        sweeps.iter().partition(|sweep| sweep.file.ends_with("data.mdb"));
    // In a cleanly closed WAL and in `CURRENT`, a flip is harmless or prevents the start.
    for sweep in &logs {
        let sound = count(sweep, Verdict::Harmless) + count(sweep, Verdict::Rejected);
        assert_eq!(sound, sweep.flips, "{sweep:?}");
    }
    assert!(logs.len() > 4 && logs.iter().map(|sweep| sweep.flips).sum::<u64>() > 150);
    // The store covers most of the log, so only flips near its end prevent a start.
    let rejected: u64 = logs.iter().map(|sweep| count(sweep, Verdict::Rejected)).sum();
    assert!((1..40).contains(&rejected), "{logs:?}");
    // LMDB has no page checksums, but each row has its own, and missing rows are detected too.
    // `storage/src/lmdb.rs` lists the damage that goes unnoticed.
    assert_eq!(stores.len(), 1, "{sweeps:?}");
    for store in stores {
        let wrong = count(store, Verdict::Wrong) + count(store, Verdict::WrongLater);
        assert_eq!(wrong, 0, "{:#?}", store.places);
        assert!(count(store, Verdict::Rejected) + count(store, Verdict::Noticed) > 50, "{store:?}");
    }
}
