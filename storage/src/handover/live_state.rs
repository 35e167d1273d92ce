//! The state of a log that a restart loses, but that a move preserves.

use std::collections::BTreeMap;

use reactor::Instant;

use crate::log_state::LogCore;
use crate::log_state::cleaner_state::{CompactionBackoff, Thinned};
use crate::log_state::recent_writes::RecentWrites;
use crate::options::LogConfig;
use crate::producer_state::ProducerClients;
use crate::shard_state::StoreInner;
use crate::shard_state::handle::Log;
use crate::shard_state::scrubber::Finding;
use crate::types::{Generation, LogId, Offset, SegmentId, Timestamp};

/// The part of a log's state that its checkpoint record lacks.
pub(super) struct LiveState {
    pub(super) config: LogConfig,
    segments: Vec<LiveSegment>,
    clients: ProducerClients,
    cleaner: Option<LiveCleaner>,
    retention_limit: Offset,
    high_watermark: Option<Offset>,
    /// The corruption that the scrubber has found, and whether it has yet to be reported.
    finding: Option<(Finding, bool)>,
}

/// See [`Segment`](crate::log_state::segment::Segment).
struct LiveSegment {
    id: SegmentId,
    opened_at: Timestamp,
    modified_at: Timestamp,
    recent_writes: RecentWrites,
}

/// See [`CleanerState`](crate::log_state::cleaner_state::CleanerState).
struct LiveCleaner {
    cleaned_on_all_replicas: Offset,
    generation: Generation,
    backoff: Option<CompactionBackoff>,
    last_read_at: Option<Instant>,
    retained_offsets: BTreeMap<Offset, u64>,
    thinned: Thinned,
}

impl LiveState {
    /// Captures the state that goes with a checkpoint record of this moment.
    pub(super) fn capture(core: &LogCore) -> Self {
        let segments = core.segments.iter().map(|segment| LiveSegment {
            id: segment.id,
            opened_at: segment.opened_at,
            modified_at: segment.modified_at,
            recent_writes: segment.recent_writes,
        });
        let cleaner = core.cleaner.as_ref().map(|cleaner| LiveCleaner {
            cleaned_on_all_replicas: cleaner.cleaned_on_all_replicas,
            generation: cleaner.generation,
            backoff: cleaner.backoff,
            last_read_at: cleaner.last_read_at,
            retained_offsets: cleaner.retained_offsets.clone(),
            thinned: cleaner.thinned,
        });
        Self {
            config: (*core.config).clone(),
            segments: segments.collect(),
            clients: core.producers.clients(),
            cleaner,
            retention_limit: core.retention_limit(),
            high_watermark: None,
            finding: None,
        }
    }

    /// Takes the state that may have changed while the handover file was written.
    pub(super) fn take_final(&mut self, log: &Log) {
        let core = log.cell.core.borrow();
        self.high_watermark = core.high_watermark;
        for live in &mut self.segments {
            // A read may have noticed that pages were evicted.
            live.recent_writes = core.segment(live.id).map_or(live.recent_writes, |now| now.recent_writes);
        }
        let scrubber = &log.store.scrubber;
        let is_unreported = scrubber.unreported.borrow_mut().remove(&log.id());
        self.finding = scrubber.findings.borrow_mut().remove(&log.id()).map(|found| (found, is_unreported));
    }

    /// Applies the state to a log that was rebuilt from the record.
    pub(super) fn apply(self, inner: &StoreInner, id: LogId, core: &mut LogCore) {
        for live in self.segments {
            if let Some(segment) = core.segment_mut(live.id) {
                (segment.opened_at, segment.modified_at) = (live.opened_at, live.modified_at);
                segment.recent_writes = live.recent_writes;
            }
        }
        core.producers.restore_clients(self.clients);
        if let Some(live) = self.cleaner {
            let cleaner = core.cleaner_mut();
            cleaner.cleaned_on_all_replicas = live.cleaned_on_all_replicas;
            (cleaner.generation, cleaner.backoff) = (live.generation, live.backoff);
            (cleaner.last_read_at, cleaner.thinned) = (live.last_read_at, live.thinned);
            cleaner.retained_offsets = live.retained_offsets;
        }
        if let Some(flagged) = &mut core.flagged {
            flagged.retention_limit = self.retention_limit;
        }
        if let Some(high_watermark) = self.high_watermark {
            core.advance_high_watermark(high_watermark);
        }
        if let Some((finding, is_unreported)) = self.finding {
            inner.scrubber.findings.borrow_mut().insert(id, finding);
            if is_unreported {
                inner.scrubber.unreported.borrow_mut().insert(id);
                inner.scrubber.has_unreported.notify_one();
            }
        }
    }
}
