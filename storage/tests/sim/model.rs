//! What the store should have: every batch in the order in which it was staged, and what was promised of it.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use storage::types::LogId;
use storage::{Catalog, LogConfig, LogSpec, Replicas};
use wire::kafka::record::Record;
use wire::kafka::record_batch::BatchHeader;

/// A batch that was staged.
#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub(crate) base: i64,
    pub(crate) next: i64,
    /// The batch's own checksum, which covers its content and not its place.
    pub(crate) crc: u32,
    pub(crate) acknowledged: bool,
    pub(crate) producer: Option<(i64, i32)>,
    /// Where the log is compacted.
    pub(crate) records: Rc<[Record]>,
}

/// The one batch that an idempotent producer has not been answered for.
#[derive(Clone, Debug)]
pub(crate) struct Outstanding {
    pub(crate) bytes: Bytes,
    pub(crate) sequence: i32,
}

/// An idempotent producer of one log. It lives on when the broker does not.
#[derive(Clone, Debug)]
pub(crate) struct Idempotent {
    pub(crate) id: i64,
    pub(crate) next_sequence: i32,
    pub(crate) outstanding: Option<Outstanding>,
    /// A task sends for it now.
    pub(crate) busy: bool,
}

/// What a replicated log has more.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replica {
    /// No reader may see more, and no cut above may change what is known of the producer below.
    pub(crate) committed: i64,
    /// The id of its producer, who sends again what a cut takes; another after a cut below `committed`.
    pub(crate) producer: i64,
    /// Under which batches are appended, and the newest whose mark was answered.
    pub(crate) epoch: i32,
    pub(crate) marked: Option<i32>,
    /// What `truncating` says is where the log is to begin anew.
    pub(crate) begins: bool,
    /// It was told that all replicas have cleaned below.
    pub(crate) cleaned: i64,
}

/// One log.
#[derive(Clone, Debug)]
pub(crate) struct ModelLog {
    pub(crate) spec: LogSpec,
    pub(crate) batches: Vec<Batch>,
    /// Where the first of them begins.
    pub(crate) first: i64,
    pub(crate) replica: Replica,
    /// Offsets below were dropped, durably; and offsets below this may have been.
    pub(crate) start: i64,
    pub(crate) start_max: i64,
    /// Looks of retention that have not been answered: they drop what they find, which may be newer than they are.
    pub(crate) retaining: u32,
    /// A reader was shown everything below.
    pub(crate) shown: i64,
    /// Truncations that have begun, ever: a reader who was on his way meanwhile may have seen either side.
    pub(crate) truncations: u64,
    /// A truncation to here has begun and was not answered.
    pub(crate) truncating: Option<i64>,
    pub(crate) idempotent: Option<Idempotent>,
    /// Its files have failed in this life.
    pub(crate) offline: bool,
}

impl ModelLog {
    /// The end when everything staged is there.
    pub(crate) fn end(&self) -> i64 {
        self.batches.last().map_or(self.first, |batch| batch.next)
    }

    pub(crate) fn is_compacted(&self) -> bool {
        self.spec.config.compaction.is_some()
    }

    /// A batch was staged at this offset.
    pub(crate) fn push(&mut self, base: i64, bytes: &Bytes, producer: Option<(i64, i32)>) {
        let header = BatchHeader { base_offset: base, ..BatchHeader::parse(bytes).expect("a batch") };
        let records =
            if self.is_compacted() { crate::checks::tables::records(bytes, base) } else { Vec::new() };
        let (next, records) = (header.next_offset(), records.into());
        self.batches.push(Batch { base, next, crc: header.crc, acknowledged: false, producer, records });
    }

    /// The end that was promised to producers and readers.
    pub(crate) fn promised_end(&self) -> i64 {
        let acknowledged = self.batches.iter().rev().find(|batch| batch.acknowledged);
        acknowledged.map_or(0, |batch| batch.next).max(self.shown)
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

    /// Whether it is one of several replicas: then it is cut, and its producer is [`Replica::producer`].
    pub(crate) fn is_replicated(&self) -> bool {
        self.spec.config.replicas == Replicas::Several
    }

    /// The sequence with which a producer goes on; none when the log has no batch of it.
    pub(crate) fn next_sequence(&self, producer: i64) -> Option<i32> {
        let of = |batch: &Batch| {
            let (_, sequence) = batch.producer.filter(|(id, _)| *id == producer)?;
            Some(sequence + (batch.next - batch.base) as i32)
        };
        self.batches.iter().rev().find_map(of)
    }

    /// It ends here now.
    pub(crate) fn cut(&mut self, end: i64) {
        self.batches.retain(|batch| batch.next <= end);
        self.shown = self.shown.min(end);
        self.replica.committed = self.replica.committed.min(end);
    }

    /// It is empty, and starts here.
    pub(crate) fn begin_at(&mut self, start: i64) {
        self.batches.clear();
        (self.first, self.start, self.start_max, self.shown) = (start, start, start, start);
        self.replica.committed = start;
    }
}

/// All logs, of all shards.
#[derive(Debug, Default)]
pub(crate) struct Model {
    pub(crate) live: BTreeMap<u64, ModelLog>,
    pub(crate) issued: u64,
    pub(crate) next_crc_salt: u64,
    pub(crate) next_producer: i64,
}

impl Model {
    /// A new log of a name, as if the metadata log had it.
    pub(crate) fn create(&mut self, name: &str, config: LogConfig, idempotent: bool) -> LogSpec {
        self.issued += 1;
        let replicas = if self.issued.is_multiple_of(3) { Replicas::Several } else { Replicas::One };
        let config = LogConfig { replicas, ..config };
        let spec = LogSpec { id: LogId(self.issued), name: name.to_owned(), config };
        self.next_producer += 1;
        let producer =
            Idempotent { id: self.next_producer, next_sequence: 0, outstanding: None, busy: false };
        let mut log = ModelLog {
            spec: spec.clone(),
            batches: Vec::new(),
            first: 0,
            replica: Replica { epoch: 1, ..Replica::default() },
            start: 0,
            start_max: 0,
            retaining: 0,
            shown: 0,
            truncations: 0,
            truncating: None,
            idempotent: None,
            offline: false,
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
        self.live.keys().copied().filter(|id| shard_of(*id, shards) == shard).collect()
    }
}

/// Where a log lies.
pub(crate) fn shard_of(id: u64, shards: u32) -> u32 {
    (id % u64::from(shards)) as u32
}
