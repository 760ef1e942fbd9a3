//! `/status`: the state of this member and its view of the cluster, as one page for people.
//!
//! A task looks at the member every [`INTERVAL`], and a background thread makes the page from the
//! recent looks. A request only gets the finished page, so readers cost almost nothing. The page
//! needs no quorum, and it loads nothing from elsewhere. Another task compares the keys of the
//! members, because the page calls a cluster healthy only after that.
//!
//! The busiest prefixes come from the store's history, so a write pays nothing for them. The page
//! hides them while authentication is on, because a metrics port knows no users. It also hides them
//! if clients need a certificate and a metrics port does not ask for one.

mod html;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::http::header;
use axum::response::{Html, Redirect};
use axum::routing::get;
use bytes::Bytes;
use mainstay_metrics::stats::{Prefixes, Scrape, Stats, Verdict, WINDOW};
use mainstay_runtime::{Executor, Instant};
use mainstay_store::command::Event;
use mainstay_store::mvcc::{Budget, Store};
use mainstay_types::Revision;

use crate::frontend::LocalMember;
use crate::maintenance::{Periodic, corruption};

/// The time between two looks. The page's script asks as often.
const INTERVAL: Duration = Duration::from_secs(2);

/// Forbids the browser to load anything but the page itself.
const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; \
                      connect-src 'self'; img-src data:";

/// Starts the task that keeps the page current, and returns the routes that serve it. With
/// `hides_keys`, the page never shows a prefix.
pub(crate) fn routes(local: &LocalMember, hides_keys: bool) -> Router {
    let mut looks = Looks::default();
    let page = Arc::new(Mutex::new(looks.next_page(local, hides_keys, None)));
    let verdict = Arc::new(Mutex::new(None));
    let published = verdict.clone();
    let publish = move |new| *published.lock().unwrap_or_else(PoisonError::into_inner) = new;
    drop(local.runtime().spawn(
        Executor::Serve,
        "compare keys",
        corruption::observe(Periodic::new(local), publish),
    ));
    let (mut member, current) = (Periodic::new(local), page.clone());
    // The page matters most when the workers for clients are overloaded, so it has its own.
    let worker = local.runtime().worker("status page");
    drop(local.runtime().spawn(Executor::Serve, "status page", async move {
        while let Some(local) = member.after(INTERVAL).await {
            let verdict = verdict.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let made =
                worker.ask(move || (looks.next_page(&local, hides_keys, verdict.as_ref()), looks));
            let Some((text, kept)) = made.await else { return };
            looks = kept;
            *current.lock().unwrap_or_else(PoisonError::into_inner) = text;
        }
    }));
    let status = move || {
        let text = page.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let headers =
            [(header::CACHE_CONTROL, "no-store"), (header::CONTENT_SECURITY_POLICY, POLICY)];
        std::future::ready((headers, Html(text)))
    };
    Router::new()
        .route("/status", get(status))
        .route("/", get(|| async { Redirect::temporary("status") }))
}

/// The looks of the last [`WINDOW`], oldest first.
#[derive(Default)]
struct Looks(VecDeque<Look>);

struct Look {
    at: Instant,
    metrics: Scrape,
    revision: Revision,
    /// The writes since the look before.
    writes: Prefixes,
}

impl Looks {
    fn next_page(
        &mut self,
        local: &LocalMember,
        hides_keys: bool,
        verdict: Option<&Verdict>,
    ) -> Bytes {
        let (at, store) = (local.runtime().now(), local.reader().store());
        let revision = store.revision();
        let shows_keys = !hides_keys && !local.reader().auth().is_enabled();
        let metrics = Scrape::parse(&super::metrics::text(local));
        let writes = match self.0.back() {
            Some(last) if shows_keys => sample(&store, last.revision, revision),
            _ => Prefixes::default(),
        };
        self.0.retain(|look| at - look.at < WINDOW + INTERVAL);
        self.0.push_back(Look { at, metrics, revision, writes });
        let (first, last) = (&self.0[0], &self.0[self.0.len() - 1]);
        let elapsed = at - first.at;
        let samples = self.0.iter().skip(1).map(|look| &look.writes);
        let busiest = shows_keys.then(|| Prefixes::busiest(samples, elapsed.as_secs_f64()));
        let stats = Stats::between(&first.metrics, &last.metrics, elapsed, local.runtime().wall());
        html::page(local, &stats, verdict, busiest).into()
    }
}

/// Samples the writes after one revision, up to another one.
fn sample(store: &Store, after: Revision, upto: Revision) -> Prefixes {
    let mut sample = Prefixes::default();
    let first = after.next().max(store.compact_revision().unwrap_or_default());
    let mut from = first;
    // A compaction may overtake this loop. Then the sample is smaller.
    while from <= upto
        && !sample.is_full()
        && let Ok(batch) = store.history(from, Budget::default())
    {
        let wanted = batch.revisions.iter().filter(|(revision, _)| *revision <= upto);
        for (event, together) in wanted.flat_map(|(_, all)| all.iter().map(|it| (it, all.len()))) {
            let value_bytes = match event {
                Event::Put { kv, .. } => kv.value.len(),
                Event::Delete { .. } => 0,
            };
            sample.add(event.key(), value_bytes, together);
        }
        from = batch.next;
    }
    sample.extrapolate(from.min(upto.next()).0 - first.0, upto.0 - after.0);
    sample
}
