//! Draws a view. It fits into 80 columns, and a wider terminal gets more columns.

use mainstay_runtime::timestamp;
use mainstay_stats::{Notice, Stats, units};
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::Stylize;
use ratatui::text::Line;
use ratatui::widgets::{Paragraph, Row, Table, Widget};

use super::collect::View;
use crate::probe::{Alarm, Probe, Seen};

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
        let line = if self.is_paused {
            format!("PAUSED  q quit  p continue{sort}").yellow().bold()
        } else {
            format!("q quit  p pause{sort}    last {seconds}s    advice: mainstayctl doctor").dim()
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
    let leader = match probe.leader() {
        Some(leader) => shortened(&leader.name(), 18),
        None if probe.has_leader() => format!("{:x}", status.leader),
        None => "none".to_owned(),
    };
    let header = status.header.unwrap_or_default();
    let version =
        newest.version().unwrap_or_else(|| mainstay_types::text::printable(&status.version));
    vec![
        format!("{version}   cluster {:x}   {time}", header.cluster_id).into(),
        summary_line([
            ("leader", leader),
            ("term", status.raft_term.to_string()),
            ("revision", header.revision.to_string()),
            ("members", format!("{}/{}", probe.responding().count(), probe.members.len())),
        ]),
        summary_line([
            ("puts/s", units::number(stats.puts)),
            ("deletes/s", units::number(stats.deletes)),
            ("reads/s", sum(|it| it.reads)),
            ("events/s", sum(|it| it.events)),
        ]),
        summary_line([
            ("quota", units::bytes(stats.store.and_then(|store| store.quota_bytes))),
            ("keys", units::number(stats.keys)),
            ("leases", units::number(view.leases)),
            ("watchers", sum(|it| it.watchers)),
        ]),
        budget(view),
    ]
}

/// Aligns four names, each followed by its value.
fn summary_line(pairs: [(&str, String); 4]) -> Line<'static> {
    const NAME_WIDTHS: [usize; 4] = [7, 10, 9, 9];
    const VALUE_WIDTHS: [usize; 4] = [19, 8, 11, 0];
    let mut line = Line::default();
    for (column, (name, value)) in pairs.into_iter().enumerate() {
        line.push_span(format!("{name:width$}", width = NAME_WIDTHS[column]).dim());
        line.push_span(format!("{value:width$}", width = VALUE_WIDTHS[column]).bold());
    }
    line
}

/// Describes the memory budget of the member that uses the most, and its heaviest client.
fn budget(view: &View) -> Line<'static> {
    let Some((seen, budget)) = view.fullest() else { return Line::default() };

    let used = units::bytes(Some(budget.used_bytes));
    let all = units::bytes(Some(budget.bytes));
    let usage = format!("{used} of {all} at {}", shortened(&seen.name(), 12));
    let mut spans = vec!["budget ".dim(), usage.bold()];
    if let Some(client) = heaviest(view) {
        spans.extend(["   heaviest client ".dim(), client.bold()]);
    }
    Line::from(spans)
}

fn heaviest(view: &View) -> Option<String> {
    let heaviest = view.heaviest.as_ref()?;
    let client = shortened(&mainstay_types::text::printable(&heaviest.client), 24);
    Some(format!("{client} ({})", units::bytes(heaviest.bytes as f64)))
}

/// Returns one line for each problem of the cluster, errors first, or a single HEALTHY line. Each
/// line starts with a label, so that it is also clear without colours.
fn notices(view: &View) -> Vec<Line<'static>> {
    let mut all = problems(view);
    if all.is_empty() {
        let Some(reason) = why_unchecked(view) else {
            let healthy = "HEALTHY  all members respond with the same keys, and no alarm is on";
            return vec![healthy.green().into()];
        };
        all.push(Notice::warning("UNCHECKED", reason));
    }
    all.sort_by_key(|notice| !notice.is_error);
    let line = |Notice { is_error, label, text }| {
        let text = mainstay_types::text::printable(&format!("{label}  {text}"));
        Line::from(if is_error { text.light_red().bold() } else { text.yellow() })
    };
    all.into_iter().map(line).collect()
}

fn problems(view: &View) -> Vec<Notice> {
    let probe = &view.probe;
    let mut all = Vec::new();
    if probe.newest().is_some() && !probe.has_leader() {
        all.push(Notice::error("NO LEADER", "writes and consistent reads fail"));
    }
    for Alarm { kind, member_name } in probe.alarms() {
        let text = format!("{kind} at {member_name}: the cluster rejects writes");
        all.push(Notice::error("ALARM", text));
    }
    for url in &probe.foreign_endpoints {
        all.push(Notice::error("OTHER CLUSTER", format!("at {url}")));
    }
    if let Some(comparison) = &view.comparison {
        all.extend(comparison.verdict.notices(|id| probe.name_of(id.0)));
    }
    for (seen, stats) in probe.members.iter().zip(&view.stats) {
        all.extend(status_problem(probe, seen, stats));
        for notice in stats.notices(&seen.name()) {
            // Each member reports a difference of the settings.
            if !all.contains(&notice) {
                all.push(notice);
            }
        }
    }
    all
}

/// Returns a notice if a member does not respond in full, or has lost the leader.
fn status_problem(probe: &Probe, seen: &Seen, stats: &Stats) -> Option<Notice> {
    let name = seen.name();
    match &seen.status {
        Err(_) if stats.repair.is_some() => None,
        Err(silence) => Some(Notice::error(role(seen), format!("{name}: {}", silence.reason))),
        Ok(status) if status.leader == 0 && probe.has_leader() => {
            Some(Notice::error("CUT OFF", format!("{name} has no leader")))
        }
        Ok(_) if !probe.is_listed => {
            Some(Notice::warning("INCOMPLETE", format!("{name} does not list the members")))
        }
        Ok(_) if seen.metrics.is_none() => {
            Some(Notice::warning("NO METRICS", format!("from {name}: try --metrics-endpoints")))
        }
        Ok(_) => None,
    }
}

/// Returns `None` if the keys of all voters were compared.
fn why_unchecked(view: &View) -> Option<String> {
    let Some(comparison) = &view.comparison else {
        return Some("the keys of the members have not been compared yet".to_owned());
    };
    comparison.left_out.first().map(|reason| format!("keys not compared: {reason}"))
}

/// Returns a NOTE line for a recovery and for each member's repair within the last day.
fn repaired(view: &View) -> Vec<Line<'static>> {
    let members = view.probe.members.iter().zip(&view.stats);
    let texts = members.filter_map(|(seen, stats)| stats.repaired(&seen.name()));
    let texts = Stats::recovered(&view.stats).into_iter().chain(texts);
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

/// A column of the members' table.
struct Column {
    /// The two lines of the heading.
    head: [&'static str; 2],
    width: u16,
    /// A narrow terminal drops the columns with the highest rank first.
    rank: u8,
    cell: fn(&Seen, &Stats) -> String,
}

const RANK_MAX: u8 = 8;

const COLUMNS: [Column; 16] = [
    Column { head: ["", "ROLE"], width: 8, rank: 0, cell: |seen, _| role(seen).to_owned() },
    Column { head: ["READS", "/s"], width: 6, rank: 2, cell: |_, it| units::number(it.reads) },
    Column { head: ["PUT", "mean"], width: 7, rank: 5, cell: |_, it| units::mean(it.put) },
    Column { head: ["PUT", "p99"], width: 7, rank: 1, cell: |_, it| units::p99(it.put) },
    Column { head: ["SYNC", "mean"], width: 7, rank: 5, cell: |_, it| units::mean(it.sync) },
    Column { head: ["SYNC", "p99"], width: 7, rank: 1, cell: |_, it| units::p99(it.sync) },
    Column { head: ["APPLY", "mean"], width: 7, rank: 5, cell: |_, it| units::mean(it.apply) },
    Column { head: ["APPLY", "p99"], width: 7, rank: 1, cell: |_, it| units::p99(it.apply) },
    Column {
        head: ["STORE", "in use"],
        width: 7,
        rank: 0,
        cell: |seen, _| units::bytes(seen.status.as_ref().ok().map(|it| it.db_size_in_use as f64)),
    },
    Column {
        head: ["STORE", "file"],
        width: 7,
        rank: 3,
        cell: |seen, _| units::bytes(seen.status.as_ref().ok().map(|it| it.db_size as f64)),
    },
    Column {
        head: ["QUOTA", "used"],
        width: 6,
        rank: 0,
        cell: |_, it| units::percent(it.store.and_then(|it| it.share())),
    },
    Column { head: ["", "WATCHERS"], width: 9, rank: 4, cell: |_, it| units::number(it.watchers) },
    Column {
        head: ["APPLIED", "index"],
        width: 11,
        rank: 7,
        cell: |seen, _| {
            seen.status
                .as_ref()
                .map_or(units::UNKNOWN.to_owned(), |it| it.raft_applied_index.to_string())
        },
    },
    Column { head: ["", "CPU"], width: 5, rank: 6, cell: |_, it| units::percent(it.cpus) },
    Column { head: ["", "MEMORY"], width: 7, rank: 6, cell: |_, it| units::bytes(it.memory_bytes) },
    Column { head: ["", "ID"], width: 17, rank: 8, cell: |seen, _| seen.id() },
];

/// Builds the table of members, with as many of `COLUMNS` as fit into `width`.
fn members(view: &View, width: u16) -> Table<'static> {
    let longest_name = view.probe.members.iter().map(|seen| seen.name().chars().count()).max();
    let name_width_min = cells(longest_name.unwrap_or(0).clamp(6, 24));
    let up_to = |rank: u8| COLUMNS.iter().filter(move |column| column.rank <= rank);
    let width_up_to = |rank| up_to(rank).map(|column| column.width + 1).sum::<u16>();
    let fits = |rank: &u8| name_width_min + width_up_to(*rank) <= width;
    let rank = (0..=RANK_MAX).rfind(fits).unwrap_or(0);
    let columns: Vec<&Column> = up_to(rank).collect();
    let name_width = width.saturating_sub(width_up_to(rank));

    let mut rows = Vec::new();
    for (line, name_head) in ["", "MEMBER"].into_iter().enumerate() {
        let heads = columns.iter().map(|column| column.head[line].to_owned());
        rows.push(row(name_head.to_owned(), heads).reversed());
    }
    for (seen, stats) in view.probe.members.iter().zip(&view.stats) {
        let values = columns.iter().map(|column| (column.cell)(seen, stats));
        let row = row(shortened(&seen.name(), name_width), values);
        rows.push(if seen.status.is_err() { row.light_red() } else { row });
    }
    let widths = columns.iter().map(|column| Length(column.width));
    Table::new(rows, [Fill(1)].into_iter().chain(widths))
}

/// Builds the table of the busiest key prefixes, sorted by bytes or else by writes.
fn prefixes(view: &View, by_bytes: bool, width: u16) -> Table<'static> {
    let mut busiest = view.busiest.clone();
    if by_bytes {
        busiest.sort_by(|a, b| b.bytes.total_cmp(&a.bytes));
    }
    let rows =
        busiest.iter().map(|it| row(shortened(&it.prefix, width.saturating_sub(20)), it.rates()));
    let mut rows = Vec::from_iter(rows);
    if rows.is_empty() {
        let nothing = if view.window.is_zero() { "measuring…" } else { "no recent writes" };
        rows.push(Row::new([nothing]).dim());
    }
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
