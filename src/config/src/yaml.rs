//! Reads YAML as etcd does. serde-saphyr parses it and expands the aliases, within limits.
//!
//! etcd applies the entries of a mapping from top to bottom, so the last one with a key wins, even
//! if a merge key (`<<`) brings it in. The standard, and so the library, lets an explicit key win
//! instead. That is why we get the entries as they were written, and merge them here.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use serde_saphyr::{DuplicateKeyPolicy, MergeKeyPolicy, NonFiniteFloatPolicy, Spanned};

/// The limits on a file whose aliases are expanded. A real one has a few hundred nodes.
const NODES_MAX: usize = 100_000;
pub(super) const BYTES_MAX: usize = 4 << 20;

const MERGE_KEY: &str = "<<";

/// What becomes of `yes`, `010` and `1_000` without quotes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scalars {
    /// They stay strings, until the type of a setting decides. So a member may be named `no`.
    AsTyped,
    /// They are booleans and numbers of YAML 1.1.
    AsInEtcd,
}

/// A file's content.
#[derive(Debug, Default)]
pub(super) struct File {
    /// The first document with its merge keys applied. etcd reads no other.
    pub root: Value,
    /// Each value of each document, even if another one overrides it.
    pub written: Vec<Written>,
    /// The values that a merge key has brought in, and that their mapping overrides one by one.
    pub overridden_defaults: Vec<Leaf>,
    /// The total length of the leaves' paths.
    path_bytes: usize,
}

/// A scalar or a list of scalars.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Leaf {
    /// The keys that lead to it, without merge keys.
    pub path: Vec<String>,
    pub value: Value,
}

#[derive(Debug)]
pub(super) struct Written {
    pub leaf: Leaf,
    /// The line and the column of the value. The copies that aliases make share them.
    pub position: [u64; 2],
}

/// Parses `text`. The error has a position, but none of the file's lines, which may have passwords.
pub(super) fn parse(text: &str, scalars: Scalars) -> Result<File, String> {
    let is_as_in_etcd = scalars == Scalars::AsInEtcd;
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_nodes: NODES_MAX,
            max_total_scalar_bytes: BYTES_MAX,
            enforce_alias_anchor_ratio: false,
        },
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: NODES_MAX },
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        merge_keys: MergeKeyPolicy::AsOrdinary,
        non_finite_float_policy: NonFiniteFloatPolicy::AsString,
        strict_booleans: !is_as_in_etcd,
        legacy_octal_numbers: is_as_in_etcd,
        leading_zero_numbers_as_strings: !is_as_in_etcd,
        allow_numeric_underscores: is_as_in_etcd,
        skip_null_documents: false,
        with_snippet: false,
    };
    let documents: Vec<Node> = serde_saphyr::from_str_multiple_with_options(text, options)
        .map_err(|error| error.to_string())?;

    let mut file = File::default();
    for (number, document) in documents.iter().enumerate() {
        let root = file.resolve(document, &mut Vec::new(), [0, 0])?;
        if number == 0 {
            file.root = root;
        }
    }
    Ok(file)
}

/// Returns `value` as etcd's settings see it: keys in lower case, and no entries with null. If keys
/// differ only in case, their mappings are joined, and of other values the last in ASCII order
/// wins.
pub(super) fn folded(value: &Value) -> Value {
    let mut folded = Value::Null;
    fold_into(&mut folded, value);
    folded
}

fn fold_into(target: &mut Value, value: &Value) {
    let Value::Object(entries) = value else { return value.clone_into(target) };
    if !target.is_object() {
        *target = Map::new().into();
    }
    let mut entries = Vec::from_iter(entries.iter().filter(|(_, value)| !value.is_null()));
    entries.sort_by_key(|(key, _)| *key);
    for (key, value) in entries {
        fold_into(&mut target[key.to_lowercase()], value);
    }
}

impl File {
    /// Applies the merge keys in the `node` at `path`, and records its leaves.
    fn resolve(
        &mut self,
        node: &Node,
        path: &mut Vec<String>,
        position: [u64; 2],
    ) -> Result<Value, String> {
        let value = match node {
            Node::Mapping(entries) => {
                return self.resolve_mapping(entries, path).map(Value::Object);
            }
            Node::Scalar(value) => value.clone(),
            Node::List(items) if items.iter().all(|it| matches!(it, Node::Scalar(_))) => {
                items.iter().filter_map(Node::as_scalar).cloned().collect()
            }
            Node::List(items) => {
                return items.iter().map(|it| self.resolve(it, path, position)).collect();
            }
        };
        let path = self.copy(path)?;
        self.written.push(Written { leaf: Leaf { path, value: value.clone() }, position });
        Ok(value)
    }

    /// Copies a leaf's `path`. A long key above many leaves expands like an alias, so it counts
    /// too.
    fn copy(&mut self, path: &[String]) -> Result<Vec<String>, String> {
        self.path_bytes += path.iter().map(|key| key.len() + 1).sum::<usize>();
        if self.path_bytes > BYTES_MAX {
            return Err(format!("the keys exceed the limit of {BYTES_MAX} bytes"));
        }
        Ok(path.to_vec())
    }

    fn resolve_mapping(
        &mut self,
        entries: &[(String, Spanned<Node>)],
        path: &mut Vec<String>,
    ) -> Result<Map<String, Value>, String> {
        let mut resolved = Map::new();
        let mut defaults = Vec::new();
        for (key, Spanned { value: node, defined, .. }) in entries {
            if key != MERGE_KEY {
                path.push(key.clone());
                let position = [defined.line(), defined.column()];
                resolved.insert(key.clone(), self.resolve(node, path, position)?);
                path.pop();
                continue;
            }
            let sources = match node {
                Node::List(sources) => &sources[..],
                source => std::slice::from_ref(source),
            };
            // Within one list, the first source wins.
            for source in sources.iter().rev() {
                let Node::Mapping(source) = source else {
                    return Err("map merge requires map or sequence of maps as the value".into());
                };
                let merged = self.resolve_mapping(source, path)?;
                defaults.extend(merged.clone());
                resolved.extend(merged);
            }
        }

        for (key, value) in defaults {
            if !value.is_object() && resolved[&key] != value {
                let mut path = self.copy(path)?;
                path.push(key);
                self.overridden_defaults.push(Leaf { path, value });
            }
        }
        Ok(resolved)
    }
}

/// YAML as it was written: a mapping keeps its order, its repeated keys and its merge keys.
enum Node {
    Scalar(Value),
    List(Vec<Node>),
    Mapping(Vec<(String, Spanned<Node>)>),
}

impl Node {
    fn as_scalar(&self) -> Option<&Value> {
        if let Node::Scalar(value) = self { Some(value) } else { None }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value, or a number of at most 64 bits")
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Scalar(Value::Null))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Node, E> {
        Ok(Node::Scalar(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Node, E> {
        Ok(Node::Scalar(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Node, E> {
        Ok(Node::Scalar(value.into()))
    }

    fn visit_u128<E>(self, value: u128) -> Result<Node, E> {
        Ok(Node::Scalar(value.to_string().into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Node, E> {
        Ok(Node::Scalar(value.into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Node, E> {
        Ok(Node::Scalar(value.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Node, A::Error> {
        let items = std::iter::from_fn(|| list.next_element().transpose());
        items.collect::<Result<_, _>>().map(Node::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut mapping: A) -> Result<Node, A::Error> {
        let entries = std::iter::from_fn(|| mapping.next_entry().transpose());
        entries.collect::<Result<_, _>>().map(Node::Mapping)
    }
}
