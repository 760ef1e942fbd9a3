//! The commands that an operator runs if a member refuses to start because data is lost.

use std::path::{Path, PathBuf};

use mainstay_config::{Config, texts};
use mainstay_datadir::salvage::Loss;
use mainstay_repair_state::RecoverCommand;
use mainstay_types::text::quoted;

use super::StartError;

/// How to replace a member that must not vote again.
const REPLACE: &str = "replace this member: run `mainstayctl member replace ID`, and start it \
                       with empty directories and the settings that this command prints";

/// Adds the remedy to an error that reports lost data.
pub fn add(error: StartError, config: &Config, has_store: bool) -> StartError {
    match error.loss() {
        Some(loss) => {
            StartError::DataLost { error: Box::new(error), remedy: remedy(loss, config, has_store) }
        }
        None => error,
    }
}

/// Returns the operator's instructions for recovering from `loss`. They cover both cases: the other
/// members have a quorum, or they do not.
pub(crate) fn remedy(loss: Loss, config: &Config, has_store: bool) -> String {
    // Drop any trailing slash, so that appending ".new" gives a sibling directory.
    let data_dir: PathBuf = config.data_dir.components().collect();
    let old = path(&data_dir);
    let new = quoted(&format!("{}.new", data_dir.display()));
    let with_quorum = match loss {
        Loss::Promises => REPLACE.to_owned(),
        Loss::CurrentStore | Loss::Store => {
            format!("run `mainstayutl rebuild {old}` and start this member again")
        }
    };
    let (action, source) = match &config.wal_dir {
        _ if loss == Loss::Store || !has_store => ("restore a backup", "BACKUP".to_owned()),
        None => ("salvage the data", old),
        Some(wal) => ("salvage the data", format!("{old} --source-wal-dir {}", path(wal))),
    };
    let urls = texts(&config.initial_advertise_peer_urls);
    let cluster: Vec<String> = urls.iter().map(|url| format!("{}={url}", config.name)).collect();
    format!(
        "If the other members have a quorum, {with_quorum}. Otherwise, {action} into a new \
         cluster: run `mainstayutl snapshot restore {source} --data-dir {new} --name {} \
         --initial-cluster {} --initial-advertise-peer-urls {} --bump-revision 1000000000 \
         --mark-compacted`, and start with that --data-dir{}",
        quoted(&config.name),
        quoted(&cluster.join(",")),
        quoted(&urls.join(",")),
        if config.wal_dir.is_some() { " and without --wal-dir" } else { "" },
    )
}

/// Returns how an operator runs `mainstayctl recover` for this member. With the chart, that is in
/// the member's own pod, because no other kind of pod has a peer certificate. The image has no
/// shell, so `kubectl` has to start the program itself.
pub fn recover_command(config: &Config) -> RecoverCommand {
    let program = match &config.chart_pod {
        Some(pod) => {
            format!(
                "kubectl -n {} exec -it {} -- mainstayctl",
                quoted(&pod.namespace),
                quoted(&pod.name)
            )
        }
        None => "mainstayctl".to_owned(),
    };
    RecoverCommand { program, flags: recover_flags(config) }
}

/// Returns the flags with which `mainstayctl recover` can call the peer ports, each after a space.
fn recover_flags(config: &Config) -> String {
    let tls = &config.peer_tls;
    let dial = tls.dial_cert_and_key_files.as_ref();
    let files = [
        ("peer-trusted-ca-file", tls.trusted_ca_file.as_ref()),
        ("peer-cert-file", dial.map(|it| &it.0).or(tls.cert_file.as_ref())),
        ("peer-key-file", dial.map(|it| &it.1).or(tls.key_file.as_ref())),
    ];
    let absolute = |file: &PathBuf| std::path::absolute(file).unwrap_or_else(|_| file.clone());
    files
        .into_iter()
        .filter_map(|(flag, it)| Some(format!(" --{flag}={}", path(&absolute(it?)))))
        .collect()
}

fn path(path: &Path) -> String {
    quoted(&path.display().to_string())
}
