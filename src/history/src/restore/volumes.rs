//! Begins and checks the protection of volumes, and has the only command that ends it:
//! `unprotect-volumes`. `mainstay_kubernetes::volumes` says which volumes, and why.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;

use bytes::Bytes;
use clap::{ArgMatches, Command};
use mainstay_kubernetes::restore::{Action, Entry, deletion_commands};
use mainstay_kubernetes::volumes::{ANNOTATION, Reach, Storage, policy, unprotect_with_kubectl};
use mainstay_kubernetes::{DEFAULT_ROOT, ObjectKey};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_shell::cli::{Args, arguments, command, switch};
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::words::lossy;
use mainstay_shell::{Shell, print, prompt};
use mainstay_types::text::{printable, quoted};

use super::super::source::namespaces_of;
use super::super::{namespace, shown};
use super::writer::{STEP_PAUSE, Writer, Written};
use super::{Draft, Job, Target, counted, pasted};

/// How many times the volumes are read and written, if others write them or their claims meanwhile.
const ATTEMPTS: usize = 10;

/// The state of the storage when the protection began.
pub(super) struct Guard<'r> {
    reach: &'r Reach,
    before: Storage,
    /// The keys of the volumes that this run has protected.
    protected: BTreeSet<Bytes>,
}

/// Protects the volumes within `reach`, as they are now, which may be long after the plan was made.
pub(super) async fn protect<'r>(
    job: &Job<'_>,
    draft: &mut Draft,
    reach: &'r Reach,
) -> Outcome<Guard<'r>> {
    let mut protected = BTreeSet::new();
    for _ in 0..ATTEMPTS {
        let before = Storage::read(&job.target, &draft.roots).await?;
        let writes = before.protect(reach, &draft.entries).writes;
        let written = write_all(&job.target, &writes).await?;
        let by_key = BTreeMap::from_iter(written.iter().map(|it| (&it.entry.kv.key, it)));
        protected.extend(by_key.keys().copied().cloned());
        // The plan may write such a volume too, and its guard must not stumble over our write.
        for planned in &mut draft.entries {
            if let Some(&&Written { entry, revision }) = by_key.get(&planned.kv.key)
                && planned.now == entry.now
            {
                let version = entry.kv.version + 1;
                planned.now =
                    Some(KeyValue { mod_revision: revision, version, ..entry.kv.clone() });
            }
        }
        if written.len() == writes.len() {
            if !protected.is_empty() {
                eprintln!("Protected {}", counted(protected.len(), "volume"));
                job.shell.runtime.sleep(STEP_PAUSE).await;
            }
            return Ok(Guard { reach, before, protected });
        }
    }
    Err(failed("the volumes keep changing, so they cannot be protected. Repeat the command"))
}

async fn write_all<'e>(target: &Target<'_>, writes: &'e [Entry]) -> Outcome<Vec<Written<'e>>> {
    let mut writer = Writer::new(target.shell, &target.client, None);
    writer.write_quietly(&[writes.iter().collect()]).await?;
    Ok(writer.written)
}

impl Guard<'_> {
    /// Reports the claims that have disappeared and the volumes that have lost their protection,
    /// and adds their keys to `lost`. `earlier` has the writes of an unfinished run. Then says what
    /// is left to do.
    pub(super) async fn conclude(
        self,
        job: &Job<'_>,
        draft: &mut Draft,
        earlier: &[Entry],
        lost: &mut BTreeSet<Bytes>,
    ) -> Outcome {
        let earlier = Reach::of(earlier, &draft.roots);
        if self.reach.is_empty() && earlier.is_empty() {
            return Ok(());
        }
        let after = Storage::read(&job.target, &draft.roots).await?;
        let mut gone = after.lost_since(&self.before, self.reach);
        gone.extend(after.lost_claims(&earlier));
        // `--raw` may delete a claim on purpose.
        for entry in draft.entries.iter().filter(|it| it.is_write() && !it.is_put()) {
            gone.remove(&entry.kv.key);
        }
        for key in gone.iter().filter_map(|key| ObjectKey::parse(key)) {
            let claim = printable(&format!("{}/{}", key.namespace.unwrap_or_default(), key.name));
            eprintln!("The claim {claim} has been deleted meanwhile");
        }
        lost.append(&mut gone);
        print(after.ways_to_bind(lost).concat().as_bytes())?;

        for volume in after.protect(self.reach, &[]).writes {
            if self.protected.contains(&volume.kv.key) {
                eprintln!("Somebody has ended the protection of {}", shown(&volume.kv.key));
                lost.insert(volume.kv.key);
            }
        }

        // The advice must not delete a lost claim again that the user has just bound again.
        draft.entries.retain(|it| it.action != Action::Unwanted || !lost.contains(&it.kv.key));
        print(deletion_commands(&draft.entries, &after).as_bytes())?;

        // NB: This comes last, because any of those deletions can take a claim along.
        let has_protected = after.has_protected(self.reach) || after.has_protected(&earlier);
        if has_protected || job.matches.flag("volumes-retained") {
            let mut text =
                "The volumes stay protected. After any deletions, and once all is well, run:\n"
                    .to_owned();
            for root in &draft.roots {
                let prefix = if root == DEFAULT_ROOT { String::new() } else { quoted(root) };
                let command =
                    pasted(job.shell, job.matches, &format!("unprotect-volumes {prefix}"));
                text += &format!("  {}\n", command.trim_end());
            }
            print(text.as_bytes())?;
        }
        Ok(())
    }
}

pub fn definition() -> Command {
    let about = "Gives volumes the reclaim policies that they had before a rewind or an undelete";
    command("unprotect-volumes", about)
        .arg(arguments("the API server's --etcd-prefix (default: /registry)"))
        .arg(namespace().help("only the volumes of these namespaces"))
        .arg(switch("dry-run", "only list the volumes"))
        .arg(switch("yes", "do not ask, even at a terminal"))
}

pub async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let root = match &matches.arguments()[..] {
        [] => DEFAULT_ROOT.to_owned(),
        [root] if root.starts_with(b"/") => format!("{}/", lossy(root).trim_end_matches('/')),
        _ => return Err(Failure::bad_args("the only argument is a prefix such as /registry")),
    };
    let target = Target { shell, client: shell.client()?.patient() };
    if !target.has_keys(&root).await? {
        return Err(failed(format!("the cluster has no keys below {}", printable(&root))));
    }
    let roots = BTreeSet::from([root.clone()]);
    let mut storage = read_with_owners(&target, &roots).await?;
    let reach = reach_of(&storage, &root, &namespaces_of(matches)?)?;

    let mut policies = storage.unprotect(&reach);
    for volume in &policies.writes {
        let policy = printable(policy(volume).unwrap_or_default());
        print(format!("  {}  {policy}\n", volume.title()).as_bytes())?;
    }
    if !matches.flag("dry-run") {
        if !policies.writes.is_empty() && !matches.flag("yes") && std::io::stdin().is_terminal() {
            prompt::confirm("Give them these policies?")?;
        }
        let mut count = 0;
        for _ in 0..ATTEMPTS {
            let written = write_all(&target, &policies.writes).await?.len();
            count += written;
            if written == policies.writes.len() {
                policies.writes.clear();
                break;
            }
            storage = read_with_owners(&target, &roots).await?;
            policies = storage.unprotect(&reach);
        }
        print(format!("Ended the protection of {}.\n", counted(count, "volume")).as_bytes())?;
        if !policies.writes.is_empty() {
            return Err(failed("some volumes or their claims keep changing. Repeat the command"));
        }
    }
    verdict(&storage.ways_to_bind(&storage.lost_claims(&reach)), policies.opaque)
}

async fn read_with_owners(target: &Target<'_>, roots: &BTreeSet<String>) -> Outcome<Storage> {
    let mut storage = Storage::read(target, roots).await?;
    storage.find_orphans(target).await?;
    Ok(storage)
}

/// Fails for a namespace of which the cluster has no trace, because doing nothing would hide a
/// typo.
fn reach_of(storage: &Storage, root: &str, namespaces: &BTreeSet<String>) -> Outcome<Reach> {
    let mut reach = Reach::default();
    if namespaces.is_empty() {
        reach.add(root, None);
    }
    for namespace in namespaces {
        if !storage.knows_namespace(root, namespace) {
            return Err(failed(format!("there is no namespace {}", printable(namespace))));
        }
        reach.add(root, Some(namespace));
    }
    Ok(reach)
}

fn verdict(stranded: &[String], opaque: usize) -> Outcome {
    print(stranded.concat().as_bytes())?;
    if opaque > 0 {
        return Err(failed(format!(
            "the command cannot read {}, probably because of encryption. This line ends the \
             protection of all volumes whose claims are intact:\n  {}",
            counted(opaque, "volume"),
            unprotect_with_kubectl()
        )));
    } else if stranded.is_empty() {
        return Ok(());
    }
    Err(failed(format!(
        "{} without an intact claim must stay protected. Bind each one again, and repeat the \
         command. If you no longer need its data, give it the policy in its annotation \
         {ANNOTATION}",
        counted(stranded.len(), "volume")
    )))
}
