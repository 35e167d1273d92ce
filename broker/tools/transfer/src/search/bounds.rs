//! The offsets and timestamps that a search or `consume --until` covers, and their form as a cursor.
//!
//! A cursor such as `0:15-900,2:7-880` lists the offsets that remain in each partition. In a search by time it ends with
//! `@FROM-UNTIL`, so that a relative time such as `2h` does not move between pages.

use std::collections::BTreeMap;
use std::ops::Range;

use broker_client::cluster::Cluster;
use broker_client::error::CliError;
use broker_client::position::{Position, partition_of, partitions};
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::record::Record;

use crate::args::SearchArgs;

/// How much later than a record with a higher timestamp a record may have been appended, and still be found by
/// `--until`. This is the default `delivery.timeout.ms` of the Java producer.
const DISORDER_MS_MAX: i64 = 120_000;

/// Offset ranges by partition.
pub type Ranges = BTreeMap<i32, Range<i64>>;

/// The part of a topic that a search covers.
#[derive(Debug)]
pub(crate) struct Bounds {
    pub(crate) ranges: Ranges,
    /// The lowest timestamp.
    pub(super) from_ms: Option<i64>,
    /// The first timestamp that is too late.
    pub(super) until_ms: Option<i64>,
    /// The number of offsets after `ranges`, among which a late record may have a timestamp before `until_ms`.
    pub(super) unsearched: i64,
}

impl Bounds {
    /// Resolves the options that bound a search. The leaders' time indexes turn times into offsets.
    pub(crate) fn resolve(
        args: &SearchArgs,
        cluster: &mut Cluster,
        topic: &MetadataResponseTopic,
    ) -> Result<Self, CliError> {
        if let Some(cursor) = &args.cursor {
            let (offsets, times) = cursor.split_once('@').unwrap_or((cursor.as_str(), ""));
            let (from, until) = times.split_once('-').unwrap_or_default();
            let ranges = parse_cursor(offsets, topic)?;
            return Ok(Self {
                ranges,
                from_ms: from.parse().ok(),
                until_ms: until.parse().ok(),
                unsearched: 0,
            });
        }
        let (from, until, partition) = match &args.id {
            Some(id) => {
                (Position::Offset(id.offset), Position::Offset(id.offset + 1), Some(partition_of(topic, id)?))
            }
            None => (Position::parse(&args.from)?, Position::parse(&args.until)?, args.partition),
        };
        let partitions = partitions(topic, partition)?;
        let log_ends = Position::End.resolve(cluster, topic, &partitions)?;
        let [from, until] =
            [from, until].map(|it| if args.id.is_some() { it } else { it.or_timestamp(&log_ends) });
        let time_ms = |position| if let Position::Time(ms) = position { Some(ms) } else { None };
        let (from_ms, until_ms) = (time_ms(from), time_ms(until));
        if from_ms.zip(until_ms).is_some_and(|(from, until)| until < from) {
            return Err(CliError::Usage(
                "--until is earlier than --from; a time such as 2h counts back from now".to_owned(),
            ));
        }
        let until = match until {
            Position::Time(_) if args.include_late => Position::End,
            Position::Time(ms) => Position::Time(ms.saturating_add(DISORDER_MS_MAX)),
            other => other,
        };
        let starts = from.resolve(cluster, topic, &partitions)?;
        let ends = if until == Position::End {
            log_ends.clone()
        } else {
            until.resolve(cluster, topic, &partitions)?
        };
        let after = |index: &i32| (log_ends[index] - ends[index].max(starts[index])).max(0);
        let unsearched = until_ms.map_or(0, |_| partitions.iter().map(after).sum());
        let ranges = starts.into_iter().map(|(partition, start)| (partition, start..ends[&partition]));
        Ok(Self { ranges: ranges.collect(), from_ms, until_ms, unsearched })
    }

    pub(super) fn has_times(&self) -> bool {
        self.from_ms.is_some() || self.until_ms.is_some()
    }

    /// Returns whether both the offset and the timestamp of a record are within the bounds.
    pub(crate) fn includes(&self, partition: i32, record: &Record) -> bool {
        self.ranges.get(&partition).is_some_and(|range| range.contains(&record.offset))
            && self.includes_time(record.timestamp)
    }

    pub(super) fn includes_time(&self, timestamp_ms: i64) -> bool {
        self.from_ms.is_none_or(|from| timestamp_ms >= from)
            && self.until_ms.is_none_or(|until| timestamp_ms < until)
    }

    /// Returns the cursor that continues the search in `remaining`, unless that is empty.
    pub(super) fn cursor(&self, remaining: &Ranges) -> Option<String> {
        let offsets = format_cursor(remaining)?;
        let [from, until] =
            [self.from_ms, self.until_ms].map(|ms| ms.map(|ms| ms.to_string()).unwrap_or_default());
        Some(if self.has_times() { format!("{offsets}@{from}-{until}") } else { offsets })
    }
}

/// Parses a cursor without times.
pub fn parse_cursor(cursor: &str, topic: &MetadataResponseTopic) -> Result<Ranges, CliError> {
    let parse = |entry: &str| {
        let (partition, range) = entry.split_once(':')?;
        let (start, end) = range.split_once('-')?;
        let partition: i32 = partition.parse().ok()?;
        let exists = (0..topic.partitions.len() as i32).contains(&partition);
        exists.then_some((partition, start.parse().ok()?..end.parse().ok()?))
    };
    cursor.split(',').map(parse).collect::<Option<_>>().ok_or_else(|| {
        CliError::Usage("invalid --cursor: pass the cursor that a search of this topic printed".to_owned())
    })
}

/// Returns the cursor for the ranges that remain to be searched, unless all are empty.
pub fn format_cursor(ranges: &Ranges) -> Option<String> {
    let ranges = ranges.iter().filter(|(_, range)| !range.is_empty());
    let entries = ranges.map(|(partition, range)| format!("{partition}:{}-{}", range.start, range.end));
    Some(entries.collect::<Vec<_>>().join(",")).filter(|cursor| !cursor.is_empty())
}

/// Returns the number of offsets in `ranges`.
pub(super) fn count_offsets(ranges: &Ranges) -> i64 {
    ranges.values().fold(0, |sum, range| sum.saturating_add(range.end.saturating_sub(range.start).max(0)))
}
