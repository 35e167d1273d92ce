//! The messages of a temporary queue, as a state machine without I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use broker_metadata::messaging::queue::{Overflow, QueueDefinition, QueueSettings};

use crate::Message;
use crate::dead_letter::DeathReason;
use crate::limits::{CHECKED_ITEMS_MAX, IMMEDIATE_DELIVERY_MS, RETAINED_MESSAGE_BYTES};
use crate::publish::forwarder::Load;
use crate::store::{Depth, HolderId, Settlement, StoreCounters, StoredMessage};

/// The position of a ready message in delivery order: its priority level, and its offset.
type Place = (Reverse<u8>, i64);

#[derive(Default)]
pub(super) struct MessageList {
    pub(super) settings: QueueSettings,
    pub(super) has_demand: bool,
    pub(super) counters: StoreCounters,
    ready: BTreeMap<Place, Entry>,
    held: BTreeMap<(HolderId, i64), Entry>,
    /// The dead letters, numbered in the order of their deaths.
    pub(super) dead_letters: BTreeMap<i64, (Message, DeathReason)>,
    /// The numbers of the dead letters that the forwarder does not know yet.
    new_dead_letters: Range<i64>,
    /// The dead letters that count toward a limit that rejects publishes.
    pub(super) waiting: Load,
    next_offset: i64,
    /// The size of the bodies of the ready messages.
    ready_bytes: u64,
    /// The memory of all messages, including dead letters.
    retained_bytes: usize,
}

/// A message, which shares no buffer with another.
pub(super) struct Entry {
    message: Message,
    level: u8,
    /// The message's own time to live.
    ttl_ms: Option<i64>,
    arrived_ms: i64,
    /// Whether a consumer was waiting when it arrived, and it has not been delivered yet.
    is_awaited: bool,
    is_redelivered: bool,
}

impl Entry {
    pub(super) fn new(message: &Message, queue: &QueueDefinition, now_ms: i64) -> Self {
        let properties = message.properties();
        Self {
            message: message.detached(),
            level: queue.priority_level(properties.priority),
            ttl_ms: properties.expiration.and_then(|text| std::str::from_utf8(text).ok()?.parse().ok()),
            arrived_ms: now_ms,
            is_awaited: false,
            is_redelivered: false,
        }
    }

    fn stored(&self, offset: i64) -> StoredMessage {
        StoredMessage { offset, is_redelivered: self.is_redelivered, message: self.message.clone() }
    }
}

impl MessageList {
    /// Returns how many of `entries` fit into `free_bytes` of memory, and into a limit that rejects publishes.
    pub(super) fn admits(&self, entries: &[Entry], mut free_bytes: usize) -> usize {
        let (mut count, mut body_bytes) =
            (self.ready.len() as u64 + self.waiting.messages, self.ready_bytes + self.waiting.body_bytes);
        let fits = |entry: &&Entry| {
            // A waiting consumer takes the first message at once, so that it never counts as ready.
            let is_awaited = self.has_demand && count == 0;
            (count, body_bytes) = (count + 1, body_bytes + entry.message.body.len() as u64);
            let Some(rest) = free_bytes.checked_sub(retained_bytes(&entry.message)) else { return false };
            free_bytes = rest;
            self.settings.overflow == Overflow::DropHead
                || is_awaited
                || !self.exceeds_limits(count, body_bytes)
        };
        entries.iter().take_while(fits).count()
    }

    pub(super) fn push(&mut self, entry: Entry) {
        self.retained_bytes += retained_bytes(&entry.message);
        self.counters.published += 1;
        self.make_ready(self.next_offset, Entry { is_awaited: self.has_demand, ..entry });
        self.next_offset += 1;
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Hands the next ready messages to a holder. The first is returned whatever its size.
    pub(super) fn take(
        &mut self,
        holder: HolderId,
        messages_max: u32,
        bytes_max: usize,
        now_ms: i64,
    ) -> Vec<StoredMessage> {
        let (mut messages, mut bytes) = (Vec::new(), 0);
        while messages.len() < messages_max as usize
            && let Some((_, head)) = self.ready.first_key_value()
        {
            if self.expiry_ms(head).is_some_and(|expiry_ms| expiry_ms <= now_ms) {
                self.discard_head(DeathReason::Expired);
                continue;
            }
            bytes += head.message.bytes();
            if bytes > bytes_max && !messages.is_empty() {
                break;
            }
            let Some((offset, entry)) = self.pop_head() else { break };
            self.counters.delivered += 1;
            self.counters.redelivered += u64::from(entry.is_redelivered);
            messages.push(entry.stored(offset));
            let replaced = self.held.insert((holder, offset), entry);
            assert!(replaced.is_none(), "a ready message is not held");
        }
        messages
    }

    pub(super) fn settle(&mut self, holder: HolderId, offsets: Range<i64>, settlement: Settlement) {
        let keys = (holder, offsets.start)..(holder, offsets.end.max(offsets.start));
        while let Some((&key @ (_, offset), _)) = self.held.range(keys.clone()).next()
            && let Some(entry) = self.held.remove(&key)
        {
            match settlement {
                Settlement::Acknowledge => {
                    self.counters.acknowledged += 1;
                    self.retained_bytes -= retained_bytes(&entry.message);
                }
                Settlement::Reject => self.discard(entry.message, DeathReason::Rejected),
                Settlement::Requeue => {
                    self.make_ready(offset, Entry { is_redelivered: true, is_awaited: false, ..entry });
                }
                Settlement::Undelivered => self.make_ready(offset, entry),
            }
        }
    }

    /// Discards up to `steps_max` messages from the head, because they have expired or exceed a length limit. Returns
    /// when this must be called again, if ever.
    pub(super) fn trim(&mut self, now_ms: i64, steps_max: usize) -> Option<i64> {
        for _ in 0..steps_max {
            let (_, head) = self.ready.first_key_value()?;
            let expiry_ms = self.expiry_ms(head);
            let is_excess = self.settings.overflow == Overflow::DropHead
                && self.exceeds_limits(self.ready.len() as u64, self.ready_bytes);
            let excess_ms = is_excess.then(|| head.arrived_ms + self.grace_ms(head));
            if expiry_ms.is_some_and(|expiry_ms| expiry_ms <= now_ms) {
                self.discard_head(DeathReason::Expired);
            } else if excess_ms.is_some_and(|excess_ms| excess_ms <= now_ms) {
                self.discard_head(DeathReason::MaxLength);
            } else {
                return expiry_ms.into_iter().chain(excess_ms).min();
            }
        }
        Some(now_ms)
    }

    /// Removes the ready messages, and returns their number.
    pub(super) fn purge(&mut self) -> u64 {
        let purged = std::mem::take(&mut self.ready);
        self.retained_bytes -= purged.values().map(|entry| retained_bytes(&entry.message)).sum::<usize>();
        self.ready_bytes = 0;
        purged.len() as u64
    }

    /// Removes all messages except dead letters.
    pub(super) fn clear(&mut self) {
        self.purge();
        let held = std::mem::take(&mut self.held);
        self.retained_bytes -= held.values().map(|entry| retained_bytes(&entry.message)).sum::<usize>();
    }

    pub(super) fn peek(&self, count: u32) -> Vec<StoredMessage> {
        self.ready.iter().take(count as usize).map(|((_, offset), entry)| entry.stored(*offset)).collect()
    }

    pub(super) fn ready_load(&self) -> Load {
        Load { messages: self.ready.len() as u64, body_bytes: self.ready_bytes }
    }

    pub(super) fn take_new_dead_letters(&mut self) -> Option<Range<i64>> {
        let end = self.new_dead_letters.end;
        Some(std::mem::replace(&mut self.new_dead_letters, end..end)).filter(|new| !new.is_empty())
    }

    pub(super) fn finish_dead_letters(&mut self, numbers: Range<i64>) {
        for (message, _) in numbers.filter_map(|number| self.dead_letters.remove(&number)) {
            self.counters.dead_lettered += 1;
            self.retained_bytes -= retained_bytes(&message);
        }
    }

    /// Returns the memory of all messages.
    pub(super) fn retained_bytes(&self) -> usize {
        self.retained_bytes
    }

    pub(super) fn depth(&self) -> Depth {
        let (ready, held, dead) = (self.ready.len(), self.held.len(), self.dead_letters.len());
        Depth {
            ready: ready as u64,
            unacknowledged: held as u64,
            dead_letters_waiting: dead as u64,
            bytes: (self.retained_bytes - (ready + held + dead) * RETAINED_MESSAGE_BYTES) as u64,
        }
    }

    /// Checks the sizes against the messages. Release builds do so only for an empty list.
    pub(super) fn check_invariants(&self) {
        let count = self.ready.len() + self.held.len() + self.dead_letters.len();
        if count > if cfg!(debug_assertions) { CHECKED_ITEMS_MAX } else { 0 } {
            return;
        }
        let body_bytes: u64 = self.ready.values().map(|entry| entry.message.body.len() as u64).sum();
        assert_eq!(self.ready_bytes, body_bytes, "the length limit counts exactly the ready messages");
        let live = self.ready.values().chain(self.held.values()).map(|entry| &entry.message);
        let bytes: usize =
            live.chain(self.dead_letters.values().map(|(message, _)| message)).map(retained_bytes).sum();
        assert_eq!(self.retained_bytes, bytes, "a message is charged for as long as it is kept");
    }

    fn exceeds_limits(&self, count: u64, body_bytes: u64) -> bool {
        self.settings.length_max.is_some_and(|max| count > max)
            || self.settings.bytes_max.is_some_and(|max| body_bytes > max)
    }

    fn expiry_ms(&self, entry: &Entry) -> Option<i64> {
        let ttl_ms = entry.ttl_ms.into_iter().chain(self.settings.message_ttl_ms).min()?;
        Some(entry.arrived_ms.saturating_add(ttl_ms.max(self.grace_ms(entry))))
    }

    /// Returns for how long a message is kept for the consumer that awaits it. RabbitMQ passes such a message straight
    /// to the consumer, so neither a time to live of 0 nor a length limit applies to it.
    fn grace_ms(&self, entry: &Entry) -> i64 {
        if entry.is_awaited && self.has_demand { IMMEDIATE_DELIVERY_MS } else { 0 }
    }

    fn make_ready(&mut self, offset: i64, entry: Entry) {
        self.ready_bytes += entry.message.body.len() as u64;
        let replaced = self.ready.insert((Reverse(entry.level), offset), entry);
        assert!(replaced.is_none(), "each message has its own offset");
    }

    fn pop_head(&mut self) -> Option<(i64, Entry)> {
        let ((_, offset), entry) = self.ready.pop_first()?;
        self.ready_bytes -= entry.message.body.len() as u64;
        Some((offset, entry))
    }

    fn discard_head(&mut self, reason: DeathReason) {
        if let Some((_, entry)) = self.pop_head() {
            self.discard(entry.message, reason);
        }
    }

    fn discard(&mut self, message: Message, reason: DeathReason) {
        if self.settings.dead_letter_exchange.is_some() {
            self.dead_letters.insert(self.new_dead_letters.end, (message, reason));
            self.new_dead_letters.end += 1;
        } else {
            self.counters.dropped += 1;
            self.retained_bytes -= retained_bytes(&message);
        }
    }
}

fn retained_bytes(message: &Message) -> usize {
    RETAINED_MESSAGE_BYTES + message.bytes()
}
