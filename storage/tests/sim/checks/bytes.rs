//! Checks that reads return the appended bytes, in order and without gaps.

use bytes::Bytes;
use wire::kafka::record_batch::Batches;

use crate::model::ModelLog;

/// Checks the result of a read from offset `from`, whose last batch may be incomplete. Returns the offset
/// after the last complete batch.
pub(crate) fn check(log: &ModelLog, from: i64, bytes: Bytes) -> i64 {
    let id = log.spec.id;
    let mut next = None;
    for batch in Batches::new(bytes) {
        // Ignore an incomplete last batch, as a client would.
        let Ok(batch) = batch else { break };
        let header = &batch.header;
        if let Err(error) = header.verify_crc(&batch.bytes) {
            panic!("log {id}: batch at offset {} is corrupt: {error}", header.base_offset);
        }
        match next {
            None => assert!(
                header.base_offset <= from && header.last_offset() >= from,
                "log {id}: read from {from} starts with offsets {} to {}",
                header.base_offset,
                header.last_offset()
            ),
            Some(next) => assert_eq!(header.base_offset, next, "log {id}: offsets are not contiguous"),
        }
        let expected = log.batch_at(header.base_offset);
        let expected =
            expected.unwrap_or_else(|| panic!("log {id}: nothing was staged at {}", header.base_offset));
        assert_eq!(
            (header.crc, header.next_offset()),
            (expected.crc, expected.next),
            "log {id}: batch at offset {} differs from the appended one",
            header.base_offset
        );
        next = Some(header.next_offset());
    }
    next.unwrap_or(from)
}
