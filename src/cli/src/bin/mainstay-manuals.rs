//! Writes manual pages and shell completions into a directory, for `scripts/package`.

use std::process::ExitCode;

fn main() -> ExitCode {
    let Some(dir) = std::env::args_os().nth(1) else {
        eprintln!("use: mainstay-manuals DIR");
        return ExitCode::from(2);
    };
    if let Err(error) = mainstay_cli::manuals::write(dir.as_ref()) {
        eprintln!("Error: {}: {error}", dir.display());
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
