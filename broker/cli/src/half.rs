//! `corelane half`: decides half messages, and shows their check-backs.
//!
//! A decision is an ordinary record with a command header, so it needs `Write` on the topic. Repeating it succeeds,
//! which makes retries safe without an idempotent producer.

use broker_model::metadata::topic_name::HALF_CHECKS_TOPIC;
use serde_json::{Value, json};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::record::Record;
use wire::kafka::reserved_headers::{
    CHECK_ATTEMPT, CHECK_KEY, CHECK_OFFSET, CHECK_OMITTED, CHECK_PARTITION, CHECK_TOPIC, HALF_COMMIT,
    HALF_ROLLBACK,
};

use super::error::CliError;
use super::position::{now_ms, partitions};
use super::produce::VERSION_WITH_NAMES;
use super::retry::RETRY_TIMEOUT;
use super::router::{RESPONSE_TIMEOUT, Router};
use super::{fetch, json_record, output, search};
use crate::args::half::{ChecksArgs, HalfCommand};
use crate::args::records::SearchArgs;

/// Runs `corelane half`.
pub(super) fn run(command: &HalfCommand) -> Result<(), CliError> {
    match command {
        HalfCommand::Commit { record } => {
            decide(record, HALF_COMMIT, "commit")?;
            output::print_message(&format!("committed {record}"))
        }
        HalfCommand::Rollback { record } => {
            decide(record, HALF_ROLLBACK, "roll back")?;
            output::print_message(&format!("rolled back {record}"))
        }
        HalfCommand::Checks(args) => show_checks(args),
    }
}

/// Parses `TOPIC-PARTITION-OFFSET`.
fn parse_id(id: &str) -> Option<(&str, i32, i64)> {
    let (rest, offset) = id.rsplit_once('-')?;
    let (topic, partition) = rest.rsplit_once('-')?;
    Some((topic, partition.parse().ok()?, offset.parse().ok()?))
}

/// Produces the command `header` for a half message to its partition.
fn decide(id: &str, header: &str, verb: &str) -> Result<(), CliError> {
    let (topic, index, offset) = parse_id(id).ok_or_else(|| {
        CliError::Usage(format!(
            "invalid record '{id}': expected TOPIC-PARTITION-OFFSET, such as orders-3-1042"
        ))
    })?;
    let (mut batch, offset) = (BatchBuilder::new(Codec::None), offset.to_string());
    let headers = &[(header, Some(offset.as_bytes()))];
    batch.push(&NewRecord { timestamp: now_ms(), headers, ..NewRecord::default() });
    let records = Some(batch.build().map_err(|error| CliError::Protocol(error.to_string()))?);
    let partition_data = vec![PartitionProduceData { index, records }];
    let request = ProduceRequest {
        acks: -1,
        timeout_ms: RESPONSE_TIMEOUT.as_millis() as i32 / 2,
        topic_data: vec![TopicProduceData { name: topic.into(), partition_data, ..Default::default() }],
        ..Default::default()
    };
    Router::connect(RETRY_TIMEOUT)?.retry(|router| {
        let metadata = router.topic(topic)?;
        partitions(&metadata, Some(index))?;
        let leader = router.cluster.connection_to(fetch::leader_of(&metadata, index))?;
        let response = leader.call_with_max_version(&request, VERSION_WITH_NAMES)?;
        let outcome =
            CliError::single_result(CliError::single_result(response.responses)?.partition_responses)?;
        CliError::check(
            || format!("cannot {verb} {id}"),
            outcome.error_code,
            outcome.error_message.as_deref(),
        )
    })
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
    output::list(checks, &["record", "attempt", "age_ms", "key", "value"])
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
    let id = [CHECK_TOPIC, CHECK_PARTITION, CHECK_OFFSET].map(|name| header(name).unwrap_or_default());
    described["record"] = id.join("-").into();
    described["attempt"] = header(CHECK_ATTEMPT).and_then(|attempt| attempt.parse::<i32>().ok()).into();
    described
}
