//! Generates the bytes of record values.
//!
//! Values are consecutive slices of a pool that is larger than a batch. A codec therefore sees only the
//! requested redundancy, and no repeated values. By default the pool contains random capital letters, like
//! the payloads of `kafka-producer-perf-test`, which compress to a little over half their size. With
//! `--compressibility`, each block of the pool consists of random bytes followed by zeros.

use std::ops::Range;

use reactor::Instant;

use crate::limits::PAYLOAD_POOL_BYTES;
use crate::random::Rng;

/// Size of the latency stamp at the start of a value.
pub(crate) const STAMP_BYTES: usize = 16;

/// Size of one block of random bytes and zeros. It is small compared with any batch, and large compared with
/// a codec's overhead for encoding a run.
const BLOCK_BYTES: usize = 512;

/// A circular buffer of bytes from which record values are taken.
#[derive(Debug)]
pub(crate) struct PayloadPool {
    bytes: Vec<u8>,
    position: usize,
}

impl PayloadPool {
    /// Creates a pool of which about the fraction `compressibility` (0 to 1) can be compressed away, or a
    /// pool of capital letters if it is `None`.
    pub(crate) fn new(compressibility: Option<f64>, rng: &mut Rng) -> Self {
        let mut bytes = Vec::with_capacity(PAYLOAD_POOL_BYTES + 8);
        while bytes.len() < PAYLOAD_POOL_BYTES {
            let word = rng.next_u64().to_le_bytes();
            match compressibility {
                None => bytes.extend(word.map(|byte| b'A' + byte % 26)),
                Some(_) => bytes.extend(word),
            }
        }
        bytes.truncate(PAYLOAD_POOL_BYTES);
        let zeros = (compressibility.unwrap_or(0.0) * BLOCK_BYTES as f64) as usize;
        for block in bytes.chunks_mut(BLOCK_BYTES) {
            let random_len = block.len().saturating_sub(zeros);
            block[random_len..].fill(0);
        }
        Self { bytes, position: 0 }
    }

    /// Advances by `len` bytes and returns their range. Returns `None` without advancing if they would wrap
    /// around and so need to be copied.
    pub(crate) fn next_range(&mut self, len: usize) -> Option<Range<usize>> {
        let range = self.position..self.position + len;
        (range.end <= self.bytes.len()).then(|| {
            self.position = range.end % self.bytes.len();
            range
        })
    }

    /// Returns the bytes of a range from [`PayloadPool::next_range`].
    pub(crate) fn get(&self, range: Range<usize>) -> &[u8] {
        &self.bytes[range]
    }

    /// Replaces the contents of `value` with the next `len` bytes of the pool.
    pub(crate) fn fill(&mut self, value: &mut Vec<u8>, len: usize) {
        value.clear();
        while value.len() < len {
            let chunk_len = (len - value.len()).min(self.bytes.len() - self.position);
            value.extend_from_slice(&self.bytes[self.position..self.position + chunk_len]);
            self.position = (self.position + chunk_len) % self.bytes.len();
        }
    }
}

/// Writes the run ID and the intended send time into `value`, which must hold at least [`STAMP_BYTES`].
pub(crate) fn stamp(value: &mut [u8], run_id: u64, intended: Instant) {
    value[..8].copy_from_slice(&run_id.to_be_bytes());
    value[8..STAMP_BYTES].copy_from_slice(&intended.as_ns().to_be_bytes());
}

/// Returns the intended send time written by [`stamp`], or `None` if the value is not from this run.
pub(crate) fn read_stamp(value: &[u8], run_id: u64) -> Option<Instant> {
    let (written, rest) = value.split_first_chunk::<8>()?;
    let intended = rest.first_chunk::<8>()?;
    (u64::from_be_bytes(*written) == run_id).then(|| Instant::from_ns(u64::from_be_bytes(*intended)))
}

#[cfg(test)]
mod tests {
    use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
    use wire::kafka::compression::Codec;

    use super::*;

    fn pool(compressibility: Option<f64>) -> PayloadPool {
        PayloadPool::new(compressibility, &mut Rng::stream(7, &[]))
    }

    #[test]
    fn values_are_distinct_letter_strings_of_requested_length() {
        let (mut pool, mut value, mut before) = (pool(None), Vec::new(), Vec::new());
        for len in [1, 8, 100, 1023, PAYLOAD_POOL_BYTES + 5] {
            pool.fill(&mut value, len);
            assert_eq!(value.len(), len);
            assert!(value.iter().all(u8::is_ascii_uppercase));
            assert_ne!(value, before);
            before.clone_from(&value);
        }
    }

    /// Returns the fraction by which `codec` shrinks a batch of 1,000-byte values.
    fn compression_savings(codec: Codec, compressibility: Option<f64>) -> f64 {
        let (mut pool, mut value) = (pool(compressibility), Vec::new());
        let mut batch = BatchBuilder::new(codec);
        for _ in 0..100 {
            pool.fill(&mut value, 1000);
            batch.push(&NewRecord { value: Some(&value), ..NewRecord::default() });
        }
        let size = batch.size();
        1.0 - batch.build().unwrap().len() as f64 / size as f64
    }

    #[test]
    fn codecs_achieve_requested_compressibility() {
        for codec in [Codec::Lz4, Codec::Zstd, Codec::Snappy, Codec::Gzip] {
            for requested in [0.0, 0.3, 0.5, 0.8] {
                let actual = compression_savings(codec, Some(requested));
                assert!((actual - requested).abs() < 0.07, "{codec:?} {requested}: {actual}");
            }
            assert!(compression_savings(codec, Some(1.0)) > 0.9, "{codec:?}");
        }
        let letters = compression_savings(Codec::Zstd, None);
        assert!((0.35..0.45).contains(&letters), "{letters}");
    }

    #[test]
    fn stamp_round_trips() {
        let mut value = vec![0; 20];
        stamp(&mut value, 9, Instant::from_ns(123_456));
        assert_eq!(read_stamp(&value, 9), Some(Instant::from_ns(123_456)));
        assert_eq!(read_stamp(&value, 8), None, "stamp of another run");
        assert_eq!(read_stamp(b"short", 9), None);
    }
}
