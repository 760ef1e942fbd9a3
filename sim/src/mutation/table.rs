//! Writes the results of the trials to a file, with one row for each mutant and level.

use std::collections::BTreeMap;
use std::path::Path;

use super::{Level, Mutant, MutantResult, catalogue};

/// One row of the file.
pub struct Row {
    /// The sort key: the position of the mutant in the catalogue, then the level.
    pub key: (usize, &'static str),
    /// Whether every trial killed the mutant.
    pub killed: bool,
    /// The text of the row.
    pub text: String,
}

fn key(mutant: &Mutant, level: Level) -> (usize, &'static str) {
    let place = catalogue().iter().position(|other| other.id == mutant.id);
    (place.unwrap_or(usize::MAX), level.name())
}

fn text(mutant: &Mutant, level: &str, cells: [&str; 5]) -> String {
    let [killed, by, named, seeds, time] = cells;
    format!(
        "| {} | {} | {level} | {killed} | {by} | {named} | {seeds} | {time} |",
        mutant.id, mutant.description
    )
}

/// Returns the row for trials with seeds.
pub fn row(result: &MutantResult) -> Row {
    let (mutant, level) = (result.mutant, result.level);
    let trials = result.kills.len() + result.misses.len();
    let killed = match result.kills.len() {
        0 => "no".to_owned(),
        n if n == trials => "yes".to_owned(),
        n => format!("{n} of {trials}"),
    };
    let by: Vec<String> =
        result.checkers().into_iter().map(|(name, times)| format!("`{name}` ×{times}")).collect();
    let named = match &result.blind_kill {
        _ if result.kills.is_empty() => "–".to_owned(),
        Some(kill) => format!(
            "`{}` after {} if {} look away",
            kill.checker,
            kill.seeds,
            result.blind_to.len()
        ),
        None if result.is_killed_by_name() => "yes".to_owned(),
        None => "no".to_owned(),
    };
    let seeds = match result.seeds() {
        Some((median, worst)) => format!("{median} / {worst}"),
        None => format!(">{}", result.misses.iter().sum::<u64>()),
    };
    let seeds = match &mutant.draws[..] {
        situations if level == Level::Server && !situations.is_empty() => {
            format!("{seeds} with {}", situations.join(" and "))
        }
        _ => seeds,
    };
    let time = result.simulated_millis();
    let time = time.map_or("–".to_owned(), |ms| format!("{:.1} s", ms as f64 / 1_000.0));
    let cells = [killed.as_str(), &by.join(", "), &named, &seeds, &time];
    Row {
        key: key(mutant, level),
        killed: result.is_killed(),
        text: text(mutant, level.name(), cells),
    }
}

/// Returns the row for unit tests. `failed` has the tests that failed because of the mutant, as
/// they should.
pub fn unit_row(mutant: &Mutant, failed: &[&str]) -> Row {
    let killed = failed.len() == mutant.tests.len();
    let name = |test: &&str| format!("test `{}`", test.rsplit("::").next().unwrap_or_default());
    let by: Vec<String> = failed.iter().map(name).collect();
    let cells = if killed { ["yes", &by.join(", "), "yes"] } else { ["no", &by.join(", "), "–"] };
    let [killed_cell, by, named] = cells;
    Row {
        key: key(mutant, Level::Unit),
        killed,
        text: text(mutant, Level::Unit.name(), [killed_cell, by, named, "–", "–"]),
    }
}

const HEAD: &str = "\
# What kills the mutants

A mutant is a known defect. It is applied to a copy of the source, behind a switch. A trial runs \
                    seeds until a check fails.
The seeds of a trial are far from those of the tests. Some mutants need a test written by \
                    hand. `scripts/mutation` writes
this file. With `--anew`, it first removes all rows.

- *level*: L0 is the bare Raft core, L1 are whole servers, and unit are the tests beside the code.
- *killed*: whether every trial killed the mutant (yes), some did, or none within the seeds shown.
- *by*: the check that failed first, and in how many trials.
- *named*: whether a check that describes exactly this defect was among them. If another check \
                    always failed first, the
  seeds ran again with that check disabled, and the column says how many seeds it took then.
- *seeds*: how many seeds it took, median and worst of the trials. A trial that ended without a \
                    kill has a `>`. If the defect
  shows only in a rare situation, such as a cluster with users, only seeds with that situation run.
- *time*: the simulated time in the killing seed, median.

| id | description | level | killed | by | named | seeds | time |
|---|---|---|---|---|---|---|---|
";

/// Writes the file without any result.
pub fn empty(path: &Path) -> std::io::Result<()> {
    std::fs::write(path, "")?;
    write(path, Vec::new())
}

/// Writes rows to the file. The other rows in the file stay.
pub fn write(path: &Path, rows: Vec<Row>) -> std::io::Result<()> {
    let before = std::fs::read_to_string(path).unwrap_or_default();
    let mut kept: BTreeMap<(usize, &'static str), String> = BTreeMap::new();
    for mutant in catalogue() {
        for level in &mutant.levels {
            let is_its = |line: &&str| {
                let mut cells = line.split(" | ");
                cells.next() == Some(&format!("| {}", mutant.id))
                    && cells.nth(1) == Some(level.name())
            };
            let line = before.lines().find(is_its);
            let line = line.map_or_else(
                || text(mutant, level.name(), ["not tested yet", "", "–", "–", "–"]),
                str::to_owned,
            );
            kept.insert(key(mutant, *level), line);
        }
    }
    kept.extend(rows.into_iter().map(|row| (row.key, row.text)));
    let mut file = HEAD.to_owned();
    for line in kept.values() {
        file.push_str(line);
        file.push('\n');
    }
    let mut list = |head: &str, of: fn(&Mutant) -> &String| {
        file.push_str(&format!("\n{head}\n\n"));
        for mutant in catalogue().iter().filter(|mutant| !of(mutant).is_empty()) {
            file.push_str(&format!("- {}: {}: {}\n", mutant.id, mutant.description, of(mutant)));
        }
    };
    list("Why seeds did not find some of them at first:", |mutant| &mutant.missed);
    list("Without edits, or not observable:", |mutant| &mutant.note);
    std::fs::write(path, file)
}
