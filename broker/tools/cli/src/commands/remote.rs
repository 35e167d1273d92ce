//! `corelane remote`: shows, verifies and adopts the bucket of tiered storage.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use broker_client::args::ConfirmArgs;
use broker_client::client_settings;
use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, note};
use broker_command_line::CommandLine;
use broker_operations::remote::{Adopt, Check, Keep, ListUnknownPrefixes, Partition, Status, Tier};
use broker_operations::to_json;
use serde_json::{Value, json};

use crate::args::remote::RemoteCommand;
use crate::operation;

/// How long `adopt` waits for the leaders to compare their logs with the bucket.
const ADOPTION_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn run(command: &RemoteCommand) -> Result<(), CliError> {
    let connection = &mut Connection::open(client_settings::server())?;
    match command {
        RemoteCommand::Status { topic } => print_status(&status(connection, topic.as_deref())?),
        RemoteCommand::Check { topic, full } => check(connection, topic.as_deref(), *full),
        RemoteCommand::Adopt { keep, yes } => {
            let question = "Take over the bucket, and fence every other copy of this cluster?";
            output::should_apply(ConfirmArgs { yes: *yes, dry_run: false }, question)?;
            adopt(
                connection,
                keep.as_ref().map(|keep| if keep == "local" { Keep::Local } else { Keep::Bucket }),
            )
        }
    }
}

/// Adds `remote_bytes`, the size in the bucket, to the row of each partition of a tiered topic.
pub(crate) fn add_sizes(connection: &mut Connection, topic: &str, rows: &mut Value) -> Result<(), CliError> {
    let status = status(connection, Some(topic))?;
    let sizes: BTreeMap<_, _> =
        status.partitions.iter().map(|it| (i64::from(it.partition), it.remote_bytes)).collect();
    for row in rows.as_array_mut().into_iter().flatten() {
        let size = row["partition"].as_i64().and_then(|index| sizes.get(&index).copied());
        row["remote_bytes"] = size.unwrap_or(0).into();
    }
    Ok(())
}

/// Returns the status with the partitions of all pages.
fn status(connection: &mut Connection, topic: Option<&str>) -> Result<Tier, CliError> {
    let (mut request, mut partitions) = (Status { topic: topic.map(str::to_owned), from: None }, Vec::new());
    loop {
        let mut page = operation::call_on(connection, &request, "describe tiered storage")?;
        partitions.append(&mut page.partitions);
        if page.next.is_none() {
            partitions.sort_by(|one, other| one.topic.cmp(&other.topic));
            return Ok(Tier { partitions, ..page });
        }
        request.from = page.next;
    }
}

fn print_status(status: &Tier) -> Result<(), CliError> {
    let mut json = to_json(status);
    if let Some(members) = json.as_object_mut() {
        members.remove("next");
    }
    output::print(&json, |json| {
        let nodes = status.nodes.iter().map(|node| {
            let state = output::sanitize(node.problem.as_deref().unwrap_or("ok"));
            ["node ", &node.node.to_string(), ": ", &state, "\n"].concat()
        });
        let columns = [
            "topic",
            "partition",
            "start",
            "local_start",
            "remote_end",
            "end",
            "remote_bytes",
            "local_bytes",
        ];
        let problems = status.partitions.iter().filter_map(|it| Some(problem_line(it, it.problem.as_ref()?)));
        output::sections([
            output::fields(json, &["url", "claim"]),
            nodes.collect(),
            output::table(&to_json(&status.partitions), &columns),
            problems.chain(missing_partitions(status)).collect(),
        ])
    })
}

fn check(connection: &mut Connection, topic: Option<&str>, full: bool) -> Result<(), CliError> {
    let (mut rows, mut lines) = (Vec::new(), Vec::new());
    for tiered in status(connection, topic)?.partitions {
        let (mut objects, mut bytes, mut problems, mut next) = (0, 0, Vec::new(), Some(0));
        while let Some(from) = next {
            let request = Check { topic: tiered.topic.clone(), partition: tiered.partition, from, full };
            let step = operation::call_on(connection, &request, "check the bucket")?;
            objects += step.objects;
            bytes += step.bytes;
            problems.extend(step.problems);
            next = step.next;
        }
        lines.extend(problems.iter().map(|problem| problem_line(&tiered, problem)));
        rows.push(json!({
            "topic": tiered.topic, "partition": tiered.partition, "objects": objects, "size_bytes": bytes,
            "intact": problems.is_empty(), "problems": problems,
        }));
    }
    let unknown = match topic {
        None => operation::call_on(connection, &ListUnknownPrefixes {}, "list the bucket")?,
        Some(_) => Vec::new(),
    };
    output::print(&json!({ "partitions": rows, "unknown_prefixes": unknown }), |result| {
        let table =
            output::table(&result["partitions"], &["topic", "partition", "objects", "size_bytes", "intact"]);
        let unknown = unknown
            .iter()
            .map(|prefix| output::sanitize(prefix) + " belongs to no topic, and is never deleted\n");
        output::sections([table, lines.concat(), unknown.collect()])
    })?;
    if lines.is_empty() {
        Ok(())
    } else {
        Err(CliError::Failed("the bucket has missing or corrupt objects".to_owned()))
    }
}

fn adopt(connection: &mut Connection, keep: Option<Keep>) -> Result<(), CliError> {
    let adopted = operation::call_on(connection, &Adopt { keep }, "adopt the bucket")?;
    if let count @ 1.. = adopted.unknown_partitions {
        note(&format!("partitions in the bucket that this cluster has deleted or does not know: {count}"));
    }
    let started = Instant::now();
    let mut state = status(connection, None)?;
    while state.adopting > 0 && started.elapsed() < ADOPTION_TIMEOUT {
        std::thread::sleep(POLL_INTERVAL);
        state = status(connection, None)?;
    }
    missing_partitions(&state).for_each(|line| note(line.trim_end()));
    let problem = if state.adopting > 0 {
        "some leaders are still comparing their logs with it; see `corelane remote status`"
    } else if state.conflicts == 0 {
        return output::print_message(&format!("adopted the bucket with claim {}", adopted.claim));
    } else if keep.is_some() {
        "some conflicting logs have reached the bucket's end offset, and cannot be replaced; run this again with --keep local"
    } else {
        "some partitions have records that the bucket lacks. Neither version was changed; see `corelane remote status`, \
         and run this again with --keep local or --keep bucket"
    };
    Err(CliError::Failed(format!("adopted the bucket, but {problem}")))
}

fn missing_partitions(status: &Tier) -> impl Iterator<Item = String> {
    status.missing_partitions.iter().map(|(topic, count)| {
        let command = CommandLine::new("corelane topic add-partitions").name(topic).name(count);
        format!(
            "the bucket has more partitions of {}; recover them with `{command}`\n",
            output::sanitize(topic)
        )
    })
}

fn problem_line(Partition { topic, partition, .. }: &Partition, problem: &str) -> String {
    output::sanitize(&format!("{topic}-{partition}: {problem}")) + "\n"
}
