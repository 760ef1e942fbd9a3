//! Finds the key of an object that the user names as with kubectl, such as `deploy/web -n shop`.

use clap::ArgMatches;
use mainstay_archive::RestorePoint;
use mainstay_command::KeyRange;
use mainstay_kubernetes::{DEFAULT_ROOT, DEFINITIONS, Resource, decode};
use mainstay_proto::mvccpb::KeyValue;

use super::source::{Selection, Source};
use crate::ctl::Shell;
use crate::ctl::cli::Args;
use crate::ctl::commands::lossy;
use crate::ctl::failure::{Outcome, failed};

/// If the command's argument names a Kubernetes object as `TYPE/NAME`, returns that object's key.
/// Returns `None` if the argument is an ordinary key.
///
/// An ordinary key can have the same form. Without `--namespace`, the argument therefore names an
/// object only if the store belongs to Kubernetes, the type is known, and no key begins with
/// `TYPE/`.
pub(in crate::ctl) async fn object_key(
    shell: &Shell,
    matches: &ArgMatches,
) -> Outcome<Option<String>> {
    let namespace = matches.get_one::<String>("namespace");
    let is_set = |flag| matches!(matches.try_get_one(flag), Ok(Some(&true)));
    // Join with "//", so that several arguments can never match `TYPE/NAME`.
    let argument = lossy(&matches.arguments().join(&b"//"[..]));
    let [kind, name] = argument.split('/').collect::<Vec<_>>()[..] else { return Ok(None) };
    if kind.is_empty() || name.is_empty() || ["prefix", "from-key", "raw"].into_iter().any(is_set) {
        return Ok(None);
    }

    let source = Source::open(shell, matches).await?;
    if namespace.is_none() && is_ordinary_key(shell, &source, kind).await? {
        return Ok(None);
    }
    let found = resources_named(shell, &source, kind).await?;
    match &found[..] {
        [resource] => Ok(Some(resource.key(namespace.map_or("default", String::as_str), name))),
        [] if namespace.is_none() => Ok(None),
        [] => {
            Err(failed(format!("there is no resource type {kind:?}. `du` lists the stored ones")))
        }
        _ => {
            Err(failed(format!("several groups have the type {kind:?}: write {kind}.GROUP/{name}")))
        }
    }
}

/// Returns `true` if the store has no `default` namespace, or has keys under `KIND/`.
async fn is_ordinary_key(shell: &Shell, source: &Source, kind: &str) -> Outcome<bool> {
    // Treat a failed read of the namespace as "not found": a user who may read only some keys is
    // not working with Kubernetes.
    let default_namespace = one(format!("{DEFAULT_ROOT}namespaces/default"));
    if latest(shell, source, &default_namespace).await.unwrap_or_default().is_empty() {
        return Ok(true);
    }
    let below_kind = Selection::prefix(format!("{kind}/").as_bytes());
    Ok(!latest(shell, source, &below_kind).await?.is_empty())
}

/// Returns the built-in resource that is called `kind`, or else all such custom resources.
async fn resources_named(shell: &Shell, source: &Source, kind: &str) -> Outcome<Vec<Resource>> {
    if let Some(resource) = Resource::built_in(&kind.to_lowercase()) {
        return Ok(vec![resource]);
    }
    let definitions = Selection::prefix(format!("{DEFAULT_ROOT}{DEFINITIONS}/").as_bytes());
    let defined_by =
        |kv: &KeyValue| Resource::custom(kind, &decode(&kv.value).object()?.tree["spec"]);
    Ok(latest(shell, source, &definitions).await?.iter().filter_map(defined_by).collect())
}

async fn latest(shell: &Shell, source: &Source, selection: &Selection) -> Outcome<Vec<KeyValue>> {
    Ok(source.keys(shell, selection, RestorePoint::Latest).await?.kvs)
}

/// Selects the Kubernetes object that the argument names as `TYPE/NAME`. For any other argument,
/// returns the selection that the parser `plain` makes of it.
pub(super) async fn select(
    shell: &Shell,
    matches: &ArgMatches,
    plain: fn(&ArgMatches) -> Outcome<Selection>,
) -> Outcome<Selection> {
    let plain = plain(matches)?;
    Ok(object_key(shell, matches).await?.map_or(plain, one))
}

fn one(key: String) -> Selection {
    Selection::all_of(KeyRange::One(key.into()))
}

/// Fails if the selected key or namespace does not exist. Called after a search found nothing,
/// because an empty result would hide a typo.
pub(super) async fn check_exists(shell: &Shell, source: &Source, selection: &Selection) -> Outcome {
    let what = match (&selection.range, &selection.namespace) {
        (KeyRange::One(key), _) => format!("the key {} is not", super::shown(key)),
        (_, Some(namespace)) => format!("no such objects of the namespace {namespace} are"),
        _ => return Ok(()),
    };
    if latest(shell, source, selection).await?.is_empty() {
        return Err(failed(format!("{what} in the store, or in the history that was searched")));
    }
    Ok(())
}
