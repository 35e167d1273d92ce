//! Diagnoses unreadable records for `corelane consume`: the affected offsets, the file, and the offset at
//! which to resume.

use broker_client::cluster::is_nested_failure;
use broker_client::error::CliError;
use broker_client::offsets::{EARLIEST_LOCAL, LATEST, offsets};
use wire::kafka::describe_log_dirs::DescribeLogDirsResult;

use super::Fetcher;

/// Describes the unreadable range of a partition that starts at `offset`. Returns `None` if the offset has
/// become readable.
pub(crate) fn diagnose(fetcher: &mut Fetcher, index: i32, offset: i64) -> Result<Option<String>, CliError> {
    if fetcher.is_readable(index, offset)? {
        return Ok(None);
    }
    // A broker without tiered storage may reject this query.
    let local_starts = offsets(&mut fetcher.cluster, &fetcher.topic, EARLIEST_LOCAL).unwrap_or_default();
    if local_starts.iter().any(|(partition, start)| *partition == index && offset < *start) {
        return Ok(Some(format!(
            "offset {offset} is in tiered storage and cannot be read; run `corelane remote status` to see whether \
             the bucket is available, and then `corelane remote check` to find damaged objects"
        )));
    }
    let ends = offsets(&mut fetcher.cluster, &fetcher.topic, LATEST)?;
    let end = ends.iter().find(|(partition, _)| *partition == index).map_or(offset, |(_, end)| *end);
    let next = next_readable(fetcher, index, offset, end)?;
    let leader = fetcher.topic.partitions.iter().find(|partition| partition.partition_index == index);
    let dirs =
        leader.map_or_else(|| Ok(Vec::new()), |partition| fetcher.cluster.log_dirs(partition.leader_id))?;
    let file = failed_path(&dirs, fetcher.printer.topic(), index);
    let file = file.map_or_else(String::new, |file| format!(" because {file} is corrupt or missing"));
    let last = next.max(offset + 1) - 1;
    Ok(Some(if next < end {
        format!(
            "offsets {offset} to {last} cannot be read{file}; to skip them, use --partition {index} \
             --from {next}"
        )
    } else {
        format!("offsets {offset} to {last} (the end of the partition) cannot be read{file}")
    }))
}

/// Returns the first readable offset after `corrupt`, or `end`. Uses exponential and then binary search, so
/// the number of fetches is logarithmic in the length of the range.
fn next_readable(fetcher: &mut Fetcher, index: i32, corrupt: i64, end: i64) -> Result<i64, CliError> {
    let (mut bad, mut step) = (corrupt, 1);
    let mut good = loop {
        let next = bad + step;
        if next >= end {
            break end;
        }
        if fetcher.is_readable(index, next)? {
            break next;
        }
        (bad, step) = (next, 2 * step);
    };
    while good - bad > 1 {
        let middle = bad + (good - bad) / 2;
        if fetcher.is_readable(index, middle)? {
            good = middle;
        } else {
            bad = middle;
        }
    }
    Ok(good)
}

/// Returns the path that the broker reports as failed for a partition, if any.
fn failed_path<'a>(dirs: &'a [DescribeLogDirsResult], topic: &str, index: i32) -> Option<&'a str> {
    let has_partition = |dir: &&DescribeLogDirsResult| {
        let topics = dir.topics.iter().filter(|entry| &*entry.name == topic);
        topics.flat_map(|entry| &entry.partitions).any(|entry| entry.partition_index == index)
    };
    dirs.iter().filter(|dir| is_nested_failure(dir, dirs)).find(has_partition).map(|dir| &*dir.log_dir)
}
