//! Commits the sends and settlements of a transaction atomically, for every protocol.
//!
//! The decision is one write to the state of one queue, the *anchor*: the first source, or else a target, or else the
//! system's delay queue.
//!
//! 1. The gateway packs the sends into chunks. Those of a large transaction are *staged* in the log of the system's delay
//!    queue, which is then the anchor.
//! 2. It *reserves* room in each target.
//! 3. It *prepares* each other source, which stores the settlements and locks their messages until it knows the decision.
//! 4. The anchor commits an *intent* with its own settlements and the chunks.
//! 5. The anchor, or its next host, appends the chunks idempotently, finishes the sources and ends the intent.
//!
//! A failure before step 4 is a rollback. This module runs on the gateway, and `host::intents` on the hosts.

pub(crate) mod protocol;
pub(crate) mod writable;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_metadata::version::ATOMIC_COMMITS;
use broker_server::append::sequencer::Sequencer;
use broker_server::join::join_all;
use broker_server::rpc::Message as _;
use reactor::Instant;
use reactor::injected_bugs::{InjectedBug, is_injected};
use tracing::info;
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::Uuid;

use self::protocol::{Chunk, CommitId, Demand, Request, Response, SettledBy, Step, Unanswered, Work};
use crate::consume::retry::describe;
use crate::consume::{Inbox, Receipt, Settlement};
pub use crate::host::intents::wait_for_commits;
use crate::limits::{
    COMMIT_CHUNKS_MAX, COMMIT_CLEANUP_TIMEOUT, COMMIT_TIMEOUT, TRANSACTION_INLINE_BYTES_MAX,
};
use crate::publish::sends::{Packer, Sends, Totals};
use crate::publish::{Publisher, Routes};
use crate::store::StoreError;
use crate::topology::QueuePart;
use crate::{Message, Messaging, declare};

/// The deliveries of one channel or session that a transaction settles.
pub type Settlements<'a> = (&'a Inbox, Vec<(Receipt, Settlement)>);

/// The reason why a commit has not succeeded.
#[derive(Debug, thiserror::Error)]
pub enum CommitError {
    /// Nothing has taken effect, and nothing will.
    #[error("the transaction was rolled back: {}", .cause.reason)]
    RolledBack {
        /// The step that has failed.
        cause: Exception,
        /// Whether the deliveries are back in their queues. Otherwise they are still unsettled.
        has_requeued: bool,
    },
    /// The transaction may have taken effect, or may still do so. Unless it does, its deliveries return to their queues.
    #[error("commit outcome unknown: {0}")]
    Unknown(String),
}

/// The next ID of each producer of this shard that runs no commit.
#[derive(Default)]
pub(crate) struct IdleProducers(RefCell<Vec<CommitId>>);

/// One running commit.
struct Commit<'a> {
    messaging: &'a Rc<Messaging>,
    publisher: &'a Publisher,
    id: CommitId,
    /// The sources that have not been sent their settlements yet.
    sources: BTreeMap<QueuePart, SettledBy>,
    /// The system's delay queue, once a chunk has been sent there.
    staging: Option<QueuePart>,
    /// The targets that may have reserved a part of their length limit.
    reserved: Vec<QueuePart>,
    work: Work,
}

/// Commits routed messages together with settlements. The call waits for [`Publisher::ready`], and a few seconds at most
/// for each later step. If it is canceled, the outcome is unknown.
///
/// After a success, all messages are in their queues, and all deliveries are settled.
pub async fn commit(
    publisher: &Publisher,
    sends: &[(&Routes, &Message)],
    settlements: &[Settlements<'_>],
) -> Result<(), CommitError> {
    let result = try_commit(publisher, sends, settlements).await;
    let messaging = publisher.messaging();
    messaging.stats.count_commit(&result);
    if let Err(cause) = &result
        && messaging.context.shard.log_limiter.allows()
    {
        let (vhost, user) = (&publisher.client().vhost, &publisher.client().user.name);
        info!(?vhost, ?user, cause = ?cause.to_string(), "the commit of a transaction has failed");
    }
    result
}

async fn try_commit(
    publisher: &Publisher,
    sends: &[(&Routes, &Message)],
    settlements: &[Settlements<'_>],
) -> Result<(), CommitError> {
    let messaging = publisher.messaging();
    publisher.admit(sends).await?;
    let mut sources = BTreeMap::new();
    for (inbox, settlements) in settlements {
        inbox.add_sources(settlements, &mut sources).await?;
    }
    if !messaging.context.shard.with_image(|image| ATOMIC_COMMITS.is_open(image)) {
        return Box::pin(commit_in_order(publisher, sends, settlements)).await;
    }
    let id = messaging.idle_producers.take(messaging)?;
    let mut commit = Commit {
        messaging,
        publisher,
        id,
        sources,
        staging: None,
        reserved: Vec::new(),
        work: Work::default(),
    };
    let mut packer = Packer::new(publisher, id);
    let mut result = commit.run(&mut packer, sends).await;
    match &mut result {
        Ok(()) => {
            for (routes, _) in sends {
                routes.count_published();
            }
            settle(settlements, None).await;
        }
        Err(CommitError::RolledBack { has_requeued, .. }) => {
            // The sources must not deliver a message again before they have this gateway's settlement for it.
            *has_requeued = !commit.work.sources.is_empty();
            if *has_requeued {
                settle(settlements, Some(Settlement::Requeue)).await;
            }
            Box::pin(commit.clean_up()).await;
        }
        Err(CommitError::Unknown(_)) => {
            settle(settlements, Some(Settlement::Requeue)).await;
            return result;
        }
    }
    messaging.idle_producers.put(CommitId { epoch: packer.next_epoch().max(id.epoch + 1), ..id });
    result
}

/// Commits without an intent, during an upgrade from a release that has none. A failure can repeat work, but not lose it.
async fn commit_in_order(
    publisher: &Publisher,
    sends: &[(&Routes, &Message)],
    settlements: &[Settlements<'_>],
) -> Result<(), CommitError> {
    let is_stored = publisher.send_separately(sends).await;
    let mut is_settled = is_stored;
    if is_stored {
        for (inbox, settlements) in settlements {
            is_settled &= inbox.settle_and_commit(settlements).await;
        }
    } else {
        settle(settlements, Some(Settlement::Requeue)).await;
    }
    let reason =
        "a queue is full or unavailable, and commits are not atomic until the cluster's upgrade is finished";
    if is_settled { Ok(()) } else { Err(CommitError::Unknown(reason.to_owned())) }
}

/// Ends deliveries in the usual way, with their own settlement or its `replacement`. For the messages that an intent has
/// taken, this only frees the prefetch. Waits until the others are back in their queues.
async fn settle(settlements: &[Settlements<'_>], replacement: Option<Settlement>) {
    for (inbox, settlements) in settlements {
        let mut has_returns = false;
        for (receipt, settlement) in settlements {
            let settlement = replacement.unwrap_or(*settlement);
            has_returns |= settlement != Settlement::Acknowledge;
            inbox.settle(*receipt, settlement);
            reactor::yield_if_needed().await;
        }
        if has_returns {
            Box::pin(inbox.synchronize()).await;
        }
    }
}

impl Commit<'_> {
    async fn run(
        &mut self,
        packer: &mut Packer<'_>,
        sends: &[(&Routes, &Message)],
    ) -> Result<(), CommitError> {
        let (mut sends, mut inline_bytes) = (sends.iter().copied().peekable(), 0);
        while let Some(chunk) = packer.next_chunk(&mut sends).await? {
            let is_alone = self.sources.is_empty() && self.work.chunks.is_empty() && sends.peek().is_none();
            if is_alone && chunk.is_atomic(&packer.totals) {
                self.reserve(&packer.totals).await?;
                return self.deliver(chunk).await;
            }
            if self.work.chunks.len() >= COMMIT_CHUNKS_MAX {
                return Err(rejection("it has too many messages for the max.message.bytes of a topic").into());
            }
            self.work.has_unqueued |= chunk.has_unqueued();
            let archive = chunk.to_archive().ok_or_else(|| rejection("it is too large"))?;
            inline_bytes += archive.len();
            let is_inline = inline_bytes <= TRANSACTION_INLINE_BYTES_MAX.count();
            let chunk =
                if is_inline { Chunk::Inline(archive) } else { Box::pin(self.stage(archive)).await? };
            self.work.chunks.push(chunk);
        }
        self.reserve(&packer.totals).await?;
        if self.work.chunks.is_empty() && self.sources.is_empty() {
            return Ok(());
        }
        let first_target = || packer.totals.anchor(self.messaging);
        let anchor = match self.staging.or(self.sources.keys().next().copied()).or_else(first_target) {
            Some(anchor) => anchor,
            None => Box::pin(self.system_queue()).await?,
        };
        let settled = self.sources.remove(&anchor);
        if !self.sources.is_empty() {
            Box::pin(self.prepare(anchor)).await?;
        }
        let gateway = self.messaging.context.address();
        let settled = settled.unwrap_or(SettledBy { gateway, runs: Vec::new() });
        match self.call(anchor, Step::Commit { settled, work: self.work.clone() }, self.deadline()).await {
            Ok(Response::Done) => Ok(()),
            Err(failure) if failure.is_in_doubt && !is_injected(InjectedBug::UnknownCommitRolledBack) => {
                let reason = "one of its queues is unavailable; all of the transaction takes effect, or none";
                Err(CommitError::Unknown(reason.to_owned()))
            }
            other => Err(self.failure(anchor, other).into()),
        }
    }

    async fn stage(&mut self, archive: bytes::Bytes) -> Result<Chunk, Exception> {
        let (anchor, bytes) = (self.system_queue().await?, archive.len() as u64);
        self.staging = Some(anchor);
        match self.call(anchor, Step::Stage(archive), self.deadline()).await {
            Ok(Response::Staged(offset)) => Ok(Chunk::Staged { offset, bytes }),
            other => Err(self.failure(anchor, other)),
        }
    }

    async fn reserve(&mut self, totals: &Totals) -> Result<(), Exception> {
        if is_injected(InjectedBug::CommitSkipsReservation) {
            return Ok(());
        }
        let (mut steps, writable) = (Vec::new(), &self.messaging.writable_parts);
        for (part, demand, has_limit) in totals.reservations(self.messaging) {
            self.reserved.extend(has_limit.then_some(part));
            if has_limit || !writable.contains(self.messaging, part) {
                steps.push((part, Step::Reserve(demand)));
            }
        }
        for (part, result) in self.call_all(steps, self.deadline()).await {
            match result {
                Ok(Response::Done) => writable.insert(self.messaging, part),
                // A deletion during the commit counts as one after it.
                Err(Unanswered { cause: StoreError::Deleted, .. }) => {}
                _ => return Err(self.failure(part, result)),
            }
        }
        Ok(())
    }

    async fn prepare(&mut self, anchor: QueuePart) -> Result<(), Exception> {
        self.work.sources = self.sources.keys().copied().collect();
        let sources = std::mem::take(&mut self.sources).into_iter();
        let steps = sources.map(|(part, settled)| (part, Step::Prepare { anchor, settled })).collect();
        let mut results = self.call_all(steps, self.deadline()).await.into_iter();
        let failed = results.find(|(_, result)| !matches!(result, Ok(Response::Done)));
        failed.map_or(Ok(()), |(part, result)| Err(self.failure(part, result)))
    }

    /// Sends the only chunk of a transaction that needs no anchor.
    async fn deliver(&self, chunk: Sends) -> Result<(), CommitError> {
        let delivery = Sends::deliver(self.messaging, chunk.bytes(), async || Ok(chunk.clone()), drop);
        // The delivery gives up on a temporary queue first.
        let delivered = reactor::timeout(2 * COMMIT_TIMEOUT, delivery).await;
        delivered.map_err(|_| CommitError::Unknown("a destination is unavailable".to_owned()))
    }

    /// Frees whatever the hosts keep for a commit that was rolled back. They also do so by themselves after a time.
    async fn clean_up(&self) {
        let reservations = self.reserved.iter().map(|part| (*part, Step::Reserve(Demand::default())));
        let intents = self.work.sources.iter().chain(&self.staging);
        let intents = intents.map(|part| (*part, Step::Finish { is_committed: false }));
        self.call_all(reservations.chain(intents).collect(), reactor::now() + COMMIT_CLEANUP_TIMEOUT).await;
    }

    async fn system_queue(&self) -> Result<QueuePart, Exception> {
        let queue = declare::system_delay_queue(self.messaging, &self.publisher.client().vhost).await;
        let queue = queue.map_err(|cause| {
            rejection(format!("it needs the partition of the exchange amq.delayed: {}", cause.reason))
        })?;
        Ok(QueuePart { queue: queue.id.0, partition: 0 })
    }

    fn deadline(&self) -> Instant {
        reactor::now() + self.messaging.context.shard.disk_timeout(COMMIT_TIMEOUT)
    }

    async fn call(&self, part: QueuePart, step: Step, deadline: Instant) -> Result<Response, Unanswered> {
        Request { part, id: self.id, step }.call(self.messaging, deadline).await
    }

    async fn call_all(
        &self,
        steps: Vec<(QueuePart, Step)>,
        deadline: Instant,
    ) -> Vec<(QueuePart, Result<Response, Unanswered>)> {
        join_all(steps.into_iter().map(async |(part, step)| (part, self.call(part, step, deadline).await)))
            .await
    }

    /// Explains the result of a step that has not succeeded.
    fn failure(&self, part: QueuePart, result: Result<Response, Unanswered>) -> Exception {
        let name = self.name(part);
        rejection(match result.map_err(|failure| failure.cause) {
            Ok(_) => {
                format!("{name} has taken back a received message, or has waited too long for the commit")
            }
            Err(StoreError::Full { .. }) => format!("{name} is full"),
            Err(StoreError::DiskFull) => format!("the disk of {name} is full"),
            Err(StoreError::Deleted) => format!("{name} was deleted"),
            Err(StoreError::Unavailable) => format!("{name} is unavailable"),
            Err(cause) => format!("{name} has rejected a message: {cause}"),
        })
    }

    fn name(&self, part: QueuePart) -> String {
        let topology = self.messaging.topology();
        topology.queue_by_id(&Uuid(part.queue)).map_or_else(|| "a queue".to_owned(), |queue| describe(queue))
    }
}

impl IdleProducers {
    fn take(&self, messaging: &Messaging) -> Result<CommitId, Exception> {
        if let Some(id) = self.0.borrow_mut().pop() {
            return Ok(id);
        }
        let producer = Sequencer::default().producer(&messaging.context.shard);
        Ok(CommitId {
            producer: producer.ok_or_else(|| rejection("no producer ID is available"))?.id,
            epoch: 0,
        })
    }

    fn put(&self, next: CommitId) {
        // The next commit may use one epoch for each of its chunks.
        if usize::from(next.epoch.unsigned_abs()) < COMMIT_CHUNKS_MAX {
            self.0.borrow_mut().push(next);
        }
    }
}

impl From<Exception> for CommitError {
    fn from(cause: Exception) -> Self {
        Self::RolledBack { cause, has_requeued: false }
    }
}

impl CommitError {
    /// Returns the exception that closes an AMQP 0-9-1 channel.
    pub fn to_exception(&self) -> Exception {
        match self {
            Self::RolledBack { cause, .. } => cause.code.because(self.to_string()),
            Self::Unknown(_) => rejection(self.to_string()),
        }
    }
}

pub(crate) fn rejection(reason: impl Into<String>) -> Exception {
    ReplyCode::PreconditionFailed.because(reason.into())
}
