//! The reference model of the store: every batch in staging order, and what has been acknowledged or read.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use storage::types::LogId;
use storage::{Catalog, LogConfig, LogSpec, Replicas};
use wire::kafka::record::Record;
use wire::kafka::record_batch::BatchHeader;

/// A staged batch, covering offsets `base..next`.
#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub(crate) base: i64,
    pub(crate) next: i64,
    /// The batch's CRC, which covers its content but not its offset.
    pub(crate) crc: u32,
    pub(crate) acknowledged: bool,
    pub(crate) producer: Option<(i64, i32)>,
    /// The decoded records. Empty unless the log is compacted.
    pub(crate) records: Rc<[Record]>,
}

/// The unacknowledged batch of an idempotent producer.
#[derive(Clone, Debug)]
pub(crate) struct Outstanding {
    pub(crate) bytes: Bytes,
    pub(crate) sequence: i32,
}

/// The idempotent producer of one log. Its state survives broker restarts.
#[derive(Clone, Debug)]
pub(crate) struct IdempotentProducer {
    pub(crate) id: i64,
    pub(crate) next_sequence: i32,
    pub(crate) outstanding: Option<Outstanding>,
    /// Whether a task is currently sending for this producer.
    pub(crate) busy: bool,
}

/// The additional state of a replicated log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replica {
    /// The committed offset. Consumers must not read beyond it, and truncation above it must not affect the
    /// producer state below it.
    pub(crate) committed: i64,
    /// The ID of the log's producer, which resends truncated batches. It changes after a truncation below
    /// `committed`.
    pub(crate) producer: i64,
    /// The leader epoch of new batches.
    pub(crate) epoch: i32,
    /// The latest epoch whose start marker was acknowledged.
    pub(crate) marker_epoch: Option<i32>,
    /// Whether `ModelLog::truncating` is a reset to a new start offset rather than a truncation.
    pub(crate) is_resetting: bool,
    /// The offset below which the log was told that all replicas are compacted.
    pub(crate) cleaned: i64,
}

/// The expected state of one log.
#[derive(Clone, Debug)]
pub(crate) struct ModelLog {
    pub(crate) spec: LogSpec,
    pub(crate) batches: Vec<Batch>,
    /// The base offset of the first batch.
    pub(crate) first: i64,
    pub(crate) replica: Replica,
    /// Lower bound of the log start offset: deletion up to here was acknowledged.
    pub(crate) start: i64,
    /// Upper bound of the log start offset: deletion up to here was requested.
    pub(crate) start_max: i64,
    /// The number of retention passes in progress. They may delete records appended after they started.
    pub(crate) retention_passes: u32,
    /// The offset below which records have been returned to a reader.
    pub(crate) read_end: i64,
    /// The number of truncations started so far. A read that overlaps one may see the old or the new data.
    pub(crate) truncations: u64,
    /// The target offset of a truncation that has started but was not acknowledged.
    pub(crate) truncating: Option<i64>,
    pub(crate) idempotent: Option<IdempotentProducer>,
    /// Whether the log went offline in this incarnation.
    pub(crate) offline: bool,
    /// The offsets that the cleaner may remove, if it goes by live records.
    pub(crate) released: Option<BTreeSet<i64>>,
}

impl ModelLog {
    /// Returns the log end offset, including all staged batches.
    pub(crate) fn end(&self) -> i64 {
        self.batches.last().map_or(self.first, |batch| batch.next)
    }

    pub(crate) fn is_compacted(&self) -> bool {
        self.spec.config.compaction.is_some() || self.released.is_some()
    }

    /// Adds a batch that was staged at offset `base`.
    pub(crate) fn push(&mut self, base: i64, bytes: &Bytes, producer: Option<(i64, i32)>) {
        let header = BatchHeader { base_offset: base, ..BatchHeader::parse(bytes).expect("valid batch") };
        let records =
            if self.is_compacted() { crate::checks::compaction::records(bytes, base) } else { Vec::new() };
        let (next, records) = (header.next_offset(), records.into());
        self.batches.push(Batch { base, next, crc: header.crc, acknowledged: false, producer, records });
    }

    /// Returns the offset below which records were acknowledged or read, and so must survive a crash.
    pub(crate) fn required_end(&self) -> i64 {
        let acknowledged = self.batches.iter().rev().find(|batch| batch.acknowledged);
        acknowledged.map_or(0, |batch| batch.next).max(self.read_end)
    }

    pub(crate) fn batch_at(&self, base: i64) -> Option<&Batch> {
        let index = self.batches.binary_search_by_key(&base, |batch| batch.base).ok()?;
        self.batches.get(index)
    }

    pub(crate) fn acknowledge(&mut self, base: i64, crc: u32) {
        let found = self.batches.iter_mut().rev().find(|batch| batch.base == base && batch.crc == crc);
        if let Some(batch) = found {
            batch.acknowledged = true;
        }
    }

    /// Returns whether the log is one of several replicas. Only such logs are truncated, and they use
    /// [`Replica::producer`].
    pub(crate) fn is_replicated(&self) -> bool {
        self.spec.config.replicas == Replicas::Several
    }

    /// Returns the producer's next sequence number, or `None` if the log has no batch from it.
    pub(crate) fn next_sequence(&self, producer: i64) -> Option<i32> {
        let sequence_after = |batch: &Batch| {
            let (_, sequence) = batch.producer.filter(|(id, _)| *id == producer)?;
            Some(sequence + (batch.next - batch.base) as i32)
        };
        self.batches.iter().rev().find_map(sequence_after)
    }

    /// Truncates the log to `end`.
    pub(crate) fn truncate(&mut self, end: i64) {
        self.batches.retain(|batch| batch.next <= end);
        self.read_end = self.read_end.min(end);
        self.replica.committed = self.replica.committed.min(end);
    }

    /// Empties the log and restarts it at offset `start`.
    pub(crate) fn reset(&mut self, start: i64) {
        self.batches.clear();
        self.released.iter_mut().for_each(BTreeSet::clear);
        (self.first, self.start, self.start_max, self.read_end) = (start, start, start, start);
        self.replica.committed = start;
    }
}

/// The expected state of all logs on all shards.
#[derive(Debug, Default)]
pub(crate) struct Model {
    pub(crate) live: BTreeMap<u64, ModelLog>,
    pub(crate) issued: u64,
    pub(crate) next_crc_salt: u64,
    pub(crate) next_producer: i64,
    pub(crate) has_live_records: bool,
    /// The shard that the metadata names for each log that has been moved.
    pub(crate) named: BTreeMap<u64, u32>,
    /// The shard that has each log in this incarnation, if it is not the one of [`shard_of`].
    pub(crate) holders: BTreeMap<u64, u32>,
}

impl Model {
    /// Adds a log, as if it had been created in the metadata log. Every third log is replicated.
    pub(crate) fn create(&mut self, name: &str, config: LogConfig, idempotent: bool) -> LogSpec {
        self.issued += 1;
        let replicas = if self.issued.is_multiple_of(3) { Replicas::Several } else { Replicas::One };
        let config = LogConfig { replicas, ..config };
        let spec = LogSpec { id: LogId(self.issued), name: name.to_owned(), config };
        self.next_producer += 1;
        let producer =
            IdempotentProducer { id: self.next_producer, next_sequence: 0, outstanding: None, busy: false };
        let mut log = ModelLog {
            spec: spec.clone(),
            batches: Vec::new(),
            first: 0,
            replica: Replica { epoch: 1, ..Replica::default() },
            start: 0,
            start_max: 0,
            retention_passes: 0,
            read_end: 0,
            truncations: 0,
            truncating: None,
            idempotent: None,
            offline: false,
            released: self.has_live_records.then(BTreeSet::new),
        };
        if idempotent && !log.is_replicated() {
            log.idempotent = Some(producer);
        }
        self.live.insert(self.issued, log);
        spec
    }

    pub(crate) fn catalog(&self) -> Catalog {
        let live = self.live.values().map(|log| (log.spec.id, log.spec.clone())).collect();
        Catalog { live, issued_max: LogId(self.issued) }
    }

    pub(crate) fn on_shard(&self, shard: u32, shards: u32) -> Vec<u64> {
        let holder = |id: &u64| self.holders.get(id).copied().unwrap_or(shard_of(*id, shards));
        self.live.keys().copied().filter(|id| holder(id) == shard).collect()
    }

    /// Returns the shard that each log has to be on after a start with `shards` shards.
    pub(crate) fn placement(&self, shards: u32) -> BTreeMap<u64, u32> {
        let named = |id: u64| shard_of(self.named.get(&id).map_or(id, |shard| u64::from(*shard)), shards);
        self.live.keys().map(|id| (*id, named(*id))).collect()
    }
}

/// Returns the shard that owns log `id` until it is moved.
pub(crate) fn shard_of(id: u64, shards: u32) -> u32 {
    (id % u64::from(shards)) as u32
}
