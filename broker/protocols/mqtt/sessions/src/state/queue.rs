//! The queue of a session.
//!
//! An entry is either *resident*, or in a *page* in the log. The ranges of the pages are disjoint and contain no
//! resident entry. Only resident entries are sent, and sending never passes a page.
//!
//! # Packet identifiers
//!
//! The packet identifier of a delivery is derived from its sequence number, so it survives a failover without being
//! logged. An entry whose identifier is still held by an earlier delivery is *renumbered* before it is sent, into the
//! gap of [`SEQUENCE_STRIDE`] that follows it. An identifier is reused only after the removal of its previous holder
//! is committed, so no coordinator can have sent an entry that needs renumbering.

use std::collections::{BTreeSet, VecDeque, vec_deque};
use std::ops::Range;
use std::rc::Rc;

use super::messages::{Messages, VhostBacklog};
use super::records::{Entry, PageRef, Splice};
use crate::limits::{
    DEFERRED_DEQUEUE_BYTES_MAX, DEFERRED_RECORDS_MAX, IDLE_SLOTS, PREFETCH_BYTES_MAX, PREFETCH_MESSAGES_MAX,
    PROMPT_ACKNOWLEDGEMENTS, SEQUENCE_STRIDE, TICK_INTERVAL,
};
use crate::protocol::Sequence;

/// The number of packet identifiers.
const PACKET_IDS: u64 = u16::MAX as u64;

/// The unacknowledged messages of one session at QoS 1 and 2.
pub(super) struct Queue {
    /// The resident entries, in order.
    pub(super) entries: VecDeque<(Sequence, Entry)>,
    pub(super) pages: VecDeque<PageRef>,
    /// The size of the messages of the resident entries.
    pub(super) resident_bytes: usize,
    paged_entries: usize,
    paged_bytes: usize,
    /// One past the highest sequence number that was used.
    pub(super) end: Sequence,
    /// The client may have received the entries below this sequence number, so they do not expire.
    pub(super) sent_below: Sequence,
    pub(super) in_flight: InFlight,
    /// When the client last acknowledged a message, or was connected and had none to acknowledge.
    pub(super) progressed_at_ms: i64,
    pub(super) vhost: Rc<VhostBacklog>,
}

/// The entries that were sent in the current stream to the gateway of the current connection.
#[derive(Default)]
pub(super) struct InFlight {
    end: Sequence,
    pub(super) count: usize,
    pub(super) bytes: usize,
    /// The number of consecutive packet identifiers, from that of `end` on, that are known to be free.
    free_ids: u64,
    /// The number of acknowledgements, halved for each tick until `acknowledged_at`.
    recent_acknowledgements: u32,
    /// The time of the last acknowledgement, in ticks.
    acknowledged_at: u32,
}

/// The limits on the entries in flight of one session.
#[derive(Debug, Clone, Copy)]
pub(super) struct Window {
    pub(super) messages: usize,
    pub(super) bytes: usize,
}

/// What follows the entries in flight.
pub(super) enum Next<'a> {
    Entry(Sequence, &'a Entry),
    Page(&'a PageRef),
}

impl InFlight {
    pub(super) fn count_acknowledgement(&mut self, now_ms: i64) {
        let now = (now_ms / TICK_INTERVAL.as_millis() as i64) as u32;
        let ticks = now.wrapping_sub(std::mem::replace(&mut self.acknowledged_at, now));
        self.recent_acknowledgements = self.recent_acknowledgements.checked_shr(ticks).unwrap_or(0) + 1;
    }

    /// Returns the number of messages that the client has shown it can take at once, or 0 if it is slow.
    pub(super) fn earned(&self) -> usize {
        if self.recent_acknowledgements < PROMPT_ACKNOWLEDGEMENTS {
            0
        } else {
            self.recent_acknowledgements as usize
        }
    }
}

impl Window {
    /// Returns whether another message may follow `count` messages of `bytes` in total. A second one always may, so
    /// that one large message without an acknowledgement does not stop the delivery.
    pub(super) fn admits(self, count: usize, bytes: usize) -> bool {
        count < 2 || (count < self.messages && bytes < self.bytes)
    }
}

impl Queue {
    pub(super) fn new(vhost: Rc<VhostBacklog>) -> Self {
        Self {
            entries: VecDeque::new(),
            pages: VecDeque::new(),
            resident_bytes: 0,
            paged_entries: 0,
            paged_bytes: 0,
            end: Sequence::default(),
            sent_below: Sequence::default(),
            in_flight: InFlight::default(),
            progressed_at_ms: i64::MIN,
            vhost,
        }
    }

    /// Returns the number of entries, resident or not.
    pub(super) fn len(&self) -> usize {
        self.entries.len() + self.paged_entries
    }

    /// Returns the size of the messages of all entries.
    pub(super) fn bytes(&self) -> usize {
        self.resident_bytes + self.paged_bytes
    }

    pub(super) fn get(&self, sequence: Sequence) -> Option<&Entry> {
        Some(&self.entries[self.find(sequence)?].1)
    }

    /// Returns the resident entries within a range, which is empty if its bounds are reversed.
    pub(super) fn range(&self, range: Range<Sequence>) -> vec_deque::Iter<'_, (Sequence, Entry)> {
        self.entries.range(self.position(range.start.min(range.end))..self.position(range.end))
    }

    /// Returns the index of the first page that ends after `sequence`.
    pub(super) fn page_position(&self, sequence: Sequence) -> usize {
        self.pages.partition_point(|page| page.end <= sequence)
    }

    /// Returns where the resident entries from `sequence` on are interrupted by a page, or else end.
    pub(super) fn run_end(&self, sequence: Sequence) -> Sequence {
        self.pages.get(self.page_position(sequence)).map_or(self.end, |page| page.first)
    }

    /// Returns the entries between those in flight and the first page.
    pub(super) fn sendable(&self) -> vec_deque::Iter<'_, (Sequence, Entry)> {
        self.range(self.in_flight.end..self.run_end(Sequence::default()))
    }

    /// Adds an entry, unless a snapshot merely repeats it.
    pub(super) fn insert(&mut self, sequence: Sequence, entry: &Entry, messages: &mut Messages) {
        let index = if sequence >= self.end {
            self.entries.len()
        } else if self.find(sequence).is_some() || self.run_end(sequence) <= sequence {
            return;
        } else {
            self.position(sequence)
        };
        assert!(sequence >= self.in_flight.end, "a new entry follows those that were sent");
        if self.entries.is_empty() {
            // A broadcast to a fleet adds one entry to each queue.
            self.entries.reserve_exact(1);
        }
        self.entries.insert(index, (sequence, entry.clone()));
        self.end = self.end.max(sequence.next());
        self.count_added(entry, messages);
    }

    pub(super) fn mark_received(&mut self, sequence: Sequence) {
        if let Some(index) = self.find(sequence) {
            self.entries[index].1.is_received = true;
        }
    }

    pub(super) fn remove(&mut self, sequence: Sequence, messages: &mut Messages) {
        let Some((_, entry)) = self.find(sequence).and_then(|index| self.entries.remove(index)) else {
            return;
        };
        if self.count_removed(sequence, &entry, messages) {
            messages.released_bytes += u64::from(entry.bytes);
        }
        self.shrink(IDLE_SLOTS);
    }

    /// Removes all entries and pages.
    pub(super) fn clear(&mut self, messages: &mut Messages) {
        while let Some(&(last, _)) = self.entries.back() {
            self.remove(last, messages);
        }
        self.splice(&Splice::removal(Sequence::default()..self.end), messages);
    }

    /// Replaces the entries and pages within a range.
    pub(super) fn splice(&mut self, splice: &Splice, messages: &mut Messages) {
        let (bytes_before, start) = (self.bytes(), self.position(splice.start));
        // The rotation brings the range to the front, and the place of its replacement to the back.
        let removed = self.position(splice.end) - start;
        self.entries.rotate_left(start);
        for _ in 0..removed {
            if let Some((sequence, entry)) = self.entries.pop_front() {
                self.count_removed(sequence, &entry, messages);
            }
        }
        for paged in &splice.entries {
            assert!(paged.sequence >= self.in_flight.end, "sending never passes a page");
            self.entries.push_back((paged.sequence, paged.entry.clone()));
            self.count_added(&paged.entry, messages);
            messages.store(paged.entry.message, paged.body);
        }
        self.entries.rotate_right(start + splice.entries.len());
        self.splice_pages(splice, messages);
        self.end = self.end.max(splice.end);
        messages.released_bytes += bytes_before.saturating_sub(self.bytes()) as u64;
        self.shrink(0);
    }

    /// Frees most of the unused capacity, if there is room for more than `slots` entries.
    pub(super) fn shrink(&mut self, slots: usize) {
        if self.entries.capacity() > slots.max(4 * self.entries.len()) {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }

    /// Returns what must be sent next, if the window has room for it.
    pub(super) fn next_to_send(&self, window: Window) -> Option<Next<'_>> {
        if !window.admits(self.in_flight.count, self.in_flight.bytes) {
            return None;
        }
        match (self.entries.get(self.in_flight.count), self.pages.front()) {
            (Some((sequence, entry)), page) if page.is_none_or(|page| *sequence < page.first) => {
                Some(Next::Entry(*sequence, entry))
            }
            (_, page) => page.map(Next::Page),
        }
    }

    /// Returns whether the packet identifier of the next entry is known to be free.
    pub(super) fn has_free_id(&self, sequence: Sequence) -> bool {
        id_distance(self.in_flight.end, sequence) < self.in_flight.free_ids
    }

    /// Finds the free packet identifiers from that of the next entry on, in linear time. Returns `false` if a delivery
    /// holds that one. The caller must commit all earlier removals before the entry is sent.
    pub(super) fn find_free_ids(&mut self, sequence: Sequence) -> bool {
        let held = self.entries.range(..self.in_flight.count);
        let free_ids = held.map(|(held, _)| id_distance(sequence, *held)).min().unwrap_or(PACKET_IDS);
        if free_ids > 0 {
            self.in_flight.free_ids = id_distance(self.in_flight.end, sequence) + free_ids;
        }
        free_ids > 0
    }

    /// Returns a sequence number for the next entry that keeps its position and has a free packet identifier, if the
    /// gap that follows the entry has one.
    pub(super) fn renumbered(&self, sequence: Sequence) -> Option<Sequence> {
        let held: BTreeSet<_> =
            self.entries.range(..self.in_flight.count).map(|(held, _)| held.packet_id()).collect();
        let following = self.entries.get(self.in_flight.count + 1).map(|(following, _)| *following);
        let end = following.into_iter().chain(self.pages.front().map(|page| page.first)).min();
        // The entries that follow need the identifiers in the first half of the gap soonest.
        (sequence.0 + SEQUENCE_STRIDE / 2..end.map_or(u64::MAX, |end| end.0))
            .map(Sequence)
            .find(|candidate| !held.contains(&candidate.packet_id()))
    }

    /// Records that the next entry was sent, whose packet identifier was found to be free.
    pub(super) fn mark_sent(&mut self, messages: &mut Messages) {
        let (sequence, entry) = &self.entries[self.in_flight.count];
        assert!(self.has_free_id(*sequence), "deliveries in flight have distinct packet identifiers");
        self.in_flight.free_ids -= id_distance(self.in_flight.end, *sequence) + 1;
        self.in_flight.end = sequence.next();
        self.in_flight.count += 1;
        self.in_flight.bytes += entry.bytes as usize;
        self.sent_below = self.sent_below.max(sequence.next());
        messages.entries_in_flight += 1;
    }

    /// Starts sending from the first entry again.
    pub(super) fn rewind(&mut self, messages: &mut Messages) {
        messages.entries_in_flight -= std::mem::take(&mut self.in_flight).count;
    }

    /// Marks the entries that the previous coordinator can have sent: those whose acknowledgements it had not yet
    /// logged, and a full window after them, in which one message can have any size.
    pub(super) fn assume_prefetch_sent(&mut self) {
        let (mut bytes, mut largest, mut sent_below) = (0, 0, self.sent_below);
        for (sequence, entry) in self.sendable().take(DEFERRED_RECORDS_MAX + PREFETCH_MESSAGES_MAX) {
            if bytes - largest >= DEFERRED_DEQUEUE_BYTES_MAX + PREFETCH_BYTES_MAX {
                break;
            }
            bytes += entry.bytes as usize;
            largest = largest.max(entry.bytes as usize);
            sent_below = sent_below.max(sequence.next());
        }
        self.sent_below = sent_below;
    }

    /// Checks the totals and the order of the entries and pages, in linear time.
    pub(super) fn check_invariants(&self) {
        assert!(self.entries.iter().is_sorted_by(|a, b| a.0 < b.0), "entries are in order");
        assert!(self.pages.iter().is_sorted_by(|a, b| a.end <= b.first), "pages are disjoint");
        let below = |end: Sequence| {
            self.range(Sequence::default()..end)
                .fold((0, 0), |(count, bytes), (_, entry)| (count + 1, bytes + entry.bytes as usize))
        };
        assert_eq!(
            below(self.end),
            (self.entries.len(), self.resident_bytes),
            "a queue's size matches its entries"
        );
        let InFlight { end, count, bytes, .. } = self.in_flight;
        assert_eq!(below(end), (count, bytes), "the entries in flight are a prefix of the queue");
        assert!(end <= self.sent_below, "an entry in flight does not expire");
        for page in &self.pages {
            assert!(end <= page.first, "sending never passes a page");
            assert_eq!(self.range(page.first..page.end).len(), 0, "an entry is either resident or in a page");
        }
    }

    /// Returns the index of the first entry that is not below `sequence`.
    fn position(&self, sequence: Sequence) -> usize {
        match self.entries.front() {
            // Most clients acknowledge in order.
            Some((first, _)) if *first >= sequence => 0,
            _ => self.entries.partition_point(|(known, _)| *known < sequence),
        }
    }

    fn find(&self, sequence: Sequence) -> Option<usize> {
        let index = self.position(sequence);
        (self.entries.get(index)?.0 == sequence).then_some(index)
    }

    fn splice_pages(&mut self, splice: &Splice, messages: &mut Messages) {
        let (start, pages_before) = (self.page_position(splice.start), self.pages.len());
        let end = self.pages.partition_point(|page| page.first < splice.end);
        for old in self.pages.drain(start..end) {
            self.paged_entries -= old.count as usize;
            self.paged_bytes -= old.bytes as usize;
            self.vhost.remove(old.count as usize, old.bytes as usize);
            messages.paged_entries -= old.count as usize;
            if splice.page.is_none_or(|new| new.location != old.location) {
                messages.released_bytes += u64::from(old.item_bytes);
            }
        }
        if let Some(new) = splice.page {
            if self.pages.len() == self.pages.capacity() {
                self.pages.reserve_exact(1 + self.pages.len() / 4);
            }
            self.pages.insert(start, new);
            self.paged_entries += new.count as usize;
            self.paged_bytes += new.bytes as usize;
            self.vhost.add(new.count as usize, new.bytes as usize);
            messages.paged_entries += new.count as usize;
        }
        if self.pages.capacity() > self.pages.len() + self.pages.len() / 2 {
            self.pages.shrink_to_fit();
        }
        messages.pages = messages.pages + self.pages.len() - pages_before;
        self.vhost.pages.update(|pages| pages + self.pages.len() - pages_before);
    }

    fn count_added(&mut self, entry: &Entry, messages: &mut Messages) {
        self.resident_bytes += entry.bytes as usize;
        self.vhost.add(1, entry.bytes as usize);
        messages.add_reference(entry.message);
    }

    /// Returns whether the body of the entry's message is stored.
    fn count_removed(&mut self, sequence: Sequence, entry: &Entry, messages: &mut Messages) -> bool {
        self.resident_bytes -= entry.bytes as usize;
        self.vhost.remove(1, entry.bytes as usize);
        if sequence < self.in_flight.end {
            self.in_flight.count -= 1;
            self.in_flight.bytes -= entry.bytes as usize;
            messages.entries_in_flight -= 1;
        }
        messages.remove_reference(entry.message)
    }
}

/// Returns the number of steps from the packet identifier of `from` to that of `to`, wrapping around.
fn id_distance(from: Sequence, to: Sequence) -> u64 {
    (u64::from(to.packet_id()) + PACKET_IDS - u64::from(from.packet_id())) % PACKET_IDS
}
