//! The metrics of the memory budget.

use std::collections::BTreeMap;

use mainstay_budget::{Budget, Pool, Usage};

use super::page::Page;

/// How many identities are listed per pool. Without a limit, clients could create any number of
/// time series.
const IDENTITIES_MAX: usize = 5;
/// Identity names are truncated to this length.
const NAME_CHARS_MAX: usize = 64;

/// Writes the usage of each memory pool, and the clients that use the most.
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

    // Sanitising and truncating can make two names equal, so sum their bytes.
    let mut heaviest = BTreeMap::<_, u64>::new();
    for (pool, usage) in &pools {
        for (name, bytes) in usage.identities.iter().take(IDENTITIES_MAX) {
            let plain = |letter: char| {
                if letter.is_control() || r#"",\{}"#.contains(letter) { '_' } else { letter }
            };
            let name: String = name.chars().take(NAME_CHARS_MAX).map(plain).collect();
            *heaviest.entry((*pool, name)).or_default() += *bytes as u64;
        }
    }
    page.family(
        "mainstay_memory_client_bytes",
        "gauge",
        "The bytes of the heaviest users and addresses in each pool.",
        heaviest
            .iter()
            .map(|((pool, name), bytes)| ([("pool", *pool), ("client", name.as_str())], *bytes)),
    );
}
