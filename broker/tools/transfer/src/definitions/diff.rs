//! Compares the definitions of a file with those of a cluster.

use std::collections::{BTreeMap, BTreeSet};

use broker_config::topic_config::DELETION_PROTECTION;
use broker_metadata::messaging::arguments::QUEUE_TYPE;
use serde_json::{Map, Value, json};

use super::definition::{Definition, HASHES, Key};
use super::yaml::Problem;

/// The fields that keep their value if a file omits them.
const OPEN_FIELDS: [&str; 4] = ["partitions", "replication_factor", "prefix", "owner"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Create,
    Change,
    Delete,
}

/// A definition that is not the same in the file and the cluster.
pub(super) struct Difference {
    pub(super) action: Action,
    pub(super) definition: Definition,
    /// The old and the new value of each field that differs, by its path. Passwords are hidden.
    pub(super) fields: BTreeMap<String, (Value, Value)>,
}

/// Returns the differences in the order in which they can be resolved, or all that cannot.
pub(super) fn compare(
    wanted: &BTreeMap<Key, Definition>,
    current: &BTreeMap<Key, Definition>,
    prunes: bool,
) -> Result<Vec<Difference>, Vec<Problem>> {
    let pruned: BTreeMap<_, _> =
        current.iter().filter(|(key, _)| prunes && !wanted.contains_key(*key)).collect();
    let (mut differences, mut problems) = (Vec::new(), Vec::new());
    for (key, definition) in wanted {
        let needed = if pruned.is_empty() { Vec::new() } else { definition.dependencies() };
        let outcome = match needed.iter().find_map(|key| pruned.get(key)) {
            Some(needed) => {
                Err(format!("it needs {}, which is not in the file and would be pruned", needed.label()))
            }
            None => difference(definition, current.get(key)),
        };
        match outcome {
            Ok(difference) => differences.extend(difference),
            Err(reason) => {
                problems.push(Problem {
                    line: definition.line,
                    reason: format!("{}: {reason}", definition.label()),
                });
            }
        }
    }
    let deletions = pruned.into_values().rev().map(|definition| Difference {
        action: Action::Delete,
        definition: definition.clone(),
        fields: BTreeMap::new(),
    });
    differences.extend(deletions);
    if problems.is_empty() { Ok(differences) } else { Err(problems) }
}

fn difference(wanted: &Definition, current: Option<&Definition>) -> Result<Option<Difference>, String> {
    if current.is_some_and(|current| current.fields == wanted.fields) {
        return Ok(None);
    }
    let (before, after) =
        (current.map(|it| comparable(it, wanted)).unwrap_or_default(), comparable(wanted, wanted));
    let paths: BTreeSet<_> = before.keys().chain(after.keys()).collect();
    let mut fields = BTreeMap::new();
    for path in paths.into_iter().filter(|path| before.get(*path) != after.get(*path)) {
        let [old, new] = [&before, &after].map(|all| all.get(path).cloned().unwrap_or_default());
        if HASHES.contains(&path.as_str()) {
            fields.insert("password".to_owned(), (current.map(|_| "(old)").into(), json!("(new)")));
        } else {
            fields.insert(path.clone(), (old, new));
        }
    }
    let action = match current {
        Some(current) if fields.is_empty() && current.to_file().0 == wanted.to_file().0 => return Ok(None),
        Some(current) => check_change(wanted, current, &fields).map(|()| Action::Change)?,
        None if wanted.kind() == "user" && wanted.to_file().1.len() == 1 => {
            return Err(
                "a new user needs a password; the name of a certificate or token needs no definition".into(),
            );
        }
        None => Action::Create,
    };
    Ok(Some(Difference { action, definition: wanted.clone(), fields }))
}

fn check_change(
    wanted: &Definition,
    current: &Definition,
    fields: &BTreeMap<String, (Value, Value)>,
) -> Result<(), String> {
    // An operator may have set these in an emergency, so a file that does not know of them must not revert them.
    let protection = |it: &Definition| it.field("configs")[DELETION_PROTECTION].clone();
    let flags =
        ["disabled", "protected"].map(|name| (name, current.field(name).clone(), wanted.field(name).clone()));
    for (name, old, new) in
        flags.into_iter().chain([(DELETION_PROTECTION, protection(current), protection(wanted))])
    {
        if (old == true || old == "true") && new.is_null() {
            return Err(format!("the cluster has {name}: true; add that to the file, or false to end it"));
        }
    }
    let fixed = fields.iter().find(|(path, _)| !["protected", "owner"].contains(&path.as_str()));
    match fixed.filter(|_| ["queue", "exchange"].contains(&wanted.kind())) {
        Some((path, (old, new))) => Err(format!(
            "{path} cannot change from {old} to {new}; use a policy or another name, or delete it first"
        )),
        None => Ok(()),
    }
}

/// Returns the values of a definition by their path, except for its identity and the fields that `wanted` leaves open.
fn comparable(definition: &Definition, wanted: &Definition) -> Map<String, Value> {
    let (_, mut fields) = definition.to_file();
    let has_hashes = HASHES.iter().any(|name| wanted.field(name).get(0).is_some());
    fields.retain(|name, value| match name.as_str() {
        name if definition.identity().contains(&name) => false,
        name if OPEN_FIELDS.contains(&name) => wanted.fields.contains_key(name),
        name if HASHES.contains(&name) => has_hashes,
        "disabled" | "protected" => *value == true,
        "tags" => *value != json!([]),
        _ => true,
    });
    if let Some(owner) = fields.get_mut("owner") {
        *owner = owner["user"].take();
    }
    if definition.kind() == "queue" {
        // The type can be given in two ways, or be left to the virtual host.
        let argument = fields.get_mut("arguments").and_then(|it| it.as_object_mut()?.remove(QUEUE_TYPE));
        let kind = fields.remove("kind").or(argument);
        let is_stated =
            wanted.fields.contains_key("kind") || wanted.field("arguments").get(QUEUE_TYPE).is_some();
        fields.extend(kind.filter(|_| is_stated).map(|kind| ("kind".to_owned(), kind)));
    }
    let mut flat = Map::new();
    for (name, value) in fields {
        match value {
            Value::Object(members) => {
                flat.extend(members.into_iter().map(|(key, it)| (format!("{name}.{key}"), it)));
            }
            value => _ = flat.insert(name, value),
        }
    }
    flat
}
