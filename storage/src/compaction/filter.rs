//! Which records of a batch stay, and the batch with these. No I/O.
//!
//! * The last record of each key stays, and every record behind the range of the map. So does one without a key, which the topic has taken
//!   before it was compacted.
//! * The pass whose map has a tombstone gives its batch a delete horizon (KIP-534); a pass after that time removes it. Where there are other
//!   replicas it is the first pass after all of them have cleaned there: until then a reader may get an older record from one of these.
//! * The log's last record stays until another follows, as on a Kafka, which leaves its last segment alone: programs read until they have it.
//! * Records of aborted transactions go. Those of committed ones become plain records, which need no marker; so that goes in a later pass,
//!   when every replica has cleaned there, and none can get the records without it.
//! * What lies below the log start goes.

use reactor::planted::{Planted, planted};
use wire::kafka::batch_rewriter::Rewriter;
use wire::kafka::record_batch::{BatchError, BatchHeader, HEADER_LEN};

use super::key_map::KeyMap;
use super::keys::{Keyed, Keys};
use super::source::Source;
use super::work::{Unpacking, crc_of};
use crate::limits::{BATCH_BYTES_MAX, COMPACTION_GROWS_TO_BYTES, COMPACTION_STEP_BYTES};
use crate::shard_state::handle::Log;
use crate::types::{Offset, Timestamp};

/// Bytes by which a record grows at most when its timestamp counts from a horizon: that varint, and its size.
const GROWS_BY_BYTES: usize = 10;

/// What holds for a whole pass.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    pub(super) log_start: i64,
    /// Earlier passes have been below. A horizon above is not this log's own, or that of a pass which did not come to its end.
    pub(super) cleaned_up_to: i64,
    /// Tombstones below may go.
    pub(super) cleaned_everywhere: i64,
    pub(super) is_replicated: bool,
    /// The offset of the last record that readers see.
    pub(super) last: i64,
    pub(super) now: Timestamp,
    /// For how long tombstones stay that get their horizon; `None` is for ever.
    pub(super) kept_ms: Option<u64>,
}

/// What becomes of a batch.
#[derive(Clone, Copy, Debug)]
pub(super) enum Verdict {
    /// It is copied.
    Stays,
    /// It becomes a hole.
    Goes,
    /// It is written anew ([`Filter::rewrite`]).
    Changes {
        /// A new one.
        horizon: Option<Timestamp>,
    },
}

/// See the module.
pub(super) struct Filter {
    log: Log,
    map: KeyMap,
    rules: Rules,
    records: Vec<Keyed>,
    /// Of the last batch that was gone through: a bit for each record, whether it stays.
    stay: Vec<u64>,
    /// The latest of the tombstones that stay.
    pub(super) horizon: Option<Timestamp>,
}

/// The records of a batch that stay.
struct Staying {
    count: i32,
    /// Such that wait for a horizon.
    has_tombstones: bool,
    /// The earliest of their timestamps.
    earliest: i64,
    /// Of all records, decompressed.
    bytes: usize,
}

impl Filter {
    pub(super) fn new(log: &Log, map: KeyMap, rules: Rules) -> Self {
        Self { log: log.clone(), map, rules, records: Vec::new(), stay: Vec::new(), horizon: None }
    }

    /// The offsets of the map.
    pub(super) fn range(&self) -> std::ops::Range<i64> {
        self.map.range()
    }

    pub(super) fn log_start(&self) -> Offset {
        Offset(self.rules.log_start)
    }

    /// Puts the keys of the next batch into the map, before any is judged.
    pub(super) async fn learn(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<(), BatchError> {
        let mut keys = Keys::new(batch, header, self.map.hasher())?;
        let mut unpacking = Unpacking::new(&self.log, header);
        loop {
            let range = self.map.range();
            let is_over = keys.step(|offset| range.contains(&offset), &mut self.records)?;
            self.map.insert(&self.records);
            if is_over {
                return Ok(());
            }
            unpacking.step(keys.passed_bytes()).await;
        }
    }

    /// Of the batch that a source is at.
    pub(super) async fn judge(
        &mut self,
        header: &BatchHeader,
        source: &Source<'_>,
    ) -> Result<Verdict, BatchError> {
        let (batch, rules) = (source.batch(), &self.rules);
        let (next_offset, end) = (header.next_offset(), self.map.range().end);
        if header.is_hole() || next_offset <= rules.log_start || source.is_aborted(header) {
            return Ok(Verdict::Goes);
        }
        if header.base_offset >= end {
            return Ok(Verdict::Stays);
        }
        if header.attributes.is_control() {
            let goes = next_offset <= rules.cleaned_everywhere && header.base_offset != rules.last;
            return Ok(if goes { Verdict::Goes } else { Verdict::Stays });
        }
        if header.last_offset_delta < COMPACTION_STEP_BYTES.get() as i32
            && let Some(all) = self.map.are_all_replaced(header.base_offset..next_offset)
        {
            return Ok(if all { Verdict::Goes } else { Verdict::Stays });
        }
        let has_horizon = header.attributes.has_delete_horizon() && next_offset <= self.rules.cleaned_up_to;
        let own = self.rules.kept_ms.filter(|_| has_horizon).map(|_| Timestamp(header.base_timestamp));
        let may_go = next_offset <= self.rules.cleaned_everywhere || planted(Planted::ReplicaForgetsAlone);
        let staying =
            self.go_through(header, batch, may_go && own.is_some_and(|own| own <= self.rules.now)).await?;
        let fits = staying.bytes + GROWS_BY_BYTES * staying.count as usize <= BATCH_BYTES_MAX - HEADER_LEN;
        let kept_ms = self
            .rules
            .kept_ms
            .filter(|_| staying.has_tombstones && own.is_none() && next_offset <= end && fits);
        // From now, not from the begin of the pass, which may be hours ago.
        let new =
            kept_ms.map(|kept_ms| Timestamp(self.log.store.ages.to_date().0.saturating_add(kept_ms as i64)));
        let new = new.filter(|new| staying.earliest.checked_sub(new.0).is_some());
        // One that is there, and not its own, must not count from now on.
        let waits = self.rules.is_replicated && !may_go && !header.attributes.has_delete_horizon();
        if staying.has_tombstones {
            // Who waits makes the log due when all replicas have cleaned.
            self.horizon = self.horizon.max(new.map(|new| if waits { self.rules.now } else { new }).or(own));
        }
        let new = new.filter(|_| !waits);
        Ok(match staying.count {
            0 => Verdict::Goes,
            all if all == header.record_count && new.is_none() => Verdict::Stays,
            _ => Verdict::Changes { horizon: new },
        })
    }

    async fn go_through(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        tombstones_go: bool,
    ) -> Result<Staying, BatchError> {
        let mut keys = Keys::new(batch, header, self.map.hasher())?;
        let mut unpacking = Unpacking::new(&self.log, header);
        let mut staying = Staying { count: 0, has_tombstones: false, earliest: i64::MAX, bytes: 0 };
        let mut index = 0;
        self.stay.clear();
        loop {
            let is_over = keys.step(|offset| self.map.needs_hash(offset), &mut self.records)?;
            self.map.touch(&self.records);
            self.stay.resize((index + self.records.len()).div_ceil(64), 0);
            for record in &self.records {
                let is_over = record.is_tombstone && tombstones_go;
                if !self.map.is_replaced(record) && (!is_over || record.offset == self.rules.last) {
                    self.stay[index / 64] |= 1 << (index % 64);
                    staying.count += 1;
                    staying.has_tombstones |= record.is_tombstone && !is_over;
                    staying.earliest = staying.earliest.min(record.timestamp);
                }
                index += 1;
            }
            if is_over {
                return Ok(Staying { bytes: keys.passed_bytes(), ..staying });
            }
            unpacking.step(keys.passed_bytes()).await;
        }
    }

    /// The batch that was judged last, with the records that stay; none if it would be too large for consumers, or for followers.
    pub(super) async fn rewrite(
        &self,
        header: &BatchHeader,
        batch: &[u8],
        horizon: Option<Timestamp>,
    ) -> Result<Option<(BatchHeader, Vec<u8>)>, BatchError> {
        let mut rewriter = Rewriter::new(batch, header, BATCH_BYTES_MAX, horizon.map(|at| at.0))?;
        // Its client may have compressed with a window of 128 MiB, and a megabyte would become a hundred.
        let mut limit = (2 * header.size).clamp(COMPACTION_GROWS_TO_BYTES, BATCH_BYTES_MAX);
        // A replica that is filled takes it through its commit log; beside other brokers any log may get one.
        if self.rules.is_replicated || self.log.store.cleaner.trusted_until.get().is_some() {
            limit = limit.min(self.log.store.commit.append_max().max(header.size));
        }
        let mut unpacking = Unpacking::new(&self.log, header);
        let mut index = 0;
        let mut stays = |_| {
            index += 1;
            self.stay[(index - 1) / 64] >> ((index - 1) % 64) & 1 == 1
        };
        let (mut header, mut bytes) = loop {
            match rewriter.go_on(COMPACTION_STEP_BYTES.count(), &mut stays)? {
                Some(new) => break new,
                None if rewriter.written_bytes() > limit => return Ok(None),
                None => unpacking.step(rewriter.passed_bytes()).await,
            }
        };
        if bytes.len() > limit {
            return Ok(None);
        }
        header.crc = crc_of(&bytes).await.value();
        bytes[..HEADER_LEN].copy_from_slice(&header.to_bytes());
        Ok(Some((header, bytes)))
    }
}
