//! `corelane half`: lists and decides half messages, and shows their check-backs.

use broker_client::error::CliError;
use broker_client::position::now_ms;
use broker_client::retry::RETRY_TIMEOUT;
use broker_client::router::Router;
use broker_client::{json_record, output};
use broker_metadata::topic_name::HALF_CHECKS_TOPIC;
use broker_transfer::args::SearchArgs;
use broker_transfer::search;
use serde_json::{Value, json};
use wire::kafka::record::Record;
use wire::kafka::reserved_headers::{
    CHECK_ATTEMPT, CHECK_ID, CHECK_KEY, CHECK_OMITTED, CHECK_PARTITION, CHECK_TOPIC, HALF_COMMIT,
    HALF_ROLLBACK,
};

use super::queue::dead_letters;
use super::{decision, timers};
use crate::args::half::{ChecksArgs, HalfCommand};

/// Runs `corelane half`.
pub(crate) fn run(command: &HalfCommand) -> Result<(), CliError> {
    match command {
        HalfCommand::List(args) => timers::list_undecided(args),
        HalfCommand::Commit { record } => {
            decision::send(record, HALF_COMMIT, "commit")?;
            output::print_message(&format!("committed {record}"))
        }
        HalfCommand::Rollback { record } => {
            decision::send(record, HALF_ROLLBACK, "roll back")?;
            output::print_message(&format!("rolled back {record}"))
        }
        HalfCommand::Checks(args) => show_checks(args),
        HalfCommand::Parked(args) => dead_letters::show_parked(args),
    }
}

fn show_checks(args: &ChecksArgs) -> Result<(), CliError> {
    let query = SearchArgs {
        topic: HALF_CHECKS_TOPIC.to_owned(),
        key: Some(args.group.clone()),
        from: "beginning".to_owned(),
        until: "end".to_owned(),
        newest_first: true,
        count: args.count,
        ..SearchArgs::default()
    };
    let render =
        |partition, check: &Record, _: Option<&str>| Ok(describe(partition, check).to_string().into_bytes());
    let mut checks = Vec::new();
    if Router::connect(RETRY_TIMEOUT)?.retry(|router| router.find_topic(HALF_CHECKS_TOPIC))?.is_some() {
        search::find(&query, &render, &mut |rendered| {
            checks.push(serde_json::from_slice(rendered).unwrap_or_default());
            Ok(rendered.len())
        })?;
    }
    output::list(checks, &["id", "attempt", "age_ms", "key", "value"])
}

/// Returns a check-back as in `consume --json`, with the further fields `record` and `attempt`, or else its table row.
fn describe(partition: i32, check: &Record) -> Value {
    let header = |name: &str| {
        let value = check.headers.iter().find(|header| header.key == name.as_bytes())?.value?;
        Some(String::from_utf8_lossy(&value).into_owned())
    };
    let mut described = json_record::to_json(HALF_CHECKS_TOPIC, partition, check);
    if !output::is_json() {
        let value = json_record::shown_field(&described, "value");
        described = json!({
            "age_ms": now_ms().saturating_sub(check.timestamp).max(0),
            "key": header(CHECK_KEY),
            "value": header(CHECK_OMITTED).map(|_| "(too large)".to_owned()).or(value),
        });
    }
    let id = [CHECK_TOPIC, CHECK_PARTITION, CHECK_ID].map(|name| header(name).unwrap_or_default());
    described[if output::is_json() { "record" } else { "id" }] = id.join("-").into();
    described["attempt"] = header(CHECK_ATTEMPT).and_then(|attempt| attempt.parse::<i32>().ok()).into();
    described
}
