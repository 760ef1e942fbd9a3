//! The clock of a host. libfaketime changes the times that the C library returns.
//!
//! Programs in Go do not ask the C library, so these clocks have no effect on them.

use std::path::{Path, PathBuf};

use anyhow::Result;

/// A clock that either jumps or drifts. It cannot do both, because a drift includes the monotonic
/// clock, which never jumps.
pub(crate) struct Clock {
    /// libfaketime reads the offset from this file once per second.
    file: PathBuf,
    /// The speed of all clocks in percent, for the next process on the host.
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

    /// Lets the wall clock differ from the true time.
    pub(crate) fn set_offset(&self, seconds: i64) -> Result<()> {
        let next = self.file.with_extension("next");
        std::fs::write(&next, format!("{seconds:+}\n"))?;
        Ok(std::fs::rename(next, &self.file)?)
    }

    /// Returns the variables with which a process uses this clock.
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
