//! Generates the bytes of record values.
//!
//! Values are consecutive slices of a pool that is larger than a batch. A codec therefore sees only the
//! requested redundancy, and no repeated values. By default the pool contains random capital letters, like
//! the payloads of `kafka-producer-perf-test`, which compress to a little over half their size. With
//! `--compressibility`, each block of the pool consists of random bytes followed by zeros.
//! `--payloads` and `--payload-file` shrink the pool to a few values, which then repeat.

use std::ops::Range;
use std::time::SystemTime;

use bytes::Bytes;
use reactor::Instant;
use serde_derive::{Deserialize, Serialize};

use crate::limits::PAYLOAD_POOL_BYTES;
use crate::random::Rng;
use crate::serde_forms::instant;

/// Size of the latency stamp at the start of a value.
pub(crate) const STAMP_BYTES: usize = 16;

/// Size of one block of random bytes and zeros. It is small compared with any batch, and large compared with
/// a codec's overhead for encoding a run.
const BLOCK_BYTES: usize = 512;

/// Marks a stamp that holds a wall-clock time, in place of a run ID.
const WALL_CLOCK_MARK: u64 = u64::from_be_bytes(*b"\0loadgen");

/// Which values repeat.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Repetition {
    /// None within a batch.
    #[default]
    None,
    /// There are only `count` values of `bytes` each.
    Values { count: usize, bytes: usize },
    /// Every value is this one.
    Constant(Bytes),
}

/// Converts between this host's monotonic clock and the wall clock, which other hosts share.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct WallClock {
    #[serde(with = "instant")]
    pub(crate) at: Instant,
    /// The nanoseconds since the Unix epoch at `at`.
    pub(crate) unix_ns: u64,
}

impl WallClock {
    pub(crate) fn now() -> Self {
        let unix_ns = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64;
        Self { at: reactor::now(), unix_ns }
    }

    /// Returns the nanoseconds since the Unix epoch at `instant`.
    pub(crate) fn unix_ns_at(self, instant: Instant) -> u64 {
        self.unix_ns.wrapping_add(instant.as_ns().wrapping_sub(self.at.as_ns()))
    }

    /// Like [`stamp`], but any process can read the time.
    pub(crate) fn stamp(self, value: &mut [u8], intended: Instant) {
        stamp(value, WALL_CLOCK_MARK, Instant::from_ns(self.unix_ns_at(intended)));
    }

    /// Returns the Unix time in nanoseconds that [`WallClock::stamp`] wrote into `value`, if it did.
    pub(crate) fn read_stamp(value: &[u8]) -> Option<u64> {
        read_stamp(value, WALL_CLOCK_MARK).map(Instant::as_ns)
    }
}

/// A circular buffer of bytes from which record values are taken.
#[derive(Debug)]
pub(crate) struct PayloadPool {
    bytes: Vec<u8>,
    position: usize,
}

impl PayloadPool {
    /// Creates a pool of which about the fraction `compressibility` (0 to 1) can be compressed away, or a
    /// pool of capital letters if it is `None`.
    pub(crate) fn new(compressibility: Option<f64>, repetition: &Repetition, rng: &mut Rng) -> Self {
        let (pool_bytes, block_bytes) = match repetition {
            Repetition::None => (PAYLOAD_POOL_BYTES, BLOCK_BYTES),
            Repetition::Values { count, bytes } => (count * bytes, *bytes),
            Repetition::Constant(value) => return Self { bytes: value.to_vec(), position: 0 },
        };
        let mut bytes = Vec::with_capacity(pool_bytes + 8);
        while bytes.len() < pool_bytes {
            let word = rng.next_u64().to_le_bytes();
            match compressibility {
                None => bytes.extend(word.map(|byte| b'A' + byte % 26)),
                Some(_) => bytes.extend(word),
            }
        }
        bytes.truncate(pool_bytes);
        let zeros = (compressibility.unwrap_or(0.0) * block_bytes as f64) as usize;
        for block in bytes.chunks_mut(block_bytes) {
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

    /// Returns the bytes of a stamp at `position`.
    pub(crate) fn stamp_at(&mut self, position: usize) -> &mut [u8] {
        &mut self.bytes[position..position + STAMP_BYTES]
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
        PayloadPool::new(compressibility, &Repetition::None, &mut Rng::stream(7, &[]))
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
    fn limited_values_repeat_and_end_in_zeros() {
        let repetition = Repetition::Values { count: 3, bytes: 100 };
        let mut pool = PayloadPool::new(Some(0.25), &repetition, &mut Rng::stream(7, &[]));
        let mut next = || pool.next_range(100).map(|range| pool.get(range).to_vec()).unwrap();
        let values: Vec<Vec<u8>> = (0..4).map(|_| next()).collect();
        assert!(values[0] == values[3] && values[0] != values[1] && values[1] != values[2]);
        assert!(values.iter().all(|value| value[75..] == [0; 25] && value[70..75] != [0; 5]));
    }

    #[test]
    fn wall_clock_stamp_does_not_depend_on_the_monotonic_clock() {
        let mut value = vec![0; 16];
        assert_eq!(WallClock::read_stamp(&value), None);
        WallClock { at: Instant::from_ns(500), unix_ns: 9000 }.stamp(&mut value, Instant::from_ns(400));
        assert_eq!(WallClock::read_stamp(&value), Some(8900));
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
