//! Makes the data directory of a new cluster's member from a backup, for `snapshot restore` and
//! `archive restore`.

mod bump;
mod revocations;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use mainstay_command::Certificate;
use mainstay_config::{self as config, Config, LogFormat, LogLevel, LogLine, Url, spaced, texts};
use mainstay_datadir::owner::KeepOwner;
use mainstay_datadir::{self as datadir, BootError, DataDirPaths, NewMember, OLD_MEMBER, exchange};
use mainstay_etcdfile::rows::MetaBucket;
use mainstay_etcdfile::{Image, status};
use mainstay_runtime::{Disk, Lock, OpenMode, Runtime, timestamp};
use mainstay_shell::cli::{Args, integer, switch, text};
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::text::quote;
use mainstay_storage::{BulkLoader, StorageOptions};
use mainstay_store::cluster::identity::bootstrap_member_id;
use mainstay_store::machine::backup::{RestoreError, Restored, restore_into};
use mainstay_store::machine::bootstrap_entries;
use mainstay_types::FormatLevel;
use mainstay_types::text::printable;
use mainstay_wal::{WalOptions, is_without_data};

use self::bump::Seen;
use super::unfinished::{Removals, Unfinished};

/// Adds the flags that describe the new member.
pub fn with_flags(command: Command) -> Command {
    command
        .arg(text(
            "config-file",
            "the member's configuration; implies a new token and a bumped revision",
        ))
        .arg(switch(
            "replace",
            "move the data of a stopped member aside, to DATA_DIR/member.old.TIME",
        ))
        .arg(text("data-dir", "where to make it (default: the name and `.etcd`)"))
        .arg(text("wal-dir", "where the member's log is to be, if elsewhere"))
        .arg(text("name", "the member's name").default_value("default"))
        .arg(
            text("initial-cluster", "all members of the new cluster")
                .default_value("default=http://localhost:2380"),
        )
        .arg(
            text("initial-cluster-token", "sets the new cluster apart from others")
                .default_value("etcd-cluster"),
        )
        .arg(
            text("initial-advertise-peer-urls", "where the other members find this one")
                .default_value("http://localhost:2380"),
        )
        .arg(integer("bump-revision", "how far to move the revision on").default_value("0"))
        .arg(switch("mark-compacted", "compact everything up to there, so that watchers read anew"))
        .arg(level_flag())
        .arg(text("fork-note", "for the server, to recognise the result").hide(true))
}

/// Returns the flag that limits the format level of a new store.
pub(crate) fn level_flag() -> clap::Arg {
    integer(
        "format-level-max",
        "the highest format level of the store, for a server of an older release; 0 means the \
         newest",
    )
    .default_value("0")
}

/// Checks that [`level_flag`] permits the format level of a new store.
fn check_level(matches: &ArgMatches) -> Outcome {
    let oldest = FormatLevel::OLDEST;
    let limit = u32::try_from(matches.number("format-level-max"));
    if limit.is_ok_and(|limit| FormatLevel::newest_up_to(limit) >= oldest) {
        return Ok(());
    }
    Err(Failure::bad_args(format!("--format-level-max must be 0, or at least {oldest}")))
}

#[derive(Debug, thiserror::Error)]
enum MakeError {
    #[error(transparent)]
    Boot(#[from] BootError),
    #[error(transparent)]
    Restore(#[from] RestoreError),
}

/// Flag values, by flag name, that override the command line. `--all-members` uses them to give
/// each member its own name, directory and URLs.
pub(crate) type Overrides = BTreeMap<&'static str, String>;

/// A planned restore. Its flags are validated, and its target directories were found usable.
pub struct Restore {
    config: Config,
    /// `--bump-revision`, or `None` if the restore chooses.
    requested_bump: Option<u64>,
    /// Identifies the restored data; see [`Restore::tied_to`].
    digest: Option<String>,
    /// What the source knows of revisions after the restored one.
    seen: Option<Seen>,
    /// Whether `--replace` was given, so that existing data is moved aside.
    replaces: bool,
    /// Whether the settings come from the configuration file of a server.
    is_configured: bool,
    fork_note: String,
}

impl Restore {
    /// Validates the flags of [`with_flags`] and the target directories, without writing anything.
    pub fn plan(runtime: &Runtime, matches: &ArgMatches, overrides: &Overrides) -> Outcome<Self> {
        let is_configured = matches.contains_id("config-file");
        let chooses_bump = is_configured && !is_given(matches, "bump-revision");
        let flag_bump = u64::try_from(matches.number("bump-revision"))
            .map_err(|_| Failure::bad_args("--bump-revision must not be negative"))?;
        let requested_bump = if chooses_bump { None } else { Some(flag_bump) };
        // A revision bump and `--mark-compacted` must go together. With `--config-file`, the latter
        // flag may be omitted.
        let bumps = requested_bump != Some(0);
        let is_compaction_implied = is_configured && !is_given(matches, "mark-compacted");
        if bumps != matches.flag("mark-compacted") && !is_compaction_implied {
            return Err(Failure::bad_args("--mark-compacted required if --revision-bump > 0"));
        }

        let config = member_config(matches, overrides)?;
        check_level(matches)?;
        // The token is not final yet, but mistakes in the list of members should show now.
        new_member(&config)?;
        let disk = &*runtime.disk();
        let wal_dir = config.wal_dir.as_deref();
        let replaces = matches.flag("replace");
        let paths = DataDirPaths::new(&config.data_dir, wal_dir);
        if let Err(error) = datadir::check_format(disk, &paths) {
            // Without `--replace`, an upgrade of the old data would not remove the obstacle.
            let failure = not_empty(&config.data_dir).with_context("", &format!(": {error}"));
            return Err(if replaces { failed(error) } else { failure });
        }
        check_room(disk, &paths, &config.data_dir, wal_dir, replaces).map_err(|failure| {
            if is_configured && !replaces {
                failure.with_context("", ". With --replace, the old data is moved aside")
            } else {
                failure
            }
        })?;
        Ok(Self {
            config,
            requested_bump,
            digest: None,
            seen: None,
            replaces,
            is_configured,
            fork_note: matches.string("fork-note").to_owned(),
        })
    }

    /// Makes `digest`, which identifies the restored data, and the bump part of the cluster token.
    /// That changes the cluster id, so neither an old member nor one restored from other data can
    /// join.
    pub fn tied_to(self, digest: String) -> Self {
        Self { digest: Some(digest), ..self }
    }

    /// Notes that the cluster went on to `revision` after the restored state, as `source` shows.
    /// Without a bump, the operator has asked for an earlier revision, and needs no warning.
    pub(crate) fn beyond(self, revision: u64, source: &str) -> Self {
        let seen = Seen { revision, source: source.to_owned() };
        Self { seen: (self.requested_bump != Some(0)).then_some(seen), ..self }
    }

    /// Returns how far to move the revision of `image`, given the old data in the data directory.
    /// With `--replace`, the caller must have locked the old member.
    fn choose_bump(&mut self, runtime: &Runtime, image: &Image) -> Outcome<u64> {
        let data_dir = &self.config.data_dir;
        let names = runtime.disk().list(data_dir).unwrap_or_default();
        let is_old =
            |name: &&String| name.starts_with(OLD_MEMBER) || (self.replaces && *name == "member");
        let old = names.iter().filter(is_old);
        let old = old.filter_map(|name| Seen::in_folder(runtime, &data_dir.join(name))).max();
        let Some(seen) = old.max(self.seen.take()) else {
            return Ok(self.requested_bump.unwrap_or(bump::DEFAULT));
        };
        let compact = MetaBucket::read(image).map_err(failed)?.compact().unwrap_or_default();
        let base = status(image).map_err(failed)?.revision.max(compact.0).max(1);
        seen.bump(runtime, base.unsigned_abs(), self.requested_bump, self.is_alone())
    }

    /// Tells whether the new cluster has only this member.
    pub fn is_alone(&self) -> bool {
        self.config.initial_cluster.len() == 1
    }

    /// Makes the data directory, and reports the steps on standard error. The directory stays
    /// locked as long as `unfinished` exists.
    pub fn run(
        mut self,
        runtime: &Runtime,
        image: &Image,
        skips_hash: bool,
        unfinished: &Unfinished,
    ) -> Outcome {
        let data_dir = self.config.data_dir.clone();
        let wal_dir = self.config.wal_dir.clone();
        let paths = DataDirPaths::new(&data_dir, wal_dir.as_deref());
        let mut facts = serde_json::json!({
            "path": image.path(),
            "wal-dir": paths.log.display().to_string(),
            "data-dir": data_dir.display().to_string(),
        });
        log(runtime, LogLevel::Info, "restoring snapshot", &facts);

        if !skips_hash && !image.has_hash() {
            return Err(failed("snapshot missing hash but --skip-hash-check=false"));
        }
        // The hash is computed beside the restore, but nothing is moved aside for a bad file.
        let checks_hash = !skips_hash && !self.replaces;
        if !skips_hash && self.replaces {
            image.check_hash().map_err(failed)?;
        }

        let _owner =
            if self.is_configured { KeepOwner::or_parent(&paths) } else { KeepOwner::of(&paths) };
        let old_lock = if self.replaces { lock_old(&*runtime.disk(), &paths)? } else { None };
        let bump_revision = self.choose_bump(runtime, image)?;
        let lost = revocations::lost(runtime, &paths, old_lock.is_some(), image)?;
        let Self { mut config, digest, fork_note, .. } = self;
        if let Some(digest) = digest {
            config.initial_cluster_token += &format!("-{digest}-{bump_revision}");
        }
        let member = new_member(&config)?;

        // The old member stays locked until it has been moved.
        if let Some(_lock) = old_lock {
            move_aside(runtime, &paths, &mut unfinished.hold())?;
        }
        occupy(runtime, &paths, &data_dir, wal_dir.as_deref(), &mut unfinished.hold())?;
        note_fork(runtime, &data_dir, &fork_note, &mut unfinished.hold()).map_err(failed)?;
        let content = Content { image, bump_revision, checks_hash, lost_revocations: &lost };
        let Made { revision, alarms } =
            make(runtime, &paths, &member, &content, unfinished).map_err(failed)?;

        if bump_revision > 0 {
            log_bump(runtime, bump_revision, revision);
        }
        log_members(runtime, &config, &member);
        facts["cluster-id"] = format!("{:x}", member.cluster_id.0).into();
        facts["local-member-id"] = format!("{:x}", member.id.0).into();
        facts["revision"] = revision.into();
        log(runtime, LogLevel::Info, "restored snapshot", &facts);
        if alarms > 0 {
            let text = "the backup has alarms, which stay on until they are disarmed";
            log(runtime, LogLevel::Warn, text, &serde_json::json!({ "alarms": alarms }));
        }
        revocations::report(&lost);
        Ok(())
    }
}

/// Logs that a bump by `amount` has led to `revision`.
fn log_bump(runtime: &Runtime, amount: u64, revision: i64) {
    let fields = serde_json::json!({
        "latest-revision": i128::from(revision) - i128::from(amount),
        "bump-amount": amount,
        "new-latest-revision": revision,
    });
    log(runtime, LogLevel::Info, "bumping latest revision", &fields);
    let fields = serde_json::json!({ "revision": revision });
    log(runtime, LogLevel::Info, "marking revision compacted", &fields);
}

fn log_members(runtime: &Runtime, config: &Config, own: &NewMember) {
    for (_, urls) in &config.initial_cluster {
        let id = bootstrap_member_id(&texts(urls), &config.initial_cluster_token);
        let fields = serde_json::json!({
            "cluster-id": format!("{:x}", own.cluster_id.0),
            "local-member-id": format!("{:x}", own.id.0),
            "added-peer-id": format!("{:x}", id.0),
            "added-peer-peer-urls": texts(urls),
            "added-peer-is-learner": false,
        });
        log(runtime, LogLevel::Info, "added member", &fields);
    }
}

pub(crate) fn is_given(matches: &ArgMatches, flag: &str) -> bool {
    matches.value_source(flag) == Some(ValueSource::CommandLine)
}

/// Parses `flags` with the server's own parser, ignoring the environment.
pub fn parse(flags: impl IntoIterator<Item = String>) -> Outcome<Config> {
    let args = Vec::from_iter(["mainstay".to_owned()].into_iter().chain(flags));
    let parsed = config::parse(&args, &BTreeMap::new()).map_err(|exit| {
        let logged = exit.log.last().map(|line| line.render(LogFormat::Text, ""));
        let text = exit.stderr.lines().next().map(str::to_owned).or(logged);
        Failure::bad_args(text.unwrap_or_default().trim())
    })?;
    Ok(parsed.config)
}

/// Returns the settings of the new member. In order of precedence, they come from `overrides`,
/// explicit flags, the configuration file, and the flags' defaults.
fn member_config(matches: &ArgMatches, overrides: &Overrides) -> Outcome<Config> {
    let file = match matches.get_one::<String>("config-file") {
        Some(path) if path.is_empty() => return Err(Failure::bad_args("--config-file is empty")),
        path => path.map(|path| parse([format!("--config-file={path}")])).transpose()?,
    };
    type ReadSetting = fn(&Config) -> String;
    let settings: [(&str, ReadSetting); 6] = [
        ("name", |it| it.name.clone()),
        ("data-dir", |it| it.data_dir.display().to_string()),
        ("wal-dir", |it| it.wal_dir.clone().unwrap_or_default().display().to_string()),
        ("initial-cluster", Config::cluster_text),
        ("initial-cluster-token", |it| it.initial_cluster_token.clone()),
        ("initial-advertise-peer-urls", |it| texts(&it.initial_advertise_peer_urls).join(",")),
    ];
    let mut flags = Vec::new();
    for (flag, read) in settings {
        let value = match (overrides.get(flag), &file) {
            (Some(value), _) => value.clone(),
            (None, Some(file)) if !is_given(matches, flag) => read(file),
            (None, _) => matches.string(flag).to_owned(),
        };
        if !value.is_empty() {
            flags.push(format!("--{flag}={value}"));
        }
    }

    let mut config = parse(flags)?;
    if config.initial_cluster_follows {
        // `--initial-cluster` has its default value, which the server's parser replaces with the
        // member's own name and URLs. etcdutl does not, so undo that.
        let url = Url::parse("http://localhost:2380").expect("a valid URL");
        config.initial_cluster = vec![("default".to_owned(), vec![url])];
    }
    config.check_bootstrap(&BTreeMap::new()).map_err(failed)?;
    Ok(config)
}

/// Computes the member id, the cluster id and the bootstrap log entries, as a server with the same
/// settings would.
fn new_member(config: &Config) -> Outcome<NewMember> {
    let named: Vec<(String, Vec<String>)> =
        config.initial_cluster.iter().map(|(name, urls)| (name.clone(), texts(urls))).collect();
    let own = config.initial_self().expect("the check found this member among the initial members");
    let id = bootstrap_member_id(&texts(own), &config.initial_cluster_token);
    let (cluster_id, _, entries) =
        bootstrap_entries(&named, &config.initial_cluster_token).map_err(failed)?;
    Ok(NewMember { id, cluster_id, entries })
}

/// Checks that the restore would overwrite no data. `data_dir` and `wal_dir` may already exist,
/// because they can be mount points. With `replaces`, `data_dir` may also hold an old member's
/// data.
fn check_room(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    data_dir: &Path,
    wal_dir: Option<&Path>,
    replaces: bool,
) -> Outcome {
    if let Some(dir) = wal_dir.filter(|dir| !datadir::is_unused(disk, dir, is_without_data)) {
        return Err(failed(format!("wal-dir {} exists and is not empty", shown(dir))));
    }
    // The names that `data_dir` may contain. They include the folder that leads to `wal_dir`,
    // because the WAL's volume may be mounted inside `data_dir`.
    let expected = |name: &str| {
        ["member", datadir::FORK_NOTE].contains(&name)
            || name.starts_with(OLD_MEMBER)
            || wal_dir.is_some_and(|wal| wal.starts_with(data_dir.join(name)))
    };
    if !datadir::is_unused(disk, data_dir, expected)
        || !(replaces || datadir::is_restorable(disk, paths).map_err(failed)?)
    {
        return Err(not_empty(data_dir));
    }
    Ok(())
}

fn not_empty(data_dir: &Path) -> Failure {
    failed(format!("data-dir {} not empty or could not be read", shown(data_dir)))
}

fn shown(dir: &Path) -> String {
    quote(dir.display().to_string().as_bytes())
}

/// Locks the member that `--replace` replaces, if there is one.
fn lock_old(disk: &dyn Disk, paths: &DataDirPaths) -> Outcome<Option<Lock>> {
    if !disk.exists(&paths.member) {
        return Ok(None);
    } else if exchange::belongs_to_etcd(disk, paths).unwrap_or(false) {
        // etcd does not take the lock used below, so that lock cannot prove that etcd has stopped.
        return Err(failed("the data directory is one of etcd: stop etcd, and move it away"));
    }
    datadir::lock(disk, paths).map(Some).map_err(failed)
}

/// Renames `member` to `member.old.TIME`. The rename is undone if the restore does not finish.
fn move_aside(runtime: &Runtime, paths: &DataDirPaths, removals: &mut Removals) -> Outcome {
    let disk = runtime.disk();
    let member = paths.member.clone();
    let old = member.with_file_name(format!("{OLD_MEMBER}{}", timestamp(runtime.wall())));
    disk.rename(&member, &old).map_err(|error| failed(format!("{}: {error}", old.display())))?;
    let fields = serde_json::json!({ "path": old.display().to_string() });
    log(runtime, LogLevel::Info, "moved the old data aside", &fields);
    removals.add(move || disk.rename(&old, &member));
    Ok(())
}

/// Creates and locks the directories. If the restore does not finish, the new directories are
/// removed, and those that already existed are emptied.
fn occupy(
    runtime: &Runtime,
    paths: &DataDirPaths,
    data_dir: &Path,
    wal_dir: Option<&Path>,
    removals: &mut Removals,
) -> Outcome {
    let disk = runtime.disk();
    let above = [data_dir].into_iter().chain(wal_dir).flat_map(Path::ancestors);
    for dir in above.filter(|dir| !disk.exists(dir)).map(Path::to_path_buf).collect::<BTreeSet<_>>()
    {
        removals.add(move || std::fs::remove_dir(&dir));
    }
    let lock = datadir::take(&*disk, paths).map_err(failed)?;
    // Check again under the lock, because another restore may have just finished.
    check_room(&*disk, paths, data_dir, wal_dir, /* replaces */ false)?;
    let paths = paths.clone();
    removals.add(move || {
        // Capture the lock, so that the directory stays locked as long as this cleanup step exists.
        let _held = &lock;
        datadir::remove_unrestored(&*disk, &paths)
    });
    Ok(())
}

/// Writes `note`, or removes an old one if it is empty. This must precede the data, because the
/// server rejects a fork without its note.
fn note_fork(runtime: &Runtime, dir: &Path, note: &str, removals: &mut Removals) -> io::Result<()> {
    let disk = runtime.disk();
    let path = dir.join(datadir::FORK_NOTE);
    if let Ok(old) = std::fs::read(&path) {
        disk.remove_file(&path)?;
        let path = path.clone();
        removals.add(move || std::fs::write(&path, &old));
    }
    if note.is_empty() {
        return Ok(());
    }
    let file = disk.open(&path, OpenMode::Create)?;
    removals.add(move || std::fs::remove_file(&path));
    file.write_at(note.as_bytes(), 0)?;
    file.sync_data()?;
    disk.sync_dir(dir)
}

/// What goes into the new data directory.
struct Content<'a> {
    image: &'a Image,
    bump_revision: u64,
    checks_hash: bool,
    lost_revocations: &'a [Certificate],
}

#[derive(Default)]
struct Made {
    revision: i64,
    /// How many alarms are on.
    alarms: usize,
}

/// Makes the data directory: the store from `content`, and the log and identity of `member`.
fn make(
    runtime: &Runtime,
    paths: &DataDirPaths,
    member: &NewMember,
    content: &Content<'_>,
    unfinished: &Unfinished,
) -> Result<Made, MakeError> {
    let &Content { image, bump_revision, checks_hash, lost_revocations } = content;
    // Block the signal handler's cleanup while `datadir::restore` creates files.
    let mut cleanup_block = Some(unfinished.hold());
    let mut made = Made::default();
    let fill_store = |dir: &Path| -> Result<_, MakeError> {
        // NB: Create the store while the cleanup is blocked. This creates all missing directories
        // above `dir`, so it would undo a cleanup that had just run.
        let loader =
            BulkLoader::create(dir, StorageOptions::default()).map_err(RestoreError::from)?;
        datadir::lost_revocations::write(&*runtime.disk(), paths, lost_revocations)?;

        // Allow the cleanup during this long step. It writes only inside `dir`, so the files can
        // safely be removed while it runs.
        drop(cleanup_block.take());
        let restored = restore_and_check(image, loader, bump_revision, checks_hash);
        cleanup_block = Some(unfinished.hold());

        // `datadir::restore` takes only the store, so the rest leaves through `made`.
        let Restored { storage, revision, alarms } = restored?;
        made = Made { revision: revision.0, alarms };
        Ok(storage)
    };

    let random = || runtime.random_u64();
    let crash_point = |name| runtime.crash_point(name);
    let log = WalOptions::default();
    datadir::restore(&*runtime.disk(), paths, member, log, random, crash_point, fill_store)?;
    Ok(made)
}

/// Loads `image` into `loader`. With `checks_hash`, also checks the image's hash in
/// parallel. If both fail, returns the error about the hash.
fn restore_and_check(
    image: &Image,
    loader: BulkLoader,
    bump_revision: u64,
    checks_hash: bool,
) -> Result<Restored, RestoreError> {
    let mut hash_result = Ok(());
    let mut hash_job = || {
        if checks_hash {
            hash_result = image.check_hash();
        }
    };
    let mut restore_result = None;
    let mut loader = Some(loader);
    let mut restore_job = || {
        let loader = loader.take().expect("the job runs once");
        restore_result = Some(restore_into(image, loader, bump_revision));
    };

    let mut jobs: [&mut (dyn FnMut() + Send); 2] = [&mut hash_job, &mut restore_job];
    mainstay_runtime::parallel::for_each(&mut jobs, |job| job());

    hash_result?;
    restore_result.expect("it has run")
}

/// Prints a log line on standard error, with etcdutl's columns. `fields` is a JSON object.
#[track_caller]
pub fn log(runtime: &Runtime, level: LogLevel, message: &str, fields: &serde_json::Value) {
    let line = LogLine::new(level, message, Vec::new());
    eprintln!(
        "{}\t{}",
        line.render(LogFormat::Console, &timestamp(runtime.wall())),
        printable(&spaced(fields))
    );
}
