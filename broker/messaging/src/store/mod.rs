//! The messages of a queue on its host.
//!
//! A store knows which messages are ready and who holds the others. It expires them, enforces length limits and
//! sends dead letters. It knows nothing about prefetch limits or about which consumer is served next.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

mod annotations;
pub(crate) mod append;
mod log;
mod memory;
mod selection;
mod signal;
mod stream;

use std::ops::{AddAssign, Range};
use std::rc::Rc;
use std::sync::Arc;

pub(crate) use annotations::AnnotationError;
use broker_metadata::messaging::arguments::PIPELINES;
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage, QueueType};
use broker_queue::RangeSet;
use broker_shard::partition::Partition;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
pub(crate) use log::{ReadCache, rejects_publishes, stateless_target};
pub(crate) use memory::overflow::{TemporaryStores, start_file_maintenance};
use reactor::resource::ClientKey;
use rkyv::{Archive, Deserialize, Serialize};
pub(crate) use selection::parse_selector;
use wire::amqp::{Exception, Table, Value};
use wire::kafka::ErrorCode;

use crate::host::SuspendedHost;
use crate::transaction::protocol::Demand;
use crate::{Message, Messaging};

/// Identifies something that takes messages from one store: a consumer, or a channel's `basic.get` calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HolderId(pub(crate) u64);

/// The way in which a delivery ends.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settlement {
    /// The message was processed.
    Acknowledge,
    /// The delivery has failed. The message returns to the queue after any delay, unless it is at the delivery limit.
    Requeue,
    /// The message is dead-lettered or dropped.
    Reject,
    /// The message never reached the client. It returns to its place, and the delivery does not count.
    Undelivered,
    /// The client has seen the message, and returns it without a failure. The delivery does not count.
    Release,
    /// Like `Release`, but the delivery counts towards the delivery limit of a quorum queue, as in RabbitMQ 4.2.
    Retry,
    /// The client may have seen the message, but is not the reason why it returns. A JMS queue marks it as redelivered
    /// without counting the delivery. Any other queue treats this like `Requeue`, as RabbitMQ does.
    Interrupt,
}

impl Settlement {
    /// Returns whether the message leaves its queue.
    pub(crate) fn is_final(self) -> bool {
        matches!(self, Self::Acknowledge | Self::Reject)
    }

    /// Returns whether the next host must learn of it after a failover. The others only matter after a move.
    pub(crate) fn needs_commit(self) -> bool {
        !matches!(self, Self::Undelivered | Self::Release | Self::Retry)
    }
}

/// A message with its place in a store.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub struct StoredMessage {
    pub offset: i64,
    pub is_redelivered: bool,
    pub message: Message,
}

/// The position of a browser in one part of a queue: the next offset of each priority level. It stays valid across
/// failovers. The default is the start.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct Cursor(Vec<i64>);

impl Cursor {
    /// Returns the position before an offset, in every priority level.
    pub(crate) fn at(offset: i64) -> Self {
        Self(vec![offset; usize::from(u8::MAX) + 1])
    }
}

/// A request for copies of the ready messages after a cursor.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub struct Browse {
    /// A JMS selector in SQL syntax.
    pub selector: Option<String>,
    pub cursor: Cursor,
    pub messages_max: u32,
}

/// The response to a [`Browse`]. It can be empty before the end, because the work for one page is bounded.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub struct Page {
    pub messages: Vec<StoredMessage>,
    pub cursor: Cursor,
    /// Whether all messages that are ready now have been examined.
    pub is_end: bool,
}

/// The number of messages in a store.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Depth {
    /// This includes the messages that wait for their redelivery and, in a delay queue, the ones that are not due yet.
    pub ready: u64,
    /// The part of `ready` that waits for its redelivery.
    pub in_backoff: u64,
    pub unacknowledged: u64,
    /// The messages that wait until their dead-letter exchange accepts them. In a delay queue, the unacknowledged
    /// messages whose target is full or unavailable.
    pub dead_letters_waiting: u64,
    /// The approximate size of the messages on disk, and in memory for a temporary queue.
    pub bytes: u64,
}

/// The messages of a temporary queue that have overflowed to disk.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PagedOut {
    /// The number of messages.
    pub messages: u64,
    /// The part of [`Depth::bytes`] that belongs to these messages.
    pub bytes: u64,
}

impl AddAssign for PagedOut {
    fn add_assign(&mut self, other: Self) {
        self.messages += other.messages;
        self.bytes += other.bytes;
    }
}

/// The number of messages that each event has affected since the leader of a queue last changed.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreCounters {
    pub published: u64,
    pub delivered: u64,
    pub redelivered: u64,
    pub acknowledged: u64,
    pub dead_lettered: u64,
    /// Messages that were rejected, expired or pushed out without a dead-letter exchange.
    pub dropped: u64,
}

impl StoreCounters {
    /// Returns the increase since an earlier value.
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self {
            published: self.published.saturating_sub(earlier.published),
            delivered: self.delivered.saturating_sub(earlier.delivered),
            redelivered: self.redelivered.saturating_sub(earlier.redelivered),
            acknowledged: self.acknowledged.saturating_sub(earlier.acknowledged),
            dead_lettered: self.dead_lettered.saturating_sub(earlier.dead_lettered),
            dropped: self.dropped.saturating_sub(earlier.dropped),
        }
    }
}

/// The reason why a store cannot serve a request.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StoreError {
    #[error("the queue is not hosted here, or is temporarily unavailable")]
    Unavailable,
    #[error("the queue does not exist")]
    Deleted,
    /// A `reject-publish` limit admits only the first `accepts` messages of the batch. Nothing was appended.
    #[error("the queue is full")]
    Full { accepts: u32 },
    #[error("the disk is full")]
    DiskFull,
    /// The operation failed with this Kafka error code, and repeating it will not help.
    #[error("the operation failed: {}", ErrorCode::from_code(*.0).unwrap_or(ErrorCode::UnknownServerError))]
    Failed(i16),
    /// A durable subscription is at the limit of its backlog, and misses the batch.
    #[error("the subscription is at the limit of its backlog")]
    BacklogLimit,
    /// The sender of a forwarded batch must wait until the consumers of a durable subscription have caught up.
    #[error("the subscriber is behind")]
    SubscriberBehind,
}

/// How much one call to [`Store::take`] may return. The first message is returned whatever its size.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TakeLimits {
    pub(crate) messages_max: u32,
    pub(crate) bytes_max: usize,
    pub(crate) client: ClientKey,
}

pub(crate) type StoreFuture<'a, T> = LocalBoxFuture<'a, Result<T, StoreError>>;

/// The messages of one queue part, for one host.
pub(crate) trait Store {
    /// Returns the store's support for consumers that outlive a host, if it stores its delivery state.
    fn recoverable(&self) -> Option<&dyn Recoverable> {
        None
    }

    /// Returns the partition with the messages, unless they are in memory.
    fn partition(&self) -> Option<&Partition> {
        None
    }

    /// Starts to expire and drop messages, once the holders of the previous host are restored.
    fn start(self: Rc<Self>, _messaging: Rc<Messaging>) -> LocalBoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Appends a batch of records that [`Message::push_to`] has built, and waits until it is committed and ready
    /// for consumers. If the batch has a producer ID, a repetition succeeds without being appended. With
    /// `may_ack_early`, the call can return before the commit.
    fn append(&self, batch: Bytes, client: ClientKey, may_ack_early: bool) -> StoreFuture<'_, ()>;

    /// Checks that a `reject-publish` limit admits the messages of a commit. A stored queue keeps their room for a few
    /// seconds, in place of any earlier room under `key`.
    fn reserve(&self, _key: i64, _demand: Demand) -> StoreFuture<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Like [`Self::append`], for the messages of a [reservation](Self::reserve). A stored queue takes them even if that
    /// has ended.
    fn append_reserved(&self, _key: i64, batch: Bytes) -> StoreFuture<'_, ()> {
        self.append(batch, ClientKey::UNKNOWN, false)
    }

    /// Registers a holder with the arguments of its consumer. A stream starts at its `x-stream-offset`.
    fn add_holder<'a>(
        &'a self,
        holder: HolderId,
        arguments: &'a Table,
    ) -> LocalBoxFuture<'a, Result<(), Exception>>;

    /// Returns the offset from which a holder of a stream reads next, so that it can resume there after a failover.
    fn position(&self, _holder: HolderId) -> Option<i64> {
        None
    }

    /// Returns the number of offsets that a holder of a stream has yet to read.
    fn unread(&self, _holder: HolderId) -> Option<u64> {
        None
    }

    /// Forgets a holder, and returns the messages that it holds as [`Settlement::Interrupt`] describes.
    fn remove_holder(&self, holder: HolderId);

    /// Returns whether [`Self::take`] may find a message for a holder.
    fn has_messages(&self, holder: HolderId) -> bool;

    /// Returns whether a message group is kept from other holders until the next [`Self::commit`].
    fn awaits_commit(&self) -> bool {
        false
    }

    /// Returns whether a holder leaves messages in the queue because of its selector. Such a holder must count towards
    /// neither [`Self::set_has_demand`] nor [`Self::set_credit`].
    fn is_selecting(&self, _holder: HolderId) -> bool {
        false
    }

    /// Returns a number that grows whenever [`Self::take`] makes progress with a selector, even without a match.
    fn examined(&self) -> u64 {
        0
    }

    /// Hands the next ready messages to a holder, in delivery order. There may be none. Calls must not overlap.
    fn take(&self, holder: HolderId, limits: TakeLimits) -> StoreFuture<'_, Vec<StoredMessage>>;

    /// Like [`Self::take`], for the message at an offset, if it is ready and does not wait for its group.
    ///
    /// # Errors
    /// Fails like [`Self::browse`], and with [`StoreError::Unavailable`] if another call must continue the search.
    fn take_at(
        &self,
        _holder: HolderId,
        _offset: i64,
        _client: ClientKey,
    ) -> StoreFuture<'_, Vec<StoredMessage>> {
        Box::pin(std::future::ready(Err(ErrorCode::InvalidRequest.into())))
    }

    /// Settles messages. Offsets that the holder does not hold are ignored. Only a JMS queue is passed
    /// [`Settlement::Interrupt`].
    fn settle(&self, holder: HolderId, offsets: Range<i64>, settlement: Settlement);

    /// Adds [encoded annotations](wire_amqp10::annotations::encode) to the later deliveries and the dead letter of a
    /// message. This is ignored if the holder does not hold the message.
    fn annotate(&self, _holder: HolderId, _offset: i64, _annotations: &[u8]) -> Result<(), AnnotationError> {
        Ok(())
    }

    /// Tells the store whether any consumer could take a message now. A message with a time to live of 0 is delivered
    /// only then.
    fn set_has_demand(&self, has_demand: bool);

    /// Tells the store how many messages its consumers could take now. A length limit does not count
    /// messages that need not wait.
    fn set_credit(&self, _messages: u64) {}

    /// Waits until all settlements so far are committed.
    fn commit(&self) -> StoreFuture<'_, ()>;

    /// Waits until [`Self::has_messages`] or [`Self::is_closed`] may have changed. The wait starts with this call, not
    /// with the first poll.
    fn changed(&self) -> LocalBoxFuture<'_, ()>;

    /// Removes the ready messages and the waiting dead letters. Returns the number of the former once that is committed.
    fn purge(&self) -> StoreFuture<'_, u64>;

    /// Returns up to `count` of the next ready messages, without changing their state.
    fn peek(&self, count: u32) -> StoreFuture<'_, Vec<StoredMessage>>;

    /// Returns the next page of a browser. Calls may overlap each other and [`Self::take`].
    ///
    /// # Errors
    /// Fails with [`StoreError::Full`] if there is no memory to search further, and with [`StoreError::Failed`] for a
    /// stream or an invalid selector.
    fn browse(&self, _request: Browse, _client: ClientKey) -> StoreFuture<'_, Page> {
        Box::pin(std::future::ready(Err(ErrorCode::InvalidRequest.into())))
    }

    fn depth(&self) -> Depth;

    /// Returns the age of the oldest unfinished message, or 0 if there is none. In a stream, this is the oldest one that a
    /// holder has yet to finish. It takes a read only if that message has changed since the last call.
    fn oldest_age_ms(&self) -> LocalBoxFuture<'_, u64>;

    /// Returns one of the oldest ready messages, unless the queue is a stream. Unlike [`Self::peek`], this takes at most
    /// one read.
    fn oldest_ready(&self) -> LocalBoxFuture<'_, Option<Message>> {
        Box::pin(std::future::ready(None))
    }

    /// Returns the messages that have overflowed from memory to disk.
    fn paged_out(&self) -> PagedOut {
        PagedOut::default()
    }

    /// Returns how many of the ready messages of a default dead-letter queue are there because they have expired.
    fn expired_messages(&self) -> u64 {
        0
    }

    /// Returns whether dead letters wait because of a paused forward. The queue does not count as unused then.
    fn has_paused_backlog(&self) -> bool {
        false
    }

    /// Adds or removes a hold, during which the store starts to forward no further message.
    fn hold_forwards(&self, _is_held: bool) {}

    /// Returns whether a forwarded message is in flight.
    fn is_forwarding(&self) -> bool {
        false
    }

    /// Adds the progress of the forwarded messages to the state that the next [`Self::commit`] stores.
    fn save_forwarding(&self) {}

    fn counters(&self) -> StoreCounters;

    /// Applies the settings after a policy has changed.
    fn set_definition(&self, queue: Arc<QueueDefinition>);

    /// Returns whether the store has ended, because of [`Self::close`] or because it has lost its state, as in a
    /// leader change. Its holders are then gone.
    fn is_closed(&self) -> bool;

    /// Stops the store's tasks and frees its memory.
    fn close(&self);
}

/// A store that can take over the holders of its predecessor, before [`Store::start`].
pub(crate) trait Recoverable: IntentStore {
    /// Returns the last stored roster, which is empty if there is none.
    fn roster(&self) -> Vec<u8>;

    /// Replaces the roster. It is committed atomically with all earlier deliveries and settlements.
    fn set_roster(&self, roster: Vec<u8>);

    /// Returns an offset from which no earlier host can have delivered a message.
    fn committed_end(&self) -> i64;

    /// Returns the offset below which the log has the same records as it had in a leader epoch.
    fn epoch_end(&self, epoch: i32) -> i64;

    /// Applies settlements that may have been applied before, in any order. Call this before restoring any holder.
    fn replay(&self, settlements: Vec<(Range<i64>, Settlement)>) -> StoreFuture<'_, ()>;

    /// Adds annotations that may have been added before, whatever the state of their message.
    fn replay_annotations(&self, offset: i64, annotations: &[u8]);

    /// Registers a holder with the arguments of its consumer and its unsettled messages. Returns `false` if the
    /// arguments are invalid, or another holder has any of the messages.
    fn restore_holder<'a>(
        &'a self,
        holder: HolderId,
        arguments: &'a Table,
        held: &'a [Range<i64>],
    ) -> StoreFuture<'a, bool>;

    /// Tells the store whether its host serves no consumer because it is about to move. No length limit acts meanwhile.
    fn set_paused(&self, is_paused: bool);

    /// Closes the store, but leaves its holders with their messages to the next one, together with the state of its host.
    fn suspend(&self, host: SuspendedHost);

    /// Returns the host that has suspended the previous store, if one has. This store then has all of its holders.
    fn take_predecessor(&self) -> Option<Box<SuspendedHost>>;

    /// Returns the offsets of a holder's messages.
    fn held_by(&self, holder: HolderId) -> RangeSet;

    /// Gives a holder of the previous store the ID by which this host knows it.
    fn rename_holder(&self, old: HolderId, new: HolderId);
}

/// A store that keeps the intents of transactions, atomically with its settlements.
pub(crate) trait IntentStore {
    fn for_each_intent(&self, visit: &mut dyn FnMut(i64, &[u8]));

    /// Replaces an intent, or removes it if it is empty. The chunks from `staged_from` on stay in the log meanwhile.
    fn set_intent(&self, key: i64, intent: &[u8], staged_from: Option<i64>);

    /// Returns whether there is memory for another intent.
    fn has_room_for_intents(&self) -> bool;

    /// Returns whether a holder has all of these messages.
    fn holds(&self, holder: HolderId, offsets: Range<i64>) -> bool;

    /// Gives messages to another holder, which is registered if necessary.
    fn pass_locks(&self, from: HolderId, to: HolderId, offsets: Range<i64>);

    /// Appends a chunk to the log of a delay queue, which skips it. Returns its offset once it is committed.
    fn stage(&self, chunk: Bytes) -> StoreFuture<'_, i64>;

    /// Returns the value of the record at `offset`, or `None` if the log has lost it.
    fn read_staged(&self, offset: i64) -> StoreFuture<'_, Option<Bytes>>;

    /// Counts an intent as [a forward in flight](Store::is_forwarding) until [`Self::end_forward`]. Fails during a
    /// [hold](Store::hold_forwards), unless the intent `is_repeated`.
    fn try_begin_forward(&self, is_repeated: bool) -> bool;

    fn end_forward(&self);
}

/// Opens the store of a queue part that this shard hosts, and waits until its state is loaded.
pub(crate) async fn open(
    messaging: &Rc<Messaging>,
    queue: Arc<QueueDefinition>,
    partition: i32,
) -> Result<Rc<dyn Store>, StoreError> {
    match (queue.storage, queue.kind) {
        (QueueStorage::Temporary { .. }, _) => Ok(memory::open(messaging, queue)),
        (_, QueueType::Stream) => stream::open(messaging, queue, partition).await,
        _ => log::open(messaging, queue, partition).await,
    }
}

/// Returns whether a holder with these arguments must finish each message of a group before it gets the next.
fn is_serial(queue: &QueueDefinition, arguments: &Table) -> bool {
    queue.rules().has_message_groups && arguments.get(PIPELINES).and_then(Value::as_bool) != Some(true)
}
