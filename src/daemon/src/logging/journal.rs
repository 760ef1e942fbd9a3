//! Writes lines to the journal of systemd. A line is one datagram:
//! <https://systemd.io/JOURNAL_NATIVE_PROTOCOL>.

use std::io;
use std::os::unix::net::UnixDatagram;

use mainstay_config::LogLevel;

const SOCKET: &str = "/run/systemd/journal/socket";

pub(super) struct Journal {
    socket: UnixDatagram,
}

impl Journal {
    pub(super) fn open() -> io::Result<Self> {
        Self::at(SOCKET)
    }

    fn at(path: &str) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.connect(path)?;
        Ok(Self { socket })
    }

    /// Writes a line. `caller` is the source location of the log statement.
    ///
    /// # Errors
    /// If the journal does not accept the line. The caller has to write it elsewhere.
    pub(super) fn write(&self, level: LogLevel, caller: &str, text: &str) -> io::Result<()> {
        let mut entry = Vec::with_capacity(text.len() + 128);
        put(&mut entry, "PRIORITY", priority(level));
        put(&mut entry, "SYSLOG_IDENTIFIER", &program());
        put(&mut entry, "PACKAGE", caller.split('/').next().unwrap_or_default());
        put(&mut entry, "MESSAGE", text);
        self.socket.send(&entry).map(drop)
    }
}

fn program() -> String {
    let path = std::env::args_os().next().unwrap_or_default();
    let name = std::path::Path::new(&path).file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

/// Adds a field. A value with a newline is preceded by its length.
fn put(entry: &mut Vec<u8>, name: &str, value: &str) {
    entry.extend_from_slice(name.as_bytes());
    if value.contains('\n') {
        entry.push(b'\n');
        entry.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        entry.push(b'=');
    }
    entry.extend_from_slice(value.as_bytes());
    entry.push(b'\n');
}

/// Returns the priority of syslog.
fn priority(level: LogLevel) -> &'static str {
    match level {
        LogLevel::Debug => "7",
        LogLevel::Info => "6",
        LogLevel::Warn => "4",
        LogLevel::Error => "3",
        LogLevel::Dpanic | LogLevel::Panic | LogLevel::Fatal => "2",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_one_datagram_with_its_priority() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("socket");
        let socket = UnixDatagram::bind(&path).expect("bound");
        let journal = Journal::at(path.to_str().expect("text")).expect("connected");
        journal.write(LogLevel::Warn, "server/a.rs:1", "careful\nnow").expect("sent");
        let mut buf = [0; 512];
        let len = socket.recv(&mut buf).expect("received");
        let text = String::from_utf8_lossy(&buf[..len]).into_owned();
        assert!(text.starts_with("PRIORITY=4\nSYSLOG_IDENTIFIER="), "{text}");
        let end = "\nPACKAGE=server\nMESSAGE\n\u{b}\0\0\0\0\0\0\0careful\nnow\n";
        assert!(text.ends_with(end), "{text:?}");
    }
}
