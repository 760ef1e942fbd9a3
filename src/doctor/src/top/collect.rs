//! Collects what `top` shows.
//!
//! The busiest prefixes come from a watch. When the sample of an interval is full, the watch ends
//! until the next interval. Otherwise, `top` would double the traffic of a cluster that is already
//! overloaded.
//!
//! The keys of the members are compared in the background: at the start, when a member has
//! restarted, and then rarely.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;

use clap::ArgMatches;
use futures_util::future::{BoxFuture, FutureExt};
use mainstay_client::{Client, WatchSpec};
use mainstay_proto::admin::{ClientMemory, HeaviestClientsRequest};
use mainstay_proto::etcdserverpb::LeaseLeasesRequest;
use mainstay_runtime::Instant;
use mainstay_shell::Shell;
use mainstay_shell::cli::Args;
use mainstay_shell::failure::Outcome;
use mainstay_shell::silence::Silence;
use mainstay_shell::words::prefix_range;
use mainstay_stats::{Budget, Busy, Prefixes, Stats, Verdict, WINDOW};

use crate::consistency::{Comparison, compare};
use crate::probe::{Probe, Prober, Seen};

/// How long to wait before comparing the members' keys again, after all were found equal. A
/// member's restart triggers an earlier comparison.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(300);

/// Limits the load of hashing: the pause after a complete comparison of the members' keys is at
/// least this many times as long as the comparison took.
const PAUSE_PER_COMPARISON: u32 = 10;

/// Everything on the screen.
#[derive(Default)]
pub(super) struct View {
    /// The wall time of the probe.
    pub time: Duration,
    /// The period over which the rates are averaged.
    pub window: Duration,
    pub probe: Probe,
    /// The stats of each member of the probe, in the same order.
    pub stats: Vec<Stats>,
    pub leases: Option<f64>,
    /// The heaviest client of the member in [`View::fullest`]. Only root learns it.
    pub heaviest: Option<ClientMemory>,
    pub busiest: Vec<Busy>,
    /// Why the watch that samples the writes failed, if it did. It is shown instead of `busiest`.
    pub unwatched: Option<String>,
    /// The last comparison of the keys, unless the members have changed since.
    pub comparison: Option<Comparison>,
}

impl View {
    /// Returns the member that uses the most of its memory budget.
    pub(super) fn fullest(&self) -> Option<(&Seen, &Budget)> {
        let members = self.probe.members.iter().zip(&self.stats);
        let budgets = members.filter_map(|(seen, stats)| Some((seen, stats.budget.as_ref()?)));
        budgets.max_by(|(_, a), (_, b)| a.used_bytes.total_cmp(&b.used_bytes))
    }
}

pub(super) struct Collector<'s> {
    shell: &'s Shell,
    prober: Prober<'s>,
    interval: Duration,
    watched: WatchSpec,
    /// The recent polls of the cluster, oldest first. The rates are computed over them.
    rounds: VecDeque<Round>,
    /// A cached lease count for etcd, which has no metric for it.
    listed_leases: Option<ListedLeases>,
    keys: Keys,
    /// Set once this user was denied the names of clients. Asking again would fill the audit log.
    are_clients_hidden: bool,
}

#[derive(Clone, Copy)]
struct ListedLeases {
    at: Instant,
    /// `None` if the request failed.
    count: Option<f64>,
}

/// One run of a member's process.
#[derive(PartialEq)]
struct Process {
    member: u64,
    start_time: Option<f64>,
}

/// The state of the background check that all members have the same keys.
#[derive(Default)]
struct Keys {
    /// The processes of the compared members. Any change discards the result.
    processes: Vec<Process>,
    /// The comparison in progress. It yields its result and how long it took.
    running: Option<BoxFuture<'static, (Comparison, Duration)>>,
    result: Option<Comparison>,
    /// When `result` expires, so that a new comparison is needed.
    ends: Instant,
    /// No comparison begins before this time, which limits the load of hashing.
    not_before: Instant,
}

impl Keys {
    /// Waits for the running comparison, stores its result and schedules the next one. Never
    /// completes if no comparison is running.
    async fn finish(&mut self, shell: &Shell) {
        let Some(running) = &mut self.running else { return std::future::pending().await };
        let (result, took) = running.await;
        let now = shell.runtime.now();
        let is_complete = result.left_out.is_empty();
        let lasts = if is_complete && result.verdict == Verdict::Equal {
            COMPARISON_INTERVAL
        } else {
            WINDOW
        };
        self.not_before = now + if is_complete { took * PAUSE_PER_COMPARISON } else { took };
        self.running = None;
        self.result = Some(result);
        self.ends = now + lasts;
    }

    /// Starts a comparison if the last result has expired, or if the working members have changed
    /// or restarted.
    fn update(&mut self, shell: &Shell, prober: &Prober<'_>, probe: &Probe) {
        let working = probe.responding().filter(|(_, status)| status.leader != 0);
        let processes: Vec<_> = working
            .map(|(seen, _)| Process {
                member: seen.member.id,
                start_time: seen.metric("process_start_time_seconds"),
            })
            .collect();
        let runtime = shell.runtime.clone();
        let now = shell.runtime.now();
        if processes != self.processes {
            *self = Self { processes, not_before: self.not_before, ..Self::default() };
        }
        if self.running.is_none() && now >= self.ends.max(self.not_before) {
            let comparison = compare(prober, probe, shell.globals.command_timeout);
            self.running = Some(async move { (comparison.await, runtime.now() - now) }.boxed());
        }
    }
}

/// The result of one poll of the cluster.
struct Polled {
    probe: Probe,
    writes: Prefixes,
    /// Why the watch that samples the writes failed, if it did.
    unwatched: Option<String>,
}

/// What is kept of a poll, for the rates.
struct Round {
    at: Instant,
    probe: Probe,
    /// The writes that were sampled since the previous poll, by key prefix.
    writes: Prefixes,
}

impl<'s> Collector<'s> {
    pub(crate) fn new(shell: &'s Shell, matches: &ArgMatches, interval: Duration) -> Outcome<Self> {
        let (key, range_end) = prefix_range(matches.string("prefix"));
        Ok(Self {
            shell,
            prober: Prober::new(shell, matches, shell.globals.dial_timeout)?,
            interval,
            watched: WatchSpec { key, range_end, ..WatchSpec::default() },
            rounds: VecDeque::new(),
            listed_leases: None,
            keys: Keys::default(),
            are_clients_hidden: false,
        })
    }

    /// Waits for the comparison of the keys, so that the next view has its result.
    pub(crate) async fn finish_comparison(&mut self) {
        if self.keys.running.is_some() {
            self.keys.finish(self.shell).await;
        }
    }

    /// Polls the cluster and returns a new view. Each call but the first waits for `interval`
    /// before it polls.
    pub(crate) async fn next(&mut self) -> View {
        let runtime = &self.shell.runtime;
        let Polled { probe, writes, unwatched } = self.poll_while_comparing().await;
        self.keys.update(self.shell, &self.prober, &probe);
        let comparison = self.keys.result.clone();

        let at = runtime.now();
        // Drop old rounds as long as the remaining ones still span `WINDOW`.
        while self.rounds.get(1).is_some_and(|second| at - second.at >= WINDOW) {
            self.rounds.pop_front();
        }
        self.rounds.push_back(Round { at, probe: probe.clone(), writes });

        let window = at - self.rounds[0].at;
        let earlier = || self.rounds.iter().map(|round| &round.probe);
        let stats = probe.members.iter().map(|seen| seen.stats(earlier())).collect();
        let samples = self.rounds.iter().skip(1).map(|round| &round.writes);
        let busiest = Prefixes::busiest(samples, window.as_secs_f64());
        let leases = self.leases(&probe).await;
        let mut view = View {
            time: runtime.wall(),
            window,
            probe,
            stats,
            leases,
            heaviest: None,
            busiest,
            unwatched,
            comparison,
        };
        view.heaviest = self.heaviest_client(&view).await;
        view
    }

    async fn heaviest_client(&mut self, view: &View) -> Option<ClientMemory> {
        let (seen, _) = view.fullest()?;
        if self.are_clients_hidden || seen.status.is_err() {
            return None;
        }
        let client = self.prober.client(&seen.endpoint)?;
        let limit = Some(self.shell.globals.dial_timeout);
        match client.heaviest_clients(HeaviestClientsRequest {}, limit).await {
            Ok(response) => response.clients.into_iter().next(),
            Err(error) => {
                self.are_clients_hidden = error.code() == tonic::Code::PermissionDenied;
                None
            }
        }
    }

    /// Runs `poll`, and meanwhile drives the comparison of the keys.
    async fn poll_while_comparing(&mut self) -> Polled {
        let shell = self.shell;
        // `poll` borrows all of `self`.
        let mut keys = std::mem::take(&mut self.keys);
        let polled = {
            let mut poll = pin!(self.poll());
            loop {
                tokio::select! {
                    biased;
                    () = keys.finish(shell) => {}
                    polled = &mut poll => break polled,
                }
            }
        };
        self.keys = keys;
        polled
    }

    /// Samples the writes for one interval, and then probes the cluster. The first call probes
    /// immediately, and samples nothing.
    async fn poll(&mut self) -> Polled {
        let mut writes = Prefixes::default();
        let Some(previous) = self.rounds.back() else {
            return Polled { probe: self.prober.probe().await, writes, unwatched: None };
        };
        let newest = previous.probe.newest();
        let client = newest.and_then(|(seen, _)| self.prober.client(&seen.endpoint)).cloned();

        let mut delayed_probe = pin!(async {
            self.shell.runtime.sleep(self.interval).await;
            self.prober.probe().await
        });
        // `sample` runs until the end of the probe cancels it, unless it fills up or fails first.
        let early_end = tokio::select! {
            biased;
            probe = &mut delayed_probe => return Polled { probe, writes, unwatched: None },
            early_end = sample(client.as_ref(), &self.watched, &mut writes) => early_end,
        };
        let probe = delayed_probe.await;
        let Sampled { first, last } = match early_end {
            Ok(full_sample) => full_sample,
            Err(reason) => return Polled { probe, writes, unwatched: Some(reason) },
        };

        if let Some(client) = client {
            // The sample filled up early, so extrapolate it to the current revision. NB: Fetch that
            // revision again. The one in `probe` may be seconds old, because a probe waits for dead
            // members.
            let limit = Some(self.shell.globals.dial_timeout);
            let status = client.status(Default::default(), limit).await;
            let current = status.ok().and_then(|it| it.header).map_or(last, |it| it.revision);
            writes.extrapolate(last - first, current - first);
        }
        Polled { probe, writes, unwatched: None }
    }

    /// Returns the number of leases. Mainstay reports it as a metric. etcd must list all its leases
    /// instead, so that result is cached for `WINDOW`.
    async fn leases(&mut self, probe: &Probe) -> Option<f64> {
        let (seen, _) = probe.newest()?;
        let now = self.shell.runtime.now();
        if let Some(leases) = seen.metric("mainstay_leases") {
            return Some(leases);
        }
        if self.listed_leases.is_none_or(|listed| now - listed.at >= WINDOW) {
            let client = self.prober.client(&seen.endpoint)?;
            let limit = self.shell.globals.dial_timeout;
            let listed = client.lease_leases(LeaseLeasesRequest {}, Some(limit)).await;
            let count = listed.ok().map(|it| it.leases.len() as f64);
            self.listed_leases = Some(ListedLeases { at: now, count });
        }
        self.listed_leases?.count
    }
}

/// The revisions at which a sample began and ended.
struct Sampled {
    first: i64,
    last: i64,
}

/// Watches `watched`, and records the events in `writes`. Runs until it is cancelled, unless the
/// sample fills up or the watch fails. The error says why the watch failed.
async fn sample(
    client: Option<&Client>,
    watched: &WatchSpec,
    writes: &mut Prefixes,
) -> Result<Sampled, String> {
    let mut watch = client.ok_or("no member responds")?.watch(watched.clone());
    let mut first = 0;
    let mut last = 0;
    // With `--prefix`, never stop: the cluster's revision says nothing about the writes to one
    // prefix, so a sample could not be extrapolated.
    let (first_of_all_keys, _) = prefix_range("");
    let has_prefix = watched.key != first_of_all_keys;
    while has_prefix || !writes.is_full() {
        let response = watch.next().await.map_err(|error| Silence::from(error).reason)?;
        if response.canceled {
            return Err(mainstay_types::text::printable(&response.cancel_reason));
        }
        if response.created {
            first = response.header.map_or(0, |header| header.revision);
        }
        let kvs: Vec<_> = response.events.into_iter().filter_map(|event| event.kv).collect();
        for revision in kvs.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
            revision.iter().for_each(|kv| writes.add(&kv.key, kv.value.len(), revision.len()));
            last = revision[0].mod_revision;
        }
    }
    Ok(Sampled { first, last })
}
