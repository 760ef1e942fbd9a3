//! Finds out which fields differ between two versions of an object, and who changed them.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{Object, items, string};

/// The fields that can identify a list item across two versions of an object. The first field whose
/// values are unique in both lists is used. If there is none, items are matched by position.
const ITEM_NAMES: [&str; 4] = ["name", "type", "uid", "key"];

/// One field that was added, changed or removed.
#[derive(Debug, PartialEq, Eq)]
pub struct FieldChange {
    /// The path, such as `spec.containers[web].image`.
    pub field: String,
    /// The old and the new value. `None` means that the field is missing.
    pub values: [Option<Value>; 2],
}

/// One component of a path within an object: a field, or a list item by its name or position.
#[derive(Clone)]
enum Step<'a> {
    Field(&'a str),
    Item(String),
}

/// A list of differences. Each has a path and its `[old, new]` values, where `None` means absent.
type Found<'a> = Vec<(Vec<Step<'a>>, [Option<&'a Value>; 2])>;

/// Returns the fields that differ between `old` and `new`, except for Kubernetes' bookkeeping in
/// `managedFields` and `generation`. The values of a Secret are redacted unless `shows_secrets`.
pub fn field_changes(old: &Object, new: &Object, shows_secrets: bool) -> Vec<FieldChange> {
    let describe = |(path, values): (Vec<Step<'_>>, [Option<&Value>; 2])| {
        let show = |value: &Value| {
            let object = if old.kind() == "Secret" { old } else { new };
            if shows_secrets { value.clone() } else { object.redacted_at(&mut names(&path), value) }
        };
        let steps = path.iter().map(|step| match step {
            Step::Field(name) if name.contains(['.', '/', ' ']) => format!("[{name}]"),
            Step::Field(name) => format!(".{name}"),
            Step::Item(name) => format!("[{name}]"),
        });
        FieldChange {
            field: steps.collect::<String>().trim_start_matches('.').to_owned(),
            values: values.map(|it| it.map(show)),
        }
    };
    differences(old, new).into_iter().map(describe).collect()
}

/// Returns the leading field names of `path`, stopping at the first list item.
fn names<'a>(path: &[Step<'a>]) -> Vec<&'a str> {
    path.iter()
        .map_while(|step| if let Step::Field(name) = step { Some(*name) } else { None })
        .collect()
}

fn differences<'a>(old: &'a Object, new: &'a Object) -> Found<'a> {
    let mut found = Vec::new();
    compare(&mut Vec::new(), [Some(&old.tree), Some(&new.tree)], &mut found);
    found
}

/// Recursively compares `sides`, the `[old, new]` values at `path`, and adds the differences to
/// `found`. `None` means that the value is absent in that version.
fn compare<'a>(path: &mut Vec<Step<'a>>, sides: [Option<&'a Value>; 2], found: &mut Found<'a>) {
    if sides[0] == sides[1]
        || matches!(
            path[..],
            [Step::Field("metadata"), Step::Field("managedFields" | "generation")]
        )
    {
        return;
    }
    let mut parts = Vec::new();
    // Report an added or removed list item as a whole. Any other map that appears or disappears is
    // reported field by field.
    let is_whole = sides.contains(&None) && matches!(path.last(), Some(Step::Item(_)));
    let present = || sides.into_iter().flatten();
    if !is_whole && present().all(Value::is_object) {
        let mut seen = BTreeSet::new();
        let fields = present()
            .filter_map(Value::as_object)
            .flat_map(|it| it.keys())
            .filter(|name| seen.insert(*name));
        parts.extend(fields.map(|name| (Step::Field(name), sides.map(|side| side?.get(name)))));
    } else if !is_whole
        && present().all(|it| it.as_array().is_some_and(|items| items.iter().all(Value::is_object)))
    {
        // Pair up the old and new list items: by an identifying field if there is one, or else by
        // position.
        let lists = sides.map(|side| side.map_or(&[][..], items));
        let tells_apart = |field: &&str| {
            lists.iter().all(|list| {
                list.iter().filter_map(|it| it[field].as_str()).collect::<BTreeSet<_>>().len()
                    == list.len()
            })
        };
        let field = ITEM_NAMES.into_iter().find(tells_apart);
        let mut places = BTreeMap::new();
        for (side, list) in lists.into_iter().enumerate() {
            for (position, item) in list.iter().enumerate() {
                let name = field
                    .map_or_else(|| position.to_string(), |field| string(&item[field]).to_owned());
                let place = *places.entry(name.clone()).or_insert(parts.len());
                if place == parts.len() {
                    parts.push((Step::Item(name), [None; 2]));
                }
                parts[place].1[side] = Some(item);
            }
        }
    }
    // No child differs, so report the value as a whole. It is a scalar, a list of scalars, empty,
    // or merely reordered.
    if parts.iter().all(|(_, [old, new])| old == new) {
        return found.push((path.clone(), sides));
    }
    for (step, sides) in parts {
        path.push(step);
        compare(path, sides, found);
        path.pop();
    }
}

/// Who made a change and when, according to the object's `managedFields`.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Author {
    /// The field managers, such as `kubectl-edit`. They name programs, and not users.
    pub managers: Vec<String>,
    /// The time by the API server's clock, in whole seconds.
    pub time: Option<String>,
    /// Whether some changed field is owned by none of `managers`. If the change spans several
    /// writes, this suggests that an author is missing from the list.
    pub is_partial: bool,
}

/// Returns who changed `old` into `new`, as far as `metadata.managedFields` tells. Without `old`,
/// it returns the latest manager.
///
/// Kubernetes records no manager for a deletion, for the binding of a pod, and for a write that
/// only removes fields.
pub fn author(old: Option<&Object>, new: &Object) -> Author {
    let entries = items(&new.metadata()["managedFields"]);
    let time = |entry: &Value| entry["time"].as_str().map(str::to_owned);
    let mut chosen: Vec<&Value> = match old {
        None => {
            let latest = entries.iter().map(time).max().flatten();
            entries.iter().filter(|it| time(it) == latest).collect()
        }
        Some(old) => {
            let is_same = |a: &Value, b: &Value| {
                ["manager", "operation", "subresource", "time"]
                    .iter()
                    .all(|field| a[field] == b[field])
            };
            let before = items(&old.metadata()["managedFields"]);
            entries.iter().filter(|new| !before.iter().any(|old| is_same(old, new))).collect()
        }
    };
    let time = chosen.iter().filter_map(|it| time(it)).max();
    let changed = old.map(|old| differences(old, new)).unwrap_or_default();
    let written: Vec<_> =
        changed.into_iter().filter(|(_, [_, new])| new.is_some()).map(|(path, _)| path).collect();
    if chosen.is_empty() {
        // No `managedFields` entry has changed. That can happen for two writes in the same second,
        // because the timestamps have whole seconds. Fall back to the manager that owns all written
        // fields, if there is exactly one.
        chosen.extend(entries.iter().filter(|it| {
            !written.is_empty() && written.iter().all(|path| owns(&it["fieldsV1"], path))
        }));
        if chosen.len() > 1 {
            chosen.clear();
        }
    }
    let managers: BTreeSet<_> =
        chosen.iter().filter_map(|it| it["manager"].as_str()).map(str::to_owned).collect();
    let is_partial =
        !written.iter().all(|path| chosen.iter().any(|it| owns(&it["fieldsV1"], path)));
    Author { managers: managers.into_iter().collect(), time, is_partial }
}

/// Tells whether a manager's `fieldsV1` set contains `path`, or an atomic value above it. In that
/// format, `f:` marks a field and `k:` a list item.
fn owns(fields: &Value, path: &[Step<'_>]) -> bool {
    let Some(parts) = fields.as_object() else { return false };
    let [step, rest @ ..] = path else { return true };
    let leads_there = |name: &str| match step {
        Step::Field(field) => name.strip_prefix("f:") == Some(field),
        Step::Item(item) => {
            name.starts_with("k:")
                && (name.contains(&format!(":\"{item}\"")) || item.parse::<usize>().is_ok())
        }
    };
    parts.is_empty() || parts.iter().any(|(name, part)| leads_there(name) && owns(part, rest))
}
