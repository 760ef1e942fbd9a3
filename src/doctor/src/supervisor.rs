//! The shell commands that control a member. They depend on what runs it: systemd, a static pod or
//! the chart.
//!
//! The keys tell which supervisor a cluster has, because kubeadm names each member after its node,
//! and the store itself holds those nodes and their pods. If no member can be read, the advice has
//! the commands for both systemd and a static pod.

use std::time::Duration;

use clap::{Arg, ArgMatches};
use mainstay_client::Client;
use mainstay_proto::etcdserverpb::RangeRequest;
use mainstay_shell::NAME;
use mainstay_shell::cli::text;
use mainstay_types::text::quoted;

/// The manifest of kubeadm's static pod.
const MANIFEST: &str = "/etc/kubernetes/manifests/etcd.yaml";

/// Where the manifest is moved ("parked") to stop the pod.
const PARKED: &str = "/etc/kubernetes/etcd.yaml";

/// The log files of the static pod.
const LOGS: &str = "/var/log/pods/kube-system_etcd-*/etcd/*.log";

/// The arguments with which kubectl finds a pod of the chart.
const POD: &str = "-n ${NAMESPACE:?} pod/${POD:?}";

/// The timeout of each read that looks for Kubernetes keys to detect the supervisor.
const LIMIT: Duration = Duration::from_secs(2);

/// What starts and stops the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Supervisor {
    Systemd,
    StaticPod,
    /// The Helm chart. Its commands expect the operator to set the shell variables `NAMESPACE` and
    /// `POD` (the member's name).
    Helm,
}

/// What an operator does to a member.
#[derive(Clone, Copy, Debug)]
pub(super) enum Action<'a> {
    ReadLog,
    /// Find the lines of the log that have this word.
    SearchLog(&'a str),
    ShowStatus,
    /// Start the member if it is down. This does nothing to a running member.
    Start,
    Stop,
    Restart,
    /// Show the member's log, to find out why it is down, and then restart it.
    Revive,
    /// Copy the data directory aside, and let the member fetch a peer's store. The field is the
    /// directory's path, already quoted for a shell.
    Rebuild(&'a str),
    /// Set each `(flag, value)` in the member's configuration, and restart the member.
    Set(&'a [(&'a str, f64)]),
    /// Raise the limit of open files to this number, and restart.
    AllowFiles(f64),
    PrioritiseDisk,
}

impl Action<'_> {
    /// Tells whether the action stops a member that runs.
    pub(crate) fn interrupts(self) -> bool {
        !matches!(
            self,
            Self::ReadLog
                | Self::SearchLog(_)
                | Self::ShowStatus
                | Self::Start
                | Self::PrioritiseDisk
        )
    }
}

/// Returns `command` as it runs in a member's pod of the chart, with that pod's peer certificate.
/// The admin pod has none, and a network policy may keep it from the peer ports.
pub(super) fn as_peer_in_pod(command: &str) -> String {
    let dir = "/etc/mainstay/peer";
    format!(
        "kubectl exec -it {POD} -- {command} --peer-trusted-ca-file={dir}/ca.crt \
         --peer-cert-file={dir}/tls.crt --peer-key-file={dir}/tls.key"
    )
}

/// Returns the command with which the chart's admin pod examines a member by the name of its pod.
/// Returns `None` unless `endpoint` names the members' Service, such as
/// `https://mainstay.store.svc:2379`.
pub(super) fn doctor_without_service(endpoint: &str) -> Option<String> {
    let (scheme, address) = endpoint.split_once("://")?;
    let (host, _port) = address.split_once(':')?;
    let labels: Vec<String> = host.strip_suffix(".svc")?.split('.').map(quoted).collect();
    let [service, namespace] = &labels[..] else { return None };
    if service.ends_with("-peers") || service.ends_with("-replica") {
        return None;
    }
    let scheme = quoted(scheme);
    Some(format!(
        "kubectl exec -n {namespace} deployment/{service}-admin -- {NAME} doctor \
         --endpoints={scheme}://${{POD:?}}.{service}-peers.{namespace}.svc:2379"
    ))
}

/// Returns the environment variable for a server flag, such as `ETCD_DATA_DIR` for `data-dir`.
pub(super) fn variable_of(flag: &str) -> String {
    format!("ETCD_{}", flag.to_uppercase().replace('-', "_"))
}

impl Supervisor {
    /// Defines `--supervisor`, which overrides the automatic detection.
    pub(crate) fn flag() -> Arg {
        text("supervisor", "what runs the members, for the printed commands; detected by default")
            .value_parser(["systemd", "static-pod", "helm"])
    }

    /// Returns the supervisor from `--supervisor` or the environment, or else detects it from the
    /// Kubernetes keys in the store. Returns `None` if they cannot be read.
    pub(crate) async fn find(
        matches: &ArgMatches,
        variable: Option<&String>,
        client: Option<&Client>,
        members: &[String],
    ) -> Option<Self> {
        match matches.get_one("supervisor").or(variable).map_or("", String::as_str) {
            "systemd" => return Some(Self::Systemd),
            "static-pod" => return Some(Self::StaticPod),
            "helm" => return Some(Self::Helm),
            _ => {}
        }
        let has = |key: String| async move {
            let request = RangeRequest {
                key: key.into(),
                serializable: true,
                count_only: true,
                ..RangeRequest::default()
            };
            Some(client?.range(request, Some(LIMIT)).await.ok()?.count > 0)
        };
        let is_kubeadm = has("/registry/configmaps/kube-system/kubeadm-config".to_owned()).await?;
        for name in members {
            // The pod's key is missing while the member is stopped by moving its manifest away. In
            // a kubeadm cluster, we therefore also accept a Node (under `minions`) with the
            // member's name.
            if has(format!("/registry/pods/kube-system/etcd-{name}")).await?
                || is_kubeadm && has(format!("/registry/minions/{name}")).await?
            {
                return Some(Self::StaticPod);
            }
        }
        Some(Self::Systemd)
    }

    /// Returns the supervisors to print commands for, each with a label to append to the
    /// instruction. A known supervisor (`found`) needs no label. Otherwise, both systemd and a
    /// static pod are returned.
    pub(crate) fn candidates(found: Option<Self>) -> Vec<(Self, &'static str)> {
        match found {
            Some(supervisor) => vec![(supervisor, "")],
            None => {
                vec![(Self::Systemd, " (with systemd)"), (Self::StaticPod, " (with a static pod)")]
            }
        }
    }

    /// Returns the shell command that performs `action` under this supervisor. `service` is the
    /// name of both the systemd unit and the program: `mainstay` or `etcd`.
    pub(crate) fn command(self, action: Action, service: &str) -> String {
        let also = |action| self.command(action, service);
        match (self, action) {
            (Self::Helm, Action::ReadLog) => format!("kubectl logs --tail 50 {POD}"),
            (Self::Helm, Action::SearchLog(word)) => format!("kubectl logs {POD} | grep {word}"),
            // Only describe the pod: Kubernetes starts it automatically, and its file limit comes
            // from its node.
            (Self::Helm, Action::ShowStatus | Action::Start | Action::AllowFiles(_)) => {
                format!("kubectl describe {POD}")
            }
            (Self::Helm, Action::Stop) => {
                format!("kubectl describe {POD}   # it cannot stop alone, so snapshot its volume")
            }
            (Self::Helm, Action::Restart) => format!("kubectl delete {POD}"),
            (Self::Helm, Action::Rebuild(_)) => replace_volume(),
            (Self::Helm, Action::Set(flags)) => set_with_helm(flags),

            (_, Action::Revive) => format!("{}; {}", also(Action::ReadLog), also(Action::Restart)),
            // Test the directory first, so that a wrong path does not leave the member stopped.
            (_, Action::Rebuild(dir)) => {
                let copy = format!("cp -a {dir} {dir}.$(date +%s)");
                let stop = also(Action::Stop);
                let start = also(Action::Start);
                format!(
                    "test -d {dir}/member && {stop} && {copy} && mainstayutl rebuild {dir} && \
                     {start}"
                )
            }
            (_, Action::PrioritiseDisk) => {
                let program = if self == Self::StaticPod { "etcd" } else { service };
                format!("ionice -c2 -n0 -p $(ls /proc/$(pidof -s {program})/task)")
            }

            (Self::Systemd, Action::ReadLog) => format!("journalctl -u {service} -n 50"),
            (Self::Systemd, Action::SearchLog(word)) => {
                format!("journalctl -u {service} -g {word}")
            }
            (Self::Systemd, Action::ShowStatus) => format!("systemctl status {service}"),
            (Self::Systemd, Action::Start) => format!("systemctl start {service}"),
            (Self::Systemd, Action::Stop) => format!("systemctl stop {service}"),
            (Self::Systemd, Action::Restart) => format!("systemctl restart {service}"),
            (Self::Systemd, Action::Set(flags)) => set_with_systemd(flags, service),
            (Self::Systemd, Action::AllowFiles(files)) => {
                format!("{} && {}", set_file_limit(service, files), also(Action::Restart))
            }

            (Self::StaticPod, Action::ReadLog | Action::ShowStatus) => format!("tail -n 50 {LOGS}"),
            (Self::StaticPod, Action::SearchLog(word)) => format!("grep {word} {LOGS}"),
            // The kubelet restarts a pod by itself, so act only if the manifest was moved away.
            (Self::StaticPod, Action::Start) => format!("(test -e {MANIFEST} || {})", start_pod()),
            (Self::StaticPod, Action::Stop) => stop_pod().join(" && "),
            // Sleep so that the kubelet notices the stop, because it may scan its manifests only
            // every 20 seconds.
            (Self::StaticPod, Action::Restart) => {
                format!("{} && sleep 20 && {}", also(Action::Stop), start_pod())
            }
            (Self::StaticPod, Action::Set(flags)) => {
                let flags: Vec<_> =
                    flags.iter().map(|(flag, value)| format!("--{flag}={value}")).collect();
                format!("vi {MANIFEST}   # set {} in the command", flags.join(" "))
            }
            // Raise containerd's limit, because containers inherit it.
            (Self::StaticPod, Action::AllowFiles(files)) => format!(
                "{} && systemctl restart containerd && {}",
                set_file_limit("containerd", files),
                also(Action::Restart)
            ),
        }
    }
}

/// Returns the command that gives a pod of the chart a blank volume, and keeps the old one.
fn replace_volume() -> String {
    let volume = "kubectl get -n ${NAMESPACE:?} pvc/data-${POD:?} -o jsonpath={..volumeName}";
    let retain = "'spec: {persistentVolumeReclaimPolicy: Retain}'";
    format!(
        "kubectl patch pv $({volume}) -p {retain} && kubectl delete --wait=false {POD} \
         pvc/data-$POD"
    )
}

fn set_with_helm(flags: &[(&str, f64)]) -> String {
    let mut command =
        "helm upgrade -n ${NAMESPACE:?} ${RELEASE:?} ${CHART:?} --reuse-values".to_owned();
    for (flag, value) in flags {
        command += &format!(" --set flags.{flag}={value}");
    }
    command
}

/// Returns the command that sets the variables for `flags`, and restarts `service`. It does so only
/// if the member's command line has neither these flags nor `--config-file`. A flag together with
/// its variable prevents the start, and a configuration file makes the member ignore variables.
fn set_with_systemd(flags: &[(&str, f64)], service: &str) -> String {
    let names: Vec<_> = flags.iter().map(|(flag, _)| *flag).chain(["config-file"]).collect();
    let lines: Vec<_> =
        flags.iter().map(|(flag, value)| format!("{}={value}", variable_of(flag))).collect();
    format!(
        "! grep -aoE '{}' /proc/$(systemctl show -p MainPID --value {service})/cmdline && printf \
         '\\n%s\\n' {} | tee -a /etc/default/{service} && {}   # if this only prints a flag, \
         change that one",
        names.join("|"),
        lines.join(" "),
        Supervisor::Systemd.command(Action::Restart, service)
    )
}

fn set_file_limit(unit: &str, files: f64) -> String {
    let dir = format!("/etc/systemd/system/{unit}.service.d");
    format!(
        "mkdir -p {dir} && printf '[Service]\\nLimitNOFILE={files}\\n' | tee {dir}/nofile.conf && \
         systemctl daemon-reload"
    )
}

/// Returns the commands that stop the static pod and wait until its peer port is closed, which is
/// the last port that a member closes.
fn stop_pod() -> [String; 2] {
    [
        format!("mv {MANIFEST} {PARKED}"),
        "while ss -Hltn sport = 2380 | grep -q .; do sleep 0.1; done".to_owned(),
    ]
}

/// Returns the command that starts the static pod again.
fn start_pod() -> String {
    format!("mv {PARKED} {MANIFEST}")
}
