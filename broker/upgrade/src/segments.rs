//! Rewrites the segments of an MQTT log, with their offset indexes and the log's checkpoint record.
//!
//! Every batch keeps its offsets, its leader epoch and its segment. Only sizes and positions change.

use std::fs::File;
use std::io::{BufReader, Read as _};
use std::path::{Path, PathBuf};

use wire::kafka::record_batch::{BatchHeader, HEADER_LEN};

use crate::checkpoint::{Indexes, Log, Segment};
use crate::error::{Result, UpgradeError};
use crate::mqtt::{Batch, Converter};
use crate::staging::{StagedFile, Staging};

/// The size of a leader epoch with its start offset, in a checkpoint.
const EPOCH_BYTES: usize = 12;
/// The timestamp and the offset of a segment without records.
const NONE: i64 = -1;

/// Stages the segments of a log in order.
struct Writer<'a, 'b> {
    dir: &'a Path,
    staging: &'a Staging<'b>,
    log: &'a mut Log,
    /// The index in `log.segments` of the segment that is being written.
    current: usize,
    output: Output<'b>,
}

/// What has been written to a segment.
#[derive(Default)]
struct Output<'a> {
    file: Option<StagedFile<'a>>,
    bytes: u64,
    /// The entries of the offset index. As in the broker, every batch but the first has one.
    index: Vec<u8>,
    /// The largest timestamp, and the last offset of its batch.
    latest: Option<(i64, i64)>,
}

/// Stages the converted files of `log`, whose directory is in `topics`, and updates the record to describe them.
pub(crate) fn convert(
    topics: &Path,
    log: &mut Log,
    mut converter: Converter,
    staging: &Staging<'_>,
) -> Result<()> {
    let dir = topics.join(format!("{}-{:016x}", log.name, log.id));
    if log.segments.is_empty() || log.segments.iter().any(|segment| segment.synced < segment.bytes) {
        // A stop with very many logs leaves some in the commit log, and the next start writes them back.
        return Err(UpgradeError::UncleanStop(dir));
    }
    let inputs: Vec<_> =
        log.segments.iter().map(|segment| (path_of(&dir, segment, "log"), segment.bytes)).collect();
    let mut writer = Writer { dir: &dir, staging, log, current: 0, output: Output::default() };
    for (path, bytes) in inputs.iter().filter(|(_, bytes)| *bytes > 0) {
        // The file may be padded or preallocated.
        let mut input = BufReader::new(File::open(path).map_err(UpgradeError::io(path))?).take(*bytes);
        while input.limit() > 0 {
            let batch = read_batch(&mut input, path)?;
            let offset = batch.header.base_offset;
            let converted = converter.push(batch).map_err(|reason| {
                UpgradeError::Refused(
                    path.clone(),
                    format!("cannot be converted at offset {offset}: {reason}"),
                )
            })?;
            writer.append_group(converted)?;
        }
    }
    writer.finish(converter.into_unfinished())
}

impl Writer<'_, '_> {
    /// Appends batches that were converted together.
    fn append_group(&mut self, batches: Vec<Batch>) -> Result<()> {
        if let (Some(first), Some(last), Some(extras)) =
            (batches.first(), batches.last(), &mut self.log.extras)
        {
            // Another replica may end within the group and so lose all of it. That must not look like lost commits.
            let group = first.header.base_offset..last.header.next_offset();
            if extras.high_watermark.is_some_and(|offset| group.contains(&offset)) {
                extras.high_watermark = Some(group.start.max(self.log.start));
            }
        }
        batches.into_iter().try_for_each(|batch| self.append(&batch))
    }

    fn append(&mut self, batch: &Batch) -> Result<()> {
        self.advance_to(batch.header.base_offset)?;
        let (segment, output) = (&self.log.segments[self.current], &mut self.output);
        let file = match &mut output.file {
            Some(file) => file,
            none => none.insert(self.staging.create(&path_of(self.dir, segment, "log"))?),
        };
        let bytes = batch.encode();
        file.append(&bytes)?;
        let last_offset = batch.header.last_offset();
        if output.bytes > 0 {
            output.index.extend(((last_offset - segment.base) as u32).to_be_bytes());
            output.index.extend((output.bytes as u32).to_be_bytes());
        }
        output.bytes += bytes.len() as u64;
        if output.latest.is_none_or(|(timestamp, _)| timestamp < batch.header.max_timestamp) {
            output.latest = Some((batch.header.max_timestamp, last_offset));
        }
        Ok(())
    }

    /// Ends the log, whose last batches are `unfinished`.
    ///
    /// These cannot be converted without their successors, which another replica may have. They are truncated, so that
    /// this replica fetches the whole group in its new form. They stay if a later leader has already cut them off.
    fn finish(mut self, unfinished: Vec<Batch>) -> Result<()> {
        let last_epoch = self.log.epochs.last_chunk::<EPOCH_BYTES>().and_then(|entry| entry.last_chunk());
        let epoch_start = last_epoch.map_or(0, |start| i64::from_be_bytes(*start));
        let start = unfinished.first().map(|first| first.header.base_offset);
        let Some(end) = start.filter(|start| *start >= epoch_start.max(self.log.start)) else {
            self.append_group(unfinished)?;
            self.advance_to(i64::MAX)?;
            return self.close_segment();
        };
        self.advance_to(end)?;
        for segment in self.log.segments.split_off(self.current + 1) {
            self.remove_files(&segment, &["log", "index", "timeindex"])?;
        }
        self.remove_files(&self.log.segments[self.current], &["index", "timeindex"])?;
        let (active, latest) = (&mut self.log.segments[self.current], self.output.latest);
        active.next_offset = end;
        active.indexes = Some(Indexes::default());
        (active.largest_timestamp, active.largest_offset) = latest.unwrap_or((NONE, NONE));
        if latest.is_none() {
            active.first_timestamp = NONE;
        }
        self.log.end = end;
        if let Some(extras) = &mut self.log.extras {
            extras.high_watermark = extras.high_watermark.map(|offset| offset.min(end));
            extras.cleaned_up_to = extras.cleaned_up_to.map(|offset| offset.min(end));
        }
        self.close_segment()
    }

    /// Closes the segments before the one that holds `offset`.
    fn advance_to(&mut self, offset: i64) -> Result<()> {
        while self.log.segments.get(self.current + 1).is_some_and(|next| next.base <= offset) {
            self.close_segment()?;
            self.current += 1;
        }
        Ok(())
    }

    fn close_segment(&mut self) -> Result<()> {
        let Output { file, bytes, index, .. } = std::mem::take(&mut self.output);
        let segment = &mut self.log.segments[self.current];
        match file {
            Some(file) => file.finish()?,
            None if segment.bytes > 0 => self.staging.write(&path_of(self.dir, segment, "log"), &[])?,
            None => {}
        }
        let has_changed = segment.bytes > 0;
        (segment.bytes, segment.synced, segment.allocated) = (bytes, bytes, 0);
        if segment.indexes.is_some() {
            // The time index is sparse, so it may be empty.
            segment.indexes = Some(Indexes { offsets: index, ..Indexes::default() });
        } else if has_changed {
            // The time index file has no positions, and stays valid.
            let checks = [index.len() as u32, wire::checksum::crc32c(&index)].map(u32::to_le_bytes);
            let content = [&index[..], &[0xff; 12], b"CLix", checks.as_flattened()].concat();
            self.staging.write(&path_of(self.dir, segment, "index"), &content)?;
        }
        Ok(())
    }

    fn remove_files(&self, segment: &Segment, extensions: &[&str]) -> Result<()> {
        extensions
            .iter()
            .try_for_each(|extension| self.staging.remove(&path_of(self.dir, segment, extension)))
    }
}

fn read_batch(input: &mut std::io::Take<BufReader<File>>, path: &Path) -> Result<Batch> {
    let corrupt = |error: &dyn std::error::Error| UpgradeError::Corrupt(path.to_owned(), error.to_string());
    let mut bytes = vec![0; HEADER_LEN];
    input.read_exact(&mut bytes).map_err(UpgradeError::io(path))?;
    let header = BatchHeader::peek(&bytes).map_err(|error| corrupt(&error))?;
    let body_bytes = header.size.saturating_sub(HEADER_LEN) as u64;
    input.take(body_bytes).read_to_end(&mut bytes).map_err(UpgradeError::io(path))?;
    if bytes.len() != header.size {
        return Err(UpgradeError::corrupt(path, "a batch is truncated"));
    }
    header.verify_crc(&bytes).map_err(|error| corrupt(&error))?;
    Batch::decode(header, &bytes[HEADER_LEN..])
        .ok_or_else(|| UpgradeError::corrupt(path, "a record is malformed"))
}

fn path_of(dir: &Path, segment: &Segment, extension: &str) -> PathBuf {
    dir.join(match segment.generation {
        0 => format!("{:020}.{extension}", segment.base),
        generation => format!("{:020}-{generation}.{extension}", segment.base),
    })
}
