//! Runs the targets without libFuzzer, on fixed inputs.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{MEMBER_TARGETS, TARGETS, Target, member};

/// Inputs that failed in the past, each with the name of its target.
const REGRESSIONS: &[(&str, &[u8])] = &[
    // The entry's request id changed in a round trip.
    ("entries", b"\x22\x03\x0a\x01a\xe2\x09\x08\x0a\x06\x28\x05\x10\x03\x18\x09"),
    // This key was accepted, but no user could authenticate with the tokens that it signed.
    ("token-keys", include_bytes!("../../../src/store/src/auth/fixtures/rsa-damaged.pem")),
];

/// Runs a target's seed corpus, its past failures, and `damaged` seeds with one bit flipped.
fn run(target: &Target, damaged: usize) {
    let corpus = (target.corpus)();
    let mut random = StdRng::seed_from_u64(7);
    let regressions = REGRESSIONS
        .iter()
        .filter(|(name, _)| *name == target.name)
        .map(|(_, input)| input.to_vec());
    let damaged =
        corpus.iter().filter(|input| !input.is_empty()).cycle().take(damaged).cloned().map(
            |mut input| {
                let place = random.random_range(0..input.len());
                input[place] ^= 1 << random.random_range(0..8);
                input
            },
        );
    for input in corpus.iter().cloned().chain(regressions).chain(damaged) {
        assert_eq!(target.check(&input), Ok(()), "{}: {}", target.name, input.escape_ascii());
    }
}

#[test]
fn every_decoder_handles_valid_and_damaged_inputs() {
    std::thread::scope(|scope| {
        TARGETS.iter().for_each(|target| drop(scope.spawn(|| run(target, 300))))
    });
}

#[test]
fn a_member_does_not_amplify_valid_and_damaged_inputs() {
    // The cost is measured for the whole process, so rerun this test alone in a child process.
    if std::env::var_os("FUZZ_ALONE").is_none() {
        let name = "tests::a_member_does_not_amplify_valid_and_damaged_inputs";
        let mut alone = std::process::Command::new(std::env::current_exe().expect("a program"));
        let output = alone
            .args([name, "--exact", "--nocapture"])
            .env("FUZZ_ALONE", "1")
            .output()
            .expect("it starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert!(
            String::from_utf8_lossy(&output.stdout).contains("1 passed"),
            "the test has another name"
        );
        return;
    }
    super::abort_on_panic();
    MEMBER_TARGETS.iter().for_each(|target| run(target, 10));
    member::stop();
}

#[test]
fn a_wrong_result_and_too_much_memory_are_noticed() {
    fn read(input: &[u8]) -> Result<(), String> {
        drop(std::hint::black_box(vec![1_u8; if input == b"much" { 64 << 20 } else { 0 }]));
        if input == b"wrong" { Err("wrong".to_owned()) } else { Ok(()) }
    }
    let target = Target { name: "test", corpus: Vec::new, read };
    assert_eq!(target.check(b"fine"), Ok(()));
    assert_eq!(target.check(b"wrong"), Err("wrong".to_owned()));
    let memory = target.check(b"much").expect_err("too much memory");
    assert!(memory.contains("bytes of memory"), "{memory}");
}
