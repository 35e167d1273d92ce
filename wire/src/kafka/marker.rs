//! Transaction markers (KIP-98).
//!
//! A marker is a control batch that ends a transaction in one partition. Its single record has the result in
//! its key and the coordinator epoch in its value.

use bytes::Bytes;

use super::batch_builder::{BatchBuilder, NewRecord, Producer};
use super::compression::Codec;
use super::record::{ControlRecord, Records};
use super::record_batch::{Batch, BatchError, BatchHeader, NO_SEQUENCE};

/// The result of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionResult {
    /// The transaction was committed.
    Commit,
    /// The transaction was aborted.
    Abort,
}

impl TransactionResult {
    /// Converts the `committed` flag of a request.
    #[must_use]
    pub fn from_wire(committed: bool) -> Self {
        if committed { Self::Commit } else { Self::Abort }
    }

    /// Returns the result recorded in a marker batch, or `None` if the batch is not a marker.
    #[must_use]
    pub fn from_marker(header: &BatchHeader, bytes: &Bytes) -> Option<Self> {
        if !header.attributes.is_control() || bytes.len() != header.size {
            return None;
        }
        let batch = Batch { header: *header, bytes: bytes.clone() };
        match ControlRecord::parse(&Records::new(&batch, header.size).ok()?.next()?.ok()?.key?)? {
            ControlRecord::Commit => Some(Self::Commit),
            ControlRecord::Abort => Some(Self::Abort),
            ControlRecord::Other(_) => None,
        }
    }

    /// Builds the marker batch for a producer ID and epoch. It is 78 bytes long and has base offset 0.
    pub fn to_marker(
        self,
        id: i64,
        epoch: i16,
        coordinator_epoch: i32,
        timestamp: i64,
    ) -> Result<Bytes, BatchError> {
        let key = if self == Self::Commit { ControlRecord::Commit } else { ControlRecord::Abort }.key();
        let mut value = [0; 6];
        value[2..].copy_from_slice(&coordinator_epoch.to_be_bytes());
        let mut builder = BatchBuilder::new(Codec::None)
            .producer(Producer { id, epoch, base_sequence: NO_SEQUENCE })
            .transactional()
            .control();
        builder.push(&NewRecord { timestamp, key: Some(&key), value: Some(&value), headers: &[] });
        builder.build()
    }
}
