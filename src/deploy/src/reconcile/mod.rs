//! `reconcile`: the controller of the Helm chart. `docs/design/chart.md` has the reasons.
//!
//! The chart puts a [`Plan`] into an annotation of its StatefulSet. Each round reads everything
//! again and makes what changes are safe, so the controller may be killed at any point. The members
//! need it only for changes. `mainstay_identity::pods` and `sync.rs` make the decisions.

mod accounts;
mod api;
mod certificates;
mod courier;
mod ledger;
mod replicas;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::http::StatusCode;
use clap::{ArgMatches, Command};
use mainstay_archive::Archive;
use mainstay_backups::{archives, buckets};
use mainstay_client::Rejection;
use mainstay_ctl::sync::{self, Step, Survey, Wanted};
use mainstay_identity::pods::{Facts, Layout, Pod, Start, lay_out, next_restart};
use mainstay_net as net;
use mainstay_proto::etcdserverpb::Member;
use mainstay_runtime::{Address, Instant, timeout};
use mainstay_shell::Shell;
use mainstay_shell::cli::{self, Args};
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_types::text::printable;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::api::{Api, entry, text};
use self::ledger::Ledger;
use super::setup::authority::{read, write};

/// The chart's schema has the same limit.
const MEMBERS_MAX: usize = 7;

const PAUSE: Duration = Duration::from_secs(1);

/// While all is done and the StatefulSet does not change, rounds are this far apart.
const IDLE_PAUSE: Duration = Duration::from_secs(30);

/// The annotation of a claim whose release has had a cluster. Unlike the [`Record`], it survives a
/// reinstallation, and unlike the data, the loss of the volume.
const FOUNDED: &str = "mainstay/founded";

const READINESS_PORT: u16 = 2381;

pub fn definition() -> Command {
    cli::command("reconcile", "Runs the controller of the Helm chart, inside its admin pod")
        .arg(cli::text("statefulset", "the name of the members' StatefulSet").required(true))
        .arg(cli::text("checksum", "act only while the StatefulSet has these values"))
        .arg(cli::list("courier", "only create these secrets, as the controller orders them"))
}

/// The chart's values, as far as they concern the controller.
#[derive(Deserialize)]
struct Plan {
    members: usize,
    replicas: usize,
    /// Whether a new cluster is forbidden, be it empty or restored.
    existing: bool,
    /// The variables with which the server restores a backup.
    restore: BTreeMap<String, String>,
    archive: String,
    /// The secret with root's certificate.
    root: String,
    /// The certificates to issue, by the secret of their CA.
    authorities: BTreeMap<String, certificates::Leaves>,
    clients: ledger::Clients,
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

pub async fn run(
    shell: &Shell,
    matches: &ArgMatches,
    environment: &BTreeMap<String, String>,
) -> Outcome {
    let release = matches.string("statefulset");
    // The renamed pod would act on another release, if one has the original name.
    if environment.get("POD").is_some_and(|pod| !pod.starts_with(&format!("{release}-"))) {
        return Err(failed(
            "the chart's objects were renamed, as by Kustomize's `namePrefix`, so nothing starts. \
             Set the value `fullnameOverride` instead",
        ));
    }
    let api = Api::of_pod()?;
    if let Some(names) = matches.get_many::<String>("courier") {
        let names = Vec::from_iter(names.map(String::as_str));
        tokio::select! {
            biased;
            _ = shell.signal()? => return Ok(()),
            never = courier::run(shell, &api, release, &names) => match never {},
        }
    }

    let is_done = Arc::new(AtomicBool::new(false));
    let _serving = serve_readiness(shell, is_done.clone()).await?;
    tokio::select! {
        biased;
        _ = shell.signal()? => Ok(()),
        outcome = run_rounds(shell, &api, matches, &is_done) => outcome,
    }
}

/// Runs one round after the other, and reports each new state on stdout and in `is_done`. Returns
/// only if the container has to restart.
async fn run_rounds(
    shell: &Shell,
    api: &Api,
    matches: &ArgMatches,
    is_done: &AtomicBool,
) -> Outcome {
    let mut reported = String::new();
    let mut idle = None;
    loop {
        let outcome = run_unless_idle(shell, api, matches, &mut idle).await;
        if outcome.as_ref().is_err_and(|it| it.rejection == Some(Rejection::WrongPassword)) {
            // Only a new container gets root's new password.
            let advice = ". If this repeats, put root's previous password back into its secret";
            return outcome.map_err(|it| it.with_context("", advice));
        }

        is_done.store(outcome.is_ok(), Ordering::Relaxed);
        let state = match outcome {
            Ok(()) => "The cluster matches its values.".to_owned(),
            Err(failure) => format!("Waiting: {}", printable(&failure.text)),
        };
        if state != reported {
            println!("{state}");
            reported = state;
        }
        shell.runtime.sleep(PAUSE).await;
    }
}

/// The last round has left nothing to do, so none is needed `until` then, unless `set` changes.
struct Idle {
    set: Value,
    until: Instant,
}

async fn run_unless_idle(
    shell: &Shell,
    api: &Api,
    matches: &ArgMatches,
    idle: &mut Option<Idle>,
) -> Outcome {
    let set = api.get(&format!("statefulsets/{}", matches.string("statefulset"))).await?;
    if idle.as_ref().is_some_and(|idle| idle.set == set && shell.runtime.now() < idle.until) {
        return Ok(());
    }
    *idle = None;
    let round = Round::read(shell, api, &set, matches.string("checksum")).await?;
    round.run().await?;
    *idle = Some(Idle { set, until: shell.runtime.now() + IDLE_PAUSE });
    Ok(())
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

/// What the volume claims tell of an earlier installation.
#[derive(Default)]
struct Claims {
    /// The highest number of a claim, plus 1.
    count: usize,
    /// Whether any claim has the annotation `FOUNDED`.
    is_founded: bool,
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
        let replicas = set["spec"]["replicas"].as_u64();
        if replicas.is_none_or(|replicas| replicas < round.record.size as u64) {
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
        let mut ledger = Ledger::read(self.api, self.name).await?;
        let certificates = self.provide_certificates(&mut ledger).await;
        let survey = self.survey().await;
        let members = survey.as_ref().ok().map(|survey| &survey.members[..]);
        let hint = self.provide_pods(members).await?;
        let claims = self.mark_claims().await;
        let Survey { members, alive } = match survey {
            Ok(survey) => survey,
            Err(failure) => {
                let is_stable = self.all_serve().await;
                let restarts = self.restart_next(is_stable).await;
                return all([certificates, claims, Err(failure.with_context("", &hint)), restarts]);
            }
        };

        let revocations = ledger.replicate(self.shell).await;
        let wanted = Vec::from_iter((0..self.plan.members).map(|number| self.seat(number)));
        let step = sync::next_step(&members, &alive, &wanted, /* waits_for_all */ true);
        let is_waiting = matches!(step, Step::WaitFor(_));
        let membership = self.change_membership(step).await;

        let is_stable = membership.is_ok() || (is_waiting && self.all_serve().await);
        let restarts = self.restart_next(is_stable).await;
        let content = self.provide_content().await;
        let namespace = &self.api.namespace;
        let replicas =
            replicas::provide(self.shell, self.name, namespace, self.plan.replicas).await;
        self.save(self.stored["data"].clone()).await?;
        all([certificates, claims, membership, restarts, content, revocations, replicas])
    }

    /// Lists the members that run in this StatefulSet.
    async fn survey(&self) -> Outcome<Survey> {
        if !self.has_ready_pod() {
            return Err(failed("no member is ready. Their logs say why"));
        }
        let mut survey = sync::survey(self.shell).await?;
        survey.members.retain(|member| self.number_of(member).is_some());
        Ok(survey)
    }

    fn has_ready_pod(&self) -> bool {
        self.set["status"]["readyReplicas"].as_u64().is_some_and(|count| count > 0)
    }

    /// Carries out `step`. Succeeds only if the membership needed no change.
    async fn change_membership(&self, step: Step<'_>) -> Outcome {
        match step {
            Step::Done => return Ok(()),
            Step::WaitFor(names) => return Err(sync::unhealthy(&names)),
            Step::Add(seat) => sync::add(self.shell, seat).await?,
            Step::Remove { member, successor } => {
                sync::remove(self.shell, member, successor).await?
            }
        }
        Err(failed("the membership is changing"))
    }

    fn claim(&self, number: usize) -> String {
        format!("persistentvolumeclaims/data-{}-{number}", self.name)
    }

    async fn mark_claims(&self) -> Outcome {
        if !self.record.is_founded {
            return Ok(());
        }
        for number in 0..self.record.size {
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

    fn pod_name(&self, number: usize) -> String {
        format!("{}-{number}", self.name)
    }

    fn peer_url(&self, number: usize) -> String {
        format!("https://{}:2380", self.host(number))
    }

    fn seat(&self, number: usize) -> Wanted {
        Wanted { name: self.pod_name(number), peer_urls: vec![self.peer_url(number)] }
    }

    /// Returns the number of a member's pod, or `None` if it runs elsewhere.
    fn number_of(&self, member: &Member) -> Option<usize> {
        (0..MEMBERS_MAX).find(|number| member.peer_urls.contains(&self.peer_url(*number)))
    }

    /// Issues and revokes certificates, and copies root's to this pod, which began without it.
    async fn provide_certificates(&self, ledger: &mut Ledger) -> Outcome {
        let mut outcomes = Vec::new();
        let mut orders = courier::Orders::new();
        for (ca, leaves) in &self.plan.authorities {
            let issued =
                certificates::issue(&self.shell.runtime, self.api, ledger, ca, leaves).await;
            outcomes.push(issued.map(|missing| orders.extend(missing)));
        }
        if !self.plan.authorities.is_empty() {
            outcomes.push(courier::order(self.api, self.name, &orders).await);
        }
        outcomes.push(self.copy_root_certificate().await);
        outcomes.push(ledger.update(self.api, &self.plan.clients).await);
        all(outcomes)
    }

    async fn copy_root_certificate(&self) -> Outcome {
        let secret = self.api.get(&format!("secrets/{}", self.plan.root)).await?;
        let own = &self.shell.globals;
        for (key, path) in [("ca.crt", &own.cacert), ("tls.crt", &own.cert), ("tls.key", &own.key)]
        {
            let content = entry(&secret, &self.plan.root, key)?;
            if let Some(path) = path
                && read(path)?.as_ref() != Some(&content)
            {
                write(path, content)?;
            }
        }
        Ok(())
    }

    /// Sets the number of pods and their variables. Returns a sentence on why blank pods wait.
    async fn provide_pods(&mut self, members: Option<&[Member]>) -> Outcome<String> {
        let Record { size, is_founded, .. } = self.record;
        let before = (size > 0).then_some(Layout { size, is_founded });
        let numbers = members.into_iter().flatten().filter_map(|it| self.number_of(it));
        let members = numbers.max().map(|highest| highest + 1);
        // Without a record, only the claims tell of an earlier installation.
        let claims = if before.is_none() { self.read_claims().await? } else { Claims::default() };
        let was_founded = is_founded || claims.is_founded;
        let objection = if was_founded || members.is_some() {
            Some("this release has had a cluster".to_owned())
        } else {
            self.objection().await
        };

        let facts = Facts {
            wanted: self.plan.members,
            restores: !self.plan.restore.is_empty(),
            exists: objection.is_some(),
            volumes: claims.count,
            members,
        };
        let (layout, start) = lay_out(before, facts);
        self.record.size = layout.size;
        self.record.is_founded = was_founded || layout.is_founded;
        if start == Start::Restore {
            self.record.restore = self.plan.restore.clone();
        }

        let variables = self.variables(start);
        let has_changed = before.is_some() && variables != self.stored["data"];
        self.record.has_stale_pods =
            !self.record.is_founded && (has_changed || self.record.has_stale_pods);
        self.update_pods(variables).await?;
        Ok(self.why_pods_wait(start, objection.as_deref()))
    }

    async fn read_claims(&self) -> Outcome<Claims> {
        let mut claims = Claims::default();
        for number in 0..MEMBERS_MAX {
            let claim = self.api.get(&self.claim(number)).await?;
            claims.is_founded |= claim["metadata"]["annotations"][FOUNDED].is_string();
            if !claim.is_null() {
                claims.count = number + 1;
            }
        }
        Ok(claims)
    }

    /// Stores the record and the `variables`, and makes the pods match them.
    async fn update_pods(&mut self, variables: Value) -> Outcome {
        // NB: The variables come first, so that no further pod starts with the old ones.
        self.save(variables.clone()).await?;
        if self.set["spec"]["replicas"] != self.record.size {
            return Err(self.scale().await);
        }
        if self.record.has_stale_pods {
            self.record.has_stale_pods = false;
            for number in 0..self.record.size {
                let path = format!("pods/{}", self.pod_name(number));
                self.api.call(Method::DELETE, &path, &Value::Null).await?;
            }
            self.save(variables).await?;
        }
        Ok(())
    }

    fn why_pods_wait(&self, start: Start, objection: Option<&str>) -> String {
        if self.has_ready_pod() {
            return String::new();
        }
        match start {
            Start::Join => {
                let why = objection.unwrap_or("old volumes rule out a restore");
                format!(". Blank pods wait, because {why}. If all are blank, see helm.md")
            }
            Start::Restore => ". The first pod has to restore the backup".to_owned(),
            Start::Unanimous => {
                let size = self.record.size;
                format!(". The cluster begins once all {size} pods run, unless one has backups")
            }
        }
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
        let seat = |number| format!("{}={}", self.pod_name(number), self.peer_url(number));
        let list = Vec::from_iter((0..self.record.size).map(seat));
        let mut variables = json!({});
        if start == Start::Restore {
            variables = json!(self.plan.restore);
            variables["ETCD_FOUNDER"] = json!(self.pod_name(0));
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
        let mut objects = Vec::new();
        for number in 0..self.record.size {
            objects.push(self.api.get(&format!("pods/{}", self.pod_name(number))).await?);
        }
        // The survey may have taken long, and a new pod would get values that this round has not
        // checked.
        let newest = self.api.get(&format!("statefulsets/{}", self.name)).await?;
        if self.set["status"]["observedGeneration"] != newest["metadata"]["generation"] {
            return Err(failed("the StatefulSet has just changed"));
        }

        let pods = Vec::from_iter(objects.iter().map(|object| self.state_of(object)));
        if let Some(number) = next_restart(&pods, is_stable) {
            let name = self.pod_name(number);
            self.replace_pod(&name, &objects[number]["metadata"]["uid"], pods[number].is_ready)
                .await?;
            return Err(failed(format!("{name} restarts with the new values")));
        }
        let Some(late) = pods.iter().position(|pod| !pod.is_ready) else { return Ok(()) };
        let hint = self.scheduling_hint(&objects);
        Err(failed(format!("{} is not ready{hint}", self.pod_name(late))))
    }

    fn state_of(&self, pod: &Value) -> Pod {
        if pod.is_null() || is_stopping(pod) {
            return Pod::default();
        }
        let revision = &pod["metadata"]["labels"]["controller-revision-hash"];
        // A member votes even if a sidecar fails.
        let mut containers = pod["status"]["containerStatuses"].as_array().into_iter().flatten();
        let server = containers.find(|it| it["name"] == "mainstay");
        Pod {
            is_outdated: *revision != self.set["status"]["updateRevision"],
            is_running: server.is_some_and(|it| !it["state"]["running"].is_null()),
            is_ready: conditions(pod).any(|it| it["type"] == "Ready" && it["status"] == "True"),
        }
    }

    /// Returns a sentence on the last of `pods` that has no node, or an empty string.
    fn scheduling_hint(&self, pods: &[Value]) -> String {
        for (number, pod) in pods.iter().enumerate().rev() {
            if let Some(condition) = conditions(pod).find(|it| it["reason"] == "Unschedulable") {
                let name = self.pod_name(number);
                return format!(". {name} has no node (see `spread`): {}", condition["message"]);
            }
        }
        String::new()
    }

    /// Evicts or deletes the pod `name`, provided that it still has this `uid`.
    async fn replace_pod(&self, name: &str, uid: &Value, is_ready: bool) -> Outcome {
        let options = json!({"preconditions": {"uid": uid}});
        // An eviction cannot race with a drain. But it never succeeds if no controller keeps the
        // disruption budget up to date.
        let budget = self.api.get(&format!("poddisruptionbudgets/{}", self.name)).await?;
        if is_ready && !budget["status"]["observedGeneration"].is_null() {
            let eviction = json!({
                "apiVersion": "policy/v1", "kind": "Eviction",
                "metadata": {"name": name}, "deleteOptions": options,
            });
            self.api.call(Method::POST, &format!("pods/{name}/eviction"), &eviction).await?;
        } else {
            self.api.call(Method::DELETE, &format!("pods/{name}"), &options).await?;
        }
        Ok(())
    }

    /// Provides the accounts and the archive, and notes that in the record.
    async fn provide_content(&mut self) -> Outcome {
        let Self { shell, api, plan, record, .. } = self;
        let mut accounts = Ok(());
        if let Some(auth) = &plan.auth {
            accounts = auth.apply(shell, api, &mut record.accounts).await;
        }
        if !plan.archive.is_empty() && plan.archive != record.archive {
            let begun = timeout(
                &shell.runtime,
                IDLE_PAUSE,
                mainstay_backups::archive::init(shell, &plan.archive),
            );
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

fn conditions(pod: &Value) -> impl Iterator<Item = &Value> {
    pod["status"]["conditions"].as_array().into_iter().flatten()
}

fn is_stopping(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}
