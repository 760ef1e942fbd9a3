//! Formats the results of the trials, with one row for each mutant and level.

use super::{Level, Mutant, MutantResult};

/// The head of the table. *Named* says whether a check that describes the defect has failed.
/// *Seeds* has the median and the worst of the trials, and *time* the simulated time of the kill.
pub const HEAD: &str = "| id | description | level | killed | by | named | seeds | time |";

/// One row of the table.
pub struct Row {
    /// Whether every trial killed the mutant.
    pub killed: bool,
    /// The text of the row.
    pub text: String,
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
    Row { killed: result.is_killed(), text: text(mutant, level.name(), cells) }
}

/// Returns the row for unit tests. `failed` has the tests that failed because of the mutant, as
/// they should.
pub fn unit_row(mutant: &Mutant, failed: &[&str]) -> Row {
    let killed = failed.len() == mutant.tests.len();
    let name = |test: &&str| format!("test `{}`", test.rsplit("::").next().unwrap_or_default());
    let by: Vec<String> = failed.iter().map(name).collect();
    let cells = if killed { ["yes", &by.join(", "), "yes"] } else { ["no", &by.join(", "), "–"] };
    let [killed_cell, by, named] = cells;
    Row { killed, text: text(mutant, Level::Unit.name(), [killed_cell, by, named, "–", "–"]) }
}

/// Tells whether some rows say that the mutant was killed at this level.
pub fn has_kill(rows: &str, mutant: &Mutant, level: Level) -> bool {
    rows.contains(&format!("| {} | {} | {} | yes |", mutant.id, mutant.description, level.name()))
}
