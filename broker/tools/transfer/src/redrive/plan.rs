//! Determines which offsets of its source a redrive covers.

use std::collections::BTreeMap;
use std::ops::Range;

use broker_client::consumer_group;
use broker_client::error::CliError;
use broker_client::offsets::{EARLIEST, last_stable_offsets, offsets};
use broker_client::output::note;
use broker_client::router::Router;
use broker_client::share_group::ShareGroup;
use broker_filter::Filter;

use super::checkpoint::{self, Checkpoint};
use crate::args::RedriveArgs;

/// The offsets that remain to be read in each partition of the source, and the checkpoints.
pub(super) struct Plan {
    pub(super) ranges: BTreeMap<i32, Range<i64>>,
    pub(super) checkpoints: BTreeMap<i32, Checkpoint>,
    /// Whether the plan leaves out records that an earlier run has passed.
    pub(super) is_resumed: bool,
}

/// The options that select records, in parsed form.
pub(super) struct Selection {
    /// The partition and offset of `--record`.
    pub(super) record: Option<(i32, i64)>,
    /// The end offsets of `--cursor` or `--trimmed`.
    ends: Option<BTreeMap<i32, i64>>,
    /// The offsets of `--from-group`.
    group_offsets: BTreeMap<i32, i64>,
}

impl Selection {
    pub(super) fn resolve(router: &mut Router, args: &RedriveArgs, source: &str) -> Result<Self, CliError> {
        let record = args.record.as_deref().map(|text| {
            let invalid =
                || format!("invalid value '{text}' for --record: expected PARTITION/OFFSET, such as 0/17");
            parse_offset(text).ok_or_else(|| CliError::Usage(invalid()))
        });
        let ends = args.cursor.as_deref().map(|text| {
            let invalid = "invalid --cursor: pass the cursor that a redrive from this topic printed";
            text.split(',')
                .map(parse_offset)
                .collect::<Option<_>>()
                .ok_or(CliError::Usage(invalid.to_owned()))
        });
        let target = args.to.as_deref().filter(|_| args.trimmed);
        let ends = ends.or_else(|| Some(trimmed_ends(router, source, target?)));
        let group_offsets = args.from_group.as_deref().map(|id| group_offsets(router, id, source));
        Ok(Self {
            record: record.transpose()?,
            ends: ends.transpose()?,
            group_offsets: group_offsets.transpose()?.unwrap_or_default(),
        })
    }
}

impl Plan {
    /// Reads the checkpoints and the bounds of the source. `is_exclusive` says that other runs are fenced.
    pub(super) fn new(
        router: &mut Router,
        source: &str,
        selection: &Selection,
        filter: Option<&Filter>,
        is_exclusive: bool,
    ) -> Result<Self, CliError> {
        let mut checkpoints = checkpoint::fetch(router, source, is_exclusive)?;
        let (starts, ends) = router.retry(|router| {
            let topic = router.topic(source)?;
            Ok((
                offsets(&mut router.cluster, &topic, EARLIEST)?,
                last_stable_offsets(&mut router.cluster, &topic)?,
            ))
        })?;
        let (mut ranges, mut is_resumed) = (BTreeMap::new(), false);
        for (index, log_start) in starts {
            let mut end = ends.get(&index).copied().unwrap_or(log_start);
            let group_offset = selection.group_offsets.get(&index).copied();
            let known = checkpoints.get(&index).map(|checkpoint| checkpoint.offset).max(group_offset);
            if let Some(offset) = known.filter(|offset| *offset < log_start) {
                note_deleted(source, index, offset..log_start);
            }
            if let Some(ends) = &selection.ends {
                end = end.min(ends.get(&index).copied().unwrap_or(0));
            }
            let (checkpoint, start) =
                (checkpoints.entry(index).or_default(), log_start.max(group_offset.unwrap_or(0)));
            is_resumed |= checkpoint.start_for(filter) > start;
            checkpoint.advance_to(start);
            ranges.insert(index, checkpoint.start_for(filter)..end);
        }
        if let Some((index, offset)) = selection.record {
            if ranges.get(&index).is_none_or(|range| offset >= range.end) {
                return Err(CliError::Failed(format!("record {index}/{offset} of {source} does not exist")));
            }
            if checkpoints[&index].covers(offset) {
                return Err(already_done(source, index, offset));
            }
            ranges = BTreeMap::from([(index, offset..offset + 1)]);
        }
        ranges.retain(|_, range| !range.is_empty());
        Ok(Self { ranges, checkpoints, is_resumed })
    }

    /// Returns the number of offsets that remain.
    pub(super) fn remaining(&self) -> i64 {
        self.ranges.values().map(|range| range.end - range.start).sum()
    }

    /// Returns the value of `--cursor` that covers the remaining offsets, unless there are none.
    pub(super) fn cursor(&self) -> Option<String> {
        let ends: Vec<_> =
            self.ranges.iter().map(|(index, range)| format!("{index}/{}", range.end)).collect();
        (!ends.is_empty()).then(|| ends.join(","))
    }
}

/// Returns the error for a `--record` that is done.
pub(super) fn already_done(source: &str, partition: i32, offset: i64) -> CliError {
    CliError::Failed(format!(
        "record {partition}/{offset} of {source} has already been redriven, skipped or deleted"
    ))
}

/// Tells the user that the source has lost records before they were redriven.
pub(super) fn note_deleted(source: &str, partition: i32, offsets: Range<i64>) {
    let (first, last) = (offsets.start, offsets.end - 1);
    note(&format!(
        "offsets {first} to {last} of partition {partition} of {source} were deleted and cannot be redriven"
    ));
}

fn parse_offset(text: &str) -> Option<(i32, i64)> {
    let (partition, offset) = text.split_once('/')?;
    Some((partition.parse().ok()?, offset.parse().ok().filter(|offset| *offset >= 0)?))
}

/// Returns the start offsets of `target`, and reports the trimmed records that are newer than its copy `source`.
fn trimmed_ends(router: &mut Router, source: &str, target: &str) -> Result<BTreeMap<i32, i64>, CliError> {
    let (starts, copied) = router.retry(|router| {
        let (source, target) = (router.topic(source)?, router.topic(target)?);
        Ok((
            offsets(&mut router.cluster, &target, EARLIEST)?,
            last_stable_offsets(&mut router.cluster, &source)?,
        ))
    })?;
    for (index, start) in &starts {
        let end = copied.get(index).copied().unwrap_or(0);
        if end < *start {
            note_deleted(target, *index, end..*start);
        }
    }
    Ok(starts.into_iter().collect())
}

/// Returns the offsets before which a share group or consumer group has finished all records of `source`.
fn group_offsets(router: &mut Router, id: &str, source: &str) -> Result<BTreeMap<i32, i64>, CliError> {
    let found = router.retry(|router| match ShareGroup::find(&mut router.cluster, id)? {
        Some(group) => Ok(Some((group.members.len(), group.start_offsets()?))),
        None => consumer_group::committed_offsets(&mut router.cluster, id),
    })?;
    let (members, offsets) = found
        .ok_or_else(|| consumer_group::not_found(&mut router.cluster, id, "see `corelane group list`"))?;
    let offsets = offsets.into_iter().filter(|((topic, _), _)| *topic == source);
    let offsets: BTreeMap<_, _> = offsets.map(|((_, index), offset)| (index, offset)).collect();
    if offsets.is_empty() {
        return Err(CliError::Failed(format!(
            "group {id} has no position in {source}; see `corelane group list`"
        )));
    }
    if members > 0 {
        note(&format!("group {id} is active, so records that it processes from now on are copied as well"));
    }
    Ok(offsets)
}
