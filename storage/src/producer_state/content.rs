//! A checksum of a batch's records, used to tell a retry from a different batch with the same sequences.

use wire::kafka::record_batch::{BatchHeader, CRC_COVERS_FROM, HEADER_LEN};

use crate::crc::combine;

/// The CRC-32C of a batch's records, compressed as the client sent them.
///
/// The stored form cannot be used, because the topic may recompress batches and its codec may change. The
/// value is therefore unknown for batches replayed from the commit log. The header is excluded, because a
/// retry may have a different timestamp, set by the client or by `LogAppendTime`. The value is derived from
/// the batch's CRC without reading the records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ContentCrc(pub(super) u32);

impl ContentCrc {
    /// The value for a batch that was replayed.
    pub const UNKNOWN: ContentCrc = ContentCrc(0);

    /// Derives the value from a batch header. It never returns [`Self::UNKNOWN`], since a client can choose
    /// its CRC.
    pub fn from_header(header: &BatchHeader) -> Self {
        let before = wire::checksum::crc32c(&header.to_bytes()[CRC_COVERS_FROM..]);
        Self(combine(before, header.crc, header.size - HEADER_LEN).max(1))
    }

    /// Returns whether the two values are equal or either is unknown.
    pub fn may_match(self, other: Self) -> bool {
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
    fn zero_crc_is_not_treated_as_unknown() {
        let build = |change: u32| {
            let mut builder = BatchBuilder::new(Codec::None);
            builder.push(&NewRecord { value: Some(b"12345678"), ..NewRecord::default() });
            let mut bytes = builder.build().unwrap().to_vec();
            let at = bytes.len() - 4;
            // These four bytes make the CRC of the records 0.
            let end = wire::checksum::crc32c(&bytes[HEADER_LEN..at]) ^ 0x9be0_9bab;
            bytes[at..].copy_from_slice(&(end ^ change).to_le_bytes());
            set_crc(&mut bytes);
            (
                wire::checksum::crc32c(&bytes[HEADER_LEN..]),
                ContentCrc::from_header(&BatchHeader::parse(&bytes).unwrap()),
            )
        };
        let ((crc, chosen), (_, other)) = (build(0), build(9));
        assert_eq!(crc, 0);
        assert!(!chosen.may_match(other) && !other.may_match(chosen));
    }

    #[test]
    fn content_crc_is_independent_of_header() {
        for length in [0, 5, 3_000, 2 << 20] {
            let value = vec![7; length];
            let mut builder =
                BatchBuilder::new(Codec::None).producer(Producer { id: 5, epoch: 0, base_sequence: 0 });
            builder.push(&NewRecord { timestamp: 9, value: Some(&value), ..NewRecord::default() });
            let mut bytes = builder.build().unwrap().to_vec();
            let content = ContentCrc::from_header(&BatchHeader::parse(&bytes).unwrap());
            assert_eq!(content.0, wire::checksum::crc32c(&bytes[HEADER_LEN..]), "{length}");
            set_timestamps(&mut bytes, TimestampType::LogAppendTime, 77);
            assert_eq!(ContentCrc::from_header(&BatchHeader::parse(&bytes).unwrap()), content);
        }
    }
}
