//! The control batch that ends a transaction in one partition (KIP-98): one record, whose key says how and whose value by which coordinator.

use bytes::Bytes;

use super::batch_builder::{BatchBuilder, NewRecord, Producer};
use super::compression::Codec;
use super::record::{ControlRecord, Records};
use super::record_batch::{Batch, BatchError, BatchHeader, NO_SEQUENCE};

/// How a transaction ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Its records count.
    Commit,
    /// They never will.
    Abort,
}

impl Outcome {
    /// As requests say it.
    #[must_use]
    pub fn from_wire(committed: bool) -> Self {
        if committed { Self::Commit } else { Self::Abort }
    }

    /// What a batch says; `None` if it is no marker.
    #[must_use]
    pub fn of(header: &BatchHeader, bytes: &Bytes) -> Option<Self> {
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

    /// The marker of a producer in an epoch, 78 bytes with base offset 0.
    pub fn marker(
        self,
        (id, epoch): (i64, i16),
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
