//! Parses and validates an `.edit` file. The crate docs describe the format.

use crate::{Edit, Level, Mutant};

pub(crate) fn parse(id: &str, text: &str) -> Result<Mutant, String> {
    let mut mutant = Mutant { id: id.to_owned(), ..Mutant::default() };
    let mut file = None;
    let mut in_find_lines = false;
    for (number, line) in text.lines().enumerate() {
        let error = |what: &str| Err(format!("line {}: {what}: {line}", number + 1));
        if line.trim().is_empty() {
            in_find_lines = false;
        } else if let Some(path) = line.strip_prefix("@ ") {
            file = Some(path.trim().to_owned());
            in_find_lines = false;
        } else if let Some(file) = &file {
            if let Some(find) = line.strip_prefix('-') {
                if !in_find_lines {
                    mutant.edits.push(Edit { file: file.clone(), ..Edit::default() });
                }
                in_find_lines = true;
                push_line(&mut mutant.edits.last_mut().expect("an edit was pushed").find, find);
            } else if let (Some(put), Some(edit)) =
                (line.strip_prefix('+'), mutant.edits.last_mut())
            {
                in_find_lines = false;
                push_line(&mut edit.put, put);
            } else {
                return error("expected `-` lines followed by `+` lines");
            }
        } else {
            let Some((key, value)) = line.split_once(':') else {
                return error("expected `key: value`");
            };
            let words =
                || value.split([',', ' ']).filter(|word| !word.is_empty()).map(str::to_owned);
            match key {
                "description" => mutant.description = value.trim().to_owned(),
                "note" => mutant.note = value.trim().to_owned(),
                "missed" => mutant.missed = value.trim().to_owned(),
                "checks" => mutant.checks = words().collect(),

                "draws" => mutant.draws = words().collect(),
                "levels" => {
                    for word in words() {
                        let level = Level::ALL.into_iter().find(|level| level.name() == word);
                        let Some(level) = level else { return error("unknown level") };
                        mutant.levels.push(level);
                    }
                }
                _ => return error("unknown key"),
            }
        }
    }
    validate(&mutant)?;
    Ok(mutant)
}

fn push_line(text: &mut String, line: &str) {
    if !text.is_empty() {
        text.push('\n');
    }
    text.push_str(line.strip_prefix(' ').unwrap_or(line));
}

fn validate(mutant: &Mutant) -> Result<(), String> {
    let switch = format!("crate::mutants::active(\"{}\")", mutant.id);
    let rules = [
        (!mutant.description.is_empty(), "`description` is missing"),
        (!mutant.levels.is_empty(), "`levels` is missing"),
        (!mutant.checks.is_empty(), "`checks` is missing"),
        (
            mutant.edits.iter().any(|edit| edit.put.contains(&switch)),
            "no edit tests the mutant's switch",
        ),
        (
            mutant.levels.contains(&Level::Server) || mutant.draws.is_empty(),
            "`draws` requires level L1",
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

    const GOOD: &str = "description: a thing is wrong\nlevels: L0\nchecks: one, two\n\n@ \
                        src/a.rs\n- one\n-   two\n+ if crate::mutants::active(\"X1\") {\n+ }\n- \
                        three\n+ four\n";

    #[test]
    fn a_file_says_what_is_wrong_and_where() {
        let mutant = parse("X1", GOOD).expect("it is well formed");
        assert_eq!(mutant.levels, [Level::RaftSim]);
        assert_eq!(mutant.checks, ["one", "two"]);
        let [first, second] = &mutant.edits[..] else { panic!("two edits: {:?}", mutant.edits) };
        assert_eq!((first.find.as_str(), second.find.as_str()), ("one\n  two", "three"));
        assert_eq!((first.file.as_str(), second.put.as_str()), ("src/a.rs", "four"));
    }

    #[test]
    fn an_incomplete_file_is_rejected() {
        let rejected = |text: &str| parse("X1", text).expect_err("it is rejected");
        assert!(rejected(&GOOD.replace("X1", "X2")).contains("switch"));
        assert!(rejected(&GOOD.replace("levels", "level")).contains("line 2"));
        assert!(rejected(&GOOD.replace("checks", "note")).contains("checks"));
        assert!(rejected(&GOOD.replace("- one", "one")).contains("line 6"));
        assert!(rejected("description: nothing else\n").contains("levels"));
        assert!(rejected(&GOOD.replace("checks", "draws: users\nchecks")).contains("L1"));
    }
}
