//! What a follower is sent next: the records before the leader's mark, then the mark, then the rest.
//!
//! By its mark a replica wins elections against longer ones. So it gets it when it has all that the leader had when it was elected, and
//! never before.

use std::ops::Range;

use reactor::planted::{Planted, planted};
use storage::types::Offset;

/// Of one follower in one epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Feed {
    next: Offset,
    has_mark: bool,
}

/// What is due.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Due {
    /// The batches of these offsets, or the first of them.
    Records(Range<Offset>),
    /// The mark. One who has it already, or begins behind its place, writes it all the same.
    Mark,
}

impl Feed {
    /// Of a follower that was cut here, or begins here.
    pub fn new(end: Offset) -> Self {
        Self { next: end, has_mark: false }
    }

    /// The first offset that it was not sent.
    pub fn next(&self) -> Offset {
        self.next
    }

    /// Of a leader whose epoch begins at `mark`, and who may send what is below `end`.
    pub fn due(&self, mark: Offset, end: Offset) -> Option<Due> {
        if !self.has_mark && (self.next >= mark || planted(Planted::MarkFirst)) {
            return Some(Due::Mark);
        }
        let end = if self.has_mark { end } else { mark };
        (self.next < end).then_some(Due::Records(self.next..end))
    }

    /// That was sent, or its beginning.
    pub fn sent(&mut self, sent: &Due) {
        match sent {
            Due::Mark => self.has_mark = true,
            Due::Records(offsets) => {
                assert!(offsets.start == self.next && offsets.start < offsets.end);
                self.next = offsets.end;
            }
        }
    }
}
