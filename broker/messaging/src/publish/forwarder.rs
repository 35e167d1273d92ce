//! Publishes messages that have no client: dead letters, and delayed messages that are due.
//!
//! A message stays in its [`Source`] until all of its targets have stored it. The forwarder keeps only its offset, in
//! one *lane* for each target. Each lane has a task that reads and sends its messages, so a target that is full or
//! unavailable neither delays the others nor causes duplicates there. While a lane is stalled, and before
//! a planned handover, a stored source keeps a checkpoint of its lanes for its next host.

mod checkpoint;
mod lanes;
mod targets;
mod worker;

use std::cell::{Cell, OnceCell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use broker_ledger::Charge;
use broker_metadata::messaging::queue::QueueDefinition;
use broker_metrics::discards::Reason;
use broker_server::context::Context;
use bytes::Bytes;
use reactor::sync::Notify;
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN};
use wire::kafka::record_view::RecordView;

use self::checkpoint::Checkpoint;
use self::lanes::Lanes;
pub(crate) use self::lanes::Load;
pub(super) use self::targets::authorize;
use self::targets::{Routing, count_discards};
pub(crate) use self::worker::push;
use super::confirms::{ConfirmSink, Origin};
use super::pace::Pace;
use super::rules;
use super::sender::Sender;
use crate::limits::{FORWARD_STALL_TIMEOUT, PUBLISH_BACKOFF_MAX};
use crate::store::StoreFuture;
use crate::topology::forwards::Decision;
use crate::{Message, Messaging, dead_letter};

/// A store with messages to forward.
pub(crate) trait Source {
    /// Returns the current definition of the store's queue.
    fn definition(&self) -> Arc<QueueDefinition>;

    /// Returns the state that the store keeps for the forwarder.
    fn forwarding(&self) -> &Forwarding;

    /// Returns a message as its targets receive it, or `None` if it no longer exists. Calls may overlap.
    fn read(&self, offset: i64) -> StoreFuture<'_, Option<Message>>;

    /// Removes messages that were forwarded or discarded.
    fn finish(&self, offsets: Range<i64>);

    /// Returns the ready messages, which share the queue's length limits with its waiting dead letters.
    fn ready(&self) -> Load;

    /// Returns whether the store has closed. Its messages are then not retried.
    fn has_ended(&self) -> bool;
}

/// The progress of the messages of one [`Source`].
#[derive(Default)]
pub(crate) struct Forwarding {
    lanes: RefCell<Lanes>,
    /// The checkpoint of the previous host, until its messages are in `lanes`.
    inherited: RefCell<Checkpoint>,
    is_restored: Cell<bool>,
    /// The memory of `lanes`.
    memory: RefCell<Option<Charge>>,
    /// Notified when a lane stalls or ends, and when `holds` changes.
    changed: Notify,
    /// See [`Self::has_paused_backlog`].
    has_paused: Cell<bool>,
    /// The number of handovers that the source is prepared for. No message is sent while there are any.
    holds: Cell<u32>,
    /// Each round that may have messages in flight has a reference to this.
    rounds: Rc<()>,
    /// Replaces the checkpoint of `lanes`, if the source is the queue of a rule.
    pub(super) rule_lanes: OnceCell<Rc<RefCell<rules::Lanes>>>,
    mqtt_pace: Pace,
}

/// Counts the copies that [`send_once`] has failed to store.
struct Losses {
    messaging: Rc<Messaging>,
    queue: Arc<QueueDefinition>,
    reported: Cell<u64>,
}

impl Forwarding {
    /// Returns the messages that count toward the length limits of their source. Messages on their way to a healthy
    /// target do not, because RabbitMQ has removed them from the queue by then.
    pub(crate) fn waiting(&self) -> Load {
        self.lanes.borrow().stalled_load()
    }

    /// Returns the waiting messages that count against a new batch for their queue. None do if the batch returns from a
    /// retry loop, whose queues could otherwise fill up with dead letters for each other.
    pub(crate) fn waiting_ahead_of(&self, batch: &Bytes, queue: &QueueDefinition) -> Load {
        let waiting = self.waiting();
        let is_returning = || {
            let first = RecordView::parse(&BatchHeader::parse(batch).ok()?, batch.get(HEADER_LEN..)?).ok()?;
            Some(dead_letter::has_died_in(&Message::from_record(&first, batch, queue), queue))
        };
        if waiting.messages > 0 && is_returning() == Some(true) { Load::default() } else { waiting }
    }

    /// Returns whether a forward has paused since the lanes were last empty. Neither the length limit nor the expiry of
    /// the source discards the waiting messages then.
    pub(crate) fn has_paused_backlog(&self) -> bool {
        self.has_paused.get()
    }

    /// Returns whether a target may have stored a message that is still in its lane.
    pub(crate) fn has_rounds(&self) -> bool {
        Rc::strong_count(&self.rounds) > 1
    }

    pub(crate) fn is_held(&self) -> bool {
        self.holds.get() > 0
    }

    /// Adds or removes a hold.
    pub(crate) fn set_held(&self, is_held: bool) {
        self.holds.update(|holds| if is_held { holds + 1 } else { holds - 1 });
        self.changed.notify_all();
    }

    /// Waits until there is no hold, or until `has_ended` returns `true`.
    pub(super) async fn released(&self, has_ended: impl Fn() -> bool) {
        while self.is_held() && !has_ended() {
            let _ = reactor::timeout(PUBLISH_BACKOFF_MAX, self.changed.notified()).await;
        }
    }

    /// Starts a round, which must send nothing during a hold. The caller keeps the result until the lanes reflect the
    /// results of its messages.
    pub(super) fn begin_round(&self) -> Rc<()> {
        Rc::clone(&self.rounds)
    }

    /// Waits until all pushed messages have been routed.
    pub(crate) async fn routed(&self) {
        while self.lanes.borrow().is_routing() {
            self.changed.notified().await;
        }
    }
}

/// Discards the waiting messages of a source, after giving its healthy targets a moment to store theirs.
pub(crate) async fn purge(context: &Context, source: &dyn Source) {
    let Forwarding { lanes, changed, .. } = source.forwarding();
    let settled = async {
        while !lanes.borrow().are_all_stalled() {
            changed.notified().await;
        }
    };
    let _ = reactor::timeout(FORWARD_STALL_TIMEOUT, settled).await;
    if !source.has_ended() {
        discard_all(context, source, Reason::Purged);
    }
}

/// Discards and counts all unfinished messages of a source.
pub(crate) fn discard_all(context: &Context, source: &dyn Source, reason: Reason) {
    let (queue, discarded) = (source.definition(), source.forwarding().lanes.borrow_mut().clear());
    for offsets in discarded {
        count_discards(context, &queue, reason, offsets.end.abs_diff(offsets.start));
        source.finish(offsets);
    }
}

/// Makes one attempt to forward dead letters that no store holds, because their full queue has rejected them. It does
/// not wait, since the outboxes of two full queues could be waiting for each other.
///
/// Sends nothing if one of them needs a paused forward.
pub(super) fn send_once(
    messaging: &Rc<Messaging>,
    queue: &Arc<QueueDefinition>,
    letters: impl Iterator<Item = Message>,
) -> Decision {
    let losses = Losses { messaging: Rc::clone(messaging), queue: Arc::clone(queue), reported: Cell::new(0) };
    let (sender, topology) = (new_sender(messaging, queue, Rc::new(losses)), messaging.topology());
    let routed: Vec<_> = letters.map(|letter| (Routing::of(&topology, queue, &letter), letter)).collect();
    for (routing, _) in &routed {
        routing.paused.clone().map_or(Ok(()), Err)?;
        routing.targets.iter().try_for_each(|target| target.check_owners(&topology, queue))?;
    }
    for (routing, letter) in routed {
        routing.count_discards(&messaging.context, queue);
        for target in routing.targets {
            if !(sender.shard_has_room() && targets::send(&sender, queue, target, letter.clone())) {
                count_discards(&messaging.context, queue, Reason::LengthLimit, 1);
            }
        }
    }
    Ok(())
}

impl ConfirmSink for Losses {
    fn confirm(&self, last: u64, is_stored: bool) {
        let messages = last - self.reported.replace(last);
        if !is_stored {
            count_discards(&self.messaging.context, &self.queue, Reason::LengthLimit, messages);
        }
    }
}

fn new_sender(messaging: &Rc<Messaging>, source: &QueueDefinition, sink: Rc<dyn ConfirmSink>) -> Sender {
    let owner = messaging.context.shard.ledger.namespace_owner(&source.vhost);
    Sender::new(messaging, &owner, Origin::Broker, sink)
}
