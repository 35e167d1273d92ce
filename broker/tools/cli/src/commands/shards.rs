//! `corelane topic shards`, `move`, `pack`, `spread`, `pin`, `unpin` and `moves`.

use broker_client::cluster::Cluster;
use broker_client::configs::config_target;
use broker_client::error::CliError;
use broker_client::output::{self, note, pluralize};
use broker_client::{interrupt, operation};
use broker_operations::shards::{Arrange, Describe, Layout, ListMoves, Move, MoveReplica};
use broker_operations::to_json;
use serde_json::{Value, json};

use super::config;
use crate::args::shards::{ArrangeArgs, ShardCommand};

const PINNED: &str = "shard.pinned";

pub(crate) fn run(command: &ShardCommand) -> Result<(), CliError> {
    if let ShardCommand::Shards { name }
    | ShardCommand::Move { name, .. }
    | ShardCommand::Pack(ArrangeArgs { name, .. })
    | ShardCommand::Spread(ArrangeArgs { name, .. }) = command
    {
        Cluster::connect_default()?.require_topics(&[name.as_str()])?;
    }
    match command {
        ShardCommand::Shards { name } => show(name),
        ShardCommand::Move { name, partition, shard, node } => move_replica(&MoveReplica {
            topic: name.clone(),
            partition: *partition,
            node: *node,
            shard: *shard,
        }),
        ShardCommand::Pack(args) => arrange(args, Layout::Packed),
        ShardCommand::Spread(args) => arrange(args, Layout::Spread),
        ShardCommand::Pin { name } => config::alter(&config_target(name), &[format!("{PINNED}=true")], &[]),
        ShardCommand::Unpin { name } => config::alter(&config_target(name), &[], &[PINNED.to_owned()]),
        ShardCommand::Moves { name } => list_moves(name.clone()),
    }
}

fn show(name: &str) -> Result<(), CliError> {
    let topic = operation::call(&Describe { topic: name.to_owned() }, &format!("list the shards of {name}"))?;
    output::print(&to_json(&topic), |json| {
        let pinned = if topic.pinned { "pinned: its partitions do not move automatically\n" } else { "" };
        output::table(&json["shards"], &["node", "shard", "node_shards", "disk", "partitions"]) + pinned
    })
}

fn move_replica(request: &MoveReplica) -> Result<(), CliError> {
    let MoveReplica { topic, partition, .. } = request;
    let moved = operation::call(request, &format!("move partition {partition} of {topic}"))?;
    let Move { node, source, target, .. } = moved;
    let message = format!(
        "moved partition {partition} of {topic} from shard {source} to shard {target} on node {node}, with a pause of {}",
        pause(&moved).unwrap_or_default()
    );
    let mut json = to_json(&moved);
    json["message"] = message.as_str().into();
    output::print(&json, |_| message + "\n")
}

fn arrange(ArrangeArgs { name, node }: &ArrangeArgs, layout: Layout) -> Result<(), CliError> {
    let (verb, state) = if layout == Layout::Packed { ("pack", "packed") } else { ("spread", "spread") };
    let (request, mut moved) = (Arrange { topic: name.clone(), layout, node: *node }, 0);
    loop {
        let step = operation::call(&request, &format!("{verb} {name}"))?;
        moved += step.moved;
        let replicas = pluralize(moved, "replica");
        if !step.failures.is_empty() {
            let failures = step.failures.join(" ");
            return Err(CliError::Failed(format!("cannot {verb} {name}; moved {replicas}. {failures}")));
        }
        if step.remaining == 0 {
            let message = format!("{name} is {state}; moved {replicas}");
            return output::print(&json!({ "message": message, "moved": moved }), |_| format!("{message}\n"));
        }
        interrupt::check()?;
    }
}

fn list_moves(topic: Option<String>) -> Result<(), CliError> {
    let reply = operation::call(&ListMoves { topic }, "list the moves")?;
    for node in &reply.missing_nodes {
        note(&format!("the moves of node {node} are missing, because it did not respond"));
    }
    let row = |entry: &Move| {
        let mut row = to_json(entry);
        if !output::is_json() {
            row["age_ms"] = Value::from((reactor::wall_clock_ms() - entry.timestamp).max(0));
            row["pause"] = pause(entry).into();
        }
        row
    };
    let columns = ["age_ms", "topic", "partition", "node", "source", "target", "reason", "pause", "error"];
    output::list(reply.moves.iter().map(row).collect(), &columns)
}

fn pause(entry: &Move) -> Option<String> {
    entry.pause_ms.map(|ms| format!("{ms:.1} ms"))
}
