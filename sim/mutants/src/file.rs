//! Reads an edit file. The crate docs describe the format.

use crate::{Edit, Level, Mutant};

/// Reads the mutant `id` from the text of its file.
pub(crate) fn parse(id: &str, text: &str) -> Result<Mutant, String> {
    let mut mutant = Mutant { id: id.to_owned(), ..Mutant::default() };
    let mut file = None;
    let mut finds = false;
    for (number, line) in text.lines().enumerate() {
        let wrong = |what: &str| Err(format!("line {}: {what}: {line}", number + 1));
        if line.trim().is_empty() {
            finds = false;
        } else if let Some(path) = line.strip_prefix("@ ") {
            file = Some(path.trim().to_owned());
            finds = false;
        } else if let Some(file) = &file {
            if let Some(find) = line.strip_prefix('-') {
                if !finds {
                    mutant.edits.push(Edit { file: file.clone(), ..Edit::default() });
                }
                finds = true;
                push_line(&mut mutant.edits.last_mut().expect("one was begun").find, find);
            } else if let (Some(put), Some(edit)) =
                (line.strip_prefix('+'), mutant.edits.last_mut())
            {
                finds = false;
                push_line(&mut edit.put, put);
            } else {
                return wrong("an edit has lines with `-`, then lines with `+`");
            }
        } else {
            let Some((key, value)) = line.split_once(':') else { return wrong("no `key: value`") };
            let words =
                || value.split([',', ' ']).filter(|word| !word.is_empty()).map(str::to_owned);
            match key {
                "description" => mutant.description = value.trim().to_owned(),
                "note" => mutant.note = value.trim().to_owned(),
                "missed" => mutant.missed = value.trim().to_owned(),
                "checks" => mutant.checks = words().collect(),
                "tests" => mutant.tests = words().collect(),
                "draws" => mutant.draws = words().collect(),
                "levels" => {
                    for word in words() {
                        let level = Level::ALL.into_iter().find(|level| level.name() == word);
                        let Some(level) = level else { return wrong("no such level") };
                        mutant.levels.push(level);
                    }
                }
                _ => return wrong("no such fact"),
            }
        }
    }
    judge(&mutant)?;
    Ok(mutant)
}

fn push_line(text: &mut String, line: &str) {
    if !text.is_empty() {
        text.push('\n');
    }
    text.push_str(line.strip_prefix(' ').unwrap_or(line));
}

/// Rejects a file that lacks information for testing the mutant.
fn judge(mutant: &Mutant) -> Result<(), String> {
    let tested = !mutant.levels.is_empty();
    let switch = format!("crate::mutants::active(\"{}\")", mutant.id);
    let sees = |level| mutant.levels.contains(&level);
    let rules = [
        (!mutant.description.is_empty(), "it does not say what is wrong"),
        (tested || !mutant.note.is_empty(), "it has no levels, and no note that says why"),
        (
            tested != mutant.edits.is_empty(),
            "a mutant with levels has edits, and only such a mutant",
        ),
        (
            !tested || mutant.edits.iter().any(|edit| edit.put.contains(&switch)),
            "no edit asks for its switch",
        ),
        (
            sees(Level::Unit) != mutant.tests.is_empty(),
            "the level `unit` names tests, and only it does",
        ),
        (
            !(sees(Level::RaftSim) || sees(Level::Server)) || !mutant.checks.is_empty(),
            "no check names this defect",
        ),
        (
            sees(Level::Server) || mutant.draws.is_empty(),
            "only seeds of the level L1 draw something",
        ),
    ];
    match rules.into_iter().find(|(holds, _)| !holds) {
        Some((_, rule)) => Err(rule.to_owned()),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "description: a thing is wrong\nlevels: L0 unit\nchecks: one, two\ntests: \
                        mainstay_server::a::b\n\n@ src/a.rs\n- one\n-   two\n+ if \
                        crate::mutants::active(\"X1\") {\n+ }\n- three\n+ four\n";

    #[test]
    fn a_file_says_what_is_wrong_and_where() {
        let mutant = parse("X1", GOOD).expect("it is well formed");
        assert_eq!(mutant.levels, [Level::RaftSim, Level::Unit]);
        assert_eq!((mutant.checks.len(), mutant.tests.len()), (2, 1));
        let [first, second] = &mutant.edits[..] else { panic!("two edits: {:?}", mutant.edits) };
        assert_eq!((first.find.as_str(), second.find.as_str()), ("one\n  two", "three"));
        assert_eq!((first.file.as_str(), second.put.as_str()), ("src/a.rs", "four"));
    }

    #[test]
    fn an_incomplete_file_is_rejected() {
        let rejected = |text: &str| parse("X1", text).expect_err("it is rejected");
        assert!(rejected(&GOOD.replace("X1", "X2")).contains("switch"));
        assert!(rejected(&GOOD.replace("levels", "level")).contains("line 2"));
        assert!(rejected(&GOOD.replace("unit", "L1")).contains("tests"));
        assert!(rejected(&GOOD.replace("- one", "one")).contains("line 7"));
        assert!(rejected("description: it has no edits\n").contains("note"));
        assert!(rejected(&GOOD.replace("checks", "draws: users\nchecks")).contains("L1"));
    }
}
