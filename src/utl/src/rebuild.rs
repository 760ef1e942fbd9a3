//! `rebuild`: lets a member replace its store with a copy of another member's state.

use std::path::PathBuf;

use clap::{Arg, ArgMatches, Command, value_parser};
use mainstay_datadir::DataDirPaths;
use mainstay_datadir::owner::KeepOwner;
use mainstay_datadir::rebuild::request;
use mainstay_runtime::Disk;
use mainstay_shell::failure::{Failure, Outcome};

use super::failed;

pub(super) fn definition() -> Command {
    let paths =
        Arg::new("paths").num_args(0..).value_parser(value_parser!(PathBuf)).value_name("DATA_DIR");
    Command::new("rebuild")
        .about("Lets a member copy the state of another member at its next start")
        .long_about(
            "Lets a member copy the state of another member at its next start.\n\n\
             A member with a damaged or wrong store usually does this by itself. Use the command \
             if its repair waits for your decision, or with --auto-repair=false. The member keeps \
             its id, its log and its vote. The command works while the member runs, too; restart \
             the member afterwards. The member then clears its alarm.",
        )
        .arg(paths)
}

pub(super) fn run(disk: &dyn Disk, matches: &ArgMatches) -> Outcome<Vec<u8>> {
    let paths: Vec<&PathBuf> = matches.get_many("paths").unwrap_or_default().collect();
    let [data_dir] = paths.as_slice() else {
        return Err(Failure::bad_args("rebuild command needs 1 argument: a data directory"));
    };
    let paths = DataDirPaths::new(data_dir, None);
    let _owner = KeepOwner::of(&paths);
    request(disk, &paths).map_err(failed)?;
    let text = format!(
        "The member in {} copies the state of another member at its next start. Restart it now.\n",
        data_dir.display()
    );
    Ok(text.into_bytes())
}
