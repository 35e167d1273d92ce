//! Tracks where the sequential readers of a segment are, to tell whether a range will soon be read again.

use std::ops::Range;

use reactor::Instant;

use crate::limits::{READER_POSITION_TTL, READER_POSITIONS_MAX};

/// The latest read of each recent reader of a segment, oldest first. Readers are anonymous: a read that starts within
/// or at the end of an earlier one is taken to come from the same reader.
#[derive(Default)]
pub(crate) struct ReaderPositions(Vec<(Range<u64>, Instant)>);

impl ReaderPositions {
    /// Records a read, and returns the number of other readers that have yet to reach its start.
    pub(crate) fn advance(&mut self, read: Range<u64>, now: Instant) -> usize {
        let readers = &mut self.0;
        readers.retain(|(_, at)| now.since(*at) < READER_POSITION_TTL);
        let own = readers.iter().position(|(last, _)| last.start < read.start && read.start <= last.end);
        if let Some(index) = own.or((readers.len() == READER_POSITIONS_MAX).then_some(0)) {
            readers.remove(index);
        }
        let followers = readers.iter().filter(|(last, _)| last.start < read.start).count();
        readers.push((read, now));
        followers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Instant = Instant::from_ns(0);

    #[test]
    fn readers_that_take_turns_have_no_followers() {
        let mut positions = ReaderPositions::default();
        for from in (0..100).step_by(10).cycle().take(500) {
            assert_eq!(positions.advance(from..from + 12, START), 0);
        }
    }

    #[test]
    fn concurrent_readers_follow_the_first_until_they_stop() {
        let mut positions = ReaderPositions::default();
        let mut step = |from, now| [(); 4].map(|()| positions.advance(from..from + 10, now));
        step(0, START);
        assert_eq!(step(10, START), [3, 2, 1, 0]);
        assert_eq!(step(20, START + READER_POSITION_TTL), [0; 4]);
    }
}
