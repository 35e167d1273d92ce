//! Reads the sizes and rates of partitions and the free space of nodes, with `DescribeLogDirs`.

use std::collections::BTreeMap;
use std::time::Duration;

use broker_client::cluster::is_nested_failure;
use broker_client::error::CliError;
use wire::kafka::describe_log_dirs::{DescribableLogDirTopic, DescribeLogDirsRequest};

use super::planner::Usage;
use crate::commands::cluster::state::PartitionState;
use crate::commands::cluster::survey::Survey;
use crate::commands::disks;
use crate::commands::status::records_bytes;

/// The brokers update their rates at this interval.
pub(super) const RATE_INTERVAL: Duration = Duration::from_secs(5);
const PARTITIONS_PER_REQUEST: usize = 10_000;
/// The share of a disk's space for records that a plan leaves free. It matches the `CorelaneDiskFilling` alert. Other
/// programs' files do not count as such space.
const FREE_PERCENT_MIN: u64 = 15;

/// The usage of each of [`ClusterState::partitions`](crate::commands::cluster::state::ClusterState::partitions), or
/// `None` if no broker has reported it.
pub(super) type Reading = Vec<Option<Usage>>;

/// Asks every broker for the size and the rates of its replicas. A partition has the size of its largest replica,
/// which excludes records that are only in tiered storage, and the rates of all its replicas together.
///
/// # Errors
/// Fails if a broker does not respond, because a plan that took its replicas for empty could fill a disk.
pub(super) fn read(survey: &mut Survey) -> Result<Reading, CliError> {
    let partitions = &survey.state.partitions;
    let positions: BTreeMap<(&str, i32), usize> =
        partitions.iter().zip(0..).map(|(it, position)| ((it.topic.as_str(), it.index), position)).collect();
    let mut reading: Reading = vec![None; partitions.len()];
    for (broker, details) in survey.state.brokers.iter().zip(&mut survey.details) {
        let context = || format!("cannot balance without the partition sizes of broker {}", broker.id);
        let details =
            details.as_mut().ok_or_else(|| CliError::Failed(format!("{}: it did not respond", context())))?;
        let hosted: Vec<&PartitionState> =
            partitions.iter().filter(|partition| partition.replicas.contains(&broker.node)).collect();
        for chunk in hosted.chunks(PARTITIONS_PER_REQUEST) {
            let topics =
                chunk.chunk_by(|one, next| one.topic == next.topic).map(|topic| DescribableLogDirTopic {
                    topic: topic[0].topic.as_str().into(),
                    partitions: topic.iter().map(|partition| partition.index).collect(),
                });
            let request = DescribeLogDirsRequest {
                topics: Some(topics.collect()),
                include_rates: details.status.is_some(),
                summarize: false,
            };
            let response = details.connection.call(&request)?;
            CliError::check(context, response.error_code, None)?;
            for topic in response.results.iter().flat_map(|dir| &dir.topics) {
                for replica in &topic.partitions {
                    let Some(position) = positions.get(&(&*topic.name, replica.partition_index)) else {
                        continue;
                    };
                    let usage = reading[*position].get_or_insert_default();
                    usage.size_bytes = usage.size_bytes.max(replica.partition_size.max(0) as u64);
                    usage.in_byte_rate += replica.bytes_in_rate.0 as u64;
                    usage.out_byte_rate += replica.bytes_out_rate.0 as u64;
                }
            }
        }
    }
    Ok(reading)
}

/// Returns the last reading with the median rates of all readings, which hides a burst in one of them.
pub(super) fn with_median_rates(readings: &[Reading]) -> Reading {
    let median = |position: usize, rate: fn(Usage) -> u64| {
        let mut rates: Vec<u64> = readings.iter().map(|reading| reading[position].map_or(0, rate)).collect();
        rates.sort_unstable();
        rates[rates.len() / 2]
    };
    let combine = |(position, usage): (usize, &Option<Usage>)| {
        usage.map(|usage| Usage {
            in_byte_rate: median(position, |usage| usage.in_byte_rate),
            out_byte_rate: median(position, |usage| usage.out_byte_rate),
            ..usage
        })
    };
    readings.last().into_iter().flatten().enumerate().map(combine).collect()
}

/// Returns whether all brokers report rates, which Kafka does not.
pub(super) fn has_rates(survey: &Survey) -> bool {
    survey.details.iter().flatten().all(|details| details.status.is_some())
}

/// Returns the bytes that may be copied to a node, or `None` if it does not report its free space.
///
/// The node spreads new replicas over its disks without regard to their free space, so each disk counts with the
/// room of the fullest.
pub(super) fn room_bytes(survey: &Survey, node: i32) -> Option<u64> {
    // With `listen=direct`, several brokers report the same disk, each with its own records.
    let mut spaces: BTreeMap<&str, DiskSpace> = BTreeMap::new();
    let brokers = survey.state.brokers.iter().zip(&survey.details).filter(|(broker, _)| broker.node == node);
    for details in brokers.filter_map(|(_, details)| details.as_ref()) {
        let dirs = &details.dirs;
        for dir in dirs.iter().filter(|dir| !is_nested_failure(dir, dirs) && !disks::is_offline(dir, dirs)) {
            let space = spaces.entry(&*dir.log_dir).or_default();
            space.stored_bytes += records_bytes(dir).max(0) as u64;
            space.free_bytes = u64::try_from(dir.usable_bytes).ok()?;
            space.free_bytes_min = details.settings.free_bytes_min.unwrap_or(0).max(0) as u64;
        }
    }
    Some(spaces.values().map(DiskSpace::room_bytes).min()? * spaces.len() as u64)
}

#[derive(Default)]
struct DiskSpace {
    stored_bytes: u64,
    free_bytes: u64,
    /// The value of `free.bytes.min`.
    free_bytes_min: u64,
}

impl DiskSpace {
    fn room_bytes(&self) -> u64 {
        let reserve = (self.stored_bytes + self.free_bytes) / 100 * FREE_PERCENT_MIN;
        // Writes stop shortly before the free space falls to `free.bytes.min`.
        self.free_bytes.saturating_sub(reserve.max(self.free_bytes_min.saturating_mul(2)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_leaves_a_reserve_free() {
        let room = |stored_bytes, free_bytes, free_bytes_min| {
            DiskSpace { stored_bytes, free_bytes, free_bytes_min }.room_bytes()
        };
        assert_eq!([room(0, 1000, 0), room(600, 400, 0), room(900, 100, 0)], [850, 250, 0]);
        assert_eq!(room(0, 1000, 200), 600);
    }

    #[test]
    fn median_hides_a_burst_and_keeps_the_last_size() {
        let reading = |size_bytes, in_byte_rate, out_byte_rate| {
            vec![Some(Usage { size_bytes, in_byte_rate, out_byte_rate }), None]
        };
        let combined = with_median_rates(&[reading(1, 900, 20), reading(2, 10, 21), reading(3, 11, 0)]);
        assert_eq!(combined, reading(3, 11, 20));
    }
}
