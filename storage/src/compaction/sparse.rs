//! Chooses the segments to rewrite in a log that has [`LiveRecords`]. This module does no I/O.
//!
//! Unlike the other forms of compaction, this one judges each segment by its own live bytes, and leaves the others
//! alone. A large log can therefore return space without being read.

use std::ops::Range;

use crate::limits::COMPACTION_GROUP_SEGMENTS_MAX;
use crate::log_state::LogCore;
use crate::log_state::live_records::LiveRecords;
use crate::types::Offset;

/// A segment is sparse if fewer than this many eighths of its bytes are live. A pass then writes less than it frees.
const SPARSE_EIGHTHS: u64 = 4;
/// The value of [`SPARSE_EIGHTHS`] while disk space is low.
const SPARSE_EIGHTHS_WITHOUT_SPACE: u64 = 7;
/// Segments are merged while their live bytes stay within this fraction of the segment size.
const MERGED_BYTES_DIVISOR: u64 = 4;

/// Adjacent segments that are merged into one, of which at least one is sparse.
pub(super) struct Run {
    /// The positions of the segments in the log.
    pub(super) segments: Range<usize>,
    pub(super) live_bytes: u64,
    is_sparse: bool,
}

/// Returns the runs among the first `count` segments, which must be closed, in ascending order.
pub(super) fn runs(core: &LogCore, live: &LiveRecords, count: usize, no_space: bool) -> Vec<Run> {
    let eighths = if no_space { SPARSE_EIGHTHS_WITHOUT_SPACE } else { SPARSE_EIGHTHS };
    let (stable, mut runs) = (core.last_stable(), Vec::<Run>::new());
    for (index, segment) in
        core.segments.range(..count).take_while(|old| old.next_offset <= stable).enumerate()
    {
        let (base, end) = (segment.id.offset(), segment.next_offset);
        let (live_count, live_bytes) = live.measure(base.0..end.0, segment.bytes);
        // The sizes are estimates, so they alone could make a segment sparse again after each pass.
        let retained = core.cleaner.as_ref().and_then(|cleaner| cleaner.retained_offsets.get(&base));
        let is_sparse = live_bytes * 8 < segment.bytes * eighths
            && retained.is_none_or(|retained| live_count < *retained);
        let fits = |run: &&mut Run| {
            run.live_bytes + live_bytes <= core.config.segment_bytes / MERGED_BYTES_DIVISOR
                && run.segments.len() < COMPACTION_GROUP_SEGMENTS_MAX.count()
                && Offset(end.0 - 1).relative_to(core.segments[run.segments.start].id.base).is_some()
        };
        if let Some(run) = runs.last_mut().filter(fits) {
            run.segments.end += 1;
            run.live_bytes += live_bytes;
            run.is_sparse |= is_sparse;
        } else {
            runs.push(Run { segments: index..index + 1, live_bytes, is_sparse });
        }
    }
    runs.retain(|run| run.is_sparse);
    runs
}
