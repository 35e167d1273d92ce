//! Reads the log for the searches of [`selection`](crate::store::selection).

use std::cell::RefCell;
use std::rc::Rc;

use broker_metadata::messaging::queue::{QueueDefinition, QueueType};
use broker_metrics::activity::Traffic;
use broker_queue::{Claim, DeadReason, Queue, Step};
use tracing::warn;

use super::LogStore;
use super::chunk::{Chunk, Slot};
use super::reading::{Progress, ReadHint};
use crate::limits::{CATCH_UP_TIMEOUT, RECORDS_PER_STEP, SKIPPED_SETS_SHARE};
use crate::store::selection::{
    Candidate, Found, Lookup, ReadyIndex, Request, Search, Searchable, Searched, Status,
};
use crate::store::{HolderId, StoreError, StoreFuture};

/// The ready records below the last stable offset.
struct Visible<'a>(&'a Queue, i64);

/// A store during one step of a search, for which its state machine is borrowed.
struct View<'a> {
    store: &'a LogStore,
    queue: &'a QueueDefinition,
    machine: &'a mut Queue,
    visible_end: i64,
    may_skip: bool,
    may_block: bool,
    /// The time on the clock of the state machine, and the time against which records expire.
    now_ms: i64,
    age_clock_ms: i64,
    /// The chunk and the record that were looked up last.
    chunk: Option<Rc<Chunk>>,
    slot: Option<Slot>,
}

impl Searchable for LogStore {
    fn search<'a>(&'a self, search: &'a RefCell<Search>, mut request: Request) -> StoreFuture<'a, Found> {
        Box::pin(async move {
            if let Some(name) = request.holder.and_then(|it| self.holders.borrow().get(&it).cloned()) {
                self.restore_groups().await?;
                self.take_offer(&name);
            }
            let chunk = self.read_for(search, request).await?;
            self.check_open()?;
            if request.holder.is_some_and(|holder| !self.holders.borrow().contains_key(&holder)) {
                return Err(StoreError::Unavailable);
            }
            self.follow_log_start();
            let (queue, visible_end) = (self.definition(), self.share.horizon().visible_end);
            let (may_skip, may_block, age_clock_ms) = (self.may_skip(), self.may_block(), self.now_ms());
            request.has_counts |= queue.kind == QueueType::Quorum;
            let mut found = self.share.update(|machine, now_ms| {
                let mut view = View {
                    store: self,
                    queue: &queue,
                    machine,
                    visible_end,
                    may_skip,
                    may_block,
                    now_ms,
                    age_clock_ms,
                    chunk,
                    slot: None,
                };
                search.borrow_mut().step(&mut view, request)
            });
            self.mark_returned(&mut found.messages, request.has_counts);
            self.wake_dead_letters();
            self.release_chunks();
            let scanned_end = self.share.machine().scanned_end();
            if found.status == Status::Finished
                && scanned_end < visible_end
                && search.borrow().reaches(scanned_end)
            {
                found.status =
                    if self.next_scan() == Step::Done { Status::Stalled } else { Status::Unfinished };
            }
            if found.status == Status::Stalled {
                self.report_stall(&queue);
            }
            Ok(found)
        })
    }
}

impl LogStore {
    /// Returns whether a step of a search would make progress.
    pub(super) fn has_unexamined(&self, search: &RefCell<Search>) -> bool {
        match self.candidate_of(search) {
            Some(next) => {
                search.borrow().stalled_at != Some(next.offset) || (self.may_skip() && self.may_block())
            }
            None => self.next_scan() != Step::Done,
        }
    }

    /// Scans as far as a search needs, and returns the chunk with its next candidate.
    async fn read_for(
        &self,
        search: &RefCell<Search>,
        request: Request,
    ) -> Result<Option<Rc<Chunk>>, StoreError> {
        self.check_open()?;
        self.follow_log_start();
        let mut hint = ReadHint { client: request.limits.client, records: RECORDS_PER_STEP as u64 };
        if self.share.machine().needs_records() {
            // A priority queue with a long backlog is searched in the part that it has seen.
            let started = reactor::now();
            self.find(
                hint,
                |_, _| if started.elapsed() < CATCH_UP_TIMEOUT { self.next_scan() } else { Step::Done },
            )
            .await?;
        } else if self.candidate_of(search).is_none()
            && let Progress::NeedsRead(offset) = self.follow(self.next_scan())
        {
            self.chunk_at(offset, hint).await?;
            self.follow(self.next_scan());
        }
        let Some(next) = self.candidate_of(search) else { return Ok(None) };
        if next.is_returned {
            hint.records = 1;
        }
        self.chunk_at(next.offset, hint).await.map(Some)
    }

    fn candidate_of(&self, search: &RefCell<Search>) -> Option<Candidate> {
        search.borrow_mut().candidate(&Visible(&self.share.machine(), self.share.horizon().visible_end))
    }

    fn next_scan(&self) -> Step {
        self.share.machine().next_step_ahead(self.share.horizon(), u64::MAX)
    }

    fn may_skip(&self) -> bool {
        let bytes_max = self.context.config.queue.bytes_max as usize / SKIPPED_SETS_SHARE;
        self.share.horizon().admits_new && self.share.machine().skipped_bytes() < bytes_max
    }

    fn may_block(&self) -> bool {
        self.share.machine().may_block(self.share.horizon())
    }

    fn report_stall(&self, queue: &QueueDefinition) {
        self.stalled_searches.set(self.stalled_searches.get() + 1);
        if self.context.shard.log_limiter.allows() {
            let (vhost, queue) = (&queue.vhost, &queue.name);
            if !self.may_block() && self.share.horizon().admits_new {
                return warn!(
                    ?vhost,
                    ?queue,
                    "a selector cannot search further because too many messages wait for their groups"
                );
            }
            warn!(
                ?vhost,
                ?queue,
                "a selector or browser has no memory to search further; consume the backlog or raise queues.bytes"
            );
        }
    }
}

impl ReadyIndex for Visible<'_> {
    fn highest_level(&self) -> u8 {
        self.0.highest_level()
    }

    fn first_ready_from(&self, level: u8, from: i64) -> Option<i64> {
        self.0.first_ready_from(level, from).filter(|offset| *offset < self.1)
    }
}

impl ReadyIndex for View<'_> {
    fn highest_level(&self) -> u8 {
        self.machine.highest_level()
    }

    fn first_ready_from(&self, level: u8, from: i64) -> Option<i64> {
        Visible(self.machine, self.visible_end).first_ready_from(level, from)
    }
}

impl Searched for View<'_> {
    fn look_up(&mut self, offset: i64) -> Lookup {
        let store = self.store;
        if !self.chunk.as_ref().is_some_and(|chunk| chunk.offsets.contains(&offset)) {
            self.chunk = store.cache.get(store.id, offset);
        }
        let Some(chunk) = &self.chunk else { return Lookup::NeedsRead };
        self.slot = chunk.slot(offset).copied();
        let Some(slot) = &self.slot else {
            self.machine.discard_at(offset);
            // The tally may have counted the record before compaction removed it.
            store.tally.borrow_mut().reset();
            return Lookup::Removed;
        };
        if store.is_expired_in(self.machine, slot, self.age_clock_ms) {
            assert!(store.give_up_in(self.machine, slot, DeadReason::Expired), "a candidate is ready");
            store.tally.borrow_mut().remove(slot);
            return Lookup::Removed;
        }
        let message = chunk.message(slot, self.queue).annotated(self.machine.annotations().get(offset));
        Lookup::Ready(message, self.machine.deliveries_of(offset))
    }

    fn skip(&mut self, level: u8, offset: i64) -> bool {
        self.machine.skip(level, offset, self.may_skip)
    }

    fn decline(&mut self, holder: HolderId, offset: i64) {
        if self.slot.is_some_and(|slot| slot.group.is_some()) {
            self.machine.decline(&self.store.holders.borrow()[&holder], offset);
        }
    }

    fn acquire(&mut self, holder: HolderId, offset: i64) -> Claim {
        let Some(slot) = self.slot.filter(|slot| slot.offset == offset) else {
            unreachable!("a message is looked up before it is acquired")
        };
        let name = &self.store.holders.borrow()[&holder];
        let claim = self.store.claim(self.machine, name, &slot, self.may_block);
        if claim != Claim::Granted {
            return claim;
        }
        self.machine.acquire_at(name, offset, self.now_ms);
        self.store.tally.borrow_mut().remove(&slot);
        self.store
            .share
            .partition()
            .traffic
            .add(Traffic { bytes_out: slot.record_bytes.into(), ..Traffic::default() });
        claim
    }
}
