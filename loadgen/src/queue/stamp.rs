//! The bytes at the start of a value that tell a share consumer which record it has received.

use reactor::Instant;

use crate::verify::{self, RecordId};

/// Size of the stamp: that of [`verify::stamp`], the intended send time and the previous record's number.
pub(crate) const STAMP_BYTES: usize = verify::STAMP_BYTES + 16;

/// The encoding of a record without a predecessor.
const NO_PREVIOUS: u64 = u64::MAX;

/// The metadata that a producer writes into a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) id: RecordId,
    /// The intended send time.
    pub(crate) intended: Instant,
    /// The number of the previous record with the same key, if key order is checked and there is one.
    pub(crate) previous: Option<u64>,
}

impl Stamp {
    /// Writes the stamp and a checksum into `value`, which must hold at least [`STAMP_BYTES`].
    pub(crate) fn write(self, value: &mut [u8]) {
        let (intended, previous) = value[verify::STAMP_BYTES..STAMP_BYTES].split_at_mut(8);
        intended.copy_from_slice(&self.intended.as_ns().to_be_bytes());
        previous.copy_from_slice(&self.previous.unwrap_or(NO_PREVIOUS).to_be_bytes());
        verify::stamp(value, self.id);
    }

    /// Returns the stamp of `value`, or `None` if it has none or is corrupt.
    pub(crate) fn read(value: &[u8]) -> Option<Self> {
        let id = verify::read_stamp(value)?;
        let (intended, rest) = value[verify::STAMP_BYTES..].split_first_chunk::<8>()?;
        let previous = u64::from_be_bytes(*rest.first_chunk::<8>()?);
        Some(Self {
            id,
            intended: Instant::from_ns(u64::from_be_bytes(*intended)),
            previous: (previous != NO_PREVIOUS).then_some(previous),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamp_round_trips_unless_the_value_is_altered() {
        for previous in [None, Some(0)] {
            let id = RecordId { run: 1, producer: 0, partition: 2, number: 3 };
            let (stamp, mut value) = (Stamp { id, intended: Instant::from_ns(4), previous }, [7; 60]);
            stamp.write(&mut value);
            assert_eq!(Stamp::read(&value), Some(stamp));
            value[59] = 8;
            assert_eq!(Stamp::read(&value), None);
        }
    }
}
