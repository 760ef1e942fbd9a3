//! The content of the status page. `page.html` has its frame, its style, and the script that
//! refreshes it.
//!
//! NB: Clients choose keys, and members choose names. So every string goes through [`element`],
//! which escapes it.

use mainstay_config::ETCD_VERSION;
use mainstay_member::frontend::LocalMember;
use mainstay_runtime::timestamp;
use mainstay_stats::{Busy, Notice, Stats, Verdict, WINDOW, units};
use mainstay_store::cluster::Member;
use mainstay_types::NodeId;

use crate::http::health::alarm_name;

/// The number of prefixes in each of the two tables.
const PREFIXES_SHOWN: usize = 8;

/// Renders the whole page. `verdict` is the result of comparing the members' key hashes, or `None`
/// if there is none yet. `busiest` lists the most written key prefixes, or is `None` if the page
/// must not show keys.
pub(super) fn page(
    local: &LocalMember,
    stats: &Stats,
    trend: &[Sample],
    verdict: Option<&Verdict>,
    busiest: Option<Vec<Busy>>,
) -> String {
    let name = name_of(local, local.id());
    let facts = format!(
        "cluster {:x} · term {} · revision {} · API {ETCD_VERSION} · {} UTC",
        local.cluster_id().0,
        local.status().term.0,
        local.reader().revision().0,
        timestamp(local.runtime().wall())[..19].replace('T', " "),
    );
    let footer = format!(
        "The metrics are those of {name}. Rates and latencies cover the last {} seconds. For all \
         members, run “mainstayctl top”. For advice, run “mainstayctl doctor”.",
        WINDOW.as_secs()
    );
    let content = [
        element("h1", "", &format!("Mainstay · {name}")),
        element("p", "dim", &facts),
        notices(local, stats, verdict),
        Stats::recovered([stats])
            .map(|it| element("p", "dim", &format!("{it}.")))
            .unwrap_or_default(),
        stats.repaired(&name).map(|it| element("p", "dim", &format!("{it}."))).unwrap_or_default(),
        members(local),
        format!("<div class=\"cards\">{}</div>", graphs(trend)),
        format!("<div class=\"cards\">{}</div>", cards(stats)),
        format!("<div class=\"cards wide\">{}</div>", prefixes(busiest)),
        element("p", "dim", &footer),
    ];
    include_str!("page.html").replace("<!--content-->", &content.join("\n"))
}

/// Renders the errors and warnings at the top of the page, or a "Healthy" banner.
fn notices(local: &LocalMember, stats: &Stats, verdict: Option<&Verdict>) -> String {
    let mut all = Vec::new();
    let connected = local.cluster().connected();
    if local.status().leader.is_none() {
        all.push(Notice::error(
            "NO LEADER",
            "This member has no leader. Its writes and consistent reads fail",
        ));
    }
    for alarm in local.reader().alarms() {
        let kind = alarm_name(alarm.kind);
        let member = name_of(local, NodeId(alarm.member));
        all.push(Notice::error(
            "ALARM",
            format!("Alarm {kind} at {member}. The cluster rejects writes"),
        ));
    }
    all.extend(verdict.iter().flat_map(|it| it.notices(|id| name_of(local, id))));
    all.extend(stats.late_backup(&name_of(local, local.id())));
    all.extend(stats.notices(&name_of(local, local.id())));
    for member in local.reader().members().members() {
        if member.id != local.id() && local.reader().members().rejoining().contains(&member.id) {
            let text = format!("{} has lost its data and rejoins", name_of(local, member.id));
            all.push(Notice::warning("REPAIR", text));
        }
        if member.id != local.id() && !connected.contains_key(&member.id) {
            all.push(Notice::warning(
                "DOWN",
                format!("{} is not connected", name_of(local, member.id)),
            ));
        }
    }
    if all.is_empty() && verdict.is_none() {
        all.push(Notice::warning(
            "UNCHECKED",
            "The keys of the members have not been compared yet",
        ));
    }
    if all.is_empty() {
        return element(
            "p",
            "notice good",
            "Healthy. The leader is stable, all members are connected and have the same keys, and \
             no alarm is on.",
        );
    }
    let class = |it: &Notice| if it.is_error { "notice bad" } else { "notice warn" };
    all.iter().map(|it| element("p", class(it), &format!("{}.", it.text))).collect()
}

fn members(local: &LocalMember) -> String {
    let leader = local.status().leader;
    let connected = local.cluster().connected();
    let now = local.runtime().now();
    let row = |member: &Member| {
        let role = match leader {
            Some(leader) if leader == member.id => "leader",
            _ if member.learner => "learner",
            _ => "voter",
        };
        let connection = match connected.get(&member.id) {
            _ if member.id == local.id() => "this member".to_owned(),
            Some(since) => format!("connected for {}", units::time((now - *since).as_secs_f64())),
            None => "not connected".to_owned(),
        };
        let id = format!("{:x}", member.id.0);
        [
            name_of(local, member.id),
            role.to_owned(),
            connection,
            local.release_of(member.id).unwrap_or_else(|| "unknown".to_owned()),
            id,
            member.client_urls.join(" "),
        ]
    };
    let mut rows: Vec<_> = local.reader().members().members().map(row).collect();
    rows.sort();
    card("", &table(["Member", "Role", "Connection", "Version", "ID", "Client URLs"], rows))
}

/// Renders the tables of rates, latencies, store sizes and counts.
fn cards(it: &Stats) -> String {
    let numbers = |heads, rows: &[(&str, Option<f64>)]| {
        table(heads, rows.iter().map(|(name, n)| [(*name).to_owned(), units::number(*n)]))
    };
    let rates = [
        ("Puts", it.puts),
        ("Deletes", it.deletes),
        ("Reads", it.reads),
        ("Watch events", it.events),
    ];
    let latencies = [("Put", it.put), ("Log sync", it.sync), ("Apply", it.apply)]
        .map(|(name, latency)| [name.to_owned(), units::mean(latency), units::p99(latency)]);
    let store = it.store.map(|store| {
        let sizes = [
            ("In use", Some(store.used_bytes)),
            ("File", Some(store.file_bytes)),
            ("Quota", store.quota_bytes),
        ];
        let sizes = sizes.map(|(name, bytes)| [name.to_owned(), units::bytes(bytes)]);
        match store.share() {
            Some(share) => format!(
                "{}<meter value=\"{share:.3}\" low=\"0.8\" high=\"0.95\" optimum=\"0\"></meter>",
                table(["Store", &format!("{} of quota", units::percent(share))], sizes)
            ),
            None => table(["Store", "no quota"], sizes),
        }
    });
    let budget = it.budget.as_ref();
    let memory = [
        ("Resident", it.memory_bytes),
        ("Budget", budget.map(|it| it.bytes)),
        ("Budget in use", budget.map(|it| it.used_bytes)),
    ];
    let ago = |age: Option<f64>| age.map_or("none".to_owned(), |it| units::time(it) + " ago");
    let care = [
        ("Last backup", ago(it.seconds_since_backup)),
        ("Repairs", units::number(it.repairs)),
        ("Repair in the last day", ago(it.seconds_since_repair)),
    ];
    let tables = [
        numbers(["Rates", "per second"], &rates),
        table(["Latency", "mean", "p99"], latencies),
        store.unwrap_or_default(),
        numbers(
            ["Counts", "now"],
            &[("Keys", it.keys), ("Leases", it.leases), ("Watchers", it.watchers)],
        ),
        table(["Memory", "now"], memory.map(|(name, it)| [name.to_owned(), units::bytes(it)])),
        table(["Backups and repairs", ""], care.map(|(name, text)| [name.to_owned(), text])),
    ];
    tables.map(|table| card("numbers", &table)).concat()
}

/// One point of each graph.
pub(super) struct Sample {
    puts: f64,
    reads: f64,
    memory_bytes: f64,
}

/// The graphs show five minutes.
pub(super) const SAMPLES_MAX: usize = 150;

pub(super) fn sample(stats: &Stats) -> Sample {
    Sample {
        puts: stats.puts.unwrap_or_default(),
        reads: stats.reads.unwrap_or_default(),
        memory_bytes: stats.memory_bytes.unwrap_or_default(),
    }
}

fn graphs(trend: &[Sample]) -> String {
    [
        graph("Puts/s", trend, |it| it.puts, units::number),
        graph("Reads/s", trend, |it| it.reads, units::number),
        graph("Memory", trend, |it| it.memory_bytes, units::bytes),
    ]
    .concat()
}

/// Draws one `value` of each sample, with the newest at the right edge. `show` formats the maximum.
fn graph(
    title: &str,
    trend: &[Sample],
    value: fn(&Sample) -> f64,
    show: fn(f64) -> String,
) -> String {
    let most = trend.iter().map(value).fold(0.0, f64::max);
    let first_x = SAMPLES_MAX - trend.len();
    let mut points = String::new();
    for (x, sample) in (first_x..).zip(trend) {
        let y = 98.0 - 96.0 * value(sample) / most.max(1.0);
        points.push_str(&format!("{x},{y:.0} "));
    }

    let head = table([title, &format!("up to {} in five minutes", show(most))], []);
    let line = format!("<polyline points=\"{points}\"/>");
    let frame = format!("viewBox=\"0 0 {SAMPLES_MAX} 100\" preserveAspectRatio=\"none\"");
    card("numbers", &format!("{head}<svg {frame}>{line}</svg>"))
}

/// Renders the tables of the most written key prefixes. `None` means that keys must stay hidden.
fn prefixes(busiest: Option<Vec<Busy>>) -> String {
    let Some(mut rows) = busiest else {
        let why = "Key prefixes are hidden, because authentication is on, clients need a \
                   certificate, or this page's host is not in --host-whitelist.";
        return card("", &element("p", "dim", why));
    };
    if rows.is_empty() {
        return card("", &element("p", "dim", "No recent writes."));
    }

    let list = |title, rows: &[Busy]| {
        let row = |it: &Busy| {
            let [writes, bytes] = it.rates();
            [it.prefix.clone(), writes, bytes]
        };
        card(
            "numbers",
            &table([title, "writes/s", "bytes/s"], rows.iter().take(PREFIXES_SHOWN).map(row)),
        )
    };
    let by_writes = list("Busiest prefixes by writes", &rows);
    rows.sort_by(|a, b| b.bytes.total_cmp(&a.bytes));
    by_writes + &list("Busiest prefixes by bytes", &rows)
}

fn name_of(local: &LocalMember, id: NodeId) -> String {
    let members = local.reader().members();
    let named = members.members().find(|member| member.id == id && !member.name.is_empty());
    named.map_or_else(|| format!("{:x}", id.0), |member| member.name.clone())
}

fn card(class: &str, html: &str) -> String {
    format!("<section class=\"{class}\">{html}</section>")
}

fn table<const N: usize>(heads: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let row = |cells: [String; N]| format!("<tr>{}</tr>\n", cells.concat());
    let body: String =
        rows.into_iter().map(|cells| row(cells.map(|text| element("td", "", &text)))).collect();
    format!("<table>{}{body}</table>", row(heads.map(|text| element("th", "", text))))
}

/// Renders an HTML element, and escapes `text`.
fn element(tag: &str, class: &str, text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    match class {
        "" => format!("<{tag}>{text}</{tag}>"),
        _ => format!("<{tag} class=\"{class}\">{text}</{tag}>"),
    }
}
