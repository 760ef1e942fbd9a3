//! The differential test. It sends one random stream of requests to Mainstay and to an etcd. Both
//! responses must be equal, field by field. This includes rejections and watch events.
//!
//! It sends one request at a time, to both servers at once, and draws the next request when both
//! have responded. So events have the same order on both servers. During the test, both servers are
//! killed and started again on their data. Before each compaction or kill, and sometimes in
//! between, the test asks the watch streams for progress. Then it compares all events until that
//! point.
//!
//! At the beginning, it sends bad requests one by one. Each must get the right code and message
//! ([`rejections`]).
//!
//! A compaction takes effect at once, but its old rows go later. Until then, older etcds may return
//! a hash that belongs to no state. So the test waits until each compaction is finished: it sends a
//! second, physical one, which queues behind the first. It also asks our server for its hashes
//! before that, because they must already be those of the finished compaction.
//!
//! Vocabulary: *ours* is the server under test, and *the reference* is the etcd. [`compare`] lists
//! the allowed differences.
//!
//! Left out: concurrency, which the checkers of histories cover; lease expiry, because the clocks
//! differ; and auth.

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
    /// How often both servers are killed and started again.
    #[arg(long, default_value_t = 2)]
    restarts: u64,
    /// How deep txns are nested at most.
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
    /// A further argument for the server under test; may be repeated.
    #[arg(long, allow_hyphen_values = true)]
    server_argument: Vec<String>,
}

/// Runs the test. Returns true if there was no difference.
pub(crate) async fn run(options: Options) -> Result<bool> {
    let temporary = tempfile::tempdir()?;
    let directory = options.keep.clone().unwrap_or_else(|| temporary.path().to_owned());
    let wrong = {
        let (ours, theirs) = (directory.join("server-bad"), directory.join("reference-bad"));
        let (ours, theirs) = tokio::join!(
            Side::start("server", &options.server, &ours, &options.server_argument, STREAMS),
            Side::start("reference", &options.reference, &theirs, &[], STREAMS),
        );
        rejections::run(&mut ours?, &mut theirs?).await?
    };
    let (ours, theirs) = (directory.join("server"), directory.join("reference"));
    let (ours, theirs) = tokio::join!(
        Side::start("server", &options.server, &ours, &options.server_argument, STREAMS),
        Side::start("reference", &options.reference, &theirs, &[], STREAMS),
    );
    let (ours, theirs) = (ours?, theirs?);
    println!("{} beside {}, seed {}", ours.name, theirs.name, options.seed);
    // Leaves out requests that one of the servers does not know. RangeStream came with 3.7.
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
    /// The reference's responses about the hash of each compaction, as long as it remembers them.
    remembered: BTreeMap<i64, pb::HashKvResponse>,
    /// Responses about compactions that the reference has forgotten because of a restart.
    forgotten: BTreeMap<i64, pb::HashKvResponse>,
    /// How often such a response was compared.
    recalled: u64,
    used: Vec<u64>,
    differences: u64,
}

impl Run {
    async fn all(&mut self) -> Result<()> {
        let mut told = Instant::now();
        let all: Vec<_> = (0..STREAMS).collect();
        let restart_every = self.options.operations / (self.options.restarts + 1) + 1;
        while self.sent < self.options.operations && self.differences < self.options.differences_max
        {
            let request = self.generator.request();
            match &request {
                Request::Compact(_) => self.sync_watches(all.clone()).await,
                // The last messages of a watcher before its end would depend on timing.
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
            } else if self.sent % 1_000 == 0 {
                // Compares the whole store by its hash, at revisions that do not depend on chance.
                for request in self.whole_hashes() {
                    self.ask(request).await;
                }
            }
            if self.sent % restart_every == 0 {
                self.sync_watches(all.clone()).await;
                let (ours, theirs) = tokio::join!(self.ours.crash(), self.theirs.crash());
                ours?;
                theirs?;
                self.generator.crashed();
                self.forgotten.append(&mut self.remembered);
                println!("{:>8} operations: both killed and started again", self.sent);
                self.whole_store().await;
            }
            if told.elapsed() > Duration::from_secs(5) {
                told = Instant::now();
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

    /// Returns the requests for the hashes at fixed revisions.
    fn whole_hashes(&self) -> Vec<Request> {
        let compacted = self.generator.compacted;
        let revisions = [0, compacted, compacted + 1];
        revisions.map(|revision| Request::HashKv(pb::HashKvRequest { revision })).to_vec()
    }

    /// Waits until the last compaction is finished, and compares the hashes: those of both servers,
    /// and ours with its own response from before the end.
    async fn compacted(&mut self) {
        let requests = self.whole_hashes();
        let mut early = Vec::new();
        for request in &requests {
            early.push(self.ours.ask(request).await);
        }
        let (revision, physical) = (self.generator.compacted, true);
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

    /// After a restart, the reference no longer knows the hashes of earlier compactions, but our
    /// server does. So this compares our response with the reference's response from before the
    /// restart.
    fn remember(&mut self, request: &Request, ours: &Response, theirs: &mut Response) {
        let Request::HashKv(asked) = request else { return };
        if asked.revision > self.generator.compacted {
            return;
        }
        // A remembered hash names the compaction before, because it was computed under that one.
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
                    // If one server changes its response a moment later, that server was wrong.
                    tokio::time::sleep(Duration::from_millis(500)).await;
                    let (ours, theirs) =
                        tokio::join!(self.ours.ask(&request), self.theirs.ask(&request));
                    println!("    half a second later:\n    - {theirs:?}\n    + {ours:?}");
                }
            }
        }
        response
    }

    /// Compares the events of all watchers until now.
    async fn sync_watches(&mut self, streams: Vec<usize>) {
        // The last stream may have watchers that begin in the future, and then it gets no progress
        // notice. So this makes a put that the stream's first watcher sees. All earlier events
        // arrive before it.
        let put = pb::PutRequest { key: "\0sentinel".into(), ..Default::default() };
        self.ask(Request::Put(put)).await;
        let (revision, compacted) = (self.generator.revision, self.generator.compacted);
        self.ask(Request::WatchSync { streams, revision, compacted }).await;
    }

    /// Compares everything that can be read at the end of a part: all keys at several revisions,
    /// and all leases.
    async fn whole_store(&mut self) {
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let (from, to) = (self.generator.compacted.max(1), self.generator.revision);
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
                "accepted {} times: a restart takes the memory of compactions' hashes from the \
                 reference; ours equals what it said before",
                self.recalled
            );
        }
        if self.differences > 0 {
            println!("last words of the server:\n{}", self.ours.log_tail());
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
