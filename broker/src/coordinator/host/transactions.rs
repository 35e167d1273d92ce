//! Brings [positions within transactions](crate::coordinator::group::unstable) and their markers into the log.
//!
//! These batches change nothing that a snapshot has, so they need not stand in line with the others; but one thing at a time is done for a
//! producer. All runs in tasks of its own, which go on when nobody waits.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use reactor::Priority;
use reactor::sync::Notify;
use storage::Purpose;
use storage::fair_turns::FairTurns;
use storage::types::{Offset, ProducerId};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{Batch, BatchError, NO_SEQUENCE};

use super::{GroupHost, Positions};
use crate::coordinator::group::appends::client_error;
use crate::coordinator::group::records::{self, PassedOver};
use crate::coordinator::limits::{BATCH_BYTES_MAX, HEAVY_POSITIONS_BYTES};
use crate::coordinator::transaction::limits::PARKED_MAX;
use crate::coordinator::{Caller, Record, Reply, log_bytes};
use crate::limits::{COMMIT_WAITS_MAX, POSITIONS_STEP};
use crate::shard::PartitionId;
use crate::shard::shard::Shard;
use crate::shard::transactions::{Marked, Marker, Seen, Writer};

/// Upon this clients ask again.
const AGAIN: ErrorCode = ErrorCode::CoordinatorLoadInProgress;

/// They are written one after the other, and hold memory that others wait for. Clients send one at a time.
const COMMITS_A_WRITER_MAX: usize = 4;

/// The producers for which something is being done.
pub(super) struct Writers {
    busy: RefCell<BTreeSet<i64>>,
    freed: Notify,
    /// How many commits of each are under way.
    commits: RefCell<BTreeMap<i64, usize>>,
    /// Bytes of committed positions that stand in line with plain commits.
    settling: Rc<FairTurns>,
}

impl Default for Writers {
    fn default() -> Self {
        let settling = FairTurns::new(HEAVY_POSITIONS_BYTES);
        Self { busy: RefCell::default(), freed: Notify::new(), commits: RefCell::default(), settling }
    }
}

/// One of these.
struct UnderWay<'a>(&'a Writers, i64);

impl Writers {
    fn begin_commit(&self, producer: i64) -> Result<UnderWay<'_>, ErrorCode> {
        let mut all = self.commits.borrow_mut();
        *Some(all.entry(producer).or_default())
            .filter(|count| **count < COMMITS_A_WRITER_MAX)
            .ok_or(AGAIN)? += 1;
        Ok(UnderWay(self, producer))
    }
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        let mut all = self.0.commits.borrow_mut();
        let left = all.remove(&self.1).filter(|count| *count > 1);
        all.extend(left.map(|count| (self.1, count - 1)));
    }
}

impl GroupHost {
    /// Its partition.
    pub fn id(&self) -> PartitionId {
        self.partition.id
    }

    /// `TxnOffsetCommit` of a writer whom the partition admits.
    pub async fn commit_within(
        self: &Rc<Self>,
        shard: Rc<Shard>,
        writer: Writer,
        caller: Caller,
        positions: Positions,
    ) -> Result<Reply, ErrorCode> {
        let (host, Positions { mut request, weight, keeps, .. }) = (Rc::clone(self), positions);
        let _counted = self.writers.begin_commit(writer.id)?;
        let _turn = self.turn(weight, log_bytes(&request), keeps).await;
        let commit = async move {
            let (partition, load) = (&host.partition, host.loads.get());
            if !partition.admits(writer) {
                return Err(AGAIN);
            }
            request.topics.retain(|topic| shard.image().topic_by_id(&topic.topic_id).is_some());
            let (response, held) =
                host.look(|groups, now| groups.hold(writer.id, &caller, &request, now))??;
            if held.is_empty() {
                return Ok(Reply::OffsetCommit(response));
            }
            let staged = partition
                .append_own(batch_of(writer, &held), || {
                    host.check_load(load).is_ok() && partition.admits(writer)
                })
                .await;
            if staged.is_err() && host.check_load(load).is_ok() {
                host.coordinator.borrow_mut().release(writer.id, held.len());
            }
            host.wait(Some(staged.map_err(|error| client_error(error.code()))?))
                .await
                .map_err(client_error)?;
            if host.check_load(load).is_ok() {
                host.coordinator.borrow_mut().replace_held(writer.id, &held);
            }
            Ok(Reply::OffsetCommit(response))
        };
        reactor::timeout(COMMIT_WAITS_MAX, self.alone(writer, commit))
            .await
            .unwrap_or(Err(ErrorCode::CoordinatorNotAvailable))
    }

    /// Ends a transaction: its positions count, or are forgotten; then the marker.
    pub async fn mark(self: &Rc<Self>, marker: Marker, sure_of: Option<Seen>) -> Marked {
        let (host, producer) = (Rc::clone(self), marker.writer.id);
        let end = async move {
            let (partition, load) = (&host.partition, host.loads.get());
            if let Err(unsure) = partition.check_marker(&marker, sure_of) {
                return Ok(unsure);
            }
            let held = || host.look(|groups, _| groups.held_count(producer));
            for skipped in (0..if marker.commits { held()? } else { 0 }).step_by(POSITIONS_STEP) {
                let (origin, bytes) = host.look(|groups, _| groups.to_settle(producer, skipped))?;
                let _turn = host.writers.settling.take_many(origin, bytes).await;
                host.check_load(load)?;
                let written =
                    host.ask(|groups, token, now| groups.settle_some(producer, skipped, token, now)).await?;
                if written != Reply::Settled(Ok(())) {
                    return Err(AGAIN);
                }
                reactor::give_way().await;
            }
            host.check_load(load)?;
            let marked = partition.mark(&marker, sure_of, Purpose::Coordination).await;
            while marked == Marked::Committed && held()? > 0 {
                host.coordinator.borrow_mut().release(producer, POSITIONS_STEP);
                reactor::give_way().await;
            }
            host.coordinator.borrow_mut().note_marker();
            host.shorten_when_due();
            Ok(marked)
        };
        self.alone(marker.writer, end).await.unwrap_or_else(|code| Marked::Failed(code.code()))
    }

    /// Writes the positions of transactions that have begun below `start` once more, within these, so that the log may start there. Else one
    /// that is left open would keep all that others write meanwhile.
    pub(super) async fn carry_over(&self, start: Offset, load: u64) -> Result<(), ErrorCode> {
        let (log, mut after, mut last, mut bytes) = (&self.partition.log, None, None, 0);
        while let Some((id, open)) = log.next_open_transaction(after) {
            after = Some(id);
            let writer = Writer { id: id.0, epoch: open.epoch.0 };
            // One that is replaced meanwhile has a successor among these, or behind `start`.
            let newest = self.coordinator.borrow().newest_held(id.0).filter(|_| open.first < start);
            let mut ranks = newest.map_or(0..0, |newest| i64::MIN..newest.saturating_add(1));
            let is_open = || log.open_transaction(id) == Some(open);
            while is_open() {
                let some = self.coordinator.borrow().some_held(id.0, &mut ranks);
                if some.is_empty() {
                    break;
                }
                match self
                    .partition
                    .append_own(batch_of(writer, &some), || self.check_load(load).is_ok() && is_open())
                    .await
                {
                    Ok(staged) => last = Some(staged),
                    Err(error) if is_open() => return Err(error.code()),
                    // What counts of them was committed before its marker.
                    Err(_) => {}
                }
                // Not a commit for each: the log grows meanwhile.
                bytes += some.iter().map(Record::pending_bytes).sum::<usize>();
                if bytes >= BATCH_BYTES_MAX {
                    bytes = 0;
                    self.wait(last.take()).await?;
                }
                reactor::give_way().await;
            }
            reactor::give_way().await;
        }
        self.wait(last).await?;
        self.check_load(load)
    }

    /// The records of a batch that count as they are. Those of an open transaction are held; those of one that has committed follow once more.
    pub(super) fn decode(&self, batch: &Batch) -> (Vec<Record>, Option<PassedOver>) {
        let header = &batch.header;
        if !header.attributes.is_transactional() {
            return records::decode_batch(batch);
        }
        let open = self.partition.log.open_transaction(ProducerId(header.producer_id));
        if open.is_none_or(|open| header.base_offset < open.first.0) {
            self.coordinator.borrow_mut().note_marker();
            return (Vec::new(), None);
        }
        let (held, passed_over) = records::decode_batch(batch);
        self.coordinator.borrow_mut().hold_again(header.producer_id, &held);
        (Vec::new(), passed_over)
    }

    /// Whether it serves, and has not read its log anew.
    fn check_load(&self, load: u64) -> Result<(), ErrorCode> {
        self.check_open().and(if self.loads.get() == load { Ok(()) } else { Err(AGAIN) })
    }

    async fn alone<T: 'static>(
        self: &Rc<Self>,
        writer: Writer,
        work: impl Future<Output = Result<T, ErrorCode>> + 'static,
    ) -> Result<T, ErrorCode> {
        let turn = async {
            while !self.writers.busy.borrow_mut().insert(writer.id) {
                self.writers.freed.notified().await;
            }
        };
        reactor::timeout(PARKED_MAX, turn).await.map_err(|_| AGAIN)?;
        let (host, work) = (Rc::clone(self), Box::pin(work));
        let work = async move {
            let done = work.await;
            host.writers.busy.borrow_mut().remove(&writer.id);
            host.writers.freed.notify_all();
            done
        };
        reactor::spawn(Priority::Latency, "group-transaction", work).await
    }
}

fn batch_of(writer: Writer, held: &[Record]) -> Result<Bytes, BatchError> {
    let producer = Producer { id: writer.id, epoch: writer.epoch, base_sequence: NO_SEQUENCE };
    let (mut builder, timestamp) =
        (BatchBuilder::new(Codec::None).producer(producer).transactional(), reactor::wall_clock_ms());
    for (key, value) in held.iter().map(Record::encode) {
        builder.push(&NewRecord { timestamp, key: Some(&key), value: value.as_deref(), headers: &[] });
    }
    builder.build()
}
