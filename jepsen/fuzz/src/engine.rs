//! Runs the targets and judges each input.
//!
//! The inputs of a target run in a process of their own, because a stack overflow or a failed allocation ends the whole
//! process. That process writes each input to a file before it runs it. So the parent knows the input, whatever happens.

use std::cell::Cell;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::sync::{Mutex, Once, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::mutate::mutate;
use super::{TARGETS, Target};
use crate::memory;

/// The most CPU time that one input may take.
const TIME_MAX: Duration = Duration::from_secs(1);

/// If the child needs longer for one input, it hangs. It may wait for the CPU, so this is much more than [`TIME_MAX`].
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The most memory that an input may need: a fixed part, and a part for each byte.
const MEMORY_MAX: (usize, usize) = (32 << 20, 256);

/// How long a failing input may be made smaller.
const SHRINK_TIME: Duration = Duration::from_secs(5);

/// A longer input is written to a file instead of the command line.
const PRINTED_MAX: usize = 2_000;

/// Sends random input to every decoder that reads bytes from outside.
#[derive(clap::Parser)]
pub struct Options {
    #[command(flatten)]
    pub ports: harness::Ports,
    /// The decoder to test. Without this option, all of them are tested, one after the other.
    #[arg(long)]
    target: Option<String>,
    /// How long each target runs.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Decides all inputs.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run only this input: hexadecimal digits, or @ and the name of a file.
    #[arg(long, value_name = "HEX|@FILE", requires = "target")]
    input: Option<String>,
    /// The file in which a child process notes its present input.
    #[arg(long, hide = true, requires = "target")]
    note: Option<PathBuf>,
}

/// Runs targets. Returns whether all inputs were handled well.
pub fn run(options: &Options) -> Result<bool> {
    let chosen = |target: &&Target| options.target.as_ref().is_none_or(|name| name == target.name);
    let targets: Vec<&Target> = TARGETS.iter().filter(chosen).collect();
    let Some(first) = targets.first() else {
        let names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
        bail!("--target: there are {}", names.join(", "));
    };
    if let Some(input) = &options.input {
        let verdict = judge(first, &given(input)?);
        println!("{}: {}", first.name, verdict.as_ref().err().map_or("handled well", |why| why));
        return Ok(verdict.is_ok());
    }
    if let Some(note) = &options.note {
        return work(first, options, note);
    }
    let mut all = true;
    for target in targets {
        all &= supervise(target, options)?;
    }
    Ok(all)
}

/// Reads the value of `--input`.
fn given(text: &str) -> Result<Vec<u8>> {
    if let Some(path) = text.strip_prefix('@') {
        return std::fs::read(path).with_context(|| path.to_owned());
    }
    let digits: Vec<char> = text.chars().collect();
    let byte = |pair: &[char]| u8::from_str_radix(&pair.iter().collect::<String>(), 16);
    digits.chunks(2).map(byte).collect::<Result<_, _>>().context("--input is not hexadecimal")
}

/// Runs a target in a child process, and reports how that ended.
fn supervise(target: &Target, options: &Options) -> Result<bool> {
    // The child's own files are in this directory, too, and they go with it.
    let directory = tempfile::Builder::new().prefix("mainstay-fuzz-").tempdir()?;
    let path = directory.path().join("input");
    std::fs::write(&path, [0; 16])?;
    let mut child = Command::new(std::env::current_exe()?)
        .args(options.ports.flag())
        .args(["--target", target.name, "--seed", &options.seed.to_string()])
        .args(["--seconds", &options.seconds.to_string(), "--note"])
        .arg(&path)
        .env("TMPDIR", directory.path())
        .spawn()?;
    let Some(status) = wait(&mut child, &path)? else {
        let text = format!("no end after {SILENCE_MAX:?}");
        report(target, &text, &noted(&path)?)?;
        return Ok(false);
    };
    match status.code() {
        Some(0) => Ok(true),
        Some(1) => {
            report(target, &std::fs::read_to_string(reason_beside(&path))?, &noted(&path)?)?;
            Ok(false)
        }
        _ => {
            let how =
                status.signal().map_or(status.to_string(), |signal| format!("signal {signal}"));
            report(target, &format!("the process ended by {how}"), &noted(&path)?)?;
            Ok(false)
        }
    }
}

/// Waits for the end of a child. If one input takes too long, kills the child and returns `None`.
fn wait(child: &mut Child, note: &Path) -> Result<Option<ExitStatus>> {
    let (mut last, mut since) = (Vec::new(), Instant::now());
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        let number = std::fs::read(note)?.get(..8).map(<[u8]>::to_vec).unwrap_or_default();
        if number != last {
            (last, since) = (number, Instant::now());
        }
        if since.elapsed() > SILENCE_MAX {
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Returns the last input that a child has noted.
fn noted(path: &Path) -> Result<Vec<u8>> {
    let note = std::fs::read(path)?;
    let (head, input) = note.split_at_checked(16).context("the child has noted nothing")?;
    let length = u64::from_le_bytes(head[8..].try_into().expect("eight bytes"));
    Ok(input.get(..usize::try_from(length)?).unwrap_or(input).to_vec())
}

/// Returns the file in which the child writes why an input has failed.
fn reason_beside(note: &Path) -> PathBuf {
    note.with_extension("reason")
}

/// Prints a failing input with the command that replays it.
fn report(target: &Target, why: &str, input: &[u8]) -> Result<()> {
    let replay = if input.len() > PRINTED_MAX {
        let name = format!("mainstay-fuzz-{}-{}.input", target.name, std::process::id());
        let path = std::env::temp_dir().join(name);
        std::fs::write(&path, input)?;
        format!("@{}", path.display())
    } else {
        input.iter().map(|byte| format!("{byte:02x}")).collect()
    };
    println!("{}: FAILED: {why}", target.name);
    println!("  input: {:?}", String::from_utf8_lossy(&input[..input.len().min(PRINTED_MAX)]));
    println!("  replay: jepsen-fuzz --target {} --input {replay}", target.name);
    Ok(())
}

/// Runs random inputs until the time is over or one of them fails.
fn work(target: &Target, options: &Options, note: &Path) -> Result<bool> {
    let done = work_on(target, options, note);
    super::ports::stop();
    done
}

fn work_on(target: &Target, options: &Options, note: &Path) -> Result<bool> {
    let file = File::options().write(true).open(note)?;
    let write = |number: u64, input: &[u8]| {
        let length = (input.len() as u64).to_le_bytes();
        file.write_all_at(&[&number.to_le_bytes()[..], &length, input].concat(), 0)
    };
    let corpus = (target.corpus)();
    let mut random = StdRng::seed_from_u64(options.seed);
    let (began, limit) = (Instant::now(), Duration::from_secs(options.seconds));
    let mut number = 0_u64;
    while began.elapsed() < limit {
        let valid = usize::try_from(number).ok().and_then(|number| corpus.get(number)).cloned();
        let input = valid.unwrap_or_else(|| mutate(&mut random, &corpus));
        number += 1;
        write(number, &input)?;
        if let Err(why) = judge(target, &input) {
            let input = shrink(target, input);
            write(number, &input)?;
            std::fs::write(reason_beside(note), judge(target, &input).err().unwrap_or(why))?;
            return Ok(false);
        }
    }
    println!("{}: {number} inputs in {} s", target.name, began.elapsed().as_secs());
    Ok(true)
}

/// Removes pieces of a failing input as long as it still fails.
fn shrink(target: &Target, mut input: Vec<u8>) -> Vec<u8> {
    let until = Instant::now() + SHRINK_TIME;
    let mut piece = input.len() / 2;
    while piece > 0 {
        let mut at = 0;
        while at + piece <= input.len() && Instant::now() < until {
            let less = [&input[..at], &input[at + piece..]].concat();
            if judge(target, &less).is_err() { input = less } else { at += piece }
        }
        piece /= 2;
    }
    input
}

thread_local! {
    /// Whether this thread runs an input.
    static JUDGES: Cell<bool> = const { Cell::new(false) };
    /// The message of the last panic in such a thread.
    static PANIC: Cell<Option<String>> = const { Cell::new(None) };
}

/// The message of the last panic in any other thread. A panic in a task of a server does not reach the thread that runs the
/// input.
static PANIC_ELSEWHERE: Mutex<Option<String>> = Mutex::new(None);

fn last_panic() -> Option<String> {
    let elsewhere = || PANIC_ELSEWHERE.lock().unwrap_or_else(PoisonError::into_inner).take();
    PANIC.take().or_else(elsewhere)
}

fn remember_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if JUDGES.get() {
                PANIC.set(Some(panic.to_string()));
            } else {
                print(panic);
                let mut elsewhere = PANIC_ELSEWHERE.lock().unwrap_or_else(PoisonError::into_inner);
                *elsewhere = Some(panic.to_string());
            }
        }));
    });
}

/// Runs an input. The error says what is wrong.
fn judge(target: &Target, input: &[u8]) -> Result<(), String> {
    remember_panics();
    memory::begin();
    let before = cpu_time();
    JUDGES.set(true);
    let outcome = catch_unwind(AssertUnwindSafe(|| (target.read)(input)));
    JUDGES.set(false);
    let (took, held) = (cpu_time().saturating_sub(before), memory::peak());
    if let Some(panic) = last_panic() {
        return Err(panic);
    }
    outcome.unwrap_or_else(|_| Err("a panic without a message".to_owned()))?;
    if took > TIME_MAX {
        return Err(format!("it takes {took:?}"));
    }
    if held > MEMORY_MAX.0 + MEMORY_MAX.1 * input.len() {
        return Err(format!("it needs {held} bytes of memory for {} bytes", input.len()));
    }
    Ok(())
}

/// Returns the CPU time of this thread. Other programs on the machine do not change it.
fn cpu_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the kernel writes one value to this place.
    #[allow(unsafe_code)]
    let result = unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    assert_eq!(result, 0, "every thread has this clock");
    let (seconds, nanos) = (u64::try_from(time.tv_sec), u32::try_from(time.tv_nsec));
    Duration::new(seconds.unwrap_or(0), nanos.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many random inputs each target gets in a test.
    const INPUTS: usize = 300;

    #[test]
    fn every_target_stands_valid_and_random_inputs() {
        std::thread::scope(|scope| {
            for target in TARGETS {
                scope.spawn(move || {
                    let corpus = (target.corpus)();
                    let mut random = StdRng::seed_from_u64(7);
                    let changed = (0..INPUTS).map(|_| mutate(&mut random, &corpus));
                    for input in corpus.iter().cloned().chain(changed) {
                        if let Err(why) = judge(target, &input) {
                            report(target, &why, &input).expect("it is printed");
                            panic!("{}: {why}", target.name);
                        }
                    }
                });
            }
        });
        crate::ports::stop();
    }

    /// Inputs that once failed. They are run with every test.
    const FOUND: &[(&str, &[u8])] = &[
        // The entry had another id after it was written again.
        ("entries", b"\x22\x03\x0a\x01a\xe2\x09\x08\x0a\x06\x28\x05\x10\x03\x18\x09"),
        // The key was accepted, and then no user could authenticate.
        ("token-keys", include_bytes!("../../../src/store/src/auth/fixtures/rsa-damaged.pem")),
    ];

    #[test]
    fn inputs_that_once_failed_are_handled_well() {
        for (name, input) in FOUND {
            let target = TARGETS.iter().find(|target| target.name == *name).expect("a target");
            assert_eq!(judge(target, input), Ok(()), "{name}");
        }
    }

    #[test]
    fn a_defect_is_noticed_and_its_input_made_small() {
        fn read(input: &[u8]) -> Result<(), String> {
            assert!(!input.contains(&b'!'), "an exclamation mark");
            let costly = input.contains(&b'm');
            drop(std::hint::black_box(vec![1_u8; if costly { 64 << 20 } else { 0 }]));
            if input.contains(&b'?') { Err("a question".to_owned()) } else { Ok(()) }
        }
        let target = Target { name: "test", corpus: Vec::new, read };
        assert_eq!(judge(&target, b"fine"), Ok(()));
        assert_eq!(judge(&target, b"a?"), Err("a question".to_owned()));
        let memory = judge(&target, b"much").expect_err("too much memory");
        assert!(memory.contains("bytes of memory"), "{memory}");
        assert_eq!(shrink(&target, b"This is long, isn't it? Yes.".to_vec()), b"?");
        assert_eq!(shrink(&target, b"It panics!".to_vec()), b"!");
        assert_eq!(given("00ff").expect("two bytes"), [0, 255]);
        given("0g").expect_err("no digit");
    }
}
