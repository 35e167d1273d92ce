//! The part of a host in the [commit of a transaction](crate::transaction): as a target, a prepared source or the anchor.
//!
//! A queue stores one [`Intent`] for each producer ID, which describes its last commit there. The messages that it settles
//! stay locked, by a holder with that ID, until it ends. Each unfinished intent has a task, which a new host starts again.
//!
//! An anchor without an intent has not committed: it keeps one until every source has stored the outcome.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_ledger::{Budget, Owner};
use broker_queue::RangeSet;
use broker_server::join::join_all;
use broker_server::rpc::Message as _;
use broker_shard::PartitionId;
use bytes::Bytes;
use futures_util::future::{Either, select};
use reactor::Instant;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use reactor::sync::Notify;
use tracing::{error, warn};
use wire::amqp::Table;
use wire::kafka::Uuid;

use super::queue::Host;
use super::registry;
use crate::Messaging;
use crate::consume::endpoint;
use crate::consume::protocol::Settled;
use crate::limits::{
    COMMIT_CLEANUP_TIMEOUT, COMMIT_TIMEOUT, ENDED_INTENT_LIFETIME, PREPARED_TIMEOUT, STAGING_TIMEOUT,
};
use crate::publish::receiver::{self, Append};
use crate::publish::sends::{Obstacle, Sends};
use crate::store::{HolderId, Recoverable, Settlement, Store, StoreError, append, rejects_publishes};
use crate::topology::QueuePart;
use crate::transaction::protocol::{
    Chunk, CommitId, Demand, Intent, Phase, Request, Response, SettledBy, Step, Unanswered, Work,
};

/// The intents of one host, by producer ID.
#[derive(Default)]
pub(super) struct Intents {
    entries: RefCell<BTreeMap<i64, Entry>>,
    /// Whether an intent has had [unqueued](Work::has_unqueued) messages, so that a handover must wait for the next.
    pub(super) has_had_unqueued: Cell<bool>,
}

struct Entry {
    intent: Rc<Intent>,
    /// When the intent was set or loaded, or has last staged a chunk.
    since: Instant,
    obstacle: Option<Obstacle>,
    is_logged: bool,
    /// Notified when the intent is replaced, or the host closes.
    changed: Rc<Notify>,
}

/// One commit on a loaded host.
#[derive(Clone)]
struct Participant {
    messaging: Rc<Messaging>,
    host: Rc<Host>,
    store: Rc<dyn Store>,
    id: CommitId,
}

pub(crate) async fn serve(messaging: Rc<Messaging>, request: Request) -> Response {
    let Request { part, id, step } = request;
    let served = match step {
        Step::Reserve(demand) => reserve(&messaging, part, id, demand).await.map(|()| Response::Done),
        Step::Append { batch, has_ids } => {
            let client = ClientKey::UNKNOWN.to_bits();
            let append = Append { part, batch, client, stamps: Vec::new(), may_ack_early: false, has_ids };
            receiver::admit(&messaging, append, Some(id.producer)).await.map(|()| Response::Done)
        }
        step => serve_with_intent(messaging, part, id, step).await,
    };
    served.unwrap_or_else(Response::Failed)
}

/// Waits until the commits that this shard's anchors have decided are carried out, and their ends are stored. A backup
/// calls this once it defers further commits. Returns `false` if a host has closed meanwhile.
pub async fn wait_for_commits(messaging: &Messaging) -> bool {
    let mut stores = Vec::new();
    for host in messaging.hosts.all().into_iter().filter(|host| messaging.topology().is_resumable(host.part))
    {
        let Ok(store) = host.loaded().await else { continue };
        while let Some(changed) = host.intents.find(|phase| matches!(phase, Phase::Committed(_))) {
            if host.is_closed() {
                return false;
            }
            changed.notified().await;
        }
        stores.extend(host.intents.find(|_| true).map(|_| store));
        reactor::yield_if_needed().await;
    }
    join_all(stores.iter().map(|store| store.commit())).await.iter().all(Result::is_ok)
}

/// Reads the intents of a store that is not recovered yet.
pub(super) fn load(host: &Host, stored: &dyn Recoverable) {
    let mut entries = host.intents.entries.borrow_mut();
    stored.for_each_intent(&mut |producer, archive| {
        if let Some(intent) = Intent::from_archive(archive) {
            entries.insert(producer, Entry::new(intent));
        } else {
            error!(queue = %host.queue().name, "skipping the malformed intent of a transaction");
        }
    });
}

/// Locks the messages of the loaded intents, unless they have stayed locked through a move. Returns their offsets.
pub(super) async fn restore_locks(host: &Host, stored: &dyn Recoverable) -> Result<RangeSet, StoreError> {
    let mut locked = RangeSet::default();
    for (producer, intent) in host.intents.unfinished() {
        // After an unclean election, the later offsets have other records.
        let (holder, end) = (holder_of(producer), stored.epoch_end(intent.leader_epoch));
        let intact = intent.settlements.iter().map(|it| it.offsets.start..it.offsets.end.min(end));
        let held: Vec<_> = intact.filter(|offsets| !offsets.is_empty()).collect();
        if held.is_empty() || is_injected(InjectedBug::IntentLocksNotRestored) {
            continue;
        }
        if stored.held_by(holder).is_empty() {
            stored.restore_holder(holder, &Table::default(), &held).await?;
        }
        for offsets in held {
            locked.insert(offsets, ());
        }
    }
    Ok(locked)
}

/// Starts the tasks of the loaded intents.
pub(super) fn resume(messaging: &Rc<Messaging>, host: &Rc<Host>, store: &Rc<dyn Store>) {
    for (producer, intent) in host.intents.unfinished() {
        let participant = Participant {
            messaging: Rc::clone(messaging),
            host: Rc::clone(host),
            store: Rc::clone(store),
            id: CommitId { producer, epoch: intent.epoch },
        };
        if let Phase::Committed(work) = &intent.phase {
            // The cut of a backup would contain a part of this commit, and must be taken again.
            messaging.context.transactions.deferral().end();
            participant.try_begin_forward(work, true);
        }
        participant.spawn(intent);
    }
}

impl Intents {
    /// Returns whether any intent has not ended.
    pub(super) fn has_unfinished(&self) -> bool {
        self.find(|phase| !matches!(phase, Phase::Ended { .. })).is_some()
    }

    /// Returns how long each committed intent has been waiting on this host, and the queue that has last failed it.
    pub(super) fn waiting(&self) -> Vec<(Duration, Option<Obstacle>)> {
        let entries = self.entries.borrow();
        let committed = entries.values().filter(|entry| matches!(entry.intent.phase, Phase::Committed(_)));
        committed.map(|entry| (entry.since.elapsed(), entry.obstacle)).collect()
    }

    /// Wakes everything that waits for an intent, because the host has closed.
    pub(super) fn close(&self) {
        self.entries.borrow().values().for_each(|entry| entry.changed.notify_all());
    }

    fn find(&self, matches: impl Fn(&Phase) -> bool) -> Option<Rc<Notify>> {
        let entries = self.entries.borrow();
        entries.values().find(|entry| matches(&entry.intent.phase)).map(|entry| Rc::clone(&entry.changed))
    }

    fn unfinished(&self) -> Vec<(i64, Rc<Intent>)> {
        let entries = self.entries.borrow();
        let unfinished = entries.iter().filter(|(_, entry)| entry.intent.outcome().is_none());
        unfinished.map(|(producer, entry)| (*producer, Rc::clone(&entry.intent))).collect()
    }
}

impl Entry {
    fn new(intent: Intent) -> Self {
        Self {
            intent: Rc::new(intent),
            since: reactor::now(),
            obstacle: None,
            is_logged: false,
            changed: Rc::new(Notify::new()),
        }
    }
}

impl Intent {
    /// Returns whether the transaction was committed, once the intent has ended.
    fn outcome(&self) -> Option<bool> {
        if let Phase::Ended { is_committed } = self.phase { Some(is_committed) } else { None }
    }
}

/// Serves [`Step::Reserve`].
async fn reserve(
    messaging: &Rc<Messaging>,
    part: QueuePart,
    id: CommitId,
    demand: Demand,
) -> Result<(), StoreError> {
    let host = registry::host(messaging, part)?;
    let queue = host.queue();
    if let Some(topic) = queue.topic().filter(|_| demand.messages > 0) {
        let partition =
            messaging.context.shard.partition_after_move(PartitionId { topic, index: part.partition });
        append::check_writable(&messaging.context, &*partition.await.ok_or(StoreError::Unavailable)?)
            .inspect_err(|error| receiver::note_rejection(messaging, part, *error))?;
    }
    if rejects_publishes(&queue.settings) {
        Box::pin(host.loaded()).await?.reserve(id.producer, demand).await?;
    }
    Ok(())
}

async fn serve_with_intent(
    messaging: Rc<Messaging>,
    part: QueuePart,
    id: CommitId,
    step: Step,
) -> Result<Response, StoreError> {
    let host = registry::host(&messaging, part)?;
    let store = host.loaded().await?;
    store.recoverable().ok_or(StoreError::Unavailable)?;
    if matches!(step, Step::Commit { .. } | Step::Resolve) {
        messaging.context.transactions.deferral().wait_until_ended().await;
    }
    let participant = Participant { messaging, host, store, id };
    let last = participant.host.intents.entries.borrow().get(&id.producer).map(|it| Rc::clone(&it.intent));
    let own = match last {
        _ if participant.host.is_closed() => return Err(StoreError::Unavailable),
        // The gateway has had the outcome of this commit. After a success, no source would still ask for it.
        Some(later) if later.epoch > id.epoch => return Ok(Response::RolledBack),
        Some(earlier) if earlier.epoch < id.epoch && earlier.outcome().is_none() => {
            return Err(StoreError::Unavailable);
        }
        last => last.filter(|last| last.epoch == id.epoch),
    };
    participant.serve(own.as_deref(), step).await
}

impl Participant {
    /// Applies a step to the commit's `own` intent, and responds once the result is stored.
    async fn serve(&self, own: Option<&Intent>, step: Step) -> Result<Response, StoreError> {
        match (step, own.map(|intent| &intent.phase)) {
            (Step::Stage(chunk), None | Some(Phase::Staging)) => {
                return Box::pin(self.stage(own.is_none(), chunk)).await;
            }
            (Step::Prepare { anchor, settled }, None) => {
                self.check_room()?;
                self.begin(Phase::Prepared { anchor }, settled, None);
                if is_injected(InjectedBug::PreparedBeforeCommit) && self.intent().is_some() {
                    return Ok(Response::Done);
                }
            }
            (Step::Commit { settled, work }, None | Some(Phase::Staging)) => {
                self.check_room()?;
                let staged_from = own.and_then(|intent| intent.staged_from);
                if staged_from.is_none() && work.chunks.iter().any(|it| matches!(it, Chunk::Staged { .. })) {
                    self.end(false);
                } else if self.try_begin_forward(&work, false) {
                    self.begin(Phase::Committed(work), settled, staged_from);
                } else {
                    return Err(StoreError::Unavailable);
                }
                return Ok(self.wait_for_outcome().await);
            }
            (Step::Commit { .. }, _) => return Ok(self.wait_for_outcome().await),
            (Step::Resolve, Some(Phase::Committed(_))) => return Err(StoreError::Unavailable),
            (Step::Resolve, None | Some(Phase::Staging)) => self.end(false),
            (Step::Finish { is_committed }, None | Some(Phase::Staging | Phase::Prepared { .. })) => {
                self.end(is_committed);
            }
            _ => {}
        }
        Ok(self.confirm().await)
    }

    async fn stage(&self, is_first: bool, chunk: Bytes) -> Result<Response, StoreError> {
        let pool = self.messaging.pool(Budget::MessagingIncoming);
        if !pool.has_room() {
            return Err(StoreError::Unavailable);
        }
        let _memory = pool.force_charge(&Owner::BROKER, 2 * chunk.len());
        if is_first {
            self.check_room()?;
            let is_kept = !is_injected(InjectedBug::StagedSendsNotKept);
            let staged_from = if is_kept { self.stored().committed_end() } else { 1 << 59 };
            self.clone().spawn(self.set(Phase::Staging, Vec::new(), Some(staged_from)));
        } else if let Some(entry) = self.host.intents.entries.borrow_mut().get_mut(&self.id.producer) {
            entry.since = reactor::now();
        }
        self.store.commit().await?;
        self.stored().stage(chunk).await.map(Response::Staged)
    }

    /// Takes over the locks of a transaction's messages, and sets its intent. If any is lost, ends it instead.
    fn begin(&self, phase: Phase, settled: SettledBy, staged_from: Option<i64>) {
        let Some(holders) = self.holders_of(&settled) else {
            if let Phase::Committed(work) = &phase {
                self.end_forward(work);
            }
            return self.end(false);
        };
        let settlements: Vec<_> = settled.runs.into_iter().map(|(_, settled)| settled).collect();
        for (holder, settled) in holders.into_iter().zip(&settlements) {
            self.stored().pass_locks(holder, holder_of(self.id.producer), settled.offsets.clone());
        }
        self.clone().spawn(self.set(phase, settlements, staged_from));
    }

    /// Returns the holder of each run, or `None` if any message is not locked for its subscription.
    fn holders_of(&self, settled: &SettledBy) -> Option<Vec<HolderId>> {
        let (state, mut known) = (self.host.state.borrow(), BTreeMap::new());
        let is_checked = !is_injected(InjectedBug::CommitIgnoresLostAcks);
        let holders = settled.runs.iter().map(|(id, Settled { offsets, .. })| {
            let holder = *known.entry(*id).or_insert_with(|| {
                let mut subscribers = state.subscribers.iter();
                let found =
                    subscribers.find(|(_, it)| it.id == *id && it.gateway().address == settled.gateway);
                found.map_or(HolderId(0), |(holder, _)| *holder)
            });
            (self.stored().holds(holder, offsets.clone()) || !is_checked).then_some(holder)
        });
        holders.collect()
    }

    /// Applies the settlements of the commit's intent or returns its messages, and leaves only the outcome.
    fn end(&self, is_committed: bool) {
        let holder = holder_of(self.id.producer);
        for Settled { offsets, settlement } in self.intent().iter().flat_map(|intent| &intent.settlements) {
            let settlement = if is_committed { *settlement } else { Settlement::Requeue };
            self.store.settle(holder, offsets.clone(), settlement);
        }
        self.store.remove_holder(holder);
        self.set(Phase::Ended { is_committed }, Vec::new(), None);
    }

    /// Replaces the intent of the commit's producer. A new producer also removes the outcomes that no request can need.
    fn set(&self, phase: Phase, settlements: Vec<Settled>, staged_from: Option<i64>) -> Rc<Intent> {
        assert!(!self.host.is_closed(), "the state of a closed host belongs to its successor");
        let leader_epoch = self.host.term.epoch;
        let entry =
            Entry::new(Intent { epoch: self.id.epoch, phase, settlements, leader_epoch, staged_from });
        let intent = Rc::clone(&entry.intent);
        let Some(archive) = intent.to_archive() else { unreachable!("an intent is far below 4 GiB") };
        self.stored().set_intent(self.id.producer, &archive, staged_from);
        let mut entries = self.host.intents.entries.borrow_mut();
        if let Some(replaced) = entries.insert(self.id.producer, entry) {
            replaced.changed.notify_all();
            return intent;
        }
        let is_obsolete =
            |it: &Entry| it.intent.outcome().is_some() && it.since.elapsed() > ENDED_INTENT_LIFETIME;
        for (producer, _) in entries.extract_if(.., |_, entry| is_obsolete(entry)) {
            self.stored().set_intent(producer, &[], None);
        }
        intent
    }

    /// Waits until the intent has ended. A success is stored by then, as an intent that its next host would carry out.
    async fn wait_for_outcome(&self) -> Response {
        loop {
            match self.intent() {
                Some(intent) if intent.outcome() == Some(true) => return Response::Done,
                Some(intent) if intent.outcome().is_none() && !self.host.is_closed() => {
                    self.replaced(&intent).await;
                }
                _ => return self.confirm().await,
            }
        }
    }

    /// Waits until the current intent is stored, and returns whether it is a rollback.
    async fn confirm(&self) -> Response {
        let Some(intent) = self.intent() else { return Response::Interrupted };
        match self.store.commit().await {
            Err(_) => Response::Interrupted,
            Ok(()) if intent.outcome() == Some(false) => Response::RolledBack,
            Ok(()) => Response::Done,
        }
    }

    /// Starts the task that sees an intent through its phase.
    fn spawn(self, intent: Rc<Intent>) {
        let task = async move {
            match &intent.phase {
                Phase::Committed(work) => {
                    self.complete(work).await;
                    self.end_forward(work);
                }
                _ => drop(select(pin!(self.replaced(&intent)), Box::pin(self.time_out(&intent))).await),
            }
        };
        endpoint::spawn("host-intent", task).detach();
    }

    /// Ends an undecided intent whose gateway has gone silent.
    async fn time_out(&self, intent: &Rc<Intent>) {
        let is_committed = if let Phase::Prepared { anchor } = intent.phase {
            self.wait_for_silence(PREPARED_TIMEOUT).await;
            !is_injected(InjectedBug::PreparedAbortsAlone)
                && self.call_until_done(anchor, Step::Resolve).await == Some(Response::Done)
        } else {
            self.wait_for_silence(STAGING_TIMEOUT).await;
            false
        };
        if self.is_current(intent) {
            self.end(is_committed);
        }
    }

    /// Carries out a committed intent, and ends it.
    async fn complete(&self, work: &Work) {
        if is_injected(InjectedBug::IntentEndsBeforeSends) && !self.host.is_closed() {
            self.set(Phase::Committed(Work::default()), Vec::new(), None);
        }
        if !is_injected(InjectedBug::SendsBeforeIntent) && self.store.commit().await.is_err() {
            return;
        }
        let carried_out = async {
            for (epoch, chunk) in (self.id.epoch..).zip(&work.chunks) {
                let id = CommitId { epoch, ..self.id };
                let load = async || self.load(id, chunk).await;
                Sends::deliver(&self.messaging, chunk.bytes(), load, |it| self.note_obstacle(it)).await;
            }
            let finish =
                |source: &QueuePart| self.call_until_done(*source, Step::Finish { is_committed: true });
            join_all(work.sources.iter().map(finish)).await;
        };
        if let Either::Left(_) = select(pin!(carried_out), pin!(self.superseded())).await
            && !self.host.is_closed()
        {
            self.end(true);
            if work.has_unqueued {
                let _ = self.store.commit().await;
            }
        }
    }

    async fn load(&self, id: CommitId, chunk: &Chunk) -> Result<Sends, StoreError> {
        let archive = match chunk {
            Chunk::Inline(archive) => Some(archive.clone()),
            Chunk::Staged { offset, .. } => self.stored().read_staged(*offset).await?,
        };
        let sends = archive.and_then(|archive| Sends::from_archive(&archive)).filter(|sends| sends.id == id);
        sends.ok_or_else(|| {
            error!(vhost = %self.host.queue().vhost, "the log has lost staged messages of a committed transaction");
            StoreError::Deleted
        })
    }

    /// Waits until the next host is responsible for the intent. A deleted queue has none, so this never returns then.
    async fn superseded(&self) {
        while let Some(intent) = self.intent().filter(|_| !self.host.is_closed()) {
            self.replaced(&intent).await;
        }
        // A deleted queue loses its partition before it leaves the topology.
        reactor::sleep(COMMIT_CLEANUP_TIMEOUT).await;
        if self.messaging.topology().queue_by_id(&Uuid(self.host.part.queue)).is_none() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits until an intent is replaced, or the host closes.
    async fn replaced(&self, intent: &Rc<Intent>) {
        let changed =
            self.host.intents.entries.borrow().get(&self.id.producer).map(|it| Rc::clone(&it.changed));
        if let Some(changed) = changed.filter(|_| self.is_current(intent)) {
            changed.notified().await;
        }
    }

    async fn wait_for_silence(&self, duration: Duration) {
        let since = || self.host.intents.entries.borrow().get(&self.id.producer).map(|entry| entry.since);
        while let Some(due) = since().map(|since| since + duration).filter(|due| *due > reactor::now()) {
            reactor::sleep_until(due).await;
        }
    }

    /// Repeats a step until it has a response. Returns `None` if the part has been deleted.
    async fn call_until_done(&self, part: QueuePart, step: Step) -> Option<Response> {
        let request = Request { part, id: self.id, step };
        loop {
            match request.clone().call(&self.messaging, reactor::now() + COMMIT_TIMEOUT).await {
                Ok(response) => return Some(response),
                Err(Unanswered { cause: StoreError::Deleted, .. }) => return None,
                Err(Unanswered { cause, .. }) => self.note_obstacle(Obstacle { part, cause }),
            }
            reactor::sleep(COMMIT_CLEANUP_TIMEOUT).await;
        }
    }

    /// Remembers why a committed intent waits, and logs that once if its client has given up.
    fn note_obstacle(&self, obstacle: Obstacle) {
        let mut entries = self.host.intents.entries.borrow_mut();
        let is_own = |it: &&mut Entry| {
            it.intent.epoch == self.id.epoch && matches!(it.intent.phase, Phase::Committed(_))
        };
        let Some(entry) = entries.get_mut(&self.id.producer).filter(is_own) else { return };
        entry.obstacle = Some(obstacle);
        if !entry.is_logged
            && entry.since.elapsed() >= COMMIT_TIMEOUT
            && let Some(queue) = self.messaging.topology().queue_by_id(&Uuid(obstacle.part.queue))
            && self.messaging.context.shard.log_limiter.allows()
        {
            entry.is_logged = true;
            let (vhost, queue, cause) = (&queue.vhost, &queue.name, obstacle.cause);
            warn!(?vhost, ?queue, %cause, "a committed transaction is waiting for a queue");
        }
    }

    /// Makes a handover wait for a commit that the next host would repeat in part. Fails if a handover has begun.
    fn try_begin_forward(&self, work: &Work, is_repeated: bool) -> bool {
        self.host.intents.has_had_unqueued.update(|has_had| has_had || work.has_unqueued);
        !work.has_unqueued || self.stored().try_begin_forward(is_repeated)
    }

    fn end_forward(&self, work: &Work) {
        if work.has_unqueued {
            self.stored().end_forward();
        }
    }

    /// Checks that the queue has memory for another intent, and is not being deleted because it is unused.
    fn check_room(&self) -> Result<(), StoreError> {
        let has_room = self.stored().has_room_for_intents() && !self.host.state.borrow().is_deleting;
        has_room.then_some(()).ok_or(StoreError::Unavailable)
    }

    /// Returns the intent of this commit, unless a later one has replaced it.
    fn intent(&self) -> Option<Rc<Intent>> {
        let entries = self.host.intents.entries.borrow();
        entries.get(&self.id.producer).map(|it| Rc::clone(&it.intent)).filter(|it| it.epoch == self.id.epoch)
    }

    fn is_current(&self, intent: &Rc<Intent>) -> bool {
        !self.host.is_closed() && self.intent().is_some_and(|current| Rc::ptr_eq(&current, intent))
    }

    fn stored(&self) -> &dyn Recoverable {
        let Some(stored) = self.store.recoverable() else { unreachable!("only a stored queue has intents") };
        stored
    }
}

/// Returns the holder of the messages in a producer's intent. Those of subscriptions start below 2^63.
fn holder_of(producer: i64) -> HolderId {
    HolderId(producer.cast_unsigned() | (1 << 63))
}
