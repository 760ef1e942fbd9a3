//! The output of `get`, `history` and `diff` with `--decode`, which shows the values of Kubernetes
//! as objects.

use clap::{ArgMatches, Command};
use mainstay_kubernetes::{
    Author, Content, FieldChange, Object, ObjectKey, Title, TooLarge, author, decode,
    field_changes, is_probable, yaml,
};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_shell::Shell;
use mainstay_shell::cli::{Args, switch};
use mainstay_shell::failure::{Failure, Outcome};
use mainstay_shell::text::{base64, size};
use mainstay_stats::units::UNKNOWN;
use mainstay_types::text::printable;
use serde_json::{Value, json};

use super::output::{Item, print_items};
use super::shown;

/// Text output truncates a changed value to this many characters. JSON output does not.
const VALUE_CHARS_MAX: usize = 100;

/// How many characters of a truncated value are shown before its first difference.
const CONTEXT_CHARS: usize = 20;

pub fn with_decoding(command: Command) -> Command {
    command
        .arg(switch("decode", "show the values of Kubernetes as objects"))
        .arg(switch("show-secrets", "with --decode, also show the data of Secrets"))
}

/// Shows values as Kubernetes objects, for `--decode`.
#[derive(Clone, Copy)]
pub struct Decoder {
    shows_secrets: bool,
}

impl Decoder {
    /// Returns `None` without `--decode`.
    pub fn of(matches: &ArgMatches) -> Outcome<Option<Self>> {
        let shows_secrets = matches.flag("show-secrets");
        if shows_secrets && !matches.flag("decode") {
            return Err(Failure::bad_args("--show-secrets needs --decode"));
        }
        Ok(matches.flag("decode").then_some(Self { shows_secrets }))
    }

    /// Prints the result of a `get`: as YAML documents, or as one list in JSON.
    pub fn print_values(self, shell: &Shell, kvs: &[KeyValue]) -> Outcome {
        if shell.wants_json() {
            return print_items(kvs.iter().map(|kv| self.json(kv)), /* is_json */ true);
        }
        let documents = kvs.iter().enumerate().map(|(number, kv)| {
            let mut document = self.document(kv);
            if number > 0 {
                document.text.insert_str(0, "---\n");
            }
            document
        });
        print_items(documents, /* is_json */ false)
    }

    fn json(self, kv: &KeyValue) -> Item {
        let content = decode(&kv.value);
        let mut entry = json!({
            "key": base64(&kv.key),
            "mod_revision": kv.mod_revision,
            "value_bytes": kv.value.len(),
            "encoding": encoding(&content),
        });
        entry["object"] = content.object().map(|object| self.visible_tree(object)).into();
        Item { text: entry.to_string(), is_refusal: matches!(content, Content::TooLarge(_)) }
    }

    fn visible_tree(self, object: &Object) -> Value {
        if self.shows_secrets { object.tree.clone() } else { object.redacted() }
    }

    /// Renders a value as a YAML document, with its key and metadata in leading comments.
    fn document(self, kv: &KeyValue) -> Item {
        let content = decode(&kv.value);
        let facts = format!(
            "revision {}, {}, {}",
            kv.mod_revision,
            size(kv.value.len() as u64),
            encoding(&content)
        );
        let mut text = format!("# {}\n# {}\n", shown(&kv.key), printable(&facts));
        let body = match &content {
            Content::Object(object) => {
                if let Author { managers, time: Some(time), .. } = author(None, object) {
                    text += &printable(&format!(
                        "# last recorded change: {time} by {}",
                        managers.join(", ")
                    ));
                    text.push('\n');
                }
                let mut tree = self.visible_tree(object);
                // Hide `managedFields`, as kubectl does.
                if let Some(metadata) = tree["metadata"].as_object_mut() {
                    metadata.shift_remove("managedFields");
                }
                yaml(&tree)
            }
            // A Secret that cannot be decoded must not be shown as text.
            Content::Other if self.shows_secrets || !is_key_of_secret(&kv.key) => {
                yaml(&String::from_utf8_lossy(&kv.value).into())
            }
            _ => Ok(String::new()),
        };
        let is_refusal = body.is_err() || matches!(content, Content::TooLarge(_));
        text += &body.unwrap_or_else(|limit| format!("# {}\n", refusal(limit)));
        Item { text, is_refusal }
    }

    /// Describes how `key` changed from the value `old` to `new`. `None` means that the key did not
    /// exist, or, for `old`, that its value is unknown.
    pub(super) fn step(self, key: &[u8], old: Option<&[u8]>, new: Option<&[u8]>) -> Step {
        let plain = plain_change(key, old, new);
        let old = old.map(decode);
        let new = new.map(decode);
        let latest = new.as_ref().or(old.as_ref()).unwrap_or(&Content::Other);
        let old_object = old.as_ref().and_then(Content::object);
        let new_object = new.as_ref().and_then(Content::object);

        let is_unreadable = matches!(latest, Content::Encrypted(_) | Content::Damaged(_));
        let was_intact = old_object.is_some() && !old.as_ref().is_some_and(Content::is_terminating);
        let fields = match (&old, &new) {
            (Some(Content::Object(old)), Some(Content::Object(new))) => {
                field_changes(old, new, self.shows_secrets)
            }
            (Some(Content::TooLarge(limit)), Some(_)) | (_, Some(Content::TooLarge(limit))) => {
                Err(*limit)
            }
            _ => Ok(Vec::from_iter(plain)),
        };
        let remark = match fields {
            Err(limit) => Some(refusal(limit)),
            Ok(_) => is_unreadable.then(|| encoding(latest)),
        };
        Step {
            title: latest.title(key),
            remark,
            is_refusal: fields.is_err(),
            begins_deletion: was_intact && latest.is_terminating(),
            author: new_object.map(|new| author(old_object, new)).unwrap_or_default(),
            fields: fields.unwrap_or_default(),
        }
    }
}

/// Returns `true` if a value may be shown without `--decode`, because it is not one of Kubernetes.
pub(super) fn is_plain(key: &[u8], value: &[u8]) -> bool {
    !is_probable(&[], value) && !is_key_of_secret(key)
}

fn is_key_of_secret(key: &[u8]) -> bool {
    ObjectKey::parse(key).is_some_and(|key| key.resource == "secrets")
}

/// Presents the change of a plain key as that of one field.
fn plain_change(key: &[u8], old: Option<&[u8]>, new: Option<&[u8]>) -> Option<FieldChange> {
    let mut values = old.iter().chain(&new).peekable();
    if values.peek().is_none() || !values.all(|value| is_plain(key, value)) {
        return None;
    }
    let text = |value| Value::from(String::from_utf8_lossy(value));
    Some(FieldChange { field: "value".to_owned(), old: old.map(text), new: new.map(text) })
}

/// Formats the values of a plain key for the end of a line, and any other ones as nothing.
pub(super) fn plain_values(key: &[u8], old: Option<&[u8]>, new: Option<&[u8]>) -> String {
    let Some(change) = plain_change(key, old, new) else { return String::new() };
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    printable(&format!("  {}", sides(&change, text)))
}

fn encoding(content: &Content) -> String {
    match content {
        Content::Object(object) => object.encoding.to_owned(),
        Content::Encrypted(how) => format!("encrypted ({how})"),
        Content::Damaged(reason) => format!("damaged ({reason})"),
        Content::TooLarge(limit) => refusal(*limit),
        Content::Other => "not an object of Kubernetes".to_owned(),
    }
}

fn refusal(limit: TooLarge) -> String {
    format!("too large to show ({limit})")
}

/// The difference between two versions of an object, and its author.
pub(super) struct Step {
    /// `None` if the value is not a Kubernetes object.
    title: Option<Title>,
    /// Why no fields can be shown, if the value is encrypted, damaged or too large.
    remark: Option<String>,
    /// Whether the fields are left out because they exceed a limit.
    pub is_refusal: bool,
    /// Whether this change marked the object as terminating.
    pub begins_deletion: bool,
    pub author: Author,
    fields: Vec<FieldChange>,
}

impl Step {
    /// Formats the change. The first line, which the caller prefixes with its own columns, names
    /// the object and the author. Each changed field follows on its own line, indented by `indent`.
    pub(crate) fn text(&self, key: &[u8], indent: usize) -> String {
        let mut line = self.title.as_ref().map_or_else(|| shown(key), Title::to_string);
        if !self.author.managers.is_empty() {
            line += &format!("  by {}", self.author.managers.join(", "));
        }
        if let Some(remark) = &self.remark {
            line += &format!("  {remark}");
        }
        let fields = self.fields.iter().map(|it| format!("{:indent$}{}", "", field_line(it)));
        [line].into_iter().chain(fields).map(|line| printable(&line) + "\n").collect()
    }

    /// Returns `entry`, an item of the JSON output, with this change as its field `object`.
    pub(crate) fn add_to(self, mut entry: Value) -> Value {
        let kind = self.title.as_ref().map(|title| &title.kind);
        let name = self.title.as_ref().map(|title| &title.name);
        entry["object"] = json!({
            "kind": kind, "name": name, "unreadable": self.remark, "managers": self.author.managers,
            "time": self.author.time,
        });
        // `json!` would copy the values, which may be large.
        let json_of = |FieldChange { field, old, new }| {
            Value::from_iter([
                ("field", Value::from(field)),
                ("from", old.into()),
                ("to", new.into()),
            ])
        };
        entry["object"]["fields"] = self.fields.into_iter().map(json_of).collect();
        entry
    }
}

/// Formats a field as added (`+`), removed (`-`) or changed (`~`).
fn field_line(change: &FieldChange) -> String {
    let mark = match change {
        FieldChange { new: None, .. } => '-',
        FieldChange { old: None, .. } => '+',
        _ => '~',
    };
    format!("{mark} {}: {}", change.field, sides(change, value_text))
}

/// Formats the old and the new value of a field, or the only one that it has.
fn sides(FieldChange { old, new, .. }: &FieldChange, text: fn(&Value) -> String) -> String {
    match (old.as_ref().map(text), new.as_ref().map(text)) {
        (Some(old), Some(new)) => {
            // Long values are shown from a little before their first difference.
            let common = old.chars().zip(new.chars()).take_while(|(a, b)| a == b).count();
            let skipped = if common > VALUE_CHARS_MAX / 2 { common - CONTEXT_CHARS } else { 0 };
            format!("{} → {}", excerpt(&old, skipped), excerpt(&new, skipped))
        }
        (old, new) => excerpt(old.or(new).as_deref().unwrap_or(UNKNOWN), 0),
    }
}

/// Formats a value as JSON. Omits a string's quotes if that is unambiguous: "1" must not look like
/// a number.
fn value_text(value: &Value) -> String {
    if let Some(text) = value.as_str()
        && !text.is_empty()
        && text.trim() == text
        && serde_json::from_str::<serde::de::IgnoredAny>(text).is_err()
    {
        return text.to_owned();
    }
    value.to_string()
}

/// Returns up to `VALUE_CHARS_MAX` characters after the first `skipped` ones. Dots mark each cut.
fn excerpt(text: &str, skipped: usize) -> String {
    let kept: String = text.chars().skip(skipped).take(VALUE_CHARS_MAX).collect();
    let before = if skipped > 0 { "…" } else { "" };
    let after = if text.chars().count() > skipped + VALUE_CHARS_MAX { "…" } else { "" };
    format!("{before}{kept}{after}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_value_is_cut_around_its_first_difference() {
        let [old, new] = ["old", "new"]
            .map(|it| Some(format!("{}{it}{}", "a".repeat(300), "z".repeat(300)).into()));
        let line = field_line(&FieldChange { field: "data.file".to_owned(), old, new });
        assert!(line.len() < 250 && line.contains("aoldz") && line.contains("anewz"), "{line}");
    }

    #[test]
    fn a_secret_that_cannot_be_decoded_is_not_shown() {
        let value = r#"{"apiVersion":"v1","kind":"Secret","data":{"a":"aHVudGVyMg=="#.into();
        let kv =
            KeyValue { key: "/registry/secrets/shop/key".into(), value, ..KeyValue::default() };
        assert!(!Decoder { shows_secrets: false }.document(&kv).text.contains("aHVudGVyMg"));
        assert!(Decoder { shows_secrets: true }.document(&kv).text.contains("aHVudGVyMg"));
    }
}
