//! What a batch has in it, in four bytes, to tell a retry from another batch under the same numbers.

use wire::kafka::record_batch::{BatchHeader, CRC_COVERS_FROM, HEADER_LEN};

use crate::crc::combined;

/// The CRC-32C of a batch's records, compressed as their client sent them: the topic may have them compressed otherwise, and next
/// time otherwise again. Of a batch that a start has found in the commit log that is not known.
///
/// Without the header: a client may give its batch another time when it sends it again, and so does the broker where a topic has its
/// clock. It is made of the batch's CRC, not of its bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Content(pub(super) u32);

impl Content {
    /// Of a batch that an earlier version noted, or a start has replayed.
    pub const UNKNOWN: Content = Content(0);

    /// That of the batch with this header; never [`Self::UNKNOWN`], for a client can choose its CRC.
    pub fn of(header: &BatchHeader) -> Self {
        let before = crc32c::crc32c(&header.to_bytes()[CRC_COVERS_FROM..]);
        Self(combined(before, header.crc, header.size - HEADER_LEN).max(1))
    }

    /// Whether the two are not known to differ.
    pub fn may_be(self, other: Self) -> bool {
        self == other || self == Self::UNKNOWN || other == Self::UNKNOWN
    }
}

#[cfg(test)]
mod tests {
    use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
    use wire::kafka::compression::Codec;
    use wire::kafka::record_batch::{TimestampType, set_crc, set_timestamps};

    use super::*;

    #[test]
    fn records_whose_crc_is_zero_are_told_from_others() {
        let of = |change: u32| {
            let mut builder = BatchBuilder::new(Codec::None);
            builder.push(&NewRecord { value: Some(b"12345678"), ..NewRecord::default() });
            let mut bytes = builder.build().unwrap().to_vec();
            let at = bytes.len() - 4;
            // The four bytes that bring the CRC of those before them to 0.
            let end = crc32c::crc32c(&bytes[HEADER_LEN..at]) ^ 0x9be0_9bab;
            bytes[at..].copy_from_slice(&(end ^ change).to_le_bytes());
            set_crc(&mut bytes);
            (crc32c::crc32c(&bytes[HEADER_LEN..]), Content::of(&BatchHeader::parse(&bytes).unwrap()))
        };
        let ((crc, chosen), (_, other)) = (of(0), of(9));
        assert_eq!(crc, 0);
        assert!(!chosen.may_be(other) && !other.may_be(chosen));
    }

    #[test]
    fn it_is_that_of_the_records_whatever_the_header_says() {
        for length in [0, 5, 3_000, 2 << 20] {
            let value = vec![7; length];
            let mut builder =
                BatchBuilder::new(Codec::None).producer(Producer { id: 5, epoch: 0, base_sequence: 0 });
            builder.push(&NewRecord { timestamp: 9, value: Some(&value), ..NewRecord::default() });
            let mut bytes = builder.build().unwrap().to_vec();
            let content = Content::of(&BatchHeader::parse(&bytes).unwrap());
            assert_eq!(content.0, crc32c::crc32c(&bytes[HEADER_LEN..]), "{length}");
            set_timestamps(&mut bytes, TimestampType::LogAppendTime, 77);
            assert_eq!(Content::of(&BatchHeader::parse(&bytes).unwrap()), content);
        }
    }
}
