//! `reconcile`: the controller of the Helm chart. `docs/design/chart.md` has the reasons.
//!
//! The chart puts a [`Plan`] into an annotation of its StatefulSet. Each round reads everything
//! again and makes what changes are safe, so the controller may be killed at any point. The members
//! need it only for changes. `mainstay_identity::pods` and `sync.rs` make the decisions.

mod accounts;
mod api;
mod certificates;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::http::StatusCode;
use clap::{ArgMatches, Command};
use mainstay_archive::Archive;
use mainstay_client::Rejection;
use mainstay_identity::pods::{Facts, Layout, Pod, Start, lay_out, next_restart};
use mainstay_net as net;
use mainstay_proto::etcdserverpb::Member;
use mainstay_runtime::{Address, timeout};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::api::{Api, entry, text};
use super::setup::authority::{read, write};
use super::sync::{self, Step, Wanted};
use crate::ctl::cli::{self, Args};
use crate::ctl::failure::{Failure, Outcome, failed};
use crate::ctl::{Shell, archives, buckets};

/// The chart's schema has the same limit.
const MEMBERS_MAX: usize = 7;

const PAUSE: Duration = Duration::from_secs(1);

/// While all is done and the StatefulSet does not change, rounds are this far apart.
const IDLE_PAUSE: Duration = Duration::from_secs(30);

/// The annotation of a claim whose release has had a cluster. Unlike the [`Record`], it survives a
/// reinstallation, and unlike the data, the loss of the volume.
const FOUNDED: &str = "mainstay/founded";

const READINESS_PORT: u16 = 2381;

pub(super) fn definition() -> Command {
    cli::command("reconcile", "Runs the controller of the Helm chart, inside its admin pod")
        .arg(cli::text("statefulset", "the name of the members' StatefulSet").required(true))
        .arg(cli::text("checksum", "act only while the StatefulSet has these values"))
}

/// The chart's values, as far as they concern the controller.
#[derive(Deserialize)]
struct Plan {
    members: usize,
    /// Whether a new cluster is forbidden, be it empty or restored.
    existing: bool,
    /// The variables with which the server restores a backup.
    restore: BTreeMap<String, String>,
    archive: String,
    /// The secret with root's certificate.
    root: String,
    /// The certificates to issue, by the secret of their CA.
    authorities: BTreeMap<String, certificates::Leaves>,
    auth: Option<accounts::Accounts>,
}

/// What has been done. It is stored in the ConfigMap `NAME-members`, whose data are the variables
/// of the members' containers, so both change together, and both go away with the StatefulSet.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Record {
    size: usize,
    is_founded: bool,
    /// Whether waiting pods must be replaced, because their variables have changed.
    has_stale_pods: bool,
    restore: BTreeMap<String, String>,
    /// The archive that has begun. Beginning it again would hide the loss of its content.
    archive: String,
    accounts: accounts::Managed,
}

pub(super) async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let api = Api::of_pod()?;
    let is_done = Arc::new(AtomicBool::new(false));
    let _serving = serve_readiness(shell, is_done.clone()).await?;
    let runtime = &shell.runtime;
    let path = format!("statefulsets/{}", matches.string("statefulset"));
    let rounds = async {
        let mut reported = String::new();
        let mut done = None;
        loop {
            let round = async {
                let set = api.get(&path).await?;
                if done.as_ref().is_none_or(|(old, due)| *old != set || *due <= runtime.now()) {
                    done = None;
                    Round::read(shell, &api, &set, matches.string("checksum")).await?.run().await?;
                    done = Some((set, runtime.now() + IDLE_PAUSE));
                }
                Outcome::Ok(())
            };
            let outcome = round.await;
            if outcome.as_ref().is_err_and(|it| it.rejection == Some(Rejection::WrongPassword)) {
                // Only a new container gets root's new password.
                let advice = ". If this repeats, put root's previous password back into its secret";
                return outcome.map_err(|it| it.with_context("", advice));
            }
            is_done.store(outcome.is_ok(), Ordering::Relaxed);
            let state = outcome.map_or_else(
                |failure| format!("Waiting: {}", failure.text),
                |()| "The cluster matches its values.".to_owned(),
            );
            if state != reported {
                println!("{state}");
                reported = state;
            }
            runtime.sleep(PAUSE).await;
        }
    };
    tokio::select! {
        biased;
        _ = shell.signal()? => Ok(()),
        outcome = rounds => outcome,
    }
}

/// Lets `helm --wait`, `kubectl rollout status` and others see when a change is complete.
async fn serve_readiness(shell: &Shell, is_done: Arc<AtomicBool>) -> Outcome<net::Serving> {
    let listener = shell.runtime.listen(&Address::tcp("0.0.0.0", READINESS_PORT)).await;
    let status = move || {
        let is_done = is_done.load(Ordering::Relaxed);
        std::future::ready(if is_done { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE })
    };
    let routes = axum::Router::new().route("/readyz", axum::routing::get(status));
    let options = net::Options::new(net::Endpoint::Metrics, net::Security::Plain);
    Ok(net::serve(&shell.runtime, listener.map_err(failed)?, options, routes))
}

struct Round<'a> {
    shell: &'a Shell,
    api: &'a Api,
    /// The StatefulSet, and its name.
    set: &'a Value,
    name: &'a str,
    plan: Plan,
    /// The ConfigMap with the record, as it is stored.
    stored: Value,
    record: Record,
}

impl<'a> Round<'a> {
    async fn read(shell: &'a Shell, api: &'a Api, set: &'a Value, checksum: &str) -> Outcome<Self> {
        let name = text(&set["metadata"]["name"]);
        let notes = &set["metadata"]["annotations"];
        if set.is_null() || is_stopping(set) {
            return Err(failed("there is no StatefulSet. Only `fullnameOverride` may rename it"));
        } else if notes["mainstay/plan"].is_null() {
            let text = "the StatefulSet is from an older chart. Run `helm uninstall`, which keeps \
                        the data, and install again";
            return Err(failed(text));
        }
        let plan = text(&notes["mainstay/plan"]).replace("$(NAMESPACE)", &api.namespace);
        let plan = serde_json::from_str(&plan).map_err(failed)?;
        let stored = api.get(&format!("configmaps/{name}-members")).await?;
        let record = match text(&stored["metadata"]["annotations"]["mainstay/record"]) {
            _ if stored.is_null() => Record::default(),
            record => serde_json::from_str(record)
                .map_err(|it| failed(format!("the ConfigMap {name}-members is not ours: {it}")))?,
        };
        let round = Self { shell, api, set, name, plan, stored, record };
        if set["spec"]["replicas"].as_u64() < Some(round.record.size as u64) {
            // An operator or a tool has scaled or replaced the StatefulSet, which may have cost the
            // quorum.
            Err(round.scale().await)
        } else if notes["mainstay/checksum"] != checksum {
            // Only a pod that was made from the values has shown that their image and flags work.
            Err(failed("the values have changed, or their last change was not applied in full"))
        } else {
            Ok(round)
        }
    }

    /// Succeeds only if nothing is left to do. An obstacle to one part does not hold up the others.
    async fn run(mut self) -> Outcome {
        let certificates = self.provide_certificates().await;
        let mut survey = match self.set["status"]["readyReplicas"].as_u64() {
            Some(1..) => sync::survey(self.shell).await,
            _ => Err(failed("no member is ready. Their logs say why")),
        };
        if let Ok((members, _)) = &mut survey {
            members.retain(|it| self.number_of(it).is_some());
        }
        let hint = self.provide_pods(survey.as_ref().ok().map(|it| &it.0[..])).await?;
        let claims = self.mark_claims().await;
        let (members, alive) = match survey {
            Ok(survey) => survey,
            Err(failure) => {
                let restarts = self.restart_next(self.all_serve().await).await;
                return all([certificates, claims, Err(failure.with_context("", &hint)), restarts]);
            }
        };
        let wanted = Vec::from_iter((0..self.plan.members).map(|it| self.seat(it)));
        let changed = Err(failed("the membership is changing"));
        let step = sync::next_step(&members, &alive, &wanted, true);
        let is_waiting = matches!(step, Step::WaitFor(_));
        let membership = match step {
            Step::Done => Ok(()),
            Step::WaitFor(names) => Err(sync::unhealthy(&names)),
            Step::Add(seat) => sync::add(self.shell, seat).await.and(changed),
            Step::Remove { member, successor } => {
                sync::remove(self.shell, member, successor).await.and(changed)
            }
        };
        let is_stable = membership.is_ok() || (is_waiting && self.all_serve().await);
        let restarts = self.restart_next(is_stable).await;
        let content = self.provide_content().await;
        self.save(self.stored["data"].clone()).await?;
        all([certificates, claims, membership, restarts, content])
    }

    fn claim(&self, number: usize) -> String {
        format!("persistentvolumeclaims/data-{}-{number}", self.name)
    }

    async fn mark_claims(&self) -> Outcome {
        for number in (0..self.record.size).filter(|_| self.record.is_founded) {
            let claim = self.api.get(&self.claim(number)).await?;
            if !claim.is_null() && claim["metadata"]["annotations"][FOUNDED].is_null() {
                let patch = json!({"metadata": {"annotations": {FOUNDED: "true"}}});
                self.api.call(Method::PATCH, &self.claim(number), &patch).await?;
            }
        }
        Ok(())
    }

    /// Stands in for a survey, which can fail just because a pod still has old settings for its
    /// clients. Also asks each member, because the pod of a failed node looks ready for a minute.
    async fn all_serve(&self) -> bool {
        if self.set["status"]["readyReplicas"] != self.record.size {
            return false;
        }
        for number in 0..self.record.size {
            let url = format!("http://{}:{READINESS_PORT}/readyz", self.host(number));
            if !self.api.client.get(url).send().await.is_ok_and(|it| it.status().is_success()) {
                return false;
            }
        }
        true
    }

    fn host(&self, number: usize) -> String {
        format!("{0}-{number}.{0}-peers.{1}.svc", self.name, self.api.namespace)
    }

    fn seat(&self, number: usize) -> Wanted {
        (format!("{}-{number}", self.name), vec![format!("https://{}:2380", self.host(number))])
    }

    /// Returns the number of a member's pod, or `None` if it runs elsewhere.
    fn number_of(&self, member: &Member) -> Option<usize> {
        (0..MEMBERS_MAX).find(|it| member.peer_urls.contains(&self.seat(*it).1[0]))
    }

    /// Issues certificates, and copies root's to this pod, which had to start without it.
    async fn provide_certificates(&self) -> Outcome {
        let mut issued = Ok(());
        let own = &self.shell.globals;
        for (ca, leaves) in &self.plan.authorities {
            issued =
                issued.and(certificates::issue(&self.shell.runtime, self.api, ca, leaves).await);
        }
        let copied = async {
            let secret = self.api.get(&format!("secrets/{}", self.plan.root)).await?;
            for (key, path) in
                [("ca.crt", &own.cacert), ("tls.crt", &own.cert), ("tls.key", &own.key)]
            {
                let content = entry(&secret, &self.plan.root, key)?;
                if let Some(path) = path
                    && read(path)?.as_ref() != Some(&content)
                {
                    write(path, content)?;
                }
            }
            Ok(())
        };
        issued.and(copied.await)
    }

    /// Sets the number of pods and their variables. Returns a sentence on why blank pods wait.
    async fn provide_pods(&mut self, members: Option<&[Member]>) -> Outcome<String> {
        let name = self.name;
        let Record { size, mut is_founded, .. } = self.record.clone();
        let before = (size > 0).then_some(Layout { size, is_founded });
        let numbers = members.into_iter().flatten().filter_map(|it| self.number_of(it));
        let members = numbers.max().map(|it| it + 1);
        let mut volumes = 0;
        for number in (0..MEMBERS_MAX).filter(|_| before.is_none()) {
            let claim = self.api.get(&self.claim(number)).await?;
            is_founded |= claim["metadata"]["annotations"][FOUNDED].is_string();
            volumes = if claim.is_null() { volumes } else { number + 1 };
        }
        let objection = match is_founded || members.is_some() {
            true => Some("this release has had a cluster".to_owned()),
            false => self.objection().await,
        };
        let restores = !self.plan.restore.is_empty();
        let exists = objection.is_some();
        let facts = Facts { wanted: self.plan.members, restores, exists, volumes, members };
        let (layout, start) = lay_out(before, facts);
        let size = layout.size;
        let is_founded = is_founded || layout.is_founded;
        self.record.size = size;
        self.record.is_founded = is_founded;
        if start == Start::Restore {
            self.record.restore = self.plan.restore.clone();
        }
        let variables = self.variables(start);
        let has_changed = before.is_some() && variables != self.stored["data"];
        self.record.has_stale_pods = !is_founded && (has_changed || self.record.has_stale_pods);
        // NB: The variables come first, so that no further pod starts with the old ones.
        self.save(variables.clone()).await?;
        if self.set["spec"]["replicas"] != size {
            return Err(self.scale().await);
        }
        if std::mem::take(&mut self.record.has_stale_pods) {
            for number in 0..size {
                self.api
                    .call(Method::DELETE, &format!("pods/{name}-{number}"), &Value::Null)
                    .await?;
            }
            self.save(variables).await?;
        }
        let why = objection.as_deref().unwrap_or("old volumes rule out a restore");
        Ok(match start {
            _ if self.set["status"]["readyReplicas"].as_u64() > Some(0) => String::new(),
            Start::Join => {
                format!(". Blank pods wait, because {why}. If all are blank, see helm.md")
            }
            Start::Restore => ". The first pod has to restore the backup".to_owned(),
            Start::Unanimous => {
                format!(". The cluster begins once all {size} pods run, unless one has backups")
            }
        })
    }

    /// Gives the StatefulSet the recorded size, which ends the round.
    async fn scale(&self) -> Failure {
        // The version keeps a controller with outdated values from stopping a pod.
        let version = &self.set["metadata"]["resourceVersion"];
        let size = self.record.size;
        let patch = json!({"metadata": {"resourceVersion": version}, "spec": {"replicas": size}});
        let path = format!("statefulsets/{}/scale", self.name);
        let failure = self.api.call(Method::PATCH, &path, &patch).await.err();
        failure.unwrap_or_else(|| failed(format!("the number of pods becomes {size}")))
    }

    /// Returns the reason why no new cluster may begin, if there is one.
    async fn objection(&self) -> Option<String> {
        let shell = self.shell;
        let url = &self.plan.archive;
        // One timeout of the bucket must not abort a long restore.
        let is_restoring =
            !self.plan.restore.is_empty() && self.plan.restore == self.record.restore;
        if self.plan.existing {
            return Some("the value `existing` is set".to_owned());
        } else if self.plan.restore.is_empty() && !self.record.restore.is_empty() {
            return Some("the values under `restore` were removed too early".to_owned());
        } else if url.is_empty() || is_restoring {
            return None;
        }
        let open = async {
            let bucket = buckets::open(&shell.runtime, url, /* may_create */ true)?;
            Archive::open(bucket, archives::keys(shell, url)?).await.map_err(failed)
        };
        match timeout(&shell.runtime, IDLE_PAUSE, open).await.unwrap_or_else(|it| Err(failed(it))) {
            Ok(archive) => archive.cluster_id().map(|_| format!("{url} has the data of a cluster")),
            Err(failure) => Some(format!("{url} may have data: {}", failure.text)),
        }
    }

    fn variables(&self, start: Start) -> Value {
        let seats = (0..self.record.size).map(|it| self.seat(it));
        let list = Vec::from_iter(seats.map(|(name, urls)| format!("{name}={}", urls[0])));
        let mut variables = json!({});
        if start == Start::Restore {
            variables = json!(self.plan.restore);
            variables["ETCD_FOUNDER"] = json!(self.seat(0).0);
        }
        variables["ETCD_INITIAL_CLUSTER"] = json!(list.join(","));
        variables["ETCD_JOIN"] = json!((start != Start::Unanimous).to_string());
        variables
    }

    /// Stores the record with the members' `variables`, if either has changed.
    async fn save(&mut self, variables: Value) -> Outcome {
        let record = json!(self.record).to_string();
        let old = &self.stored["metadata"];
        let name = self.name;
        let uid = &self.set["metadata"]["uid"];
        let owners =
            json!([{"apiVersion": "apps/v1", "kind": "StatefulSet", "name": name, "uid": uid}]);
        if old["annotations"]["mainstay/record"] != record
            || old["ownerReferences"] != owners
            || self.stored["data"] != variables
        {
            let metadata = json!({
                "name": format!("{name}-members"),
                "annotations": {"mainstay/record": record},
                "ownerReferences": owners,
            });
            let new = json!({"metadata": metadata, "data": variables});
            self.stored = self.api.save("configmaps", &self.stored, new).await?;
        }
        Ok(())
    }

    /// Replaces one outdated pod if that is safe. Succeeds if all pods are new and ready.
    async fn restart_next(&self, is_stable: bool) -> Outcome {
        let api = self.api;
        let name = self.name;
        let status = &self.set["status"];
        let mut pods = Vec::new();
        let mut ids = Vec::new();
        let mut homeless = String::new();
        for number in 0..self.record.size {
            let pod = api.get(&format!("pods/{name}-{number}")).await?;
            let conditions = || pod["status"]["conditions"].as_array().into_iter().flatten();
            let is_ready = conditions().any(|it| it["type"] == "Ready" && it["status"] == "True");
            let is_running = !pod["status"]["containerStatuses"][0]["state"]["running"].is_null();
            if let Some(it) = conditions().find(|it| it["reason"] == "Unschedulable") {
                homeless =
                    format!(". {name}-{number} has no node (see `spread`): {}", it["message"]);
            }
            let revision = &pod["metadata"]["labels"]["controller-revision-hash"];
            pods.push(match pod.is_null() || is_stopping(&pod) {
                true => Pod::default(),
                false => {
                    Pod { is_outdated: *revision != status["updateRevision"], is_running, is_ready }
                }
            });
            ids.push(pod["metadata"]["uid"].clone());
        }
        // The survey may have taken long, and a new pod would get values that this round has not
        // checked.
        let newest = api.get(&format!("statefulsets/{name}")).await?;
        if status["observedGeneration"] != newest["metadata"]["generation"] {
            return Err(failed("the StatefulSet has just changed"));
        }
        let Some(number) = next_restart(&pods, is_stable) else {
            let late = pods.iter().position(|it| !it.is_ready);
            return late
                .map_or(Ok(()), |it| Err(failed(format!("{name}-{it} is not ready{homeless}"))));
        };
        let pod = self.seat(number).0;
        let options = json!({"preconditions": {"uid": ids[number]}});
        // An eviction cannot race with a drain. But it never succeeds if no controller keeps the
        // disruption budget up to date.
        let budget = api.get(&format!("poddisruptionbudgets/{name}")).await?;
        if pods[number].is_ready && !budget["status"]["observedGeneration"].is_null() {
            let eviction = json!({
                "apiVersion": "policy/v1", "kind": "Eviction",
                "metadata": {"name": pod}, "deleteOptions": options,
            });
            api.call(Method::POST, &format!("pods/{pod}/eviction"), &eviction).await?;
        } else {
            api.call(Method::DELETE, &format!("pods/{pod}"), &options).await?;
        }
        Err(failed(format!("{pod} restarts with the new values")))
    }

    /// Provides the accounts and the archive, and notes that in the record.
    async fn provide_content(&mut self) -> Outcome {
        let Self { shell, api, plan, record, .. } = self;
        let mut accounts = Ok(());
        if let Some(auth) = &plan.auth {
            accounts = auth.apply(shell, api, &mut record.accounts).await;
        }
        if !plan.archive.is_empty() && plan.archive != record.archive {
            let begun =
                timeout(&shell.runtime, IDLE_PAUSE, super::archive::init(shell, &plan.archive));
            begun.await.map_err(|_| failed(format!("{} does not respond", plan.archive)))??;
            record.archive = plan.archive.clone();
        }
        if !plan.restore.is_empty() && plan.restore != record.restore {
            return Err(failed(
                "nothing was restored, because the volumes have data. Remove the values under \
                 `restore`, or use them for a release with another name",
            ));
        }
        accounts
    }
}

/// Combines all failures into the first one.
fn all(outcomes: impl IntoIterator<Item = Outcome>) -> Outcome {
    let failures = outcomes.into_iter().filter_map(Result::err);
    failures.reduce(|all, it| all.with_context("", &format!("; {}", it.text))).map_or(Ok(()), Err)
}

fn is_stopping(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}
