//! Shows a tree as YAML, which people know from kubectl.

use mainstay_types::text::printable;
use saphyr::{Scalar, Yaml, YamlEmitter};
use serde_json::Value;

/// Renders `tree` as one YAML document, without the leading `---`. The result is safe for a
/// terminal: it has no control characters other than line breaks.
pub fn yaml(tree: &Value) -> String {
    let mut text = String::new();
    YamlEmitter::new(&mut text).dump(&node(tree)).expect("a string accepts any text");
    text.lines().skip(1).map(|line| printable(line) + "\n").collect()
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
