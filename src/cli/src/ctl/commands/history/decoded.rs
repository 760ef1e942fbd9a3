//! The output of `get`, `history` and `diff` with `--decode`, which shows the values of Kubernetes
//! as objects.

use clap::{ArgMatches, Command};
use mainstay_kubernetes::{
    Author, Content, FieldChange, ObjectKey, author, decode, field_changes, yaml,
};
use mainstay_metrics::stats::units::{UNKNOWN, printable};
use mainstay_proto::mvccpb::KeyValue;
use serde_json::{Value, json};

use super::shown;
use crate::ctl::cli::{Args, switch};
use crate::ctl::failure::{Failure, Outcome};
use crate::ctl::text::{base64, size};
use crate::ctl::{Shell, print};

/// Text output truncates a changed value to this many characters. JSON output does not.
const VALUE_CHARS_MAX: usize = 100;

pub(in crate::ctl) fn with_decoding(command: Command) -> Command {
    command
        .arg(switch("decode", "show the values of Kubernetes as objects"))
        .arg(switch("show-secrets", "with --decode, also show the data of Secrets"))
}

/// Shows values as Kubernetes objects, for `--decode`.
#[derive(Clone, Copy)]
pub(in crate::ctl) struct Decoder {
    shows_secrets: bool,
}

impl Decoder {
    /// Returns `None` without `--decode`.
    pub(crate) fn of(matches: &ArgMatches) -> Outcome<Option<Self>> {
        let shows_secrets = matches.flag("show-secrets");
        if shows_secrets && !matches.flag("decode") {
            return Err(Failure::bad_args("--show-secrets needs --decode"));
        }
        Ok(matches.flag("decode").then_some(Self { shows_secrets }))
    }

    /// Prints the result of a `get`: as YAML documents, or as one list in JSON.
    pub(crate) fn print_values(self, shell: &Shell, kvs: &[KeyValue]) -> Outcome {
        if shell.wants_json()? {
            let each = kvs.iter().map(|kv| {
                let content = decode(&kv.value);
                let tree = content
                    .object()
                    .map(|it| if self.shows_secrets { it.tree.clone() } else { it.redacted() });
                json!({
                    "key": base64(&kv.key), "mod_revision": kv.mod_revision,
                    "value_bytes": kv.value.len(),
                    "encoding": encoding(&content), "object": tree,
                })
            });
            return print(format!("{}\n", Value::from_iter(each)).as_bytes());
        }
        for (number, kv) in kvs.iter().enumerate() {
            print(
                format!("{}{}", if number > 0 { "---\n" } else { "" }, self.document(kv))
                    .as_bytes(),
            )?;
        }
        Ok(())
    }

    /// Renders a value as a YAML document, with its key and metadata in leading comments.
    fn document(self, kv: &KeyValue) -> String {
        let content = decode(&kv.value);
        let facts = format!(
            "revision {}, {}, {}",
            kv.mod_revision,
            size(kv.value.len() as u64),
            encoding(&content)
        );
        let mut text = format!("# {}\n# {}\n", shown(&kv.key), printable(&facts));
        match &content {
            Content::Object(object) => {
                if let Author { managers, time: Some(time), .. } = author(None, object) {
                    text += &printable(&format!(
                        "# last recorded change: {time} by {}",
                        managers.join(", ")
                    ));
                    text.push('\n');
                }
                let mut tree =
                    if self.shows_secrets { object.tree.clone() } else { object.redacted() };
                // Hide `managedFields`, as kubectl does.
                tree["metadata"].as_object_mut().and_then(|it| it.shift_remove("managedFields"));
                text + &yaml(&tree)
            }
            // A Secret that cannot be decoded must not be shown as text.
            Content::Other
                if self.shows_secrets
                    || ObjectKey::parse(&kv.key).is_none_or(|it| it.resource != "secrets") =>
            {
                text + &yaml(&String::from_utf8_lossy(&kv.value).into())
            }
            _ => text,
        }
    }

    /// Describes how `key` changed from the value `old` to `new`. `None` means that the key did not
    /// exist, or, for `old`, that its value is unknown.
    pub(super) fn step(self, key: &[u8], old: Option<&[u8]>, new: Option<&[u8]>) -> Step {
        let [old, new] = [old, new].map(|value| value.map(decode));
        let latest = new.as_ref().or(old.as_ref()).unwrap_or(&Content::Other);
        let [old_object, new_object] = [&old, &new].map(|it| it.as_ref().and_then(Content::object));
        Step {
            title: latest.title(key),
            remark: matches!(latest, Content::Encrypted(_) | Content::Damaged(_))
                .then(|| encoding(latest)),
            begins_deletion: latest.is_terminating()
                && old.as_ref().is_some_and(|it| it.object().is_some() && !it.is_terminating()),
            author: new_object.map(|new| author(old_object, new)).unwrap_or_default(),
            fields: old_object
                .zip(new_object)
                .map(|(old, new)| field_changes(old, new, self.shows_secrets))
                .unwrap_or_default(),
        }
    }
}

fn encoding(content: &Content) -> String {
    match content {
        Content::Object(object) => object.encoding.to_owned(),
        Content::Encrypted(how) => format!("encrypted ({how})"),
        Content::Damaged(reason) => format!("damaged ({reason})"),
        Content::Other => "not an object of Kubernetes".to_owned(),
    }
}

/// The difference between two versions of an object, and its author.
pub(super) struct Step {
    /// The object's kind and name, such as `("Pod", "shop/db-0")`. `None` if the value is not a
    /// Kubernetes object.
    title: Option<(String, String)>,
    /// Why no fields can be shown, if the value is encrypted or damaged.
    remark: Option<String>,
    /// Whether this change marked the object as terminating.
    pub begins_deletion: bool,
    pub author: Author,
    fields: Vec<FieldChange>,
}

impl Step {
    /// Formats the change. The first line, which the caller prefixes with its own columns, names
    /// the object and the author. Each changed field follows on its own line, indented by `indent`.
    pub(crate) fn text(&self, key: &[u8], indent: usize) -> String {
        let mut line =
            self.title.as_ref().map_or_else(|| shown(key), |(kind, name)| format!("{kind} {name}"));
        if !self.author.managers.is_empty() {
            line += &format!("  by {}", self.author.managers.join(", "));
        }
        line.extend(self.remark.iter().map(|remark| format!("  {remark}")));
        let fields = self.fields.iter().map(|it| format!("{:indent$}{}", "", field_line(it)));
        [line].into_iter().chain(fields).map(|line| printable(&line) + "\n").collect()
    }

    /// Adds this change to `entry`, an item of the JSON output, as its field `object`.
    pub(crate) fn add_to(&self, entry: &mut Value) {
        let fields = self
            .fields
            .iter()
            .map(|it| json!({"field": it.field, "from": it.values[0], "to": it.values[1]}));
        let (kind, name) = self.title.clone().unzip();
        entry["object"] = json!({
            "kind": kind, "name": name, "unreadable": self.remark, "managers": self.author.managers,
            "time": self.author.time,
            "fields": Value::from_iter(fields),
        });
    }
}

/// Formats a field as added (`+`), removed (`-`) or changed (`~`).
fn field_line(FieldChange { field, values }: &FieldChange) -> String {
    let text = |value: &Value| match value.as_str() {
        // Omit a string's quotes only if that is unambiguous: "1" must not look like a number.
        Some(text)
            if !text.is_empty()
                && text.trim() == text
                && serde_json::from_str::<Value>(text).is_err() =>
        {
            text.to_owned()
        }
        _ => value.to_string(),
    };
    let [old, new] = values.each_ref().map(|it| it.as_ref().map(text));
    // Long values are shown from a little before their first difference.
    let common = old
        .iter()
        .flat_map(|it| it.chars())
        .zip(new.iter().flat_map(|it| it.chars()))
        .take_while(|(a, b)| a == b)
        .count();
    let cut = |text: &str| {
        let skipped = if common > VALUE_CHARS_MAX / 2 { common - 20 } else { 0 };
        let kept: String = text.chars().skip(skipped).take(VALUE_CHARS_MAX).collect();
        let dots = |is_cut| if is_cut { "…" } else { "" };
        format!(
            "{}{kept}{}",
            dots(skipped > 0),
            dots(text.chars().count() > skipped + VALUE_CHARS_MAX)
        )
    };
    match (old, new) {
        (Some(old), Some(new)) => format!("~ {field}: {} → {}", cut(&old), cut(&new)),
        (None, Some(new)) => format!("+ {field}: {}", cut(&new)),
        (old, None) => format!("- {field}: {}", cut(old.as_deref().unwrap_or(UNKNOWN))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_value_is_cut_around_its_first_difference() {
        let values = ["old", "new"]
            .map(|it| Some(format!("{}{it}{}", "a".repeat(300), "z".repeat(300)).into()));
        let line = field_line(&FieldChange { field: "data.file".to_owned(), values });
        assert!(line.len() < 250 && line.contains("aoldz") && line.contains("anewz"), "{line}");
    }

    #[test]
    fn a_secret_that_cannot_be_decoded_is_not_shown() {
        let value = r#"{"apiVersion":"v1","kind":"Secret","data":{"a":"aHVudGVyMg=="#.into();
        let kv =
            KeyValue { key: "/registry/secrets/shop/key".into(), value, ..KeyValue::default() };
        assert!(!Decoder { shows_secrets: false }.document(&kv).contains("aHVudGVyMg"));
        assert!(Decoder { shows_secrets: true }.document(&kv).contains("aHVudGVyMg"));
    }
}
