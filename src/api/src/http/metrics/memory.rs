//! The metrics of the memory budget.

use mainstay_budget::{Budget, Pool, Usage};

use super::page::Page;

/// The labels of the heaviest identities in each pool. NB: Do not use their names, which are those
/// of users or addresses, because this page needs no login.
const RANKS: [&str; 5] = ["1", "2", "3", "4", "5"];

/// Writes the usage of each memory pool, and how much its heaviest clients use.
pub(super) fn budget(page: &mut Page, budget: &Budget) {
    page.gauge(
        "mainstay_memory_budget_bytes",
        "The size of the memory budget.",
        budget.bytes() as u64,
    );
    let help = "Whether a client was rejected for lack of memory in the last five minutes.";
    page.gauge(
        "mainstay_memory_rejected_recently",
        help,
        u64::from(budget.has_rejected_recently()),
    );
    let pools = Pool::ALL.map(|pool| (pool.name(), budget.usage(pool)));
    let mut by_pool = |name, kind, help, value: fn(&Usage) -> u64| {
        let samples = pools.iter().map(|(pool, usage)| ([("pool", *pool)], value(usage)));
        page.family(name, kind, help, samples);
    };
    by_pool(
        "mainstay_memory_used_bytes",
        "gauge",
        "The bytes that are charged to each pool.",
        |it| it.used as u64,
    );
    by_pool(
        "mainstay_memory_waits_total",
        "counter",
        "How often a request waited for memory.",
        |it| it.waits,
    );
    by_pool(
        "mainstay_memory_rejections_total",
        "counter",
        "Requests and connections that were rejected for lack of memory.",
        |it| it.rejections,
    );

    let mut heaviest = Vec::new();
    for (pool, usage) in &pools {
        for (rank, (_, bytes)) in RANKS.into_iter().zip(&usage.identities) {
            heaviest.push(([("pool", *pool), ("rank", rank)], *bytes as u64));
        }
    }
    let help = "The bytes of the heaviest clients in each pool.";
    page.family("mainstay_memory_client_bytes", "gauge", help, heaviest);
}
