//! Decompresses and compresses whole batches in steps, for the features that read or rewrite their records.

use bytes::Bytes;
use reactor::resource::{ClientKey, FairPermit};
use storage::Store;
use wire::kafka::compression::{Codec, Compressor, Decompressor};
use wire::kafka::record_batch::{Batch, BatchError, BatchHeader, HEADER_LEN};
use wire::kafka::record_view::RecordViews;

use crate::limits::{DECOMPRESSED_BATCH_BYTES_MAX, RECOMPRESS_STEP_BYTES, VALIDATION_LARGE_BYTES};
use crate::validate::compute_crc;

/// The number of records that a loop over a [`DecodedBatch`] should visit between two checks for a yield.
pub const RECORDS_PER_YIELD: u32 = 128;

/// A batch whose records are uncompressed.
///
/// If they have expanded to several megabytes, it holds the shard's only permit for such batches. A task must
/// therefore drop it before it decodes another batch or waits for anything.
pub struct DecodedBatch {
    /// The header of the original batch.
    pub header: BatchHeader,
    records: Bytes,
    _permit: Option<FairPermit>,
}

impl DecodedBatch {
    /// Decompresses a batch. An uncompressed one is not copied.
    ///
    /// # Errors
    /// Fails if the compressed data is malformed or too large.
    pub async fn new(store: &Store, batch: &Batch) -> Result<Self, BatchError> {
        let (header, stored) = (batch.header, batch.bytes.slice(HEADER_LEN..));
        let codec = header.codec()?;
        if codec == Codec::None {
            return Ok(Self { header, records: stored, _permit: None });
        }
        let mut decompressor = Decompressor::new(codec, &stored, DECOMPRESSED_BATCH_BYTES_MAX)?;
        let (mut records, mut permit) = (Vec::new(), None);
        while decompressor.advance()? {
            records.extend_from_slice(decompressor.buffered());
            decompressor.consume(decompressor.buffered().len());
            if records.len() >= VALIDATION_LARGE_BYTES && permit.is_none() {
                permit = Some(store.large_decompression().acquire(ClientKey::current()).await);
            }
            reactor::yield_if_needed().await;
        }
        Ok(Self { header, records: records.into(), _permit: permit })
    }

    /// Returns the records in order.
    pub fn records(&self) -> RecordViews<'_> {
        RecordViews::new(&self.header, &self.records)
    }

    /// Returns the buffer from which [`Self::records`] borrows. A clone of it does not hold the permit.
    pub fn buffer(&self) -> &Bytes {
        &self.records
    }

    /// Returns the uncompressed size of the records.
    pub fn records_bytes(&self) -> usize {
        self.records.len()
    }
}

/// Returns a buffer for [`encode`], to which `records_bytes` bytes of records can be added without growing it.
pub fn batch_buffer(records_bytes: usize) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(HEADER_LEN + records_bytes);
    buffer.resize(HEADER_LEN, 0);
    buffer
}

/// Builds a batch from a [`batch_buffer`] with uncompressed records, using the fastest level of the header's codec.
/// The size and the CRC of `header` are ignored.
///
/// # Errors
/// Fails if the header has an unknown codec.
pub async fn encode(mut header: BatchHeader, buffer: Vec<u8>) -> Result<Batch, BatchError> {
    let mut bytes = match header.codec()? {
        Codec::None => buffer,
        codec => {
            let (records, level) =
                (&buffer[HEADER_LEN..], matches!(codec, Codec::Gzip | Codec::Zstd).then_some(1));
            let size = Some(records.len() as u64);
            let mut compressor = Compressor::with_input_size(codec, level, vec![0; HEADER_LEN], size)?;
            for step in records.chunks(RECOMPRESS_STEP_BYTES) {
                compressor.write(step)?;
                reactor::yield_if_needed().await;
            }
            compressor.finish()?
        }
    };
    header.size = bytes.len();
    bytes[..HEADER_LEN].copy_from_slice(&header.to_bytes());
    header.crc = compute_crc(&bytes).await.value();
    bytes[..HEADER_LEN].copy_from_slice(&header.to_bytes());
    Ok(Batch { header, bytes: bytes.into() })
}
