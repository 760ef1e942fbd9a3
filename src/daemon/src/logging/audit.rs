//! Opens the output of the audit log.

use std::io::{self, Write as _};

use mainstay_config::AuditSettings;
use mainstay_member::common::audit::Output;

use super::file::LogFile;

pub(crate) fn open(settings: &AuditSettings) -> io::Result<Output> {
    let mut stream = match settings.output.as_str() {
        "stdout" | "-" | "/dev/stdout" => super::descriptor(io::stdout())?,
        "stderr" | "/dev/stderr" => super::stderr()?,
        path => {
            let mut file = LogFile::open_with(path, Some(settings.rotation.clone()), 0o600)?;
            let syncs = settings.is_strict;
            return Ok(Box::new(move |lines| file.write_whole(lines, super::wall(), syncs)));
        }
    };
    Ok(Box::new(move |lines| stream.write_all(lines)))
}
