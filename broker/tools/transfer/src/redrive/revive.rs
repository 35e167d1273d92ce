//! `corelane redrive --dead`: revives the records that died while a share group had no dead-letter topic.
//!
//! Nothing is copied. The broker remembers the offsets of those records, and makes them available again.

use broker_client::cluster::Cluster;
use broker_client::error::CliError;
use broker_client::output::{self, note, pluralize};
use broker_client::record_id::RecordId;
use broker_client::retry::{RETRY_TIMEOUT, with_retries};
use broker_client::router::Router;
use broker_client::share_group::{self, ShareGroup};
use broker_client::{partition_reader, queue_settings};
use broker_command_line::CommandLine;
use serde_json::json;
use wire::kafka::describe_record::DeliveryState;

pub(super) fn run(id: &str, record: Option<&str>, dry_run: bool) -> Result<(), CliError> {
    let record = record.map(parse_record).transpose()?;
    let mut cluster = Cluster::connect_default()?;
    let group = with_retries(|| {
        let group = ShareGroup::get(&mut cluster, id)?;
        group.start_offsets().map(|_| group)
    })?;
    let (mut partitions, mut total) = (Vec::new(), 0);
    for (topic, partition) in group.partitions() {
        let index = partition.partition_index;
        // Kafka would ignore the request's flag and reset the group, so this check must come first.
        let Some(queue) = &partition.queue else {
            return Err(CliError::Failed(
                "--dead requires a Corelane broker; Kafka forgets dead records".to_owned(),
            ));
        };
        let revived = match (queue.revivable, &record) {
            (0, _) => continue,
            (_, Some(record)) if *topic != *record.topic || index != record.partition => continue,
            (_, Some(record)) if dry_run => is_dead(id, record)?.into(),
            (revivable, None) if dry_run => revivable,
            _ => {
                let offset = record.as_ref().map(|record| record.offset);
                with_retries(|| share_group::revive(&mut cluster, id, topic, index, offset))?
            }
        };
        partitions.push(json!({ "topic": &**topic, "partition": index, "revived": revived }));
        total += revived;
    }
    if let Some(record) = record.filter(|_| total == 0) {
        return Err(CliError::NotFound(output::sanitize(&format!(
            "group {id} has no dead record {record}; it may have been revived"
        ))));
    }
    if total == 0
        && let Ok(settings) = queue_settings::fetch(&mut cluster, id)
        && let Some(topic) = queue_settings::dead_letter_topic(&settings)
    {
        note(&format!(
            "group {id} has a dead-letter topic; to retry its records, run `{}`",
            CommandLine::new("corelane redrive").option("--from", topic)
        ));
    }
    let report = json!({ "group": id, "dry_run": dry_run, "revived": total, "partitions": partitions });
    let verb = if dry_run { "would revive" } else { "revived" };
    output::print(&report, |_| format!("{verb} {} of group {id}\n", pluralize(total as usize, "dead record")))
}

fn parse_record(name: &str) -> Result<RecordId, CliError> {
    let expected =
        "--record must be TOPIC/PARTITION/OFFSET for a record that died without a dead-letter topic";
    let record = name.replace('/', "-").parse().ok().filter(|_| name.matches('/').count() == 2);
    record.ok_or_else(|| CliError::Usage(expected.to_owned()))
}

fn is_dead(group: &str, record: &RecordId) -> Result<bool, CliError> {
    let described = partition_reader::describe(&mut Router::connect(RETRY_TIMEOUT)?, record)?;
    Ok(described.share_groups.iter().any(|it| it.group_id == group && it.state == DeliveryState::Dead.code()))
}
