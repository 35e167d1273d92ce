//! Fetches the lag of consumer groups.
//!
//! Corelane's coordinators measure it. For Apache Kafka, and if a coordinator does not respond, it is the
//! distance from the committed offset, or else from the start of the log, to the high watermark.

use std::collections::{BTreeMap, BTreeSet};

use broker_client::cluster::{Cluster, IfMissing};
use broker_client::consumer_group::{Group, ROCKETMQ};
use broker_client::error::CliError;
use broker_client::offsets::{Bounds, TOPICS_PER_REQUEST};
use broker_client::operation;
use broker_client::output::{note, pluralize};
use broker_operations::groups::{DescribeLag, Lag};
use serde_json::Value;
use wire::kafka::Str;

use super::group::GROUPS_PER_REQUEST;

/// Fills each group's `lags`, and each member's `partitions` with the assigned partitions that exist.
pub(super) fn fill(cluster: &mut Cluster, groups: &mut [Group], by_partition: bool) -> Result<(), CliError> {
    let names = Vec::from_iter(groups.iter().flat_map(Group::topics).collect::<BTreeSet<_>>());
    let mut topics = Vec::new();
    for names in names.chunks(TOPICS_PER_REQUEST) {
        topics.extend(cluster.metadata(Some(names), IfMissing::Fail)?.topics);
    }
    let counts: BTreeMap<_, _> = topics
        .iter()
        .filter_map(|topic| Some((topic.name.clone()?, topic.partitions.len() as i32)))
        .collect();
    for member in groups.iter_mut().flat_map(|group| &mut group.members) {
        for (topic, indexes) in std::mem::take(&mut member.reported_assignment) {
            let existing = 0..counts.get(&topic).copied().unwrap_or(0);
            let indexes = indexes.into_iter().filter(|index| existing.contains(index));
            member.partitions.extend(indexes.map(|index| (topic.clone(), index)));
        }
    }
    let ids: Vec<_> = groups.iter().map(|group| group.id.to_string()).collect();
    let (mut measured, mut bounds) = (measure(cluster, &ids, by_partition), None);
    for group in groups {
        group.lags = measured.remove(group.id.as_str()).unwrap_or_else(|| {
            let bounds = bounds.get_or_insert_with(|| Bounds::fetch(cluster, &topics));
            let mut partitions: BTreeSet<_> = group.partitions().into_keys().cloned().collect();
            for (topic, count) in group.topics().into_iter().filter_map(|name| counts.get_key_value(name)) {
                partitions.extend((0..*count).map(|index| (topic.clone(), index)));
            }
            partitions.iter().map(|partition| estimate(group, partition, bounds)).collect()
        });
    }
    Ok(())
}

/// Returns the lag of the groups that their coordinators have measured, by group ID.
pub(super) fn measure(
    cluster: &mut Cluster,
    ids: &[String],
    by_partition: bool,
) -> BTreeMap<String, Vec<Lag>> {
    let mut measured = BTreeMap::new();
    for ids in ids.chunks(GROUPS_PER_REQUEST) {
        let request = DescribeLag { groups: ids.to_vec(), by_partition };
        match operation::call_on_if_supported(cluster.bootstrap(), &request, "measure the lag") {
            Ok(found) => measured.extend(found.into_iter().flatten().map(|it| (it.group, it.parts))),
            Err(error) => {
                note(&error.to_string());
                break;
            }
        }
    }
    measured
}

/// Explains the lag in the partitions that have neither a committed offset nor a member.
pub(super) fn note_uncommitted(description: &Value) {
    let rows = description["partitions"].as_array().into_iter().flatten();
    let uncommitted = rows.filter(|row| row["position"].is_null() && row["member"].is_null());
    let lag: u64 = uncommitted.filter_map(|row| row["lag"].as_u64()).sum();
    if lag > 0 && description["protocol"] != ROCKETMQ {
        note(&format!(
            "the lag includes {} in partitions without a committed offset, which a consumer with \
             auto.offset.reset=latest would skip",
            pluralize(lag as usize, "record")
        ));
    }
}

fn estimate(group: &Group, partition: &(Str, i32), bounds: &Bounds) -> Lag {
    let position = group.committed.get(partition).copied().unwrap_or(0);
    Lag {
        topic: partition.0.to_string(),
        partition: Some(partition.1),
        end: bounds.ends.get(partition).copied(),
        messages: bounds.lag(partition, position).map(|lag| lag as u64),
        ..Lag::default()
    }
}
