//! Decides what to send to a follower next: the records before the epoch start marker, then the marker, then
//! the remaining records.
//!
//! A replica with a newer marker wins elections against replicas with longer logs. It must therefore not get
//! the marker until it has everything that the leader had when it was elected.

use std::ops::Range;

use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::types::Offset;

/// The leader's send position for one follower within one leader epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SendCursor {
    next: Offset,
    marker_sent: bool,
}

/// The next thing to send to a follower.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SendItem {
    /// The batches in this offset range, or a prefix of them.
    Records(Range<Offset>),
    /// The epoch start marker. A follower writes it even if it already has it or its log starts past the
    /// marker's offset.
    EpochMarker,
}

impl SendCursor {
    /// Creates a cursor for a follower whose log ends at `end` after truncation or reset.
    pub fn new(end: Offset) -> Self {
        Self { next: end, marker_sent: false }
    }

    /// Returns the first offset that has not been sent.
    pub fn next(&self) -> Offset {
        self.next
    }

    /// Returns what to send next, or `None` if the follower has been sent everything below `end`. The
    /// leader's epoch starts at `epoch_start`.
    pub fn pending(&self, epoch_start: Offset, end: Offset) -> Option<SendItem> {
        if !self.marker_sent && (self.next >= epoch_start || is_injected(InjectedBug::EpochMarkerFirst)) {
            return Some(SendItem::EpochMarker);
        }
        let end = if self.marker_sent { end } else { epoch_start };
        (self.next < end).then_some(SendItem::Records(self.next..end))
    }

    /// Advances the cursor past `sent`, which is the pending item or a prefix of it.
    pub fn sent(&mut self, sent: &SendItem) {
        match sent {
            SendItem::EpochMarker => self.marker_sent = true,
            SendItem::Records(offsets) => {
                assert!(offsets.start == self.next && offsets.start < offsets.end);
                self.next = offsets.end;
            }
        }
    }
}
