//! Generates records with the requested sizes, keys, headers and payload, deterministically from the run's
//! seed.
//!
//! The `latency` and `verify` commands overwrite the start of each value with a *stamp*: a few bytes that
//! tell the consumer when the record was due ([`crate::payload::stamp`]) or which record it is
//! ([`crate::verify::stamp`]).

use std::ops::Range;

use wire::kafka::batch_builder::NewRecord;

use crate::distributions::{HeaderShape, KeyDistribution, KeySampler, SizeDistribution};
use crate::limits::{HEADER_BYTES_MAX, HEADERS_MAX};
use crate::payload::{PayloadPool, Repetition, STAMP_BYTES};
use crate::random::{Rng, mix};

/// The distributions from which records are generated.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RecordShape {
    pub(crate) sizes: SizeDistribution,
    pub(crate) keys: KeyDistribution,
    pub(crate) headers: HeaderShape,
    /// The fraction of the payload that compression can remove. If `None`, payloads are random capital
    /// letters.
    pub(crate) compressibility: Option<f64>,
    pub(crate) repetition: Repetition,
}

const HEADER_NAMES: [&str; HEADERS_MAX] = [
    "header-0",
    "header-1",
    "header-2",
    "header-3",
    "header-4",
    "header-5",
    "header-6",
    "header-7",
    "header-8",
    "header-9",
    "header-10",
    "header-11",
    "header-12",
    "header-13",
    "header-14",
    "header-15",
];

static HEADER_VALUE: [u8; HEADER_BYTES_MAX] = [b'h'; HEADER_BYTES_MAX];

/// Size of a key: `key-` followed by the 12-digit key number.
const KEY_BYTES: usize = 16;

/// Generates the records of one thread, one at a time, reusing its buffers.
pub(crate) struct RecordSource {
    shape: RecordShape,
    min_value_bytes: usize,
    keys: Option<KeySampler>,
    /// `(thread index, thread count)`, which selects this thread's share of the keys.
    thread: (u64, u64),
    headers: Vec<(&'static str, Option<&'static [u8]>)>,
    pool: PayloadPool,
    rng: Rng,
    /// The current value's range in the pool, or `None` if it was copied into `value`.
    pool_range: Option<Range<usize>>,
    /// The position and the former content of the current value's stamp in the pool.
    stamped: Option<(usize, [u8; STAMP_BYTES])>,
    value: Vec<u8>,
    key: [u8; KEY_BYTES],
}

impl RecordSource {
    /// Creates the source for `thread`, given as `(thread index, thread count)`. Values have at least
    /// `min_value_bytes`, so that the caller can write its send time or record ID into them.
    pub(crate) fn new(shape: RecordShape, seed: u64, thread: (usize, usize), min_value_bytes: usize) -> Self {
        let HeaderShape { count, bytes } = shape.headers;
        let mut rng = Rng::stream(seed, &[1, thread.0 as u64]);
        let pool = PayloadPool::new(shape.compressibility, &shape.repetition, &mut rng);
        let mut source = Self {
            keys: KeySampler::new(shape.keys, thread.1 as u64),
            shape,
            min_value_bytes,
            thread: (thread.0 as u64, thread.1 as u64),
            headers: HEADER_NAMES[..count].iter().map(|name| (*name, Some(&HEADER_VALUE[..bytes]))).collect(),
            pool,
            rng,
            pool_range: None,
            stamped: None,
            value: Vec::new(),
            key: *b"key-000000000000",
        };
        source.advance();
        source
    }

    /// Generates the next record. If it has a key, returns the key's hash, which determines the partition.
    pub(crate) fn advance(&mut self) -> Option<u64> {
        if let Some((position, former)) = self.stamped.take() {
            self.pool.stamp_at(position).copy_from_slice(&former);
        }
        let size = self.shape.sizes.sample(&mut self.rng, self.min_value_bytes);
        self.pool_range = self.pool.next_range(size);
        if self.pool_range.is_none() {
            self.pool.fill(&mut self.value, size);
        }
        let keys = self.keys.as_ref()?;
        let (thread, threads) = self.thread;
        let mut number = keys.sample(&mut self.rng) * threads + thread;
        let hash = mix(number);
        for digit in self.key[4..].iter_mut().rev() {
            *digit = b'0' + (number % 10) as u8;
            number /= 10;
        }
        Some(hash)
    }

    /// Returns the current value for the caller to modify, copying it out of the pool if necessary.
    pub(crate) fn value_mut(&mut self) -> &mut [u8] {
        if let Some(pool_range) = self.pool_range.take() {
            self.value.clear();
            self.value.extend_from_slice(self.pool.get(pool_range));
        }
        &mut self.value
    }

    /// Returns the first [`STAMP_BYTES`] of the current value for the caller to modify, without copying the rest.
    pub(crate) fn stamp_mut(&mut self) -> &mut [u8] {
        let Some(range) = &self.pool_range else { return &mut self.value[..STAMP_BYTES] };
        let stamp = self.pool.stamp_at(range.start);
        self.stamped.get_or_insert_with(|| (range.start, std::array::from_fn(|index| stamp[index])));
        stamp
    }

    /// Returns the current record. The sender sets its timestamp.
    pub(crate) fn record(&self) -> NewRecord<'_> {
        NewRecord {
            key: self.keys.as_ref().map(|_| &self.key[..]),
            value: Some(self.pool_range.clone().map_or(&self.value, |pool_range| self.pool.get(pool_range))),
            headers: &self.headers,
            ..NewRecord::default()
        }
    }

    pub(crate) fn has_keys(&self) -> bool {
        self.keys.is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{HashMap, HashSet};

    use super::*;

    fn shape(keys: &str) -> RecordShape {
        RecordShape {
            sizes: SizeDistribution::Uniform(20, 40),
            keys: keys.parse().unwrap(),
            headers: HeaderShape { count: 2, bytes: 5 },
            compressibility: None,
            repetition: Repetition::None,
        }
    }

    fn keys_of(source: &mut RecordSource) -> HashMap<Vec<u8>, u64> {
        let mut keys = HashMap::new();
        for _ in 0..2000 {
            let hash = source.advance().unwrap();
            let before = keys.insert(source.record().key.unwrap().to_vec(), hash);
            assert!(before.is_none_or(|before| before == hash), "a key should always have the same hash");
        }
        keys
    }

    #[test]
    fn records_match_requested_shape() {
        let mut source = RecordSource::new(shape("uniform:10"), 1, (0, 1), 0);
        for _ in 0..100 {
            source.advance();
            let record = source.record();
            assert!((20..=40).contains(&record.value.unwrap().len()));
            assert_eq!(
                record.headers,
                [("header-0", Some(&b"hhhhh"[..])), ("header-1", Some(&b"hhhhh"[..]))]
            );
            assert!(record.key.unwrap().starts_with(b"key-00000000000"));
        }
        assert!(RecordSource::new(shape("none"), 1, (0, 1), 0).record().key.is_none());
    }

    #[test]
    fn same_seed_generates_same_records() {
        let records = |seed| {
            let mut source = RecordSource::new(shape("zipf:1000,0.9"), seed, (0, 1), 0);
            let draw = |_| {
                source.advance();
                (source.record().key.map(<[u8]>::to_vec), source.record().value.map(<[u8]>::to_vec))
            };
            (0..50).map(draw).collect::<Vec<_>>()
        };
        assert_eq!(records(5), records(5));
        assert_ne!(records(5), records(6));
    }

    #[test]
    fn stamp_does_not_stay_in_later_values() {
        let repetition = Repetition::Constant(vec![1; 20].into());
        let shape = RecordShape { sizes: SizeDistribution::Fixed(20), repetition, ..shape("none") };
        let mut source = RecordSource::new(shape, 1, (0, 1), STAMP_BYTES);
        source.stamp_mut().fill(2);
        assert_eq!(source.record().value.unwrap(), [&[2; 16][..], &[1; 4]].concat());
        source.advance();
        assert_eq!(source.record().value.unwrap(), [1; 20]);
    }

    #[test]
    fn threads_use_disjoint_keys() {
        let keys = |thread| keys_of(&mut RecordSource::new(shape("uniform:90"), 1, (thread, 3), 0));
        let all: Vec<_> = (0..3).flat_map(|thread| keys(thread).into_keys()).collect();
        assert_eq!((all.len(), all.iter().collect::<HashSet<_>>().len()), (90, 90));
    }
}
