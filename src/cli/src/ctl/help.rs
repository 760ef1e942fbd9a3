//! The overview of the commands, their examples, and suggestions for mistyped ones.

use clap::Command;

/// The headings of the overview, each with its commands.
const GROUPS: [(&str, &str); 8] = [
    ("Keys", "get put del txn watch lease lock elect"),
    ("History", "history diff undelete rewind unprotect-volumes du"),
    ("Health", "doctor recover top endpoint alarm check"),
    ("Cluster", "setup member move-leader upgrade downgrade compaction defrag reconcile"),
    ("Backup", "snapshot archive make-mirror"),
    ("Access", "auth user role certificate"),
    ("Migration", "switch"),
    ("Other", "help options completion version"),
];

/// The examples, without the program's name. The overview shows the first six.
const EXAMPLES: [&str; 26] = [
    "put /app/greeting hello",
    "get --prefix /app/",
    "doctor",
    "history deploy/web -n shop --decode",
    "snapshot save backup.db",
    "setup --dir cluster m1=192.0.2.1 m2=192.0.2.2 m3=192.0.2.3",
    "setup --dir cluster m4=192.0.2.4",
    "setup --dir cluster --client shop --prefix /shop/",
    "setup --dir cluster --renew",
    "get deploy/web -n shop --decode",
    "del --prefix /app/",
    "watch --prefix /app/",
    "lease grant 60",
    "lock nightly ./job",
    "diff -n shop --from 1752 --decode",
    "undelete deploy/web -n shop --dry-run",
    "rewind /app/ --backup backup.db --dry-run",
    "rewind -n shop --backup /var/lib/mainstay.backups --at 2026-01-31T03:00:00Z",
    "du --by namespace",
    "endpoint status --cluster -w table",
    "member list -w table",
    "member add m4 --learner --peer-urls https://192.0.2.4:2380",
    "archive status --from s3://BUCKET/PATH",
    "archive restore --from s3://BUCKET/PATH --config-file mainstay.yaml",
    "user add shop --no-password",
    "role grant-permission shop --prefix readwrite /shop/",
];

/// Groups the commands of the program, and adds the examples.
pub(super) fn decorate(root: Command) -> Command {
    let mut overview = String::new();
    for (heading, names) in GROUPS {
        overview += &format!("\n\n{heading} commands:");
        for command in names.split(' ').filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().unwrap_or_default();
            overview += &format!("\n  {:19}{about}", command.get_name());
        }
    }
    let program = root.get_name().to_owned();
    let root = root
        .help_template(format!("{{about}}\n\n{{usage-heading}} {{usage}}{overview}{{after-help}}"));
    with_examples(root, &program, "")
}

/// Adds the matching `EXAMPLES` to the help of `command` and of all its subcommands. `path` has the
/// words that invoke `command`, such as "member add ", and is empty for the root.
fn with_examples(mut command: Command, program: &str, path: &str) -> Command {
    let chosen = EXAMPLES.iter().filter(|example| example.starts_with(path)).take(6);
    let lines: String = chosen.map(|example| format!("  {program} {example}\n")).collect();
    if !lines.is_empty() {
        let rest = command.get_after_help().unwrap_or_default().to_string();
        command = command.after_help(format!("Examples:\n{lines}\n{rest}"));
    }
    command.mut_subcommands(|below| {
        let path = format!("{path}{} ", below.get_name());
        with_examples(below, program, &path)
    })
}

/// Returns a "Did you mean" line with the subcommand closest to the mistyped `word`, or an empty
/// string if none is close enough.
pub(super) fn suggestion(parent: &Command, word: &str) -> String {
    let distance =
        |name: &str| if word.starts_with(name) { 1 } else { strsim::osa_distance(word, name) };
    let closest = parent.get_subcommands().map(Command::get_name).min_by_key(|it| distance(it));
    let closest = closest.filter(|name| distance(name) <= (word.len() / 2).min(2));
    closest.map(|name| format!("Did you mean \"{name}\"?\n")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ctl::parse::{parse, root};

    #[test]
    fn each_command_is_in_one_group_and_each_example_parses() {
        let root = root();
        let mut grouped = Vec::from_iter(GROUPS.iter().flat_map(|it| it.1.split(' ')));
        grouped.sort_unstable();
        assert_eq!(grouped, Vec::from_iter(root.get_subcommands().map(Command::get_name)));
        for example in EXAMPLES {
            let words = ["ctl"].into_iter().chain(example.split(' ')).map(Into::into);
            assert!(parse(&Vec::from_iter(words)).is_ok(), "{example}");
        }
        assert_eq!(suggestion(&root, "gte"), "Did you mean \"get\"?\n");
        assert_eq!(suggestion(&root, "nonsense"), "");
    }
}
