//! The compaction workload. In a third of the runs, records have keys, some are tombstones, and most logs are
//! compacted alongside the rest of the workload. In the runs of [`WITH_LIVE_RECORDS`], the cleaner instead removes the
//! records that the workload has released.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use reactor::sim::Random;
use storage::types::Offset;
use storage::{CleanerConfig, Compaction, LiveRecords, LiveWord, Log, LogConfig};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;

use crate::model::ModelLog;
use crate::workload::Shard;

/// A tombstone retention time that exceeds the duration of any run.
pub(crate) const LONG_RETENTION_MS: u64 = 86_400_000;

/// The bit of a seed that selects cleaning by [`LiveRecords`].
pub(crate) const WITH_LIVE_RECORDS: u64 = 1 << 49;

/// The compaction settings derived from a seed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionPlan {
    is_by_key: bool,
    keys: u64,
    tombstones_one_in: u64,
    pub(crate) cleaner: CleanerConfig,
}

impl CompactionPlan {
    pub(crate) fn from_seed(seed: u64) -> Option<Self> {
        let random = Random::new(seed, "tables");
        let is_by_key = seed & WITH_LIVE_RECORDS == 0;
        (random.one_in(3) || !is_by_key).then(|| Self {
            is_by_key,
            keys: *random.pick(&[2, 12, 60, 400]),
            tombstones_one_in: *random.pick(&[2, 5, 30]),
            cleaner: CleanerConfig {
                buffer_bytes: *random.pick(&[400, 2_000, 1 << 20]),
                bytes_per_second: random.one_in(6).then_some(20 << 20),
                backoff: Duration::from_millis(random.range(2..30)),
            },
        })
    }

    /// Adapts a log configuration to a run with compaction.
    pub(crate) fn config(self, random: &Random, config: LogConfig) -> LogConfig {
        let compaction = Compaction {
            dirty_millionths: *random.pick(&[0, 100_000, 500_000]),
            lag_ms_min: *random.pick(&[0, 0, 0, 10]),
            lag_ms_max: *random.pick(&[u64::MAX, 40]),
            delete_retention_ms: *random.pick(&[0, 0, 20, LONG_RETENTION_MS]),
        };
        LogConfig {
            compaction: (!random.one_in(5) && self.is_by_key).then_some(compaction),
            segment_bytes: config.segment_bytes / 4,
            ..config
        }
    }

    /// Builds a batch of keyed records with about `bytes` bytes of values.
    pub(crate) fn batch(self, shard: &Shard, salt: u64, bytes: u64, producer: Option<Producer>) -> Bytes {
        let random = &shard.random;
        let mut builder =
            BatchBuilder::new(if random.one_in(4) { *random.pick(&Codec::ALL) } else { Codec::None });
        if let Some(producer) = producer {
            builder = builder.producer(producer);
        }
        let records = random.range(1..9);
        let value = crate::filler(salt, (bytes / records) as usize);
        for index in 0..records {
            let number = random.below(self.keys);
            // Keys have various lengths, including zero. A few records have no key, as if they predated
            // compaction.
            let key = (!random.one_in(100)).then(|| number.to_string().repeat(number as usize % 23));
            builder.push(&NewRecord {
                timestamp: shard.timestamps.at(salt + index),
                key: key.as_deref().map(str::as_bytes),
                value: (!random.one_in(self.tombstones_one_in)).then_some(&value),
                headers: &[("salt", Some(&salt.to_le_bytes()))],
            });
        }
        builder.build().expect("valid batch")
    }
}

/// Tells the log that all replicas have compacted up to a random offset, at most as far as this replica.
pub(crate) fn report_replicas_cleaned(shard: &Shard, log: &Log, model_log: &mut ModelLog) {
    let cleaned = log.cleaned_up_to().0;
    let below = if shard.random.one_in(2) { cleaned } else { shard.random.below(cleaned as u64 + 1) as i64 };
    model_log.replica.cleaned = model_log.replica.cleaned.max(below);
    log.set_cleaned_on_all_replicas(Offset(below));
}

/// Releases committed records in random windows, and passes the remaining ones to the cleaner.
pub(crate) async fn release_records(shard: Shard) {
    loop {
        shard.pause(1_000..12_000).await;
        let Some(log) = shard.pick_log().and_then(|id| shard.log(id)) else { continue };
        let (mut model, random) = (shard.model.borrow_mut(), &shard.random);
        let Some(ModelLog { released: Some(released), truncating: None, replica, .. }) =
            model.live.get_mut(&log.id().0)
        else {
            continue;
        };
        let pick = || random.range(log.start_offset().0 as u64..log.end_offset().0 as u64 + 1) as i64;
        let (start, committed) =
            (if random.one_in(3) { log.start_offset().0 } else { pick() }, log.high_watermark().0);
        let (window, kept_one_in) = (start..start.max(pick()).max(pick()), *random.pick(&[2, 5, 1_000]));
        replica.committed = replica.committed.max(committed);
        let mut words = BTreeMap::new();
        // The window may pass the high watermark. The log must keep those records although they are not marked.
        for offset in window.start..window.end.min(committed) {
            if released.contains(&offset) || !random.one_in(kept_one_in) {
                released.insert(offset);
                continue;
            }
            let first = offset - offset % LiveWord::OFFSETS;
            let word = words.entry(first).or_insert(LiveWord { first, mask: 0, bytes: 0 });
            word.mask |= 1 << (offset - first);
            // Wrong sizes must neither lose records nor keep the cleaner busy.
            word.bytes += random.below(600) as u32;
        }
        log.poll_cleaning();
        log.set_live_records(LiveRecords { window, words: words.into_values().collect() });
        shard.coverage.borrow_mut().add("windows of cleaned logs", u64::from(log.cleaned_up_to().0 > 0));
    }
}
