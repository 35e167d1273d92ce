//! Access to data that is staged but not yet durable, for `durability=async`.
//!
//! The commit log never reports such data as durable. It only tells its callers whether the amount is small
//! enough to acknowledge early, and lets replication copy batches before their commit is sealed.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::{CommitLog, StagedEntry};
use crate::limits::{ASYNC_WINDOW_AGE_MAX, ASYNC_WINDOW_BYTES_MAX};
use crate::log_state::tail::Edges;
use crate::types::{LogId, Offset};

/// An index of the whole batches in the open commit. Lookups build it, so appends do not pay for it.
#[derive(Default)]
pub(super) struct OpenBatches {
    /// The range in the buffer and the next offset of each batch, by log and base offset.
    batches: BTreeMap<(LogId, Offset), (Range<usize>, Offset)>,
    indexed_entries: usize,
}

impl OpenBatches {
    fn update(&mut self, entries: &[StagedEntry]) {
        for entry in &entries[self.indexed_entries..] {
            if let Some(chunk) = entry.chunk.as_ref().filter(|chunk| chunk.edges == Edges::Whole) {
                self.batches
                    .insert((entry.cell.id, chunk.base_offset), (chunk.range.clone(), chunk.next_offset));
            }
        }
        self.indexed_entries = entries.len();
    }
}

impl CommitLog {
    /// See [`Store::is_within_async_window`](crate::Store::is_within_async_window).
    pub(crate) fn is_within_async_window(&self) -> bool {
        let state = self.inner.state.borrow();
        let sealed = || state.in_flight.iter().map(|in_flight| &in_flight.sealed).chain(&state.sealed);
        let bytes = sealed().map(|commit| commit.bytes.len()).sum::<usize>() + state.buffer.len();
        let open = (!state.buffer.is_empty()).then_some(state.opened_at);
        let oldest = sealed().next().map(|commit| commit.opened_at).or(open);
        state.poisoned.is_none()
            && !self.inner.closing.get()
            && bytes + state.unstaged_bytes() <= ASYNC_WINDOW_BYTES_MAX
            && oldest.is_none_or(|opened_at| opened_at.elapsed() <= ASYNC_WINDOW_AGE_MAX)
    }

    /// See [`Log::open_batches`](crate::Log::open_batches).
    pub(crate) fn open_batches(&self, log: LogId, from: Offset, max_bytes: usize) -> Option<(Bytes, Offset)> {
        let state = &mut *self.inner.state.borrow_mut();
        state.open_batches.update(&state.entries);
        let (mut copy, mut end) = (Vec::new(), from);
        while let Some((range, next_offset)) = state.open_batches.batches.get(&(log, end)) {
            copy.extend_from_slice(&state.buffer[range.clone()]);
            end = *next_offset;
            if copy.len() >= max_bytes {
                break;
            }
        }
        (end > from).then(|| (copy.into(), end))
    }

    /// Ends the deferral of the open commit, if there is one.
    pub(crate) fn expedite(&self) {
        if std::mem::take(&mut self.inner.state.borrow_mut().is_deferred) {
            self.inner.wake.notify_one();
        }
    }
}
