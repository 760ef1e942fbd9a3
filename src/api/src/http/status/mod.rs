//! `/status`: the state of this member and its view of the cluster, as one page for people.
//!
//! Every [`INTERVAL`], a background thread records an observation of the member and renders the
//! page from the recent observations. A request only gets the finished page, so readers cost almost
//! nothing. The page needs no quorum, and it loads nothing from elsewhere. Another task compares
//! the keys of the members, because the page calls a cluster healthy only after that.
//!
//! The busiest prefixes come from the store's history, so a write pays nothing for them. The page
//! hides them while authentication is on, because a metrics port knows no users. It also hides them
//! if clients need a certificate and a metrics port does not ask for one, and from a request whose
//! host may belong to another site. Such a GET has no `Origin`, so it is not refused.

mod html;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::header;
use axum::response::{Html, Redirect};
use axum::routing::get;
use bytes::Bytes;
use mainstay_command::Event;
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::{Periodic, corruption};
use mainstay_runtime::{Executor, Instant};
use mainstay_stats::{Prefixes, Scrape, Stats, Verdict, WINDOW};
use mainstay_store::mvcc::{Budget, Store};
use mainstay_types::Revision;

use super::origins::Origins;

/// The time between two observations. The page's script refreshes at the same rate.
const INTERVAL: Duration = Duration::from_secs(2);

/// Forbids the browser to load anything but the page itself.
const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; \
                      connect-src 'self'; img-src data:";

/// Starts the task that keeps the page current, and returns the routes that serve it. With
/// `hides_keys`, the page never shows a prefix.
pub fn routes(local: &LocalMember, origins: Arc<Origins>, hides_keys: bool) -> Router {
    let mut observations = Observations::default();
    let page = Arc::new(Mutex::new(observations.next_page(local, hides_keys, None)));
    let verdict = Arc::new(Mutex::new(None));
    let published = verdict.clone();
    let publish = move |new| *published.lock().unwrap_or_else(PoisonError::into_inner) = new;
    drop(local.runtime().spawn(
        Executor::Serve,
        "compare keys",
        corruption::observe(Periodic::new(local), publish),
    ));

    let mut member = Periodic::new(local);
    let current = page.clone();
    // Use a dedicated worker, because the page matters most when the shared ones are overloaded.
    let worker = local.runtime().worker("status page");
    drop(local.runtime().spawn(Executor::Serve, "status page", async move {
        while let Some(local) = member.after(INTERVAL).await {
            let verdict = verdict.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let made = worker.ask(move || {
                (observations.next_page(&local, hides_keys, verdict.as_ref()), observations)
            });
            let Some((text, kept)) = made.await else { return };
            observations = kept;
            *current.lock().unwrap_or_else(PoisonError::into_inner) = text;
        }
    }));

    let status = move |request: Request| {
        let Page { full, without_keys } =
            page.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let text = if origins.may_be_rebound(&request) { without_keys } else { full };
        let headers =
            [(header::CACHE_CONTROL, "no-store"), (header::CONTENT_SECURITY_POLICY, POLICY)];
        std::future::ready((headers, Html(text)))
    };
    Router::new()
        .route("/status", get(status))
        .route("/", get(|| async { Redirect::temporary("status") }))
}

#[derive(Clone)]
struct Page {
    full: Bytes,
    without_keys: Bytes,
}

#[derive(Default)]
struct Observations {
    /// Those of the last [`WINDOW`], oldest first.
    recent: VecDeque<Observation>,
    trend: Vec<html::Sample>,
}

struct Observation {
    at: Instant,
    metrics: Scrape,
    revision: Revision,
    /// A sample of the writes since the previous observation.
    writes: Prefixes,
}

impl Observations {
    /// Records a new observation and renders the page.
    fn next_page(
        &mut self,
        local: &LocalMember,
        hides_keys: bool,
        verdict: Option<&Verdict>,
    ) -> Page {
        let at = local.runtime().now();
        let store = local.reader().store();
        let revision = store.revision();
        let shows_keys = !hides_keys && !local.reader().auth().is_enabled();
        let metrics = Scrape::parse(&super::metrics::text(local));
        let writes = match self.recent.back() {
            Some(last) if shows_keys => sample(&store, last.revision, revision),
            _ => Prefixes::default(),
        };
        self.recent.retain(|observation| at - observation.at < WINDOW + INTERVAL);
        self.recent.push_back(Observation { at, metrics, revision, writes });

        let first = &self.recent[0];
        let last = &self.recent[self.recent.len() - 1];
        let elapsed = at - first.at;
        let samples = self.recent.iter().skip(1).map(|observation| &observation.writes);
        let busiest = shows_keys.then(|| Prefixes::busiest(samples, elapsed.as_secs_f64()));
        let stats = Stats::between(&first.metrics, &last.metrics, elapsed, local.runtime().wall());
        self.trend.push(html::sample(&stats));
        self.trend.drain(..self.trend.len().saturating_sub(html::SAMPLES_MAX));
        let render = |busiest| html::page(local, &stats, &self.trend, verdict, busiest).into();
        Page { full: render(busiest), without_keys: render(None) }
    }
}

/// Moves consecutive events of one revision into `sample`.
fn add_events(sample: &mut Prefixes, events: &mut Vec<Event>) {
    let together = events.last().map_or(0, |it| it.sub() as usize + 1);
    for event in events.drain(..) {
        let value_bytes = if let Event::Put { kv, .. } = &event { kv.value.len() } else { 0 };
        sample.add(event.key(), value_bytes, together);
    }
}

/// Samples the writes in the revisions `(after, upto]` by key prefix. If the sample fills up early,
/// its counts are extrapolated to the whole interval.
fn sample(store: &Store, after: Revision, upto: Revision) -> Prefixes {
    let mut sample = Prefixes::default();
    let first = after.next().max(store.compact_revision().unwrap_or_default());
    let mut from = first;
    // If a compaction removes the history meanwhile, the loop ends early with a smaller sample.
    while from <= upto && !sample.is_full() {
        // A revision may not fit into memory, so hold only enough of it to know that it is large.
        let mut held = Vec::new();
        let next = store.retained_history(from, Budget::default(), &mut |event| {
            if event.sub() == 0
                || event.key().len() > 4096
                || held.len() > Prefixes::USUAL_WRITES_MAX
            {
                add_events(&mut sample, &mut held);
            }
            if event.revision() <= upto {
                held.push(event);
            }
        });
        add_events(&mut sample, &mut held);
        let Ok(next) = next else { break };
        from = next;
    }
    sample.extrapolate(from.min(upto.next()).0 - first.0, upto.0 - after.0);
    sample
}
