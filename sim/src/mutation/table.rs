//! Formats mutation results as a Markdown table, with one row per mutant and level.

use super::{Level, Mutant, MutantResult};

/// The header row. *by* lists the checks that failed, and *named* says whether one of the mutant's
/// own `checks` did. *seeds* is the median and the worst number of seeds per trial, and *time* is
/// the median simulated time of a kill.
pub const HEAD: &str = "| id | description | level | killed | by | named | seeds | time |";

pub struct Row {
    /// Whether every trial killed the mutant.
    pub killed: bool,
    pub text: String,
}

pub fn row(result: &MutantResult) -> Row {
    let mutant = result.mutant;
    let level = result.level;
    let trials = result.kills.len() + result.misses.len();
    let killed = match result.kills.len() {
        0 => "no".to_owned(),
        n if n == trials => "yes".to_owned(),
        n => format!("{n} of {trials}"),
    };
    let by: Vec<String> =
        result.checkers().into_iter().map(|(name, times)| format!("`{name}` ×{times}")).collect();
    let named = match &result.kill_with_disabled_checks {
        _ if result.kills.is_empty() => "–".to_owned(),
        Some(kill) => format!(
            "`{}` after {} seeds with {} checks disabled",
            kill.checker,
            kill.seeds,
            result.disabled_checks.len()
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
    let id = &mutant.id;
    let description = &mutant.description;
    let level = level.name();
    let by = by.join(", ");
    let text = format!(
        "| {id} | {description} | {level} | {killed} | {by} | {named} | {seeds} | {time} |"
    );
    Row { killed: result.is_killed(), text }
}

/// Returns `true` if `rows`, the output of an earlier run, reports the mutant as killed at `level`.
pub fn has_kill(rows: &str, mutant: &Mutant, level: Level) -> bool {
    rows.contains(&format!("| {} | {} | {} | yes |", mutant.id, mutant.description, level.name()))
}
