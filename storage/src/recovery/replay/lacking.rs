//! What replay can give to segments before all is replayed, so that memory need not hold it.

use std::rc::Rc;

use bytes::Bytes;

use super::{Partial, Replay, behind_full};
use crate::log_state::tail::Place;
use crate::types::{LogId, SegmentId};

/// Bytes that one segment gets.
pub(crate) struct Run {
    pub(crate) segment: SegmentId,
    pub(crate) from: u64,
    /// So many bytes of the segment its file holds safely.
    pub(crate) safe: u64,
    pub(crate) parts: Vec<Bytes>,
}

/// What the segments of a log lack.
pub(crate) struct Lacking {
    pub(crate) name: Rc<str>,
    /// Whether any of its files holds something safely.
    pub(crate) has_files: bool,
    pub(crate) runs: Vec<Run>,
    /// Behind it.
    pub(crate) to: Place,
}

impl Lacking {
    pub(crate) fn bytes(&self) -> u64 {
        self.runs.iter().flat_map(|run| &run.parts).map(|part| part.len() as u64).sum()
    }
}

impl Replay<'_> {
    /// What the segments of a log can be given of what they do not hold; `None` for one whose files are left alone.
    pub(crate) fn lacking(&self, id: LogId) -> Option<Lacking> {
        self.logs.get(&id).filter(|log| !log.keeps).map(Partial::lacking)
    }

    /// The segments of a log have everything before `to`, durably.
    pub(crate) fn written(&mut self, id: LogId, to: Place) {
        if let Some(log) = self.logs.get_mut(&id) {
            log.spilled = to;
        }
    }

    /// Leaves the files of a log alone.
    pub(crate) fn keep(&mut self, id: LogId) {
        if let Some(log) = self.logs.get_mut(&id) {
            log.keeps = true;
        }
    }

    /// Gives up what the segments of a log hold of it, and every commit buffer after `since`.
    pub(crate) fn let_go(&mut self, id: LogId, since: u64) {
        if let Some(log) = self.logs.get_mut(&id) {
            self.kept -= log.kept;
            log.let_go(since);
            self.kept += log.kept;
        }
    }

    /// Bytes that stayed in memory when commit buffers were given up.
    pub(crate) fn kept_bytes(&self) -> u64 {
        self.kept
    }
}

impl Partial {
    /// Where the bytes begin that no segment has.
    fn in_files(&self) -> Place {
        self.core.unsafe_from().max(self.spilled)
    }

    /// Whole appends from the first byte on that the segments do not have, as far as there is no gap: a carried block may come yet.
    fn lacking(&self) -> Lacking {
        let mut at = self.in_files();
        let mut runs: Vec<Run> = Vec::new();
        for chunk in self.chunks.iter().skip_while(|chunk| chunk.end_place() <= self.in_files()) {
            if chunk.at.segment > at.segment && behind_full(&self.core, at) == Some(chunk.at.segment) {
                at = Place { segment: chunk.at.segment, position: 0 };
            }
            let Some(segment) = self.core.segment(at.segment) else { break };
            let follows = chunk.at.segment == at.segment && chunk.at.position <= at.position;
            if !follows || chunk.end_place() > self.whole || chunk.end() > segment.bytes {
                break;
            }
            if runs.last().is_none_or(|run| run.segment != at.segment) {
                let (segment, safe) = (at.segment, segment.safe);
                runs.push(Run { segment, from: at.position, safe, parts: Vec::new() });
            }
            if let Some(run) = runs.last_mut() {
                run.parts.push(chunk.bytes.slice((at.position - chunk.at.position) as usize..));
            }
            at.position = chunk.end();
        }
        let has_files = self.core.segments.iter().any(|segment| segment.safe > 0);
        Lacking { name: Rc::clone(&self.core.name), has_files, runs, to: at }
    }

    fn let_go(&mut self, since: u64) {
        let in_files = self.in_files();
        while self.chunks.front().is_some_and(|chunk| chunk.end_place() <= in_files) {
            self.chunks.pop_front();
        }
        for chunk in self.chunks.iter_mut().filter(|chunk| chunk.sequence > since) {
            chunk.bytes = Bytes::copy_from_slice(&chunk.bytes);
        }
        if self.chunks.len() < self.chunks.capacity() / 4 {
            self.chunks.shrink_to_fit();
        }
        self.kept = self.chunks.iter().map(|chunk| chunk.bytes.len() as u64).sum();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::super::tests::{append, batch, catalog, lsn, replay};
    use super::*;
    use crate::checkpoint::log_record::{Extent, LogRecord};
    use crate::commit_log::format::{Entry, EntryKind};
    use crate::types::Offset;

    /// Gives the files of segments what they lack, and takes that from memory.
    fn spill(replay: &mut Replay<'_>, files: &mut BTreeMap<SegmentId, Vec<u8>>, since: u64) {
        let lacking = replay.lacking(LogId(1)).unwrap();
        for run in lacking.runs {
            let file = files.entry(run.segment).or_default();
            assert_eq!((run.from, run.safe), (file.len() as u64, 0), "bytes are written over");
            run.parts.iter().for_each(|part| file.extend_from_slice(part));
        }
        replay.written(LogId(1), lacking.to);
        replay.let_go(LogId(1), since);
    }

    #[test]
    fn segments_that_get_bytes_on_the_way_have_in_the_end_what_the_log_has() {
        let catalog = catalog();
        let (first, old, new) = (batch(0, 5000), batch(1, 6000), batch(1, 7000));
        let (at, next) = (first.len() as u64, SegmentId::new(1, 1));
        let cut = Entry { kind: EntryKind::Truncate, offset: Offset(1), ..append(at, 1, 0, 0..0) };
        let entries = [
            (append(0, 0, first.len(), 0..first.len()), first.clone()),
            (append(at, 1, old.len(), 0..old.len()), old),
            (cut, Bytes::new()),
            (Entry { segment: next, ..append(0, 1, new.len(), 0..new.len()) }, new.clone()),
        ];
        // Without a record of the log, and with one that was made behind all of this.
        let mut record = None;
        for _ in 0..2 {
            let mut replay = replay(&catalog);
            if let Some(record) = &record {
                replay.record(record).unwrap();
            }
            let mut files = BTreeMap::new();
            for (sequence, (entry, bytes)) in (1..).zip(&entries) {
                replay.entry(lsn(sequence), entry, bytes.clone()).unwrap();
                spill(&mut replay, &mut files, sequence - 1);
            }
            assert_eq!(replay.kept_bytes(), 0);
            assert!(files[&SegmentId::new(0, 0)].starts_with(&first) && files[&next] == new);
            let mut core = replay.finish().unwrap().remove(&LogId(1)).unwrap();
            assert_eq!((core.unsafe_from(), core.unhandled), (core.end_at(), 0));
            assert_eq!((core.end_at().position, core.segments[0].bytes), (new.len() as u64, at));
            core.segments.iter_mut().for_each(|segment| segment.safe = 0);
            record = Some(LogRecord::of(LogId(1), &mut core, lsn(5), Extent::Whole));
        }
    }
}
