//! A log file, which may be rotated.
//!
//! A full file is renamed to `NAME-TIME.EXT`, and a new one begins. The names and the limits are
//! those of etcd's logging library, so that the same scripts find the old files. Old files are
//! deleted right after a rotation.
//!
//! Left out: compressed files, and local time in names. The configuration warns about both.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mainstay_config::LogRotation;
use mainstay_runtime::timestamp;

pub(super) struct LogFile {
    path: PathBuf,
    file: File,
    /// The current size of the file, which decides when to rotate it.
    bytes: u64,
    rotation: Option<LogRotation>,
    /// The permissions of new files.
    mode: u32,
}

impl LogFile {
    /// Opens a file and continues at its end.
    pub(super) fn open(path: &str, rotation: Option<LogRotation>) -> io::Result<Self> {
        Self::open_with(path, rotation, 0o666)
    }

    pub(super) fn open_with(
        path: &str,
        rotation: Option<LogRotation>,
        mode: u32,
    ) -> io::Result<Self> {
        let path = PathBuf::from(path);
        let file = append_to(&path, mode)?;
        // A pipe or a device must keep its name.
        let rotation = if path.is_file() { rotation } else { None };
        let bytes = file.metadata()?.len();
        Ok(Self { path, file, bytes, rotation, mode })
    }

    /// Like [`LogFile::write`], but leaves no part of a line behind on a full disk, and begins a
    /// new file if another program has moved or deleted this one.
    pub(super) fn write_whole(
        &mut self,
        lines: &[u8],
        now: Duration,
        syncs: bool,
    ) -> io::Result<()> {
        let open = self.file.metadata()?;
        if !open.is_file() {
            return self.write(lines, now);
        }
        let is_in_place = self.path.metadata().is_ok_and(|it| it.ino() == open.ino());
        if !is_in_place {
            self.file = append_to(&self.path, self.mode)?;
        }

        self.bytes = self.file.metadata()?.len();
        if let Err(error) = self.write(lines, now) {
            let _ = self.file.set_len(self.bytes);
            return Err(error);
        }
        if !syncs {
            return Ok(());
        }

        let is_new_file = self.bytes == lines.len() as u64;
        if is_new_file {
            let dir = std::path::absolute(&self.path)?.with_file_name(".");
            File::open(dir)?.sync_all()?;
        }
        self.file.sync_data()
    }

    /// Writes a line, and first rotates the file if it would become too large. If the rotation
    /// fails, the line goes to the old file.
    pub(super) fn write(&mut self, line: &[u8], now: Duration) -> io::Result<()> {
        let len = line.len() as u64;
        if let Some(rotation) = &self.rotation
            && self.bytes > 0
            && self.bytes + len > rotation.bytes_max
        {
            let rotation = rotation.clone();
            let _ = self.rotate(&rotation, now);
        }
        // One write, so that lines of two processes do not mix.
        self.file.write_all(line)?;
        self.bytes += len;
        Ok(())
    }

    fn rotate(&mut self, rotation: &LogRotation, now: Duration) -> io::Result<()> {
        match std::fs::rename(&self.path, old_name(&self.path, now)) {
            // There is nothing to rename if another program has moved the file, or if the last
            // rotation failed after its rename. Just open a new file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
        self.file = append_to(&self.path, self.mode)?;
        self.bytes = 0;
        remove_old(&self.path, rotation, now)
    }
}

fn append_to(path: &Path, mode: u32) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(mode).open(path)
}

/// Returns the prefix and suffix that surround the timestamp in the name of a rotated file.
fn parts(path: &Path) -> (String, String) {
    let text =
        |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
    let extension =
        path.extension().map_or(String::new(), |it| format!(".{}", it.to_string_lossy()));
    (format!("{}-", text(path.file_stem())), extension)
}

/// Returns the name that the log file gets when it is rotated at `now`.
fn old_name(path: &Path, now: Duration) -> PathBuf {
    let (head, tail) = parts(path);
    path.with_file_name(format!("{head}{}{tail}", time_text(now)))
}

/// Formats a timestamp for a file name, so that the names sort chronologically.
fn time_text(time: Duration) -> String {
    timestamp(time)[..23].replace(':', "-")
}

/// Deletes the rotated files that exceed `rotation.files_max` or `rotation.days_max`.
fn remove_old(path: &Path, rotation: &LogRotation, now: Duration) -> io::Result<()> {
    let (head, tail) = parts(path);
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut times = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let time = name.strip_prefix(&head).and_then(|rest| rest.strip_suffix(&tail));
        if let Some(time) = time.filter(|time| is_time(time)) {
            times.push(time.to_owned());
        }
    }
    times.sort_unstable_by(|a, b| b.cmp(a));
    let oldest = rotation.days_max.map(|days| {
        let age = Duration::from_secs(u64::from(days) * 86_400);
        time_text(now.saturating_sub(age))
    });
    for (newer, time) in times.iter().enumerate() {
        let many = rotation.files_max.is_some_and(|most| newer >= most);
        if many || oldest.as_ref().is_some_and(|oldest| time < oldest) {
            std::fs::remove_file(dir.join(format!("{head}{time}{tail}")))?;
        }
    }
    Ok(())
}

/// Returns `true` if `text` has the format of `time_text`. This keeps `remove_old` from deleting
/// unrelated files with similar names.
fn is_time(text: &str) -> bool {
    let pattern = "0000-00-00T00-00-00.000";
    text.len() == pattern.len()
        && text.chars().zip(pattern.chars()).all(|(c, wanted)| match wanted {
            '0' => c.is_ascii_digit(),
            wanted => c == wanted,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(dir: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(dir).expect("it is there");
        let mut names: Vec<String> = entries
            .map(|entry| entry.expect("readable").file_name().to_string_lossy().into_owned())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn a_full_file_is_renamed_and_only_the_newest_ones_stay() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("a.log");
        std::fs::write(dir.path().join("a-b.log"), "").expect("written");
        let rotation = LogRotation { bytes_max: 10, files_max: Some(2), days_max: None };
        let path = path.to_str().expect("text");
        let mut file = LogFile::open(path, Some(rotation.clone())).expect("opened");
        let at = Duration::from_secs;
        for second in 0..8 {
            file.write(b"12345\n", at(second)).expect("written");
        }
        let old = ["a-1970-01-01T00-00-06.000.log", "a-1970-01-01T00-00-07.000.log"];
        assert_eq!(names(dir.path()), [old[0], old[1], "a-b.log", "a.log"]);

        // After a restart, the file continues.
        drop(file);
        let mut file = LogFile::open(path, Some(rotation)).expect("opened");
        file.write(b"678\n", at(8)).expect("written");
        assert_eq!(std::fs::read(path).expect("read"), b"12345\n678\n");
        let rotation = LogRotation { bytes_max: 10, files_max: None, days_max: Some(1) };
        let mut file = LogFile::open(path, Some(rotation)).expect("opened");
        file.write(b"12345\n", at(86_407)).expect("written");
        assert_eq!(
            names(dir.path()),
            ["a-1970-01-01T00-00-07.000.log", "a-1970-01-02T00-00-07.000.log", "a-b.log", "a.log"]
        );
    }
}
