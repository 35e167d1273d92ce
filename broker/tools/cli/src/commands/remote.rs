//! `corelane remote`: shows, verifies and adopts the bucket of tiered storage.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use broker_client::args::ConfirmArgs;
use broker_client::client_settings;
use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, note};
use serde_json::{Value, json};

use crate::args::remote::RemoteCommand;
use crate::operation;

/// How long `adopt` waits for the leaders to compare their logs with the bucket.
const ADOPTION_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn run(command: &RemoteCommand) -> Result<(), CliError> {
    let connection = &mut Connection::open(client_settings::server())?;
    match command {
        RemoteCommand::Status { topic } => {
            output::print(&status(connection, topic.as_deref())?, render_status)
        }
        RemoteCommand::Check { topic, full } => check(connection, topic.as_deref(), *full),
        RemoteCommand::Adopt { keep, yes } => {
            let question = "Take over the bucket, and fence every other copy of this cluster?";
            output::should_apply(ConfirmArgs { yes: *yes, dry_run: false }, question)?;
            adopt(connection, keep.as_deref())
        }
    }
}

/// Adds `remote_bytes`, the size in the bucket, to the row of each partition of a tiered topic.
pub(crate) fn add_sizes(connection: &mut Connection, topic: &str, rows: &mut Value) -> Result<(), CliError> {
    let status = status(connection, Some(topic))?;
    let tiered = items(&status["partitions"]).iter();
    let sizes: BTreeMap<_, _> =
        tiered.map(|row| (row["partition"].as_i64(), row["remote_bytes"].as_u64())).collect();
    for row in rows.as_array_mut().into_iter().flatten() {
        row["remote_bytes"] = sizes.get(&row["partition"].as_i64()).copied().flatten().unwrap_or(0).into();
    }
    Ok(())
}

fn status(connection: &mut Connection, topic: Option<&str>) -> Result<Value, CliError> {
    let (mut from, mut partitions) = (Value::Null, Vec::new());
    loop {
        let body = json!({ "topic": topic, "from": from });
        let mut page = operation::call_on(connection, "remote/status", &body, "describe tiered storage")?;
        partitions.extend_from_slice(items(&page["partitions"]));
        from = page.as_object_mut().and_then(|page| page.remove("next")).unwrap_or_default();
        if from.is_null() {
            partitions.sort_by(|one, other| one["topic"].as_str().cmp(&other["topic"].as_str()));
            page["partitions"] = partitions.into();
            return Ok(page);
        }
    }
}

fn render_status(status: &Value) -> String {
    let nodes = items(&status["nodes"]).iter().map(|node| {
        let state = output::sanitize(node["problem"].as_str().unwrap_or("ok"));
        ["node ", &node["node"].to_string(), ": ", &state, "\n"].concat()
    });
    let columns =
        ["topic", "partition", "start", "local_start", "remote_end", "end", "remote_bytes", "local_bytes"];
    let problems = items(&status["partitions"]).iter().filter_map(|row| problem_line(row, &row["problem"]));
    output::sections([
        output::fields(status, &["url", "claim"]),
        nodes.collect(),
        output::table(&status["partitions"], &columns),
        problems.chain(missing_partitions(status)).collect(),
    ])
}

fn check(connection: &mut Connection, topic: Option<&str>, full: bool) -> Result<(), CliError> {
    let (mut rows, mut lines) = (Vec::new(), Vec::new());
    for row in items(&status(connection, topic)?["partitions"]) {
        let mut body =
            json!({ "topic": row["topic"], "partition": row["partition"], "full": full, "from": 0 });
        let (mut objects, mut bytes, mut problems) = (0, 0, Vec::new());
        while !body["from"].is_null() {
            let step = operation::call_on(connection, "remote/check", &body, "check the bucket")?;
            objects += step["objects"].as_u64().unwrap_or(0);
            bytes += step["bytes"].as_u64().unwrap_or(0);
            problems.extend_from_slice(items(&step["problems"]));
            body["from"] = step["next"].clone();
        }
        lines.extend(problems.iter().filter_map(|problem| problem_line(row, problem)));
        rows.push(json!({
            "topic": row["topic"], "partition": row["partition"], "objects": objects, "size_bytes": bytes,
            "intact": problems.is_empty(), "problems": problems,
        }));
    }
    let unknown = match topic {
        None => operation::call_on(connection, "remote/unknown", &json!({}), "list the bucket")?,
        Some(_) => json!([]),
    };
    output::print(&json!({ "partitions": rows, "unknown_prefixes": unknown }), |result| {
        let table =
            output::table(&result["partitions"], &["topic", "partition", "objects", "size_bytes", "intact"]);
        let unknown = items(&unknown).iter().filter_map(Value::as_str);
        let unknown =
            unknown.map(|prefix| output::sanitize(prefix) + " belongs to no topic, and is never deleted\n");
        output::sections([table, lines.concat(), unknown.collect()])
    })?;
    if lines.is_empty() {
        Ok(())
    } else {
        Err(CliError::Failed("the bucket has missing or corrupt objects".to_owned()))
    }
}

fn adopt(connection: &mut Connection, keep: Option<&str>) -> Result<(), CliError> {
    let adopted =
        operation::call_on(connection, "remote/adopt", &json!({ "keep": keep }), "adopt the bucket")?;
    if adopted["unknown_partitions"] != 0 {
        let count = &adopted["unknown_partitions"];
        note(&format!("partitions in the bucket that this cluster has deleted or does not know: {count}"));
    }
    let started = Instant::now();
    let mut state = status(connection, None)?;
    while state["adopting"] != 0 && started.elapsed() < ADOPTION_TIMEOUT {
        std::thread::sleep(POLL_INTERVAL);
        state = status(connection, None)?;
    }
    missing_partitions(&state).for_each(|line| note(line.trim_end()));
    let problem = if state["adopting"] != 0 {
        "some leaders are still comparing their logs with it; see `corelane remote status`"
    } else if state["conflicts"] == 0 {
        return output::print_message(&format!("adopted the bucket with claim {}", adopted["claim"]));
    } else if keep.is_some() {
        "some conflicting logs have reached the bucket's end offset, and cannot be replaced; run this again with --keep local"
    } else {
        "some partitions have records that the bucket lacks. Neither version was changed; see `corelane remote status`, \
         and run this again with --keep local or --keep bucket"
    };
    Err(CliError::Failed(format!("adopted the bucket, but {problem}")))
}

fn missing_partitions(status: &Value) -> impl Iterator<Item = String> {
    status["missing_partitions"].as_object().into_iter().flatten().map(|(topic, count)| {
        let topic = output::sanitize(topic);
        format!("the bucket has more partitions of {topic}; recover them with `corelane topic add-partitions {topic} {count}`\n")
    })
}

fn problem_line(row: &Value, problem: &Value) -> Option<String> {
    Some(
        output::sanitize(&format!("{}-{}: {}", row["topic"].as_str()?, row["partition"], problem.as_str()?))
            + "\n",
    )
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}
