//! `corelane function list`, `describe` and `delete`, which work on the consumer groups of functions.
//!
//! The JSON object of a function has `function`, `group`, `state`, `runners`, `from`, `to`, `dead_letter_topic`, `lag`,
//! `lag_seconds`, `processed`, `written` and `dead_letters`. The state is `running`, `stopped`, or `failed` if a runner has stopped
//! at a record. `describe` adds `partitions` and `members` as in `corelane group describe`, and each partition has
//! the fields of its progress, as the runner commits it.

use std::collections::BTreeSet;

use broker_client::args::ConfirmArgs;
use broker_client::cluster::Cluster;
use broker_client::error::CliError;
use broker_client::{consumer_group, output, suggestion};
use broker_config::group::FUNCTION_GROUP_SUFFIX;
use broker_function::group_for;
use serde_json::{Value, json};

use super::group;
use crate::args::functions::FunctionCommand;

const COLUMNS: [&str; 10] = [
    "function",
    "state",
    "runners",
    "from",
    "to",
    "lag",
    "lag_seconds",
    "processed",
    "written",
    "dead_letters",
];
const PARTITION_COLUMNS: [&str; 8] =
    ["partition", "position", "lag", "lag_seconds", "processed", "written", "dead_letters", "error"];

pub(crate) fn run(command: &FunctionCommand) -> Result<(), CliError> {
    match command {
        FunctionCommand::Run(args) => broker_function::run(args),
        FunctionCommand::List => list(),
        FunctionCommand::Describe { name } => describe(name),
        FunctionCommand::Delete { name, consent } => delete(name, *consent),
    }
}

fn list() -> Result<(), CliError> {
    let mut cluster = Cluster::connect_default()?;
    let (groups, outcome) = group::descriptions(&mut cluster, |id| id.ends_with(FUNCTION_GROUP_SUFFIX))?;
    let mut rows: Vec<_> = groups.iter().map(|group| summary(group, &partitions(group))).collect();
    rows.sort_by(|a, b| a["function"].as_str().cmp(&b["function"].as_str()));
    output::list(rows, &COLUMNS).and(outcome)
}

fn describe(name: &str) -> Result<(), CliError> {
    let group = find(&mut Cluster::connect_default()?, name)?;
    let partitions = partitions(&group);
    let mut function = summary(&group, &partitions);
    (function["partitions"], function["members"]) = (partitions.into(), group["members"].clone());
    output::print(&function, |function| {
        output::sections([
            output::fields(function, &[&COLUMNS[..], &["dead_letter_topic", "group"]].concat()),
            output::table(&function["partitions"], &PARTITION_COLUMNS),
            output::table(&function["members"], &["member", "host", "partitions"]),
        ])
    })
}

fn delete(name: &str, consent: ConfirmArgs) -> Result<(), CliError> {
    let mut cluster = Cluster::connect_default()?;
    find(&mut cluster, name)?;
    let effect = || {
        let deletion = group::deletion_effect(&mut cluster, &[group_for(name)]);
        Ok(format!("{deletion}, so that the next run of function {name} processes all records again"))
    };
    if !output::confirm_effect(consent, effect)? {
        return Ok(());
    }
    group::delete(&mut cluster, &group_for(name))
}

fn find(cluster: &mut Cluster, name: &str) -> Result<Value, CliError> {
    group::description(cluster, &group_for(name))?.ok_or_else(|| {
        let groups = consumer_group::list_visible(cluster);
        let names = groups.iter().filter_map(|group| group.group_id.strip_suffix(FUNCTION_GROUP_SUFFIX));
        let advice =
            suggestion::or_advice(broker_config::did_you_mean(name, names), "see `corelane function list`");
        CliError::NotFound(output::sanitize(&format!("function {name} does not exist{advice}")))
    })
}

/// Returns the partitions of a group's description, each with its JSON `metadata` string expanded into fields.
fn partitions(group: &Value) -> Vec<Value> {
    let expand = |partition: &Value| {
        let metadata = partition["metadata"].as_str().unwrap_or_default();
        let mut fields: serde_json::Map<_, _> = serde_json::from_str(metadata).unwrap_or_default();
        fields.extend(partition.as_object().cloned().unwrap_or_default());
        fields.remove("metadata");
        Value::Object(fields)
    };
    group["partitions"].as_array().into_iter().flatten().map(expand).collect()
}

fn summary(group: &Value, partitions: &[Value]) -> Value {
    let column = |name: &'static str| partitions.iter().map(move |partition| &partition[name]);
    let total = |name| column(name).filter_map(Value::as_u64).fold(0, u64::saturating_add);
    let targets: BTreeSet<_> =
        column("to").filter_map(Value::as_array).flatten().filter_map(Value::as_str).collect();
    let runners = group["members"].as_array().map_or(0, Vec::len);
    let state = match runners {
        _ if column("error").any(Value::is_string) => "failed",
        0 => "stopped",
        _ => "running",
    };
    json!({
        "function": group["group"].as_str().and_then(|id| id.strip_suffix(FUNCTION_GROUP_SUFFIX)),
        "group": group["group"],
        "state": state,
        "runners": runners,
        "from": group["topics"],
        "to": targets,
        "dead_letter_topic": column("dead_letter_topic").find_map(Value::as_str),
        "lag": group["lag"],
        "lag_seconds": group["lag_seconds"],
        "processed": total("processed"),
        "written": total("written"),
        "dead_letters": total("dead_letters"),
    })
}
