//! Finds out which fields differ between two versions of an object, and who changed them.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::budget::{Budget, NODE_BYTES, TooLarge};
use super::{Object, items, string};

/// The fields that can identify a list item across two versions of an object. The first field whose
/// values are unique in both lists is used. If there is none, items are matched by position.
const ITEM_NAMES: [&str; 4] = ["name", "type", "uid", "key"];

/// The memory of one changed field on its way to the output, without its path and its values.
const CHANGE_BYTES: usize = 5 * NODE_BYTES;

/// A byte of a path takes this much memory, because it is copied and escaped for the output.
const PATH_COST: usize = 8;

/// One field that was added, changed or removed.
#[derive(Debug, PartialEq, Eq)]
pub struct FieldChange {
    /// The path, such as `spec.containers[web].image`.
    pub field: String,
    /// `None` if the field was added.
    pub old: Option<Value>,
    /// `None` if the field was removed.
    pub new: Option<Value>,
}

/// One component of a path within an object: a field, or a list item by its name or position.
#[derive(Clone)]
enum Step<'a> {
    Field(&'a str),
    Item(String),
}

impl Step<'_> {
    fn name(&self) -> &str {
        match self {
            Self::Field(name) => name,
            Self::Item(name) => name,
        }
    }
}

/// What the two versions of an object have at one path. `None` means that the value is absent.
#[derive(Clone, Copy)]
struct Sides<'a> {
    old: Option<&'a Value>,
    new: Option<&'a Value>,
}

impl<'a> Sides<'a> {
    fn present(self) -> impl Iterator<Item = &'a Value> {
        self.old.into_iter().chain(self.new)
    }
}

struct Difference<'a> {
    path: Vec<Step<'a>>,
    sides: Sides<'a>,
}

/// Returns the fields that differ between `old` and `new`, except for Kubernetes' bookkeeping in
/// `managedFields` and `generation`. The values of a Secret are redacted unless `shows_secrets`.
pub fn field_changes(
    old: &Object,
    new: &Object,
    shows_secrets: bool,
) -> Result<Vec<FieldChange>, TooLarge> {
    let redactor = if old.kind() == "Secret" { old } else { new };
    let mut changes = Vec::new();
    for Difference { path, sides } in differences(old, new)? {
        let show = |value: &Value| {
            if shows_secrets {
                value.clone()
            } else {
                redactor.redacted_at(&mut names(&path), value)
            }
        };
        changes.push(FieldChange {
            field: path_text(&path),
            old: sides.old.map(show),
            new: sides.new.map(show),
        });
    }
    Ok(changes)
}

fn path_text(path: &[Step<'_>]) -> String {
    let steps = path.iter().map(|step| match step {
        Step::Field(name) if name.contains(['.', '/', ' ']) => format!("[{name}]"),
        Step::Field(name) => format!(".{name}"),
        Step::Item(name) => format!("[{name}]"),
    });
    steps.collect::<String>().trim_start_matches('.').to_owned()
}

/// Returns the leading field names of `path`, stopping at the first list item.
fn names<'a>(path: &[Step<'a>]) -> Vec<&'a str> {
    path.iter()
        .map_while(|step| if let Step::Field(name) = step { Some(*name) } else { None })
        .collect()
}

fn differences<'a>(old: &'a Object, new: &'a Object) -> Result<Vec<Difference<'a>>, TooLarge> {
    let mut found = Vec::new();
    let sides = Sides { old: Some(&old.tree), new: Some(&new.tree) };
    compare(&mut Vec::new(), sides, &mut found, &Budget::default())?;
    Ok(found)
}

/// Recursively compares the values at `path`, and adds the differences to `found`.
fn compare<'a>(
    path: &mut Vec<Step<'a>>,
    sides: Sides<'a>,
    found: &mut Vec<Difference<'a>>,
    budget: &Budget,
) -> Result<(), TooLarge> {
    let is_bookkeeping =
        matches!(path[..], [Step::Field("metadata"), Step::Field("managedFields" | "generation")]);
    if sides.old == sides.new || is_bookkeeping {
        return Ok(());
    }

    let is_one_sided = sides.old.is_none() || sides.new.is_none();
    let is_list_of_objects =
        |value: &Value| value.as_array().is_some_and(|items| items.iter().all(Value::is_object));
    let children = if is_one_sided && matches!(path.last(), Some(Step::Item(_))) {
        // Report an added or removed list item as a whole. Any other map that appears or disappears
        // is reported field by field.
        Vec::new()
    } else if sides.present().all(Value::is_object) {
        paired_fields(sides)
    } else if sides.present().all(is_list_of_objects) {
        paired_items(sides)
    } else {
        Vec::new()
    };

    // If no child differs, report the value as a whole. It is a scalar, a list of scalars, empty,
    // or merely reordered.
    if children.iter().all(|(_, child)| child.old == child.new) {
        let bytes_of = |step: &Step<'_>| size_of::<Step<'_>>() + PATH_COST * step.name().len();
        budget.spend(CHANGE_BYTES + path.iter().map(bytes_of).sum::<usize>())?;
        found.push(Difference { path: path.clone(), sides });
        return Ok(());
    }
    for (step, child) in children {
        path.push(step);
        compare(path, child, found, budget)?;
        path.pop();
    }
    Ok(())
}

/// Pairs up the fields of two maps, in the order of their first appearance.
fn paired_fields<'a>(maps: Sides<'a>) -> Vec<(Step<'a>, Sides<'a>)> {
    let mut seen = BTreeSet::new();
    let mut pairs = Vec::new();
    for name in maps.present().filter_map(Value::as_object).flat_map(|map| map.keys()) {
        let is_first = seen.insert(name);
        if is_first {
            let old = maps.old.and_then(|map| map.get(name));
            let new = maps.new.and_then(|map| map.get(name));
            pairs.push((Step::Field(name), Sides { old, new }));
        }
    }
    pairs
}

/// Pairs up the items of two lists: by one of `ITEM_NAMES` if possible, or else by position.
fn paired_items<'a>(lists: Sides<'a>) -> Vec<(Step<'a>, Sides<'a>)> {
    let old_items = lists.old.map_or(&[][..], items);
    let new_items = lists.new.map_or(&[][..], items);
    let field = ITEM_NAMES
        .into_iter()
        .find(|field| identifies(field, old_items) && identifies(field, new_items));
    let name_of = |position: usize, item: &Value| match field {
        Some(field) => string(&item[field]).to_owned(),
        None => position.to_string(),
    };

    let mut pairs = Vec::new();
    let mut old_positions = BTreeMap::new();
    for (position, item) in old_items.iter().enumerate() {
        let name = name_of(position, item);
        old_positions.insert(name.clone(), position);
        pairs.push((Step::Item(name), Sides { old: Some(item), new: None }));
    }
    for (position, item) in new_items.iter().enumerate() {
        let name = name_of(position, item);
        if let Some(&old_position) = old_positions.get(&name) {
            let (_, sides) = &mut pairs[old_position];
            sides.new = Some(item);
        } else {
            pairs.push((Step::Item(name), Sides { old: None, new: Some(item) }));
        }
    }
    pairs
}

/// Returns `true` if each item has a different string in `field`.
fn identifies(field: &str, list: &[Value]) -> bool {
    let names: BTreeSet<&str> = list.iter().filter_map(|item| item[field].as_str()).collect();
    names.len() == list.len()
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
/// only removes fields. A change that is too large for [`field_changes`] has no known author.
pub fn author(old: Option<&Object>, new: &Object) -> Author {
    let entries = items(&new.metadata()["managedFields"]);
    let mut chosen = match old {
        Some(old) => changed_entries(items(&old.metadata()["managedFields"]), entries),
        None => latest_entries(entries),
    };
    let time = chosen.iter().filter_map(|entry| entry["time"].as_str()).max().map(str::to_owned);

    let Ok(changed) = old.map_or(Ok(Vec::new()), |old| differences(old, new)) else {
        return Author::default();
    };
    let search = Budget::default();
    let written: Vec<_> =
        changed.into_iter().filter(|it| it.sides.new.is_some()).map(|it| it.path).collect();
    if chosen.is_empty() && !written.is_empty() {
        // No `managedFields` entry has changed. That can happen for two writes in the same second,
        // because the timestamps have whole seconds. Fall back to the manager that owns all written
        // fields, if there is exactly one.
        let owns_all =
            |entry: &&Value| written.iter().all(|path| owns(&entry["fieldsV1"], path, &search));
        let owners: Vec<&Value> = entries.iter().filter(owns_all).collect();
        if owners.len() == 1 && search.check().is_ok() {
            chosen = owners;
        }
    }

    let managers: BTreeSet<_> =
        chosen.iter().filter_map(|it| it["manager"].as_str()).map(str::to_owned).collect();
    let is_partial = !written
        .iter()
        .all(|path| chosen.iter().any(|entry| owns(&entry["fieldsV1"], path, &search)));
    Author { managers: managers.into_iter().collect(), time, is_partial }
}

/// Returns the `managedFields` entries with the latest time.
fn latest_entries(entries: &[Value]) -> Vec<&Value> {
    let latest = entries.iter().filter_map(|entry| entry["time"].as_str()).max();
    entries.iter().filter(|entry| entry["time"].as_str() == latest).collect()
}

/// Returns the `managedFields` entries that are new, or have a new time.
fn changed_entries<'a>(before: &[Value], after: &'a [Value]) -> Vec<&'a Value> {
    let identity = |entry: &Value| {
        ["manager", "operation", "subresource", "time"].map(|field| entry[field].to_string())
    };
    let known: BTreeSet<_> = before.iter().map(identity).collect();
    after.iter().filter(|new| !known.contains(&identity(new))).collect()
}

/// Tells whether a manager's `fieldsV1` set contains `path`, or an atomic value above it. In that
/// format, `f:` marks a field and `k:` a list item.
///
/// `search` limits the bytes that all calls compare, because their time is quadratic. Once it is
/// exhausted, nobody owns anything.
fn owns(fields: &Value, path: &[Step<'_>], search: &Budget) -> bool {
    let name_bytes = path.first().map_or(0, |step| step.name().len());
    let can_compare = |bytes: usize| search.spend(size_of::<String>() + name_bytes + bytes).is_ok();
    if !can_compare(0) {
        return false;
    }
    let Some(parts) = fields.as_object() else { return false };
    match path {
        [] => true,
        _ if parts.is_empty() => true,
        [Step::Field(field), rest @ ..] => {
            parts.get(&format!("f:{field}")).is_some_and(|part| owns(part, rest, search))
        }
        [Step::Item(item), rest @ ..] => {
            let value = format!(":\"{item}\"");
            let is_position = item.parse::<usize>().is_ok();
            let leads_there =
                |name: &str| name.starts_with("k:") && (is_position || name.contains(&value));
            let mut affordable = parts.iter().take_while(|(name, _)| can_compare(name.len()));
            affordable.any(|(name, part)| leads_there(name) && owns(part, rest, search))
        }
    }
}
