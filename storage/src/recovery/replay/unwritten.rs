//! Selects the replayed data that can be spilled to segments before replay has finished, so that it need not
//! stay in memory.

use std::rc::Rc;

use bytes::Bytes;

use super::{RecoveringLog, Replay, next_segment_if_at_end};
use crate::log_state::tail::LogPosition;
use crate::types::{LogId, SegmentId};

/// Contiguous bytes to write to one segment.
pub(crate) struct SegmentRun {
    pub(crate) segment: SegmentId,
    pub(crate) from: u64,
    /// The bytes of the segment that are already synced to its file.
    pub(crate) synced: u64,
    pub(crate) parts: Vec<Bytes>,
}

/// The replayed data that a log's segment files do not have yet.
pub(crate) struct UnwrittenData {
    pub(crate) name: Rc<str>,
    /// Whether any of the log's files has synced data.
    pub(crate) has_files: bool,
    pub(crate) runs: Vec<SegmentRun>,
    /// The position after the last run.
    pub(crate) to: LogPosition,
}

impl UnwrittenData {
    pub(crate) fn bytes(&self) -> u64 {
        self.runs.iter().flat_map(|run| &run.parts).map(|part| part.len() as u64).sum()
    }
}

impl Replay<'_> {
    /// Returns the data of a log that can be spilled now, or `None` if the log must not be spilled.
    pub(crate) fn unwritten(&self, id: LogId) -> Option<UnwrittenData> {
        self.logs.get(&id).filter(|log| !log.no_spill).map(RecoveringLog::unwritten)
    }

    /// Records that a log's segments durably hold everything before `to`.
    pub(crate) fn mark_spilled(&mut self, id: LogId, to: LogPosition) {
        if let Some(log) = self.logs.get_mut(&id) {
            log.spilled = to;
        }
    }

    /// Excludes a log from spilling.
    pub(crate) fn disable_spill(&mut self, id: LogId) {
        if let Some(log) = self.logs.get_mut(&id) {
            log.no_spill = true;
        }
    }

    /// Drops a log's spilled chunks, and copies the rest out of the commit buffers after `since`.
    pub(crate) fn release_buffers(&mut self, id: LogId, since: u64) {
        if let Some(log) = self.logs.get_mut(&id) {
            self.retained_bytes -= log.retained_bytes;
            log.release_buffers(since);
            self.retained_bytes += log.retained_bytes;
        }
    }

    /// Returns the bytes that stayed in memory when commit buffers were released.
    pub(crate) fn retained_bytes(&self) -> u64 {
        self.retained_bytes
    }
}

impl RecoveringLog {
    /// Returns the position of the first byte that is not in a segment file.
    fn spilled_end(&self) -> LogPosition {
        self.core.unsynced_from().max(self.spilled)
    }

    /// Collects the complete appends after the spilled data, stopping at a gap, which a later carried block
    /// may still fill.
    fn unwritten(&self) -> UnwrittenData {
        let mut at = self.spilled_end();
        let mut runs: Vec<SegmentRun> = Vec::new();
        for chunk in self.chunks.iter().skip_while(|chunk| chunk.end_position() <= self.spilled_end()) {
            if chunk.at.segment > at.segment
                && next_segment_if_at_end(&self.core, at) == Some(chunk.at.segment)
            {
                at = LogPosition { segment: chunk.at.segment, position: 0 };
            }
            let Some(segment) = self.core.segment(at.segment) else { break };
            let follows = chunk.at.segment == at.segment && chunk.at.position <= at.position;
            if !follows || chunk.end_position() > self.complete_to || chunk.end() > segment.bytes {
                break;
            }
            if runs.last().is_none_or(|run| run.segment != at.segment) {
                let (segment, synced) = (at.segment, segment.synced);
                runs.push(SegmentRun { segment, from: at.position, synced, parts: Vec::new() });
            }
            if let Some(run) = runs.last_mut() {
                run.parts.push(chunk.bytes.slice((at.position - chunk.at.position) as usize..));
            }
            at.position = chunk.end();
        }
        let has_files = self.core.segments.iter().any(|segment| segment.synced > 0);
        UnwrittenData { name: Rc::clone(&self.core.name), has_files, runs, to: at }
    }

    fn release_buffers(&mut self, since: u64) {
        let spilled_end = self.spilled_end();
        while self.chunks.front().is_some_and(|chunk| chunk.end_position() <= spilled_end) {
            self.chunks.pop_front();
        }
        for chunk in self.chunks.iter_mut().filter(|chunk| chunk.sequence > since) {
            chunk.bytes = Bytes::copy_from_slice(&chunk.bytes);
        }
        if self.chunks.len() < self.chunks.capacity() / 4 {
            self.chunks.shrink_to_fit();
        }
        self.retained_bytes = self.chunks.iter().map(|chunk| chunk.bytes.len() as u64).sum();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::super::tests::{append, batch, catalog, lsn, replay};
    use super::*;
    use crate::checkpoint::log_record::{LogRecord, RecordScope};
    use crate::commit_log::format::{Entry, EntryKind};
    use crate::types::Offset;

    /// Appends the unwritten data to simulated segment files, and releases it from memory.
    fn spill(replay: &mut Replay<'_>, files: &mut BTreeMap<SegmentId, Vec<u8>>, since: u64) {
        let unwritten = replay.unwritten(LogId(1)).unwrap();
        for run in unwritten.runs {
            let file = files.entry(run.segment).or_default();
            assert_eq!((run.from, run.synced), (file.len() as u64, 0), "existing bytes would be overwritten");
            run.parts.iter().for_each(|part| file.extend_from_slice(part));
        }
        replay.mark_spilled(LogId(1), unwritten.to);
        replay.release_buffers(LogId(1), since);
    }

    #[test]
    fn spilled_segments_match_the_recovered_log() {
        let catalog = catalog();
        let (first, old, new) = (batch(0, 5000), batch(1, 6000), batch(1, 7000));
        let (at, next) = (first.len() as u64, SegmentId::new(1, 1));
        let truncation = Entry { kind: EntryKind::Truncate, offset: Offset(1), ..append(at, 1, 0, 0..0) };
        let entries = [
            (append(0, 0, first.len(), 0..first.len()), first.clone()),
            (append(at, 1, old.len(), 0..old.len()), old),
            (truncation, Bytes::new()),
            (Entry { segment: next, ..append(0, 1, new.len(), 0..new.len()) }, new.clone()),
        ];
        // Run once without a checkpoint record, and once with a record captured after all entries.
        let mut record = None;
        for _ in 0..2 {
            let mut replay = replay(&catalog);
            if let Some(record) = &record {
                replay.restore_log(record).unwrap();
            }
            let mut files = BTreeMap::new();
            for (sequence, (entry, bytes)) in (1..).zip(&entries) {
                replay.entry(lsn(sequence), entry, bytes.clone()).unwrap();
                spill(&mut replay, &mut files, sequence - 1);
            }
            assert_eq!(replay.retained_bytes(), 0);
            assert!(files[&SegmentId::new(0, 0)].starts_with(&first) && files[&next] == new);
            let mut core = replay.finish().unwrap().remove(&LogId(1)).unwrap();
            assert_eq!((core.unsynced_from(), core.dirty_bytes), (core.end_position(), 0));
            assert_eq!((core.end_position().position, core.segments[0].bytes), (new.len() as u64, at));
            core.segments.iter_mut().for_each(|segment| segment.synced = 0);
            record = Some(LogRecord::capture(LogId(1), &mut core, lsn(5), RecordScope::Full));
        }
    }
}
