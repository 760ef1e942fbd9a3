//! The differential test: sends the same random stream of requests to Mainstay (*ours*) and to etcd
//! (*the reference*, or *theirs*), and requires the responses to match field by field, including
//! errors and watch events. [`mod@compare`] lists the allowed differences.
//!
//! The test starts with a fixed list of invalid requests, each of which must get the right code and
//! message ([`rejections`]).
//!
//! After that, each random request goes to both servers concurrently, and we wait for both
//! responses before drawing the next, so both servers apply the same sequence. Both are
//! periodically killed and restarted on their data. Before each compaction or kill, and every 500
//! requests, we wait for the watch streams to catch up and compare their events.
//!
//! A compaction takes effect immediately but deletes old rows in the background, and until it is
//! done older etcd versions may return a hash that matches no consistent state. We therefore wait
//! for each compaction by sending a second, physical one, which queues behind it. Our server's
//! hashes are also read before that wait, because they must not depend on how far the deletion has
//! got.
//!
//! Not covered: concurrency (left to the history checkers), lease expiry (the clocks differ) and
//! auth.

mod compare;
mod generate;
mod rejections;
mod request;
mod side;
mod tally;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use compare::{KNOWN, Verdict, compare, shorten, terse};
use generate::{Abilities, Generator, STREAMS};
use mainstay_proto::etcdserverpb as pb;
use request::{Request, Response};
use side::Side;
use tally::Tally;

/// The flags of `jepsen differential`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// The server under test.
    #[arg(long, default_value = "target/release/mainstay")]
    server: PathBuf,
    /// The etcd to compare with.
    #[arg(long, default_value = "/usr/bin/etcd")]
    reference: PathBuf,
    /// How many requests to send.
    #[arg(long, default_value_t = 100_000)]
    operations: u64,
    /// The seed of the stream of requests.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How many times to kill and restart both servers.
    #[arg(long, default_value_t = 2)]
    restarts: u64,
    /// The maximum nesting depth of txns.
    #[arg(long, default_value_t = 3)]
    nesting: usize,
    /// Stop after this many differences.
    #[arg(long, default_value_t = 10)]
    differences_max: u64,
    /// Print each request and response from this operation on.
    #[arg(long)]
    show_from: Option<u64>,
    /// Keep the data directories and logs here instead of in a temporary directory.
    #[arg(long)]
    keep: Option<PathBuf>,
    /// An extra argument for the server under test; may be repeated.
    #[arg(long, allow_hyphen_values = true)]
    server_argument: Vec<String>,
}

/// Runs the test. Returns true if there was no difference.
pub(crate) async fn run(options: Options) -> Result<bool> {
    let temporary = tempfile::tempdir()?;
    let directory = options.keep.clone().unwrap_or_else(|| temporary.path().to_owned());
    let wrong = {
        let ours = directory.join("server-bad");
        let theirs = directory.join("reference-bad");
        let (ours, theirs) = tokio::join!(
            Side::start("server", &options.server, &ours, &options.server_argument, STREAMS),
            Side::start("reference", &options.reference, &theirs, &[], STREAMS),
        );
        rejections::run(&mut ours?, &mut theirs?).await?
    };
    let ours = directory.join("server");
    let theirs = directory.join("reference");
    let (ours, theirs) = tokio::join!(
        Side::start("server", &options.server, &ours, &options.server_argument, STREAMS),
        Side::start("reference", &options.reference, &theirs, &[], STREAMS),
    );
    let ours = ours?;
    let theirs = theirs?;
    println!("{} beside {}, seed {}", ours.name, theirs.name, options.seed);
    // Only generate requests that both servers support.
    let stream_ranges = theirs.version >= (3, 7, 0);
    let abilities = Abilities {
        stream_ranges,
        nesting: options.nesting,
        sort_checked: theirs.version >= (3, 6, 0),
        start_checked: theirs.version >= (3, 6, 0),
    };
    let mut run = Run {
        generator: Generator::new(options.seed, abilities),
        ours,
        theirs,
        started: Instant::now(),
        sent: 0,
        tally: Tally::default(),
        remembered: BTreeMap::new(),
        forgotten: BTreeMap::new(),
        recalled: 0,
        used: vec![0; KNOWN.len()],
        differences: 0,
        options,
    };
    let outcome = run.all().await;
    run.summary(stream_ranges);
    outcome?;
    Ok(run.differences == 0 && wrong == 0)
}

struct Run {
    options: Options,
    generator: Generator,
    ours: Side,
    theirs: Side,
    started: Instant,
    sent: u64,
    tally: Tally,
    /// The reference's `HashKV` responses for the compactions since its last restart, by revision.
    remembered: BTreeMap<i64, pb::HashKvResponse>,
    /// Entries of `remembered` from before a restart, which the reference can no longer reproduce.
    forgotten: BTreeMap<i64, pb::HashKvResponse>,
    /// How many times we compared against an entry of `forgotten`.
    recalled: u64,
    /// How many times each entry of [`KNOWN`] was applied.
    used: Vec<u64>,
    differences: u64,
}

impl Run {
    async fn all(&mut self) -> Result<()> {
        let mut last_report = Instant::now();
        let all: Vec<_> = (0..STREAMS).collect();
        let restart_every = self.options.operations / (self.options.restarts + 1) + 1;
        while self.sent < self.options.operations && self.differences < self.options.differences_max
        {
            let request = self.generator.request();
            match &request {
                Request::Compact(_) => self.sync_watches(all.clone()).await,
                // Sync first, or the watcher's last events would race with the cancellation.
                Request::WatchCancel { stream, .. } => self.sync_watches(vec![*stream]).await,
                _ if self.sent % 500 == 499 => self.sync_watches(all.clone()).await,
                _ => {}
            }
            self.sent += 1;
            let compacts = matches!(request, Request::Compact(_));
            let before = self.generator.compacted;
            self.ask(request).await;
            if compacts && self.generator.compacted != before {
                self.compacted().await;
            } else if self.sent.is_multiple_of(1_000) {
                // Every 1,000 requests, compare the hashes of the whole store.
                for request in self.whole_hashes() {
                    self.ask(request).await;
                }
            }
            if self.sent.is_multiple_of(restart_every) {
                self.sync_watches(all.clone()).await;
                let (ours, theirs) = tokio::join!(self.ours.crash(), self.theirs.crash());
                ours?;
                theirs?;
                self.generator.crashed();
                self.forgotten.append(&mut self.remembered);
                println!("{:>8} operations: both killed and started again", self.sent);
                self.whole_store().await;
            }
            if last_report.elapsed() > Duration::from_secs(5) {
                last_report = Instant::now();
                println!(
                    "{:>8} operations, {:.0}/s, revision {}, {} differences",
                    self.sent,
                    self.rate(),
                    self.generator.revision,
                    self.differences
                );
            }
        }
        if self.differences < self.options.differences_max {
            self.sync_watches(all.clone()).await;
            self.whole_store().await;
        }
        Ok(())
    }

    /// Returns `HashKV` requests for the current revision, the compacted revision and the one after
    /// it.
    fn whole_hashes(&self) -> Vec<Request> {
        let compacted = self.generator.compacted;
        let revisions = [0, compacted, compacted + 1];
        revisions.map(|revision| Request::HashKv(pb::HashKvRequest { revision })).to_vec()
    }

    /// Waits for the last compaction to finish, and then checks that our hashes match both the
    /// reference's and the ones that we returned before the wait.
    async fn compacted(&mut self) {
        let requests = self.whole_hashes();
        let mut early = Vec::new();
        for request in &requests {
            early.push(self.ours.ask(request).await);
        }
        let revision = self.generator.compacted;
        let physical = true;
        self.ask(Request::Compact(pb::CompactionRequest { revision, physical })).await;
        for (request, early) in requests.into_iter().zip(early) {
            let late = self.ask(request.clone()).await;
            if early != late {
                self.differences += 1;
                println!(
                    "\nDIFFERENCE {} at operation {}: {request:?} before and after the physical \
                     compaction of {}:\n  {early:?}\n  {late:?}",
                    self.differences, self.sent, self.generator.compacted
                );
            }
        }
    }

    /// The reference forgets the hashes of earlier compactions when it restarts, while our server
    /// keeps them. To compare them anyway, this saves the reference's responses, and after a
    /// restart substitutes the saved one for `theirs`.
    fn remember(&mut self, request: &Request, ours: &Response, theirs: &mut Response) {
        let Request::HashKv(asked) = request else { return };
        if asked.revision > self.generator.compacted {
            return;
        }
        // A cached compaction hash is recognizable by its `compact_revision`, which is that of the
        // previous compaction.
        if let Response::HashKv(hash) = theirs
            && hash.compact_revision < asked.revision
        {
            self.remembered.insert(asked.revision, *hash);
        } else if let Response::HashKv(ours) = ours
            && let Some(hash) = self.forgotten.get(&asked.revision)
        {
            self.recalled += 1;
            *theirs = Response::HashKv(pb::HashKvResponse { header: ours.header, ..*hash });
        }
    }

    /// Sends a request to both servers, compares the responses, and lets the generator learn.
    /// Returns our response.
    async fn ask(&mut self, request: Request) -> Response {
        let (ours, mut theirs) = tokio::join!(self.ours.ask(&request), self.theirs.ask(&request));
        self.tally.note(&request, &theirs);
        if self.options.show_from.is_some_and(|from| self.sent >= from) {
            println!(
                "#{} {}",
                self.sent,
                terse(&format!("{request:?}\n  ours      {ours:?}\n  reference {theirs:?}"))
            );
        }
        self.generator.learn(&request, &theirs);
        self.remember(&request, &ours, &mut theirs);
        let response = ours.clone();
        let seconds = i64::try_from(self.started.elapsed().as_secs()).expect("a run ends");
        match compare(&request, ours, theirs, self.theirs.version, seconds) {
            Verdict::Equal(used) => used.into_iter().for_each(|known| self.used[known] += 1),
            Verdict::Different(lines) => {
                self.differences += 1;
                println!(
                    "\nDIFFERENCE {} at operation {} (revision {}, compacted {}; - reference, + \
                     server):\n  {}\n{lines}",
                    self.differences,
                    self.sent,
                    self.generator.revision,
                    self.generator.compacted,
                    shorten(&terse(&format!("{request:?}")), 4_000)
                );
                if matches!(request, Request::HashKv(_)) {
                    // Ask again as a diagnostic: a server whose answer changes was the wrong one.
                    tokio::time::sleep(Duration::from_millis(500)).await;
                    let (ours, theirs) =
                        tokio::join!(self.ours.ask(&request), self.theirs.ask(&request));
                    println!("    half a second later:\n    - {theirs:?}\n    + {ours:?}");
                }
            }
        }
        response
    }

    /// Waits for `streams` to catch up with the current revision, and compares their events.
    async fn sync_watches(&mut self, streams: Vec<usize>) {
        // The last stream gets no progress notifications while it has a future watcher. As a
        // marker, we write a key that every stream's sentinel watcher sees.
        let put = pb::PutRequest { key: "\0sentinel".into(), ..Default::default() };
        self.ask(Request::Put(put)).await;
        let revision = self.generator.revision;
        let compacted = self.generator.compacted;
        self.ask(Request::WatchSync { streams, revision, compacted }).await;
    }

    /// Compares all keys and the hash at 21 evenly spaced revisions, and then the leases.
    async fn whole_store(&mut self) {
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let from = self.generator.compacted.max(1);
        let to = self.generator.revision;
        for part in 0..=20 {
            let revision = from + (to - from) * part / 20;
            self.ask(Request::Range(pb::RangeRequest { revision, ..all.clone() })).await;
            self.ask(Request::HashKv(pb::HashKvRequest { revision })).await;
        }
        self.ask(Request::LeaseLeases).await;
        for id in 1..60 {
            self.ask(Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys: true })).await;
        }
    }

    fn rate(&self) -> f64 {
        self.tally.requests as f64 / self.started.elapsed().as_secs_f64()
    }

    fn summary(&self, stream_ranges: bool) {
        self.tally.print();
        if !stream_ranges {
            println!("no range_stream: the reference has none");
        }
        for (known, count) in KNOWN.iter().zip(&self.used).filter(|(_, count)| **count > 0) {
            println!("accepted {count} times: {}", known.reason);
        }
        if self.recalled > 0 {
            println!(
                "accepted {} times: the reference forgets compaction hashes when it restarts; ours \
                 match what it returned before",
                self.recalled
            );
        }
        if self.differences > 0 {
            println!("end of the server's log:\n{}", self.ours.log_tail());
        }
        println!(
            "{} operations (seed {}) at {:.0} requests/s, {} of them rejected alike, {} watch \
             events, {} hashes up to revision {}, {} restarts: {}",
            self.sent,
            self.options.seed,
            self.rate(),
            self.tally.rejected,
            self.tally.events,
            self.tally.hashes,
            self.generator.revision,
            self.options.restarts,
            match self.differences {
                0 => "no difference".to_owned(),
                count => format!("{count} DIFFERENCES"),
            }
        );
    }
}
