//! Applies edits to the text of a file.

use std::ops::Range;

/// One find-and-replace in a source file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Edit {
    /// Relative to the repository root.
    pub file: String,
    /// Must occur exactly once in `file`, ignoring whitespace and comment lines.
    pub find: String,
    /// The replacement for `find`.
    pub put: String,
}

/// Source text with whitespace and comment lines stripped, so that reformatting the code or
/// rewording a comment doesn't break a mutant.
struct Stripped {
    text: Vec<u8>,
    /// For each byte of `text`, its offset in the original.
    offsets: Vec<usize>,
}

impl Stripped {
    fn new(text: &str) -> Self {
        let mut stripped = Self { text: Vec::new(), offsets: Vec::new() };
        let mut start = 0;
        for line in text.split_inclusive('\n') {
            if !line.trim_start().starts_with("//") {
                for (place, byte) in
                    line.bytes().enumerate().filter(|(_, byte)| !byte.is_ascii_whitespace())
                {
                    stripped.text.push(byte);
                    stripped.offsets.push(start + place);
                }
            }
            start += line.len();
        }
        stripped
    }

    fn len(&self) -> usize {
        self.text.len()
    }

    /// Returns `true` if cutting before byte `at` would split an identifier or a number.
    fn splits_word(&self, at: usize) -> bool {
        let is_word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
        at > 0
            && at < self.len()
            && is_word(self.text[at - 1])
            && is_word(self.text[at])
            && self.offsets[at - 1] + 1 == self.offsets[at]
    }

    /// Trims `before` bytes from the start of `part` and `after` bytes from its end, and returns
    /// the corresponding range of the original text.
    fn between(&self, part: Range<usize>, before: usize, after: usize) -> Range<usize> {
        let start = match before {
            0 => self.offsets[part.start],
            _ => self.offsets[part.start + before - 1] + 1,
        };
        let end = match after {
            0 => self.offsets[part.end - 1] + 1,
            _ => self.offsets[part.end - after],
        };
        start..end
    }
}

/// Applies `(mutant id, edit)` pairs to `source`. On failure, returns one message for each edit
/// that doesn't apply; the caller appends the file name.
pub fn apply(source: &str, edits: &[(&str, &Edit)]) -> Result<String, Vec<String>> {
    let stripped = Stripped::new(source);
    let mut changes: Vec<(Range<usize>, &str, &str)> = Vec::new();
    let mut errors = Vec::new();
    for (id, edit) in edits {
        match locate(&stripped, edit) {
            Ok((place, text)) => changes.push((place, id, text)),
            Err(times) => {
                errors.push(format!("{id}.edit: `{}` occurs {times} times in", edit.find))
            }
        }
    }
    // The sort is stable, so insertions at the same position stay in the order of mutant ids.
    changes.sort_by_key(|(place, ..)| (place.start, place.end));
    let mut text = String::new();
    let mut done = 0;
    let mut last = "";
    for (place, id, put) in changes {
        let only_inserts = Stripped::new(&source[place.clone()]).len() == 0;
        if place.start < done && !(only_inserts && place.end == done) {
            errors.push(format!("{id}.edit and {last}.edit replace the same text in"));
            continue;
        }
        text.push_str(source.get(done..place.start).unwrap_or_default());
        text.push_str(put);
        done = place.end;
        last = id;
    }
    text.push_str(&source[done..]);
    if errors.is_empty() { Ok(text) } else { Err(errors) }
}

/// Locates `edit` in `source`, and strips the prefix and suffix that `find` and `put` have in
/// common. Returns the range to replace and its replacement. If `find` doesn't occur exactly once,
/// the error is the number of matches.
fn locate<'e>(source: &Stripped, edit: &'e Edit) -> Result<(Range<usize>, &'e str), usize> {
    let find = Stripped::new(&edit.find);
    let put = Stripped::new(&edit.put);
    if find.len() == 0 || put.len() == 0 {
        return Err(0);
    }
    let windows = source.text.windows(find.len()).enumerate();
    let found: Vec<_> = windows.filter(|(_, window)| *window == find.text).collect();
    let [(at, _)] = found[..] else { return Err(found.len()) };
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
        let errors = apply("a(); a();", &[("X", &edit("a();", "b();")), ("Y", &edit("c", "d"))]);
        let errors = errors.expect_err("neither fits");
        assert!(errors[0].contains("X.edit: `a();` occurs 2 times"), "{errors:?}");
        assert!(errors[1].contains("Y.edit: `c` occurs 0 times"), "{errors:?}");
    }

    #[test]
    fn several_mutants_may_insert_at_one_place() {
        let x = edit("if commit", "if x || commit");
        let y = edit("if commit > 1", "if crate::y || commit > 1");
        let text = apply("if commit > 1 {}", &[("X", &x), ("Y", &y)]).expect("both fit");
        assert_eq!(text.replace("  ", " "), "if x || crate::y || commit > 1 {}");
    }

    #[test]
    fn two_mutants_cannot_replace_the_same_text() {
        let x = edit("a + b", "a - b");
        let y = edit("a + b;", "a * b;");
        let errors =
            apply("a + b;", &[("X", &x), ("Y", &y)]).expect_err("they contradict each other");
        assert!(errors[0].contains("Y.edit and X.edit"), "{errors:?}");
    }
}
