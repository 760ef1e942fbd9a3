//! Draws a view. It fits into 80 columns, and a wider terminal gets more columns.

use mainstay_metrics::stats::{Budget, Notice, Stats, units};
use mainstay_runtime::timestamp;
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::Stylize;
use ratatui::text::Line;
use ratatui::widgets::{Paragraph, Row, Table, Widget};

use super::collect::View;
use crate::ctl::probe::Seen;

/// From this terminal width on, two tables of prefixes fit side by side: by writes and by bytes.
const WIDE: u16 = 130;

/// The widget that draws a `View`. `by_bytes` sorts the busiest prefixes by bytes instead of by
/// writes.
pub(super) struct Screen<'v> {
    pub view: &'v View,
    pub by_bytes: bool,
    pub is_paused: bool,
}

/// Returns a view as text without colours.
pub(super) fn plain(view: &View) -> String {
    let mut buffer = Buffer::empty(Rect::new(0, 0, 180, 60));
    Screen { view, by_bytes: false, is_paused: false }.content(buffer.area, &mut buffer);
    let lines = buffer.content.chunks(buffer.area.width.into()).map(|cells| {
        cells.iter().map(|cell| cell.symbol()).collect::<String>().trim_end().to_owned()
    });
    format!("{}\n", lines.collect::<Vec<_>>().join("\n").trim_end())
}

impl Widget for Screen<'_> {
    fn render(self, area: Rect, buffer: &mut Buffer) {
        let [content, footer] = Layout::vertical([Fill(1), Length(1)]).areas(area);
        self.content(content, buffer);
        let sort = if area.width < WIDE { "  s sort" } else { "" };
        let seconds = self.view.window.as_secs();
        let line = match self.is_paused {
            true => format!("PAUSED  q quit  p continue{sort}").yellow().bold(),
            false => {
                format!("q quit  p pause{sort}    last {seconds}s    advice: mainstayctl doctor")
                    .dim()
            }
        };
        line.render(footer, buffer);
    }
}

impl Screen<'_> {
    /// Draws everything but the footer: the summary, the members, and the busiest prefixes.
    fn content(&self, area: Rect, buffer: &mut Buffer) {
        let view = self.view;
        if view.probe.members.is_empty() {
            return "Asking the cluster…".render(area, buffer);
        }
        let head = [summary(view), notices(view), repaired(view)].concat();
        let heights = [Length(cells(head.len())), Length(cells(view.stats.len() + 2)), Fill(1)];
        let [top, middle, bottom] = Layout::vertical(heights).spacing(1).areas(area);
        Paragraph::new(head).render(top, buffer);
        members(view, area.width).render(middle, buffer);
        if let Some(reason) = &view.unwatched {
            format!("No busiest prefixes: {reason}").render(bottom, buffer);
        } else if area.width < WIDE {
            prefixes(view, self.by_bytes, bottom.width).render(bottom, buffer);
        } else {
            let [left, right] = Layout::horizontal([Fill(1); 2]).spacing(4).areas(bottom);
            prefixes(view, /* by_bytes */ false, left.width).render(left, buffer);
            prefixes(view, /* by_bytes */ true, right.width).render(right, buffer);
        }
    }
}

/// Returns the header lines, with the leader and the cluster-wide rates and totals.
fn summary(view: &View) -> Vec<Line<'static>> {
    let probe = &view.probe;
    let time = format!("{} UTC", &timestamp(view.time)[11..19]);
    let Some((newest, status)) = probe.newest() else { return vec![time.into()] };
    let at = probe.members.iter().position(|seen| std::ptr::eq(seen, newest));
    let stats = &view.stats[at.expect("it is one of the members")];
    let sum = |of: fn(&Stats) -> Option<f64>| {
        units::number(view.stats.iter().filter_map(of).reduce(|a, b| a + b))
    };
    let line = |pairs: [(&str, String); 4]| {
        // Each pair of numbers has the column widths for one name and its value.
        let spans = pairs.into_iter().zip([(7, 19), (10, 8), (9, 11), (9, 0)]).flat_map(
            |((name, value), (left, right))| {
                [format!("{name:left$}").dim(), format!("{value:right$}").bold()]
            },
        );
        spans.collect::<Line>()
    };
    let leader = match probe.leader() {
        Some(leader) => shortened(&leader.name(), 18),
        None if probe.has_leader() => format!("{:x}", status.leader),
        None => "none".to_owned(),
    };
    let header = status.header.unwrap_or_default();
    let version = newest.version().unwrap_or_else(|| units::printable(&status.version));
    vec![
        format!("{version}   cluster {:x}   {time}", header.cluster_id).into(),
        line([
            ("leader", leader),
            ("term", status.raft_term.to_string()),
            ("revision", header.revision.to_string()),
            ("members", format!("{}/{}", probe.responding().count(), probe.members.len())),
        ]),
        line([
            ("puts/s", units::number(stats.puts)),
            ("deletes/s", units::number(stats.deletes)),
            ("reads/s", sum(|it| it.reads)),
            ("events/s", sum(|it| it.events)),
        ]),
        line([
            ("quota", units::bytes(stats.store.and_then(|store| store.quota_bytes))),
            ("keys", units::number(stats.keys)),
            ("leases", units::number(view.leases)),
            ("watchers", sum(|it| it.watchers)),
        ]),
        budget(view),
    ]
}

/// Describes the memory budget of the member that uses the most, and its heaviest client.
fn budget(view: &View) -> Line<'static> {
    let budgets = view
        .probe
        .members
        .iter()
        .zip(&view.stats)
        .filter_map(|(seen, stats)| Some((seen, stats.budget.as_ref()?)));
    let Some((seen, budget)) = budgets.max_by(|a, b| a.1.used_bytes.total_cmp(&b.1.used_bytes))
    else {
        return Line::default();
    };
    let [used, all] = [budget.used_bytes, budget.bytes].map(|bytes| units::bytes(Some(bytes)));
    let used = format!("{used} of {all} at {}", shortened(&seen.name(), 12));
    let heaviest = heaviest(budget).map(|it| ["   heaviest client ".dim(), it.bold()]);
    ["budget ".dim(), used.bold()].into_iter().chain(heaviest.into_iter().flatten()).collect()
}

fn heaviest(budget: &Budget) -> Option<String> {
    let heaviest = budget.heaviest.as_ref()?;
    let client = shortened(&units::printable(&heaviest.client), 24);
    Some(format!("{client} ({})", units::bytes(heaviest.bytes)))
}

/// Returns one line for each problem of the cluster, errors first, or a single HEALTHY line. Each
/// line starts with a label, so that it is also clear without colours.
fn notices(view: &View) -> Vec<Line<'static>> {
    let probe = &view.probe;
    let mut all = Vec::new();
    if probe.newest().is_some() && !probe.has_leader() {
        all.push(Notice::error("NO LEADER", "writes and consistent reads fail"));
    }
    for (kind, name) in probe.alarms() {
        all.push(Notice::error("ALARM", format!("{kind} at {name}: the cluster rejects writes")));
    }
    all.extend(
        probe
            .foreign_endpoints
            .iter()
            .map(|url| Notice::error("OTHER CLUSTER", format!("at {url}"))),
    );
    all.extend(view.comparison.iter().flat_map(|it| it.verdict.notices(|id| probe.name_of(id.0))));
    for (seen, stats) in probe.members.iter().zip(&view.stats) {
        let name = seen.name();
        all.extend(match &seen.status {
            Err(_) if stats.repair.is_some() => None,
            Err(it) => Some(Notice::error(role(seen), format!("{name}: {}", it.reason))),
            Ok(it) if it.leader == 0 && probe.has_leader() => {
                Some(Notice::error("CUT OFF", format!("{name} has no leader")))
            }
            Ok(_) if !probe.is_listed => {
                Some(Notice::warning("INCOMPLETE", format!("{name} does not list the members")))
            }
            Ok(_) if seen.metrics.is_none() => {
                Some(Notice::warning("NO METRICS", format!("from {name}: try --metrics-endpoints")))
            }
            Ok(_) => None,
        });
        all.extend(stats.notices(&name));
    }
    if all.is_empty() {
        let reason = match view.comparison.as_ref().map(|it| it.left_out.first()) {
            None => "the keys of the members have not been compared yet".to_owned(),
            Some(Some(reason)) => format!("keys not compared: {reason}"),
            Some(None) => {
                return vec![
                    "HEALTHY  all members respond with the same keys, and no alarm is on"
                        .green()
                        .into(),
                ];
            }
        };
        all.push(Notice::warning("UNCHECKED", reason));
    }
    all.sort_by_key(|notice| !notice.is_error);
    let line = |Notice { is_error, label, text }| {
        let text = format!("{label}  {text}");
        Line::from(if is_error { text.light_red().bold() } else { text.yellow() })
    };
    all.into_iter().map(line).collect()
}

/// Returns a NOTE line for each member that has repaired itself within the last day.
fn repaired(view: &View) -> Vec<Line<'static>> {
    let members = view.probe.members.iter().zip(&view.stats);
    let texts = members.filter_map(|(seen, stats)| stats.repaired(&seen.name()));
    texts.map(|text| format!("NOTE  {text}").into()).collect()
}

/// Returns a member's Raft role, or, in capitals, why it did not report its status.
fn role(seen: &Seen) -> &'static str {
    match &seen.status {
        Err(silence) if silence.is_denied => "DENIED",
        Err(_) if seen.is_away_for_repair() => "REPAIR",
        Err(_) if seen.runs_without_leader() => "STUCK",
        Err(_) => "DOWN",
        Ok(status) if status.is_learner => "learner",
        Ok(status) if status.leader == seen.member.id => "leader",
        Ok(status) if status.leader == 0 => "voter",
        Ok(_) => "follower",
    }
}

/// A column of the members' table. The fields are its two heading lines, its width, its rank, and
/// the function that formats a cell. A narrow terminal drops the columns with the highest rank
/// first.
struct Column([&'static str; 2], u16, u8, fn(&Seen, &Stats) -> String);

const COLUMNS: [Column; 16] = [
    Column(["", "ROLE"], 8, 0, |seen, _| role(seen).to_owned()),
    Column(["READS", "/s"], 6, 2, |_, it| units::number(it.reads)),
    Column(["PUT", "mean"], 7, 5, |_, it| units::mean(it.put)),
    Column(["PUT", "p99"], 7, 1, |_, it| units::p99(it.put)),
    Column(["SYNC", "mean"], 7, 5, |_, it| units::mean(it.sync)),
    Column(["SYNC", "p99"], 7, 1, |_, it| units::p99(it.sync)),
    Column(["APPLY", "mean"], 7, 5, |_, it| units::mean(it.apply)),
    Column(["APPLY", "p99"], 7, 1, |_, it| units::p99(it.apply)),
    Column(["STORE", "in use"], 7, 0, |seen, _| {
        units::bytes(seen.status.as_ref().ok().map(|it| it.db_size_in_use as f64))
    }),
    Column(["STORE", "file"], 7, 3, |seen, _| {
        units::bytes(seen.status.as_ref().ok().map(|it| it.db_size as f64))
    }),
    Column(["QUOTA", "used"], 6, 0, |_, it| units::percent(it.store.and_then(|it| it.share()))),
    Column(["", "WATCHERS"], 9, 4, |_, it| units::number(it.watchers)),
    Column(["APPLIED", "index"], 11, 7, |seen, _| {
        seen.status
            .as_ref()
            .map_or(units::UNKNOWN.to_owned(), |it| it.raft_applied_index.to_string())
    }),
    Column(["", "CPU"], 5, 6, |_, it| units::percent(it.cpus)),
    Column(["", "MEMORY"], 7, 6, |_, it| units::bytes(it.memory_bytes)),
    Column(["", "ID"], 17, 8, |seen, _| seen.id()),
];

/// Builds the table of members, with as many of `COLUMNS` as fit into `width`.
fn members(view: &View, width: u16) -> Table<'static> {
    let longest = view.probe.members.iter().map(|seen| seen.name().chars().count()).max();
    let for_names = cells(longest.unwrap_or(0).clamp(6, 24));
    let upto = |rank: u8| COLUMNS.iter().filter(move |column| column.2 <= rank);
    let needed = |rank| upto(rank).map(|column| column.1 + 1).sum::<u16>();
    let rank = (0..=8).rfind(|rank| for_names + needed(*rank) <= width).unwrap_or(0);
    let name = |seen: &Seen| shortened(&seen.name(), width.saturating_sub(needed(rank)));
    let heads = ["", "MEMBER"].into_iter().enumerate().map(|(line, first)| {
        row(first.to_owned(), upto(rank).map(|column| column.0[line].to_owned())).reversed()
    });
    let rows = view.probe.members.iter().zip(&view.stats).map(|(seen, stats)| {
        let row = row(name(seen), upto(rank).map(|column| column.3(seen, stats)));
        if seen.status.is_err() { row.light_red() } else { row }
    });
    Table::new(heads.chain(rows), [Fill(1)].into_iter().chain(upto(rank).map(|it| Length(it.1))))
}

/// Builds the table of the busiest key prefixes, sorted by bytes or else by writes.
fn prefixes(view: &View, by_bytes: bool, width: u16) -> Table<'static> {
    let mut busiest = view.busiest.clone();
    if by_bytes {
        busiest.sort_by(|a, b| b.bytes.total_cmp(&a.bytes));
    }
    let rows =
        busiest.iter().map(|it| row(shortened(&it.prefix, width.saturating_sub(20)), it.rates()));
    let nothing = if view.window.is_zero() { "measuring…" } else { "no recent writes" };
    let rows = rows.chain(busiest.is_empty().then(|| Row::new([nothing]).dim()));
    let title = format!("BUSIEST PREFIXES by {}", if by_bytes { "bytes" } else { "writes" });
    let head = row(title, ["WRITES/s", "BYTES/s"].map(str::to_owned));
    Table::new(rows, [Fill(1), Length(9), Length(9)]).header(head.reversed())
}

fn row(name: String, values: impl IntoIterator<Item = String>) -> Row<'static> {
    let values = values.into_iter().map(|text| Line::from(text).right_aligned());
    Row::new([Line::from(name)].into_iter().chain(values))
}

/// Cuts out the middle of a long string, because the names of members and prefixes often differ
/// only at one end.
fn shortened(text: &str, width: u16) -> String {
    let chars: Vec<char> = text.chars().collect();
    let half = usize::from(width.saturating_sub(1) / 2);
    if chars.len() <= width.into() {
        return text.to_owned();
    }
    chars[..half].iter().chain(&['…']).chain(&chars[chars.len() - half..]).collect()
}

/// Converts a count to the `u16` that ratatui uses for sizes, saturating.
fn cells(count: usize) -> u16 {
    u16::try_from(count).unwrap_or(u16::MAX)
}
