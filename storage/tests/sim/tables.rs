//! Compacted logs: in a part of the runs records have keys, some are tombstones, and most logs are compacted while all else goes on.

use std::time::Duration;

use bytes::Bytes;
use reactor::sim::Random;
use storage::types::Offset;
use storage::{CleanerConfig, Compaction, Log, LogConfig};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;

use crate::model::ModelLog;
use crate::work::Shard;

/// Tombstones that are kept for so long outlive every run.
pub(crate) const LONG_MS: u64 = 86_400_000;

/// What a seed makes of them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tables {
    keys: u64,
    tombstones_one_in: u64,
    pub(crate) cleaner: CleanerConfig,
}

impl Tables {
    pub(crate) fn draw(seed: u64) -> Option<Self> {
        let random = Random::new(seed, "tables");
        random.one_in(3).then(|| Self {
            keys: *random.pick(&[2, 12, 60, 400]),
            tombstones_one_in: *random.pick(&[2, 5, 30]),
            cleaner: CleanerConfig {
                buffer_bytes: *random.pick(&[400, 2_000, 1 << 20]),
                bytes_per_second: random.one_in(6).then_some(20 << 20),
                backoff: Duration::from_millis(random.range(2..30)),
            },
        })
    }

    /// The settings of a log of such a run.
    pub(crate) fn config(random: &Random, config: LogConfig) -> LogConfig {
        let compaction = Compaction {
            dirty_millionths: *random.pick(&[0, 100_000, 500_000]),
            lag_ms_min: *random.pick(&[0, 0, 0, 10]),
            lag_ms_max: *random.pick(&[u64::MAX, 40]),
            delete_retention_ms: *random.pick(&[0, 0, 20, LONG_MS]),
        };
        LogConfig {
            compaction: (!random.one_in(5)).then_some(compaction),
            segment_bytes: config.segment_bytes / 4,
            ..config
        }
    }

    /// A batch of about so many bytes.
    pub(crate) fn batch(self, shard: &Shard, salt: u64, bytes: u64, producer: Option<Producer>) -> Bytes {
        let random = &shard.random;
        let mut builder =
            BatchBuilder::new(if random.one_in(4) { *random.pick(&Codec::ALL) } else { Codec::None });
        if let Some(producer) = producer {
            builder = builder.producer(producer);
        }
        let records = random.range(1..9);
        let value: Vec<u8> =
            salt.to_le_bytes().into_iter().cycle().take((bytes / records) as usize).collect();
        for index in 0..records {
            let number = random.below(self.keys);
            // Of every length from none on; and no key at all, as from the time before a topic was compacted.
            let key = (!random.one_in(100)).then(|| number.to_string().repeat(number as usize % 23));
            builder.push(&NewRecord {
                timestamp: shard.times.at(salt + index),
                key: key.as_deref().map(str::as_bytes),
                value: (!random.one_in(self.tombstones_one_in)).then_some(&value),
                headers: &[("salt", Some(&salt.to_le_bytes()))],
            });
        }
        builder.build().expect("a batch")
    }
}

/// The other replicas have cleaned some of what this one has.
pub(crate) fn hear_of_replicas(shard: &Shard, log: &Log, known: &mut ModelLog) {
    let own = log.cleaned_up_to().0;
    let below = if shard.random.one_in(2) { own } else { shard.random.below(own as u64 + 1) as i64 };
    known.replica.cleaned = known.replica.cleaned.max(below);
    log.set_cleaned_everywhere(Offset(below));
}
