//! The queue of a session, and the messages that the queues of a partition share.

use std::collections::{BTreeMap, btree_map};
use std::sync::Arc;

use super::records::{Entry, MessageId};
use crate::Publication;
use crate::limits::{
    DEFERRED_DEQUEUE_BYTES_MAX, DEFERRED_RECORDS_MAX, IN_FLIGHT_SPAN_MAX, ITEM_BYTES, PREFETCH_BYTES_MAX,
    PREFETCH_MESSAGES_MAX,
};
use crate::protocol::Sequence;

/// The unacknowledged messages of one session at QoS 1 and 2.
#[derive(Default)]
pub(super) struct Queue {
    pub(super) entries: BTreeMap<Sequence, Entry>,
    pub(super) bytes: usize,
    /// The sequence number of the next entry.
    pub(super) end: Sequence,
    /// The client may have received the entries below this sequence number, so they do not expire.
    pub(super) sent_below: Sequence,
    pub(super) in_flight: InFlight,
}

/// The entries that were sent in the current stream to the gateway of the current connection.
#[derive(Default)]
pub(super) struct InFlight {
    end: Sequence,
    pub(super) count: usize,
    bytes: usize,
}

/// The messages that are in at least one queue.
#[derive(Default)]
pub(super) struct Messages {
    pub(super) by_id: BTreeMap<MessageId, Message>,
    pub(super) next_id: MessageId,
    /// The number of entries in all queues.
    pub(super) entries: usize,
    content_bytes: usize,
}

#[derive(Default)]
pub(super) struct Message {
    /// The content. It is `None` until its record is applied.
    pub(super) publication: Option<Arc<Publication>>,
    references: usize,
}

impl Queue {
    /// Adds an entry, unless a snapshot merely repeats it.
    pub(super) fn insert(&mut self, sequence: Sequence, entry: &Entry, messages: &mut Messages) {
        if let btree_map::Entry::Vacant(slot) = self.entries.entry(sequence) {
            assert!(sequence >= self.in_flight.end, "a new entry follows those that were sent");
            slot.insert(entry.clone());
            self.bytes += entry.bytes as usize;
            self.end = self.end.max(sequence.next());
            messages.add_reference(entry.message);
        }
    }

    pub(super) fn remove(&mut self, sequence: Sequence, messages: &mut Messages) {
        let Some(entry) = self.entries.remove(&sequence) else { return };
        self.bytes -= entry.bytes as usize;
        if sequence < self.in_flight.end {
            self.in_flight.count -= 1;
            self.in_flight.bytes -= entry.bytes as usize;
        }
        assert!(self.in_flight.count <= self.entries.len(), "only queued entries are in flight");
        messages.remove_reference(entry.message);
    }

    /// Removes the entries from `start` on.
    pub(super) fn truncate(&mut self, start: Sequence, messages: &mut Messages) {
        while let Some((&last, _)) = self.entries.last_key_value().filter(|(last, _)| **last >= start) {
            self.remove(last, messages);
        }
    }

    /// Returns the next entry to send, if the gateway has room for it.
    pub(super) fn next_to_send(&self) -> Option<(Sequence, &Entry)> {
        if self.in_flight.count >= PREFETCH_MESSAGES_MAX || self.in_flight.bytes >= PREFETCH_BYTES_MAX {
            return None;
        }
        let (&sequence, entry) = self.entries.range(self.in_flight.end..).next()?;
        let (oldest, _) = self.entries.first_key_value()?;
        (sequence.0 - oldest.0 < IN_FLIGHT_SPAN_MAX).then_some((sequence, entry))
    }

    /// Records that the result of [`Self::next_to_send`] was sent.
    pub(super) fn mark_sent(&mut self, sequence: Sequence, bytes: u32) {
        assert!(sequence >= self.in_flight.end, "entries are sent in order");
        self.in_flight.end = sequence.next();
        self.in_flight.count += 1;
        self.in_flight.bytes += bytes as usize;
        self.sent_below = self.sent_below.max(sequence.next());
    }

    /// Marks the entries that the previous coordinator can have sent: those whose acknowledgements it had not yet
    /// logged, and a full prefetch after them. Marked entries cannot be dropped to shorten the queue.
    pub(super) fn assume_prefetch_sent(&mut self) {
        let mut bytes = 0;
        for (sequence, entry) in self.entries.iter().take(DEFERRED_RECORDS_MAX + PREFETCH_MESSAGES_MAX) {
            if bytes >= DEFERRED_DEQUEUE_BYTES_MAX + PREFETCH_BYTES_MAX {
                break;
            }
            bytes += entry.bytes as usize;
            self.sent_below = self.sent_below.max(sequence.next());
        }
    }

    /// Returns the entries that no connection has received.
    pub(super) fn unsent(&self) -> btree_map::Range<'_, Sequence, Entry> {
        self.entries.range(self.sent_below..)
    }

    /// Checks the totals against the entries, in linear time.
    pub(super) fn check_invariants(&self) {
        let below = |end: Sequence| {
            self.entries
                .range(..end)
                .fold((0, 0), |(count, bytes), (_, entry)| (count + 1, bytes + entry.bytes as usize))
        };
        assert_eq!(below(self.end), (self.entries.len(), self.bytes), "a queue's size matches its entries");
        let InFlight { end, count, bytes } = self.in_flight;
        assert_eq!(below(end), (count, bytes), "the entries in flight are a prefix of the queue");
        assert!(end <= self.sent_below, "an entry in flight neither expires nor is dropped");
    }
}

impl Messages {
    pub(super) fn get(&self, id: MessageId) -> Option<&Arc<Publication>> {
        self.by_id.get(&id)?.publication.as_ref()
    }

    /// Sets the content of a message, if a queue refers to it.
    pub(super) fn fill(&mut self, id: MessageId, publication: &Arc<Publication>) {
        if let Some(message) = self.by_id.get_mut(&id).filter(|message| message.publication.is_none()) {
            message.publication = Some(Arc::clone(publication));
            self.content_bytes += publication.bytes();
        }
    }

    /// Returns the estimated memory of the messages and their entries.
    pub(super) fn bytes(&self) -> usize {
        self.content_bytes + self.entries * ITEM_BYTES
    }

    /// Checks the reference counts against all queues, in linear time.
    pub(super) fn check_invariants<'a>(&self, queues: impl Iterator<Item = &'a Queue>) {
        let mut references = BTreeMap::<MessageId, usize>::new();
        for entry in queues.flat_map(|queue| queue.entries.values()) {
            *references.entry(entry.message).or_default() += 1;
        }
        assert_eq!(self.entries, references.values().sum::<usize>(), "each entry is counted once");
        let stored = self.by_id.iter().map(|(id, message)| (*id, message.references));
        assert!(stored.eq(references), "a message is kept for exactly the entries that refer to it");
    }

    fn add_reference(&mut self, id: MessageId) {
        self.by_id.entry(id).or_default().references += 1;
        self.next_id = self.next_id.max(MessageId(id.0 + 1));
        self.entries += 1;
    }

    fn remove_reference(&mut self, id: MessageId) {
        let btree_map::Entry::Occupied(mut message) = self.by_id.entry(id) else {
            unreachable!("a message exists while an entry refers to it")
        };
        self.entries -= 1;
        message.get_mut().references -= 1;
        if message.get().references == 0 {
            self.content_bytes -= message.remove().publication.map_or(0, |publication| publication.bytes());
        }
    }
}
