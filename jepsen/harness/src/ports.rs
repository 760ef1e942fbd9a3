//! Allocates loopback ports for servers.

use std::net::TcpListener;
use std::ops::RangeInclusive;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, bail};

/// Below the kernel's ephemeral range, so that an outgoing connection can't take a killed server's
/// port before it restarts.
const DEFAULT_PORTS: RangeInclusive<u16> = 11_000..=30_999;

static PORTS: OnceLock<RangeInclusive<u16>> = OnceLock::new();

/// The flag `--ports`, which all test programs have.
#[derive(clap::Args)]
pub struct Ports {
    /// The range of loopback ports for the servers [default: 11000-30999].
    #[arg(long, global = true, value_name = "FIRST-LAST", value_parser = parse)]
    ports: Option<RangeInclusive<u16>>,
}

impl Ports {
    /// Makes [`free_ports`] use this range. Call it once, before any server starts.
    pub fn install(&self) {
        if let Some(range) = &self.ports {
            PORTS.set(range.clone()).expect("no port has been allocated yet");
        }
    }

    /// Returns the flag that passes the range on to a child process.
    pub fn flag(&self) -> Option<String> {
        self.ports.as_ref().map(|range| format!("--ports={}-{}", range.start(), range.end()))
    }
}

fn parse(range: &str) -> Result<RangeInclusive<u16>> {
    let parsed = range.split_once('-').and_then(|(first, last)| {
        Some(first.trim().parse::<u16>().ok()?..=last.trim().parse::<u16>().ok()?)
    });
    parsed.filter(|range| !range.is_empty()).context("expected FIRST-LAST")
}

/// Returns `count` ports that are free right now. They aren't reserved, so a server fails to start
/// if another process takes its port first.
pub fn free_ports(count: usize) -> Result<Vec<u16>> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let range = PORTS.get_or_init(|| DEFAULT_PORTS);
    let base = u32::from(*range.start());
    let length = u32::try_from(range.len())?;
    let mut ports = Vec::new();
    // Start at an offset derived from the PID to keep concurrent runs apart. `NEXT` keeps this run
    // from reusing a port until the range wraps around.
    let first = std::process::id().wrapping_mul(20);
    for _ in 0..length {
        let offset = first.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % length;
        let port = u16::try_from(base + offset)?;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            ports.push(port);
        }
        if ports.len() == count {
            return Ok(ports);
        }
    }
    bail!("no {count} free ports in {range:?}")
}
