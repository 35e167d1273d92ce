//! The packets that wait to be written to one connection, and its deliveries in flight. It performs no I/O.
//!
//! A coordinator resends unacknowledged deliveries whenever its stream of notices restarts. MQTT 5 forbids redelivery
//! within a connection (MQTT-4.4.0-1), so the inbox deduplicates deliveries by sequence number.
//!
//! Slow clients must not use up the memory of the others. Once the inboxes of a shard have three quarters of their
//! budget, further large deliveries at QoS 1 and 2 are *evicted*: they wait without their payloads, which the connection
//! reads from the session's queue in parts, as fast as its client takes them.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use broker_ledger::{Budget, Charge, Ledger, Pool};
use bytes::Bytes;

use crate::limits::{
    IDLE_SLOTS, IN_FLIGHT_MESSAGES_MAX, INBOX_BYTES_MAX, INBOX_CONGESTED_BYTES, INBOX_RESERVED_BYTES,
    ITEM_BYTES, RESPONSES_MAX, SMALL_MESSAGE_BYTES_MAX,
};
use crate::protocol::{DeliveryOptions, Recipient, Room, Sequence};
use crate::{Publication, Qos};

/// A packet that a connection must send.
#[derive(Debug)]
pub enum Event {
    /// PUBLISH.
    Message(Delivery),
    /// PUBREL, with its packet identifier.
    Release(u16),
    /// PUBACK or PUBREC. These events are in the order of their publications.
    Published {
        /// The packet identifier of the publication.
        packet_id: u16,
        /// The quality of service of the publication, which is 1 or 2.
        qos: Qos,
        /// Whether every copy is committed. If not, some subscribers may still receive the publication.
        is_stored: bool,
    },
    /// PUBCOMP.
    Completed {
        /// The packet identifier of the PUBREL.
        packet_id: u16,
        /// Whether a publication had reserved that identifier.
        was_known: bool,
    },
}

/// A publication on its way to one subscriber.
#[derive(Debug)]
pub struct Delivery {
    /// The packet identifier, which is 0 at QoS 0.
    pub packet_id: u16,
    /// The lower of the qualities of service of the publication and the subscription.
    pub qos: Qos,
    /// The RETAIN flag.
    pub retain: bool,
    /// The DUP flag, which is set if an earlier connection may have received the delivery.
    pub is_duplicate: bool,
    /// The Subscription Identifier of the matching subscriptions.
    pub subscription_id: Option<u32>,
    shared: Rc<SharedPublication>,
}

/// A publication whose memory counts once for all inboxes of a shard, and is charged to their namespace.
#[derive(Debug)]
pub(crate) struct SharedPublication {
    publication: Arc<Publication>,
    memory: Charge,
    /// Whether the payload is large, and arrived when the inboxes had no memory for it.
    pub(super) is_excess: bool,
    /// The sequence number of the delivery and the size of its payload, if `publication` lacks that payload.
    evicted: Option<(Sequence, usize)>,
}

/// The result of passing a notice to an inbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    Accepted,
    /// A delivery at QoS 0 was dropped, because the client is too far behind.
    Dropped,
    /// The client has finished this delivery, and the coordinator must be told.
    Finished(Sequence),
}

pub(crate) struct Inbox {
    /// The responses to the client's packets, which do not wait behind deliveries.
    responses: VecDeque<Event>,
    deliveries: VecDeque<Event>,
    /// The deliveries that wait for room in the window.
    held: VecDeque<(Sequence, Event)>,
    /// The limit on the size of `in_flight`.
    window: u16,
    /// The size of the publications in `deliveries` and `held`.
    bytes: usize,
    /// The size of the publication that was removed last, which the connection may still be writing.
    writing_bytes: usize,
    /// Whether the inbox held large deliveries at the last check, and none has been written since.
    pub(super) is_suspected: bool,
    pub(super) reading: Reading,
    in_flight: BTreeMap<u16, (Sequence, Stage)>,
    /// One past the highest sequence number that the coordinator has sent to this connection.
    end: Sequence,
    /// One past the highest sequence number that was passed on to the client.
    pub(crate) sent_below: Sequence,
    /// The memory of the entries in `deliveries` and `held`, without their publications.
    memory: Charge,
}

/// The state of an inbox that shows whether its client has stopped reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    /// The inbox was empty at the last search, and is not visited by the next one.
    Unwatched,
    Progressed,
    /// Nothing has been written since the last search.
    Stopped,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The next packet of the delivery is in the inbox, so the client cannot acknowledge it yet.
    Queued,
    Published(Qos),
    /// The client has sent PUBREC, which the coordinator has yet to commit.
    Received,
    Released,
}

impl Delivery {
    /// Returns the topic, the payload and the properties. The payload is empty if it is [evicted](Self::evicted_bytes).
    pub fn publication(&self) -> &Publication {
        &self.shared.publication
    }

    /// Returns the size of the payload if it is not in memory, and must be read with [`crate::Session::read_payload`].
    pub fn evicted_bytes(&self) -> Option<usize> {
        self.shared.evicted.map(|(_, bytes)| bytes)
    }

    /// Returns the sequence number of an evicted delivery, and its publication without the payload.
    pub(super) fn evicted_head(&self) -> Option<(Sequence, Arc<Publication>)> {
        self.shared.evicted.map(|(sequence, _)| (sequence, Arc::clone(&self.shared.publication)))
    }

    /// Returns whether a queued message has expired before its first transmission. The clock is read only if needed.
    pub(super) fn is_expired(&self, now_ms: impl FnOnce() -> i64) -> bool {
        self.qos > Qos::AtMostOnce
            && !self.is_duplicate
            && self.publication().expires_at_ms.is_some_and(|deadline_ms| deadline_ms <= now_ms())
    }
}

impl SharedPublication {
    pub(crate) fn new(publication: Arc<Publication>, ledger: &Ledger) -> Rc<Self> {
        Rc::new(Self::charged(publication, ledger))
    }

    /// Returns a copy without the payload, for the delivery with this sequence number.
    pub(super) fn evict(&self, sequence: Sequence, ledger: &Ledger) -> Rc<Self> {
        let head = Publication { payload: Bytes::new(), ..Publication::clone(&self.publication) };
        let evicted = Some((sequence, self.publication.payload.len()));
        Rc::new(Self { evicted, ..Self::charged(Arc::new(head), ledger) })
    }

    fn charged(publication: Arc<Publication>, ledger: &Ledger) -> Self {
        let (owner, pool) =
            (ledger.namespace_owner(&publication.origin.vhost), ledger.pool(Budget::MqttInboxes));
        let memory = pool.force_charge(&owner, publication.bytes());
        let is_excess = publication.payload.len() > SMALL_MESSAGE_BYTES_MAX && pool.free() < pool.limit() / 4;
        Self { publication, memory, is_excess, evicted: None }
    }
}

impl Inbox {
    /// Creates an inbox that adds its entries to the empty charge `memory`.
    pub(crate) fn new(receive_maximum: u16, memory: Charge) -> Self {
        Self {
            responses: VecDeque::new(),
            deliveries: VecDeque::new(),
            held: VecDeque::new(),
            window: receive_maximum.clamp(1, IN_FLIGHT_MESSAGES_MAX),
            bytes: 0,
            writing_bytes: 0,
            is_suspected: false,
            reading: Reading::Unwatched,
            in_flight: BTreeMap::new(),
            end: Sequence::default(),
            sent_below: Sequence::default(),
            memory,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.responses.is_empty() && self.deliveries.is_empty()
    }

    pub(super) fn has_deliveries(&self) -> bool {
        !self.deliveries.is_empty()
    }

    pub(crate) fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub(crate) fn has_room_for_responses(&self) -> bool {
        self.responses.len() < RESPONSES_MAX
    }

    pub(crate) fn is_congested(&self) -> bool {
        self.bytes >= INBOX_CONGESTED_BYTES
    }

    /// Returns whether a delivery keeps its payload although the shard has no memory for it: at QoS 0 there is no other
    /// copy, and a short payload that can be sent at once is not worth a second request.
    pub(super) fn keeps_excess(&self, publication: &SharedPublication, qos: Qos) -> bool {
        qos == Qos::AtMostOnce
            || (self.bytes + publication.memory.bytes() <= INBOX_RESERVED_BYTES
                && self.in_flight.len() < usize::from(self.window))
    }

    /// Returns whether the inbox has held large deliveries since the last call without any progress.
    pub(super) fn check_stalled(&mut self) -> bool {
        let is_large = self.bytes + self.writing_bytes > SMALL_MESSAGE_BYTES_MAX;
        std::mem::replace(&mut self.is_suspected, is_large) && is_large
    }

    /// Records that the connection has written a delivery, or a part of one.
    pub(super) fn note_progress(&mut self) {
        self.is_suspected = false;
        if self.reading == Reading::Stopped {
            self.reading = Reading::Progressed;
        }
    }

    /// Returns the number of unsent deliveries at QoS 0.
    pub(super) fn unsent_at_qos_0(&self) -> usize {
        self.deliveries
            .iter()
            .filter(|it| matches!(it, Event::Message(it) if it.qos == Qos::AtMostOnce))
            .count()
    }

    pub(crate) fn respond(&mut self, response: Event) -> Admission {
        self.responses.push_back(response);
        Admission::Accepted
    }

    pub(crate) fn deliver(&mut self, publication: &Rc<SharedPublication>, recipient: Recipient) -> Admission {
        let Recipient { sequence, is_duplicate, options, .. } = recipient;
        let DeliveryOptions { qos, retain, subscription_id } = options;
        let packet_id = match qos {
            Qos::AtMostOnce if self.is_full() => return Admission::Dropped,
            Qos::AtMostOnce => 0,
            _ if sequence < self.end => return self.admit_repetition(sequence),
            _ => sequence.packet_id(),
        };
        self.bytes += publication.memory.bytes();
        let shared = Rc::clone(publication);
        let event =
            Event::Message(Delivery { packet_id, qos, retain, is_duplicate, subscription_id, shared });
        if qos == Qos::AtMostOnce { self.push(event) } else { self.hold(sequence, event) }
    }

    /// Adds the PUBREL of a delivery whose PUBREC is committed.
    pub(crate) fn release(&mut self, sequence: Sequence) -> Admission {
        let event = Event::Release(sequence.packet_id());
        if sequence >= self.end {
            return self.hold(sequence, event);
        }
        if self.stage_of(sequence) != Some(Stage::Received) {
            return self.admit_repetition(sequence);
        }
        self.in_flight.insert(sequence.packet_id(), (sequence, Stage::Queued));
        self.push(event)
    }

    /// Removes the next packet to send.
    pub(crate) fn pop(&mut self) -> Option<Event> {
        self.writing_bytes = 0;
        if let Some(response) = self.responses.pop_front() {
            return Some(response);
        }
        let Some(event) = self.deliveries.pop_front() else {
            self.responses.shrink_to(IDLE_SLOTS);
            self.deliveries.shrink_to(IDLE_SLOTS);
            return None;
        };
        self.charge_entries();
        let (packet_id, next_stage) = match &event {
            Event::Message(delivery) => {
                self.note_progress();
                self.writing_bytes = delivery.shared.memory.bytes();
                self.bytes -= self.writing_bytes;
                (delivery.packet_id, Stage::Published(delivery.qos))
            }
            Event::Release(packet_id) => (*packet_id, Stage::Released),
            Event::Published { .. } | Event::Completed { .. } => {
                unreachable!("responses have their own queue")
            }
        };
        if let Some((sequence, stage)) = self.in_flight.get_mut(&packet_id) {
            self.sent_below = self.sent_below.max(sequence.next());
            *stage = next_stage;
        }
        Some(event)
    }

    /// Finishes a delivery, and returns its sequence number. Returns `None` if none awaits an acknowledgement.
    pub(crate) fn acknowledge(&mut self, packet_id: u16) -> Option<Sequence> {
        let (_, Stage::Published(_) | Stage::Released) = self.in_flight.get(&packet_id)? else { return None };
        let (sequence, _) = self.in_flight.remove(&packet_id)?;
        self.fill_window();
        Some(sequence)
    }

    /// Records a PUBREC, and returns the sequence number of its delivery. Returns `None` if none awaits it.
    pub(crate) fn received(&mut self, packet_id: u16) -> Option<Sequence> {
        let (sequence, stage) = self.in_flight.get_mut(&packet_id)?;
        (*stage == Stage::Published(Qos::ExactlyOnce)).then(|| {
            *stage = Stage::Received;
            *sequence
        })
    }

    /// Returns whether a delivery at QoS 0 must be dropped. The fuller the shard is, the less a client may fall behind.
    fn is_full(&self) -> bool {
        match room_in(self.memory.pool()) {
            Room::Exhausted => self.bytes > 0,
            Room::Low => self.is_congested(),
            Room::Free => self.bytes >= INBOX_BYTES_MAX,
        }
    }

    fn stage_of(&self, sequence: Sequence) -> Option<Stage> {
        self.in_flight
            .get(&sequence.packet_id())
            .filter(|(known, _)| *known == sequence)
            .map(|(_, stage)| *stage)
    }

    fn admit_repetition(&self, sequence: Sequence) -> Admission {
        let is_held = self.held.front().is_some_and(|(first, _)| *first <= sequence);
        if is_held || self.stage_of(sequence).is_some() {
            Admission::Accepted
        } else {
            Admission::Finished(sequence)
        }
    }

    fn hold(&mut self, sequence: Sequence, event: Event) -> Admission {
        assert!(sequence >= self.end, "a connection receives each delivery once, in order");
        self.end = sequence.next();
        self.held.push_back((sequence, event));
        self.charge_entries();
        self.fill_window();
        Admission::Accepted
    }

    fn fill_window(&mut self) {
        while self.in_flight.len() < usize::from(self.window)
            && let Some((sequence, event)) = self.held.pop_front()
        {
            self.in_flight.insert(sequence.packet_id(), (sequence, Stage::Queued));
            self.push(event);
        }
        if self.held.is_empty() {
            self.held.shrink_to(IDLE_SLOTS);
        }
    }

    fn push(&mut self, event: Event) -> Admission {
        assert!(
            self.in_flight.len() <= usize::from(self.window),
            "deliveries stay within the Receive Maximum"
        );
        // Most devices never have two deliveries waiting.
        if self.deliveries.capacity() == 0 {
            self.deliveries.reserve_exact(1);
        }
        self.deliveries.push_back(event);
        self.charge_entries();
        Admission::Accepted
    }

    /// Like the capacity of the queues, the charge doubles as they grow, and is released when they are empty. Changing
    /// it for every entry would slow down a fan-out.
    fn charge_entries(&mut self) {
        let entries = self.deliveries.len() + self.held.len();
        if entries == 0 {
            self.memory.resize(0);
        } else if entries * ITEM_BYTES > self.memory.bytes() {
            self.memory.resize(entries.next_power_of_two() * ITEM_BYTES);
        }
    }
}

/// Returns how much of the memory for the inboxes of a shard is left.
pub(super) fn room_in(pool: &Pool) -> Room {
    match pool.used() {
        total if total >= pool.limit() => Room::Exhausted,
        total if total >= pool.limit() / 2 => Room::Low,
        _ => Room::Free,
    }
}
