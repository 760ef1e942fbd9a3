//! Opens the outputs of the audit log.

use std::io::{self, Write};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use mainstay_audit::{Output, Outputs};
use mainstay_config::AuditSettings;

use super::file::LogFile;

/// The size at which a file of denials is rotated, unless the log's own limit is lower.
const DENIALS_BYTES_MAX: u64 = 10 << 20;

pub(crate) fn open(settings: &AuditSettings) -> io::Result<Outputs> {
    let path = match settings.output.as_str() {
        "stdout" | "-" | "/dev/stdout" => return Ok(to_stream(super::descriptor(io::stdout())?)),
        "stderr" | "/dev/stderr" => return Ok(to_stream(super::stderr()?)),
        path => path,
    };
    let mut file = LogFile::open_with(path, Some(settings.rotation.clone()), 0o600)?;
    let syncs = settings.is_strict;
    let main = Box::new(move |lines: &[u8]| file.write_whole(lines, super::wall(), syncs));
    if Path::new(path).is_file() {
        Ok(Outputs { main, denials: denials_beside(settings) })
    } else {
        Ok(shared(main))
    }
}

/// Returns an output that creates its file with the first denial.
fn denials_beside(settings: &AuditSettings) -> Output {
    let path = format!("{}.denied", settings.output);
    let mut rotation = settings.rotation.clone();
    rotation.bytes_max = rotation.bytes_max.min(DENIALS_BYTES_MAX);
    Box::new(move |lines| {
        let mut file = LogFile::open_with(&path, Some(rotation.clone()), 0o600)?;
        file.write_whole(lines, super::wall(), /* syncs */ false)
    })
}

fn to_stream(mut stream: impl Write + Send + 'static) -> Outputs {
    shared(Box::new(move |lines| stream.write_all(lines)))
}

/// Sends both kinds of lines to one `output`, without mixing their bytes.
fn shared(output: Output) -> Outputs {
    let output = Arc::new(Mutex::new(output));
    let write = move |lines: &[u8]| output.lock().unwrap_or_else(PoisonError::into_inner)(lines);
    Outputs { main: Box::new(write.clone()), denials: Box::new(write) }
}
