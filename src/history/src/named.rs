//! Finds the key of an object that the user names as with kubectl, such as `deploy/web -n shop`.

use clap::ArgMatches;
use mainstay_archive::RestorePoint;
use mainstay_command::KeyRange;
use mainstay_kubernetes::{DEFAULT_ROOT, DEFINITIONS, Resource, decode};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_shell::Shell;
use mainstay_shell::cli::Args;
use mainstay_shell::failure::{Failure, Outcome, failed};

use super::source::{Selection, Source, namespaces_of};
use super::state::State;

/// If the command's argument names a Kubernetes object as `TYPE/NAME`, returns that object's key.
/// Returns `None` if the argument is an ordinary key.
pub async fn object_key(shell: &Shell, matches: &ArgMatches) -> Outcome<Option<String>> {
    let [word] = &matches.arguments()[..] else { return Ok(None) };
    if split(matches, word).is_none() {
        return Ok(None);
    }
    let source = Source::open(shell, matches).await?;
    match source.state(shell, &default_namespace(), RestorePoint::Latest).await {
        Ok(state) => resolve(shell, matches, &[&state], word).await,
        // A user who may read only some keys is not working with Kubernetes.
        Err(_) if !matches.contains_id("namespace") => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Splits `word` into a type and a name, if it has that form and no flag makes it a key.
pub(super) fn split<'w>(matches: &ArgMatches, word: &'w [u8]) -> Option<(&'w str, &'w str)> {
    let is_set = |flag| matches!(matches.try_get_one(flag), Ok(Some(&true)));
    let (kind, name) = std::str::from_utf8(word).ok()?.split_once('/')?;
    let is_key = ["prefix", "from-key", "raw"].into_iter().any(is_set);
    (!is_key && !kind.is_empty() && !name.is_empty() && !name.contains('/')).then_some((kind, name))
}

/// Returns the key of the object that `word` names, or `None` if it is an ordinary key. Any of
/// `states` may define a custom type.
///
/// An ordinary key can have the same form. Without `--namespace`, `word` therefore names an object
/// only if the first state belongs to Kubernetes, the type is known, and no key begins with
/// `TYPE/`.
pub(super) async fn resolve(
    shell: &Shell,
    matches: &ArgMatches,
    states: &[&State],
    word: &[u8],
) -> Outcome<Option<String>> {
    let Some((kind, name)) = split(matches, word) else { return Ok(None) };
    let namespace = only_namespace(matches)?;
    if namespace.is_none() && is_ordinary_key(shell, states, kind).await? {
        return Ok(None);
    }
    match &resources_named(shell, states, kind).await?[..] {
        [resource] => Ok(Some(resource.key(namespace.as_deref().unwrap_or("default"), name))),
        [] if namespace.is_none() => Ok(None),
        [] => {
            Err(failed(format!("there is no resource type {kind:?}. `du` lists the stored ones")))
        }
        _ => {
            Err(failed(format!("several groups have the type {kind:?}: write {kind}.GROUP/{name}")))
        }
    }
}

/// Returns the value of `--namespace`. Fails if there are several.
pub(super) fn only_namespace(matches: &ArgMatches) -> Outcome<Option<String>> {
    let mut namespaces = namespaces_of(matches)?;
    if namespaces.len() > 1 {
        return Err(Failure::bad_args("this needs a single --namespace"));
    }
    Ok(namespaces.pop_first())
}

fn default_namespace() -> Selection {
    Selection::one(format!("{DEFAULT_ROOT}namespaces/default"))
}

/// Returns `true` if the store has no `default` namespace, or has keys under `KIND/`.
async fn is_ordinary_key(shell: &Shell, states: &[&State], kind: &str) -> Outcome<bool> {
    if states[0].keys(shell, &default_namespace()).await.unwrap_or_default().is_empty() {
        return Ok(true);
    }
    let below_kind = Selection::prefix(format!("{kind}/").as_bytes());
    for state in states {
        if !state.keys(shell, &below_kind).await?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the built-in resource that is called `kind`, or else all such custom resources of the
/// first state that has one.
async fn resources_named(shell: &Shell, states: &[&State], kind: &str) -> Outcome<Vec<Resource>> {
    if let Some(resource) = Resource::built_in(&kind.to_lowercase()) {
        return Ok(vec![resource]);
    }
    let definitions = Selection::prefix(format!("{DEFAULT_ROOT}{DEFINITIONS}/").as_bytes());
    let defined_by =
        |kv: &KeyValue| Resource::custom(kind, &decode(&kv.value).object()?.tree["spec"]);
    for state in states {
        let kvs = state.keys(shell, &definitions).await?;
        let found = Vec::from_iter(kvs.iter().filter_map(defined_by));
        if !found.is_empty() {
            return Ok(found);
        }
    }
    Ok(Vec::new())
}

/// Selects the Kubernetes object that the argument names as `TYPE/NAME`. For any other argument,
/// returns the selection that the parser `plain` makes of it.
pub(super) async fn select(
    shell: &Shell,
    matches: &ArgMatches,
    plain: fn(&ArgMatches) -> Outcome<Selection>,
) -> Outcome<Selection> {
    let plain = plain(matches)?;
    Ok(object_key(shell, matches).await?.map_or(plain, Selection::one))
}

/// Fails if the selected key or namespace does not exist. Called after a search found nothing,
/// because an empty result would hide a typo.
pub(super) async fn check_exists(shell: &Shell, source: &Source, selection: &Selection) -> Outcome {
    let what = match (&selection.range, selection.namespaces.first()) {
        (KeyRange::One(key), _) => format!("the key {} is not", super::shown(key)),
        (_, Some(namespace)) => format!("no such objects of the namespace {namespace} are"),
        _ => return Ok(()),
    };
    if source.keys(shell, selection, RestorePoint::Latest).await?.kvs.is_empty() {
        return Err(failed(format!("{what} in the store, or in the history that was searched")));
    }
    Ok(())
}
