//! What `corelane consume` says of records that a broker cannot read: where they are, in which file, and where to go on.

use std::path::Path;

use wire::kafka::describe_log_dirs::DescribeLogDirsResult;

use super::consume::Fetcher;
use super::error::CliError;
use super::offsets::{LATEST, offsets};

/// A clause about the records of a partition from `offset` on; `None` if they can be read by now.
pub(super) fn look(fetcher: &mut Fetcher, index: i32, offset: i64) -> Result<Option<String>, CliError> {
    if fetcher.is_readable(index, offset)? {
        return Ok(None);
    }
    let ends = offsets(&mut fetcher.cluster, &fetcher.topic, LATEST)?;
    let end = ends.iter().find(|(partition, _)| *partition == index).map_or(offset, |(_, end)| *end);
    let next = next_readable(fetcher, index, offset, end)?;
    let leader = fetcher.topic.partitions.iter().find(|each| each.partition_index == index);
    let folders = leader.map_or_else(|| Ok(Vec::new()), |each| fetcher.cluster.folders(each.leader_id))?;
    let file = failed(&folders, fetcher.printer.topic(), index);
    let file = file.map_or_else(String::new, |file| format!(", because {file} is damaged or missing"));
    let last = next.max(offset + 1) - 1;
    Ok(Some(if next < end {
        format!(
            "the records from offset {offset} to {last} cannot be read{file}; to go on behind them: --partition {index} --from {next}"
        )
    } else {
        format!("the records from offset {offset} to the end, {last}, cannot be read{file}")
    }))
}

/// The first offset behind a damaged one that can be read, or the end. Asks as often as the damage is long in bits.
fn next_readable(fetcher: &mut Fetcher, index: i32, damaged: i64, end: i64) -> Result<i64, CliError> {
    let (mut bad, mut step) = (damaged, 1);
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

/// What has failed of a partition, if the broker says so.
fn failed<'a>(folders: &'a [DescribeLogDirsResult], topic: &str, index: i32) -> Option<&'a str> {
    let is_it = |folder: &&DescribeLogDirsResult| {
        let topics = folder.topics.iter().filter(|each| &*each.name == topic);
        topics.flat_map(|each| &each.partitions).any(|each| each.partition_index == index)
    };
    folders.iter().filter(|folder| is_part(folder, folders)).find(is_it).map(|folder| &*folder.log_dir)
}

/// Whether a folder that has failed is a part of another one: what Corelane tells of single partitions.
pub(super) fn is_part(folder: &DescribeLogDirsResult, folders: &[DescribeLogDirsResult]) -> bool {
    let path = Path::new(&*folder.log_dir);
    let is_above = |other: &DescribeLogDirsResult| {
        *other.log_dir != *folder.log_dir && path.starts_with(Path::new(&*other.log_dir))
    };
    folder.error_code != 0 && folders.iter().any(is_above)
}
