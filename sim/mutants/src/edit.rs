//! Applies edits to the text of a file.

use std::ops::Range;

/// A change of one place in a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Edit {
    /// The file, from the root of the repository.
    pub file: String,
    /// The text to find.
    pub find: String,
    /// The text that replaces it.
    pub put: String,
}

/// A text without white space and comment lines. It remembers the position of each byte in the
/// original text.
struct Dense {
    text: Vec<u8>,
    places: Vec<usize>,
}

impl Dense {
    fn new(text: &str) -> Self {
        let mut dense = Self { text: Vec::new(), places: Vec::new() };
        let mut start = 0;
        for line in text.split_inclusive('\n') {
            if !line.trim_start().starts_with("//") {
                for (place, byte) in
                    line.bytes().enumerate().filter(|(_, byte)| !byte.is_ascii_whitespace())
                {
                    dense.text.push(byte);
                    dense.places.push(start + place);
                }
            }
            start += line.len();
        }
        dense
    }

    fn len(&self) -> usize {
        self.text.len()
    }

    /// Tells whether `at` is in the middle of a name or a number.
    fn splits_word(&self, at: usize) -> bool {
        let is_word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
        at > 0
            && at < self.len()
            && is_word(self.text[at - 1])
            && is_word(self.text[at])
            && self.places[at - 1] + 1 == self.places[at]
    }

    /// Returns the range in the original text that remains of `part` without its first `before`
    /// bytes and its last `after` bytes.
    fn between(&self, part: Range<usize>, before: usize, after: usize) -> Range<usize> {
        let start = match before {
            0 => self.places[part.start],
            _ => self.places[part.start + before - 1] + 1,
        };
        let end = match after {
            0 => self.places[part.end - 1] + 1,
            _ => self.places[part.end - after],
        };
        start..end
    }
}

/// Applies edits, each with the name of its mutant. If any edit does not fit, returns all errors.
pub fn apply(source: &str, edits: &[(&str, &Edit)]) -> Result<String, Vec<String>> {
    let dense = Dense::new(source);
    let mut changes: Vec<(Range<usize>, &str, &str)> = Vec::new();
    let mut wrong = Vec::new();
    for (id, edit) in edits {
        match change(&dense, edit) {
            Ok((place, text)) => changes.push((place, id, text)),
            Err(times) => wrong.push(format!("{id}.edit: `{}` occurs {times} times in", edit.find)),
        }
    }
    // The sort is stable, so mutants that insert text at the same place do so in the order of their
    // names.
    changes.sort_by_key(|(place, ..)| (place.start, place.end));
    let mut text = String::new();
    let mut done = 0;
    let mut last = "";
    for (place, id, put) in changes {
        let only_inserts = Dense::new(&source[place.clone()]).len() == 0;
        if place.start < done && !(only_inserts && place.end == done) {
            wrong.push(format!("{id}.edit and {last}.edit replace the same text in"));
            continue;
        }
        text.push_str(source.get(done..place.start).unwrap_or_default());
        text.push_str(put);
        (done, last) = (place.end, id);
    }
    text.push_str(&source[done..]);
    if wrong.is_empty() { Ok(text) } else { Err(wrong) }
}

/// Returns the range of the source that an edit replaces, and the new text. The text to find must
/// occur exactly once. Otherwise, the error is the number of its occurrences.
fn change<'e>(source: &Dense, edit: &'e Edit) -> Result<(Range<usize>, &'e str), usize> {
    let (find, put) = (Dense::new(&edit.find), Dense::new(&edit.put));
    if find.len() == 0 || put.len() == 0 {
        return Err(0);
    }
    let mut found = source.text.windows(find.len()).enumerate().filter(|(_, at)| *at == find.text);
    let (Some((at, _)), 0) = (found.next(), found.clone().count()) else {
        return Err(source.text.windows(find.len()).filter(|at| *at == find.text).count());
    };
    let shared =
        |pairs: &mut dyn Iterator<Item = (&u8, &u8)>| pairs.take_while(|(a, b)| a == b).count();
    let mut before = shared(&mut find.text.iter().zip(&put.text));
    while find.splits_word(before) || put.splits_word(before) {
        before -= 1;
    }
    let rest = find.text[before..].iter().rev().zip(put.text[before..].iter().rev());
    let mut after = shared(&mut { rest });
    while find.splits_word(find.len() - after) || put.splits_word(put.len() - after) {
        after -= 1;
    }
    let place = source.between(at..at + find.len(), before, after);
    Ok((place, &edit.put[put.between(0..put.len(), before, after)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edit(find: &str, put: &str) -> Edit {
        Edit { file: String::new(), find: find.to_owned(), put: put.to_owned() }
    }

    #[test]
    fn white_space_and_comments_do_not_count() {
        let source = "if a\n    // The reason.\n    && b {\n    c();\n}\n";
        let text = apply(source, &[("X", &edit("a && b", "a && b && !on"))]).expect("it fits");
        assert_eq!(text, "if a\n    // The reason.\n    && b && !on {\n    c();\n}\n");
    }

    #[test]
    fn a_text_that_is_missing_or_comes_twice_is_rejected() {
        let wrong = apply("a(); a();", &[("X", &edit("a();", "b();")), ("Y", &edit("c", "d"))]);
        let wrong = wrong.expect_err("neither fits");
        assert!(wrong[0].contains("X.edit: `a();` occurs 2 times"), "{wrong:?}");
        assert!(wrong[1].contains("Y.edit: `c` occurs 0 times"), "{wrong:?}");
    }

    #[test]
    fn several_mutants_may_insert_at_one_place() {
        let (x, y) = (
            edit("if commit", "if x || commit"),
            edit("if commit > 1", "if crate::y || commit > 1"),
        );
        let text = apply("if commit > 1 {}", &[("X", &x), ("Y", &y)]).expect("both fit");
        assert_eq!(text.replace("  ", " "), "if x || crate::y || commit > 1 {}");
    }

    #[test]
    fn two_mutants_cannot_replace_the_same_text() {
        let (x, y) = (edit("a + b", "a - b"), edit("a + b;", "a * b;"));
        let wrong =
            apply("a + b;", &[("X", &x), ("Y", &y)]).expect_err("they contradict each other");
        assert!(wrong[0].contains("Y.edit and X.edit"), "{wrong:?}");
    }
}
