//! Per-host clocks, implemented with libfaketime.
//!
//! libfaketime intercepts calls to the C library, which Go programs bypass, so these clocks have no
//! effect on etcd.

use std::path::{Path, PathBuf};

use anyhow::Result;

/// A clock that either jumps or drifts. It can't do both, because drift requires faking the
/// monotonic clock too, and that one must never jump.
pub(crate) struct Clock {
    /// libfaketime reads the offset from this file once per second.
    file: PathBuf,
    /// The clock rate in percent (100 is normal). Takes effect when the next process starts on the
    /// host.
    pub speed: Option<u64>,
}

impl Clock {
    /// The largest drift in percent.
    pub(crate) const DRIFT_MAX: u64 = 10;

    /// Returns the path of libfaketime, if it is installed.
    pub(crate) fn library() -> Option<String> {
        let debian = format!("lib/{}-linux-gnu", std::env::consts::ARCH);
        let paths =
            [&debian, "lib64", "lib"].map(|lib| format!("/usr/{lib}/faketime/libfaketimeMT.so.1"));
        paths.into_iter().find(|path| Path::new(path).exists())
    }

    pub(super) fn create(file: &Path) -> Result<Self> {
        let clock = Self { file: file.to_owned(), speed: None };
        clock.set_offset(0)?;
        Ok(clock)
    }

    /// Offsets the wall clock from the real time.
    pub(crate) fn set_offset(&self, seconds: i64) -> Result<()> {
        let next = self.file.with_extension("next");
        std::fs::write(&next, format!("{seconds:+}\n"))?;
        Ok(std::fs::rename(next, &self.file)?)
    }

    /// Returns the environment variables that make a process use this clock.
    pub(super) fn environment(&self) -> Vec<String> {
        let Some(library) = Self::library() else { return Vec::new() };
        let preload = format!("LD_PRELOAD={library}");
        match self.speed {
            Some(speed) => vec![
                preload,
                format!("FAKETIME=+0 x{}.{:02}", speed / 100, speed % 100),
                "FAKETIME_DONT_FAKE_MONOTONIC=0".into(),
            ],
            None => vec![
                preload,
                format!("FAKETIME_TIMESTAMP_FILE={}", self.file.display()),
                "FAKETIME_CACHE_DURATION=1".into(),
                "FAKETIME_DONT_FAKE_MONOTONIC=1".into(),
            ],
        }
    }
}
