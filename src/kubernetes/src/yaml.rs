//! Shows a tree as YAML, which people know from kubectl.

use std::fmt;

use mainstay_types::text::printable_lines;
use saphyr::{Scalar, Yaml, YamlEmitter};
use serde_json::Value;

use crate::budget::{Budget, TooLarge};

/// The longest document. The largest real objects take a few megabytes.
const TEXT_BYTES_MAX: usize = 16_000_000;

/// Renders `tree` as one YAML document, without the leading `---`. The result is safe for a
/// terminal: it has no control characters other than line breaks.
pub fn yaml(tree: &Value) -> Result<String, TooLarge> {
    let mut document = Document { text: String::new(), budget: Budget::new(TEXT_BYTES_MAX) };
    let emitted = YamlEmitter::new(&mut document).dump(&node(tree));
    document.budget.check()?;
    emitted.expect("only the budget rejects text");
    Ok(printable_lines(document.text.trim_start_matches("---\n")) + "\n")
}

struct Document {
    text: String,
    budget: Budget,
}

impl fmt::Write for Document {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.budget.spend(text.len()).map_err(|_| fmt::Error)?;
        self.text.write_str(text)
    }
}

fn node(value: &Value) -> Yaml<'_> {
    Yaml::Value(match value {
        Value::Null => Scalar::Null,
        Value::Bool(it) => Scalar::Boolean(*it),
        Value::Number(it) => it.as_i64().map_or_else(
            || Scalar::FloatingPoint(it.as_f64().unwrap_or(f64::NAN).into()),
            Scalar::Integer,
        ),
        Value::String(it) => Scalar::String(it.into()),
        Value::Array(items) => return Yaml::Sequence(items.iter().map(node).collect()),
        Value::Object(fields) => {
            let pairs = fields
                .iter()
                .map(|(name, value)| (Yaml::Value(Scalar::String(name.into())), node(value)));
            return Yaml::Mapping(pairs.collect());
        }
    })
}
