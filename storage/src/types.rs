//! Newtypes for offsets, positions, epochs and ids.
//!
//! An [`Offset`] counts records in a log and a [`Position`] counts bytes in a segment file. Separate types
//! keep the two from being confused. Widths and signedness match the Kafka protocol, and sentinel values such
//! as `-1` for "none" are defined here as constants.
//!
//! Arithmetic on decoded values is checked: `checked_add`, `checked_next` and `since` return `None` if the
//! result does not fit. Only [`Sequence`] wraps around, as the protocol requires.

use std::fmt;

/// Defines an integer newtype that is ordered and displayed like the underlying integer.
macro_rules! newtype {
    ($(#[$doc:meta])* $name:ident($int:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $int);

        impl $name {
            /// Returns the underlying integer, as used on the wire and on disk.
            #[inline]
            pub const fn get(self) -> $int {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl From<$int> for $name {
            fn from(value: $int) -> Self {
                Self(value)
            }
        }

        impl From<$name> for $int {
            fn from(value: $name) -> Self {
                value.0
            }
        }
    };
}

newtype! {
    /// The zero-based offset of a record in a partition's log.
    Offset(i64)
}
newtype! {
    /// The zero-based position of a byte in a segment file.
    Position(u64)
}
newtype! {
    /// The base offset of a segment. Offsets in the segment's indexes are relative to it.
    SegmentBase(i64)
}
newtype! {
    /// Distinguishes segments with the same base offset: the number of truncations that preceded the segment,
    /// or the number of the compaction pass that wrote it.
    Generation(u32)
}
newtype! {
    /// A partition's leader epoch, which increases with every change of leader (KIP-101).
    LeaderEpoch(i32)
}
newtype! {
    /// Identifies one instance of a partition on this node. Ids are never reused, even if a topic is
    /// recreated under the same name.
    LogId(u64)
}
newtype! {
    /// The id of an idempotent producer (KIP-98). A negative value means that the batch has no producer id.
    ProducerId(i64)
}
newtype! {
    /// The epoch of a producer id. A higher epoch fences a lower one.
    ProducerEpoch(i16)
}
newtype! {
    /// A record's sequence number, per producer epoch and partition. It wraps to 0 after `i32::MAX`.
    Sequence(i32)
}
newtype! {
    /// Milliseconds since the Unix epoch, or -1 if the record has no timestamp.
    Timestamp(i64)
}

/// Identifies a segment within a log, and determines its file names.
///
/// Ids are never reused, so a given position in a segment always holds the same byte. The ids of one log sort
/// in log order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SegmentId {
    pub(crate) base: SegmentBase,
    pub(crate) generation: Generation,
}

/// Log sequence number: the position of an entry in the commit log, as the commit's sequence and the entry's
/// index within that commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Lsn {
    pub(crate) sequence: u64,
    pub(crate) entry: u32,
}

impl SegmentId {
    /// Builds an id from its on-disk representation.
    pub(crate) const fn new(base: i64, generation: u32) -> Self {
        Self { base: SegmentBase(base), generation: Generation(generation) }
    }

    /// Returns the segment's base offset.
    #[inline]
    pub(crate) const fn offset(self) -> Offset {
        self.base.offset()
    }

    /// Returns the stem of the segment's file names: the base offset as in Kafka, followed by `-<generation>`
    /// unless the generation is 0.
    pub(crate) fn file_stem(self) -> String {
        match self.generation {
            Generation(0) => self.base.file_stem(),
            generation => format!("{}-{generation}", self.base.file_stem()),
        }
    }
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.generation {
            Generation(0) => self.base.fmt(f),
            generation => write!(f, "{}-{generation}", self.base),
        }
    }
}

impl Generation {
    /// The lowest generation of compacted segments. Truncations use the range below it, because recovery
    /// replays truncations but knows nothing about compaction passes lost in a crash.
    pub(crate) const COMPACTED: Generation = Generation(1_000_000_000);
    /// The highest valid generation. A higher value on disk is corruption, so incrementing cannot overflow.
    pub(crate) const MAX: Generation = Generation(u32::MAX / 2);
}

impl Offset {
    /// The start offset of a new log.
    pub const ZERO: Offset = Offset(0);
    /// The protocol's sentinel for "no offset".
    pub const NONE: Offset = Offset(-1);
    /// An offset greater than that of any record.
    pub const MAX: Offset = Offset(i64::MAX);

    /// Adds `count` records. Returns `None` on overflow or if `count` is negative.
    #[inline]
    pub fn checked_add(self, count: i64) -> Option<Offset> {
        if count < 0 { None } else { self.0.checked_add(count).map(Offset) }
    }

    /// Returns the next offset, or `None` on overflow.
    #[inline]
    pub fn checked_next(self) -> Option<Offset> {
        self.0.checked_add(1).map(Offset)
    }

    /// Returns the number of records from `earlier` to this offset, or `None` if `earlier` is greater.
    #[inline]
    pub fn since(self, earlier: Offset) -> Option<u64> {
        if self < earlier { None } else { Some(self.0.wrapping_sub(earlier.0) as u64) }
    }

    /// Returns this offset relative to a segment's base offset, or `None` if it is below the base or exceeds
    /// `i32::MAX`, the limit of Kafka's index entries.
    #[inline]
    pub fn relative_to(self, base: SegmentBase) -> Option<u32> {
        let relative = self.since(base.offset())?;
        u32::try_from(relative).ok().filter(|relative| i32::try_from(*relative).is_ok())
    }
}

impl Position {
    /// The start of a file.
    pub const ZERO: Position = Position(0);

    /// Adds `bytes`. Returns `None` on overflow.
    #[inline]
    pub fn checked_add(self, bytes: u64) -> Option<Position> {
        self.0.checked_add(bytes).map(Position)
    }

    /// Returns the number of bytes from `earlier` to this position, or `None` if `earlier` is greater.
    #[inline]
    pub fn since(self, earlier: Position) -> Option<u64> {
        self.0.checked_sub(earlier.0)
    }

    /// Rounds down to a multiple of `block`, which must be a power of two.
    #[must_use]
    #[inline]
    pub fn align_down(self, block: u64) -> Position {
        assert!(block.is_power_of_two());
        Position(self.0 & !(block - 1))
    }

    /// Rounds up to a multiple of `block`, which must be a power of two. Returns `None` on overflow.
    #[inline]
    pub fn align_up(self, block: u64) -> Option<Position> {
        self.0.checked_add(block - 1).map(|end| Position(end).align_down(block))
    }
}

impl SegmentBase {
    /// Returns the base as an [`Offset`].
    #[inline]
    pub const fn offset(self) -> Offset {
        Offset(self.0)
    }

    /// Converts the relative offset of an index entry to an absolute one. Returns `None` on overflow.
    #[inline]
    pub fn absolute(self, relative: u32) -> Option<Offset> {
        self.0.checked_add(i64::from(relative)).map(Offset)
    }

    /// Formats the base as twenty digits, as in Kafka's segment file names.
    pub fn file_stem(self) -> String {
        format!("{:020}", self.0)
    }
}

impl From<Offset> for SegmentBase {
    fn from(offset: Offset) -> Self {
        SegmentBase(offset.0)
    }
}

impl LeaderEpoch {
    /// The sentinel for "no leader epoch", used in responses and in batches that predate epochs.
    pub const NONE: LeaderEpoch = LeaderEpoch(-1);
}

impl ProducerId {
    /// The producer id of a batch that is not idempotent.
    pub const NONE: ProducerId = ProducerId(-1);

    /// The producer ids reserved for the broker's own appends.
    ///
    /// The range is directly below the ids that are assigned randomly to clients, and far above any that were
    /// assigned sequentially. These producers never expire, and clients may not use their ids.
    pub const INTERNAL: std::ops::Range<i64> = (1 << 62) - (1 << 40)..1 << 62;

    /// Returns whether this id is in [`Self::INTERNAL`].
    #[inline]
    pub fn is_internal(self) -> bool {
        Self::INTERNAL.contains(&self.0)
    }

    /// Returns whether this is a real producer id, that is, whether the batch is idempotent.
    #[inline]
    pub const fn is_some(self) -> bool {
        self.0 >= 0
    }
}

impl ProducerEpoch {
    /// The producer epoch of a batch that is not idempotent.
    pub const NONE: ProducerEpoch = ProducerEpoch(-1);
}

impl Sequence {
    /// The first sequence number of a producer epoch.
    pub const ZERO: Sequence = Sequence(0);
    /// The sequence of a control batch or of a batch that is not idempotent.
    pub const NONE: Sequence = Sequence(-1);

    /// Returns the sequence `count` records later, wrapping to 0 after `i32::MAX` as in Kafka.
    ///
    /// Both operands must be non-negative. Client batches are validated before they get here.
    #[must_use]
    #[inline]
    pub fn wrapping_add(self, count: i32) -> Sequence {
        assert!(self.0 >= 0 && count >= 0);
        Sequence(((i64::from(self.0) + i64::from(count)) & i64::from(i32::MAX)) as i32)
    }

    /// Returns the sequence `count` records earlier, wrapping to `i32::MAX` before 0.
    #[must_use]
    #[inline]
    pub fn wrapping_sub(self, count: i32) -> Sequence {
        assert!(self.0 >= 0 && count >= 0);
        Sequence(((i64::from(self.0) - i64::from(count)) & i64::from(i32::MAX)) as i32)
    }

    /// Returns whether `next` immediately follows this sequence.
    #[inline]
    pub fn is_followed_by(self, next: Sequence) -> bool {
        self.0 >= 0 && self.wrapping_add(1) == next
    }
}

impl Timestamp {
    /// The sentinel for "no timestamp".
    pub const NONE: Timestamp = Timestamp(-1);

    /// Returns the milliseconds from `earlier` to this timestamp, or 0 if `earlier` is later.
    #[inline]
    pub fn saturating_ms_since(self, earlier: Timestamp) -> u64 {
        if self <= earlier { 0 } else { self.0.wrapping_sub(earlier.0) as u64 }
    }
}

/// The admission class of an append, based on how much its client sends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Weight {
    /// The client sends little, and its appends are latency-sensitive.
    #[default]
    Light,
    /// The client sends a lot, and its appends wait behind light ones.
    Heavy,
    /// A heavy append that has an [`AppendReservation`](crate::AppendReservation).
    Reserved,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_wraps_to_zero() {
        assert_eq!(Sequence(i32::MAX).wrapping_add(1), Sequence(0));
        assert_eq!(Sequence(i32::MAX - 2).wrapping_add(5), Sequence(2));
        assert_eq!(Sequence(0).wrapping_sub(1), Sequence(i32::MAX));
        assert_eq!(Sequence(i32::MAX).wrapping_add(i32::MAX), Sequence(i32::MAX - 1));
        assert!(Sequence(i32::MAX).is_followed_by(Sequence(0)));
        assert!(!Sequence(i32::MAX).is_followed_by(Sequence(1)));
        assert!(!Sequence::NONE.is_followed_by(Sequence(0)));
    }

    #[test]
    fn sequence_add_and_sub_round_trip() {
        for start in [0, 1, 7, i32::MAX - 1, i32::MAX] {
            for count in [0, 1, 5, i32::MAX - 1, i32::MAX] {
                assert_eq!(Sequence(start).wrapping_add(count).wrapping_sub(count), Sequence(start));
            }
        }
    }

    #[test]
    fn offsets_do_not_overflow() {
        assert_eq!(Offset::MAX.checked_next(), None);
        assert_eq!(Offset(5).checked_add(i64::MAX), None);
        assert_eq!(Offset(5).checked_add(-1), None);
        assert_eq!(Offset(5).since(Offset(6)), None);
        assert_eq!(Offset::MAX.since(Offset(i64::MIN)), Some(u64::MAX));
    }

    #[test]
    fn relative_offset_is_limited_to_i32_max() {
        let base = SegmentBase(100);
        assert_eq!(Offset(99).relative_to(base), None);
        assert_eq!(Offset(100).relative_to(base), Some(0));
        assert_eq!(Offset(100 + i64::from(i32::MAX)).relative_to(base), Some(i32::MAX as u32));
        assert_eq!(Offset(101 + i64::from(i32::MAX)).relative_to(base), None);
        assert_eq!(base.absolute(7), Some(Offset(107)));
        assert_eq!(SegmentBase(i64::MAX).absolute(1), None);
    }

    #[test]
    fn segment_file_stem_has_twenty_digits() {
        assert_eq!(SegmentBase(4096).file_stem(), "00000000000000004096");
    }

    #[test]
    fn positions_round_to_blocks() {
        assert_eq!(Position(4097).align_down(4096), Position(4096));
        assert_eq!(Position(4097).align_up(4096), Some(Position(8192)));
        assert_eq!(Position(4096).align_up(4096), Some(Position(4096)));
        assert_eq!(Position(u64::MAX).align_up(4096), None);
    }

    #[test]
    fn age_is_zero_when_clock_goes_backwards() {
        assert_eq!(Timestamp(5).saturating_ms_since(Timestamp(9)), 0);
        assert_eq!(Timestamp(9).saturating_ms_since(Timestamp(5)), 4);
        assert_eq!(Timestamp(i64::MAX).saturating_ms_since(Timestamp(i64::MIN)), u64::MAX);
    }
}
