//! The limits and totals of backlogs, and the items in the log that they still need.
//!
//! Memory is only a cache: `spill` moves queued messages to the log, and `fetch` reads them back. An entry leaves its
//! queue only by its acknowledgement, its expiry, its return to a shared subscription, the end of its session, or the
//! corruption of its last copy.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use broker_messaging::host::backlog::Bounds;
use broker_messaging::limits::{FORWARD_WAIT_PERCENT, NEAR_LIMIT_PERCENT, SUBSCRIBER_STALL_TIMEOUT};
use broker_messaging::mqtt::ForwardId;
use broker_metrics::discards::Reason;

use super::State;
use super::fetch::Line;
use super::messages::{Body, Messages, VhostBacklog};
use super::queue::{Queue, Window};
use super::records::{Location, MessageId, PageRef, Record, Splice};
use super::spill::Overdraft;
use crate::limits::{
    BATCH_BYTES, BORROWED_PAGE_REFS, BacklogLimits, INBOX_CONGESTED_BYTES, INDEX_LIMIT_MESSAGES_MIN,
    ITEM_BYTES, PAGE_REF_BYTES, PREFETCH_BYTES_MAX, PREFETCH_MESSAGES_MAX, PUBLICATION_OVERHEAD_BYTES,
    REDUCED_PREFETCH_BYTES, SESSION_OVERHEAD_BYTES, SHARED_RETAINED_MAX, STORED_ENTRY_BYTES,
    SUBSCRIPTION_OVERHEAD_BYTES,
};
use crate::protocol::{ChannelId, PartitionSet, Room, Sequence, SessionId, Shortage};
use crate::{Publication, SessionKey};

/// The state of paging, none of which is durable.
#[derive(Default)]
pub(crate) struct Backlog {
    /// The limits, which the caller keeps current.
    pub(crate) limits: BacklogLimits,
    /// The numbers of messages that sessions have lost since the caller last emptied this list.
    pub(crate) discarded: Vec<(Reason, Arc<SessionKey>, usize)>,
    /// The shortages that partitions have reported in their latest responses to relays.
    pub(crate) shortages: BTreeMap<i32, Shortage>,
    /// The size of the records of the publications that were stored without room, since the caller last took this value.
    pub(crate) intake_bytes: usize,
    /// The memory that the last spill had to leave, because its entries were being delivered.
    pub(super) pinned_bytes: usize,
    pub(super) overdraft: Overdraft,
    /// The bodies of a fetch, during the step that finishes it. `None` stands for a lost one.
    pub(super) fetched: BTreeMap<MessageId, Option<Arc<Publication>>>,
    /// The gateway that the last fetch served, or `None` for the retired sessions.
    pub(super) last_fetch: Option<ChannelId>,
    pub(super) retired: BTreeSet<SessionId>,
    /// The sessions that have been given returned messages, and have been behind since.
    pub(super) heirs: BTreeSet<SessionId>,
    /// The retired sessions that wait for a fetch.
    pub(super) returning: Line,
    /// The sessions that were near their limit at their last sweep.
    pub(super) near_limit: BTreeSet<SessionId>,
    /// A session that has come near its limit since the caller last took this value.
    pub(crate) newly_near_limit: Option<Arc<SessionKey>>,
    /// The sessions for which forwards may have to wait, with the IDs of those forwards.
    awaited: BTreeSet<(u64, SessionId)>,
    /// The number of further pages that the index had room for at the start of the step.
    pub(super) free_page_refs: usize,
    /// The wall clock time of the step.
    pub(super) now_ms: i64,
    /// The queued retained messages that further subscribers can share, by [`Publication::topic_hash`].
    retained: BTreeMap<u64, (MessageId, Arc<Publication>)>,
    retained_bytes: usize,
}

/// Some of the items to which the state refers.
#[derive(Default)]
pub(crate) struct References {
    /// Bodies, with the sizes of their messages.
    pub(crate) bodies: Vec<(Location, u32)>,
    /// Pages, whose entries refer to further bodies.
    pub(crate) pages: Vec<(SessionId, PageRef)>,
    /// The session to continue from, if any is left.
    pub(crate) next: Option<SessionId>,
}

/// The result of looking for the content of a message in memory.
pub(super) enum Content<'a> {
    Found(&'a Arc<Publication>),
    OnDisk,
    Lost,
}

impl Backlog {
    pub(super) fn content<'a>(&'a self, id: MessageId, body: &'a Body) -> Content<'a> {
        match (body, self.fetched.get(&id)) {
            (Body::Resident(publication), _) | (_, Some(Some(publication))) => Content::Found(publication),
            (Body::Missing, _) | (_, Some(None)) => Content::Lost,
            (Body::Stored(_), None) => Content::OnDisk,
        }
    }

    /// Returns the window of a session whose gateway has `room` for deliveries. Entries in flight cannot leave memory,
    /// so one session gets at most as many as are still available to the others.
    ///
    /// Sessions that acknowledge slowly or never can take only half of them. They would otherwise slow a prompt one down
    /// until it reaches its limit.
    pub(super) fn window(&self, messages: &Messages, queue: &Queue, room: Room) -> Window {
        let (total, earned) = (self.limits.memory_bytes / 8 / ITEM_BYTES, queue.in_flight.earned());
        let available = (total / 2).saturating_sub(messages.entries_in_flight);
        // The minimum windows of a large fleet can exceed the total.
        let earned_max = total.saturating_sub(messages.entries_in_flight).max(8 * self.limits.window_min);
        Window {
            messages: available
                .max(earned.min(earned_max))
                .clamp(self.limits.window_min, PREFETCH_MESSAGES_MAX),
            bytes: match room {
                Room::Free => PREFETCH_BYTES_MAX,
                Room::Exhausted if earned == 0 => 0,
                Room::Low | Room::Exhausted => REDUCED_PREFETCH_BYTES,
            },
        }
    }

    /// Returns the size from which a queue misses new messages, or `usize::MAX`.
    pub(super) fn bytes_max(&self, queue: &Queue) -> usize {
        let bound = |bounds: Bounds| if self.is_stalled(queue) { bounds.stalled } else { bounds.active };
        self.limits
            .session_bytes
            .min(queue.vhost.bounds.get().map_or(usize::MAX, |bounds| bound(bounds) as usize))
    }

    fn is_stalled(&self, queue: &Queue) -> bool {
        queue.progressed_at_ms <= self.now_ms - SUBSCRIBER_STALL_TIMEOUT.as_millis() as i64
    }

    /// Returns whether a queue has reached a percentage of one of its limits. The size rule also applies to the index
    /// of pages, which small messages can fill before a large disk.
    pub(super) fn has_reached(&self, queue: &Queue, percent: usize) -> bool {
        let reaches = |used: usize, limit: usize| 100 * used >= limit.saturating_mul(percent);
        reaches(queue.len(), self.limits.session_messages)
            || reaches(queue.bytes(), self.bytes_max(queue))
            || (reaches(queue.len(), INDEX_LIMIT_MESSAGES_MIN)
                && reaches(queue.pages.len(), self.free_page_refs)
                && queue.vhost.bounds.get().is_some())
    }
}

impl State {
    /// Returns whether the state refers to any item in the log.
    pub(crate) fn has_items(&self) -> bool {
        self.messages.pages + self.messages.stored > 0
    }

    /// Returns an estimate of the size of all items that the state has stopped referring to. It never decreases.
    pub(crate) fn released_bytes(&self) -> u64 {
        self.messages.released_bytes
    }

    /// Returns an upper estimate of the size of a snapshot. Sessions and subscriptions are charged for their indexes,
    /// which a snapshot omits.
    pub(crate) fn snapshot_bytes(&self) -> usize {
        let [sessions, backlog, relays] = self.memory_bytes();
        let indexes = self.sessions.len() * (SESSION_OVERHEAD_BYTES - 4 * ITEM_BYTES)
            + self.subscription_count * (SUBSCRIPTION_OVERHEAD_BYTES - ITEM_BYTES);
        sessions.saturating_sub(indexes) + backlog + self.messages.index_bytes() + relays
    }

    /// Returns the bytes that count against the storage quota of each virtual host. A message counts for each session
    /// that has queued it.
    pub(crate) fn backlog_bytes(&self) -> impl Iterator<Item = (&str, u64)> {
        self.messages.by_vhost.iter().map(|(name, vhost)| {
            let overhead = vhost.entries.get() * (PUBLICATION_OVERHEAD_BYTES - STORED_ENTRY_BYTES);
            (name.as_str(), vhost.live_bytes.get().saturating_sub(overhead) as u64)
        })
    }

    /// Sets the limits that the size rule gives the sessions of each virtual host.
    pub(crate) fn apply_size_rule(&mut self, bounds: impl Fn(&str) -> Option<Bounds>) {
        self.messages.has_new_vhosts = false;
        for (name, vhost) in &self.messages.by_vhost {
            vhost.bounds.set(bounds(name));
        }
    }

    /// Returns whether [`Self::apply_size_rule`] has yet to see a virtual host.
    pub(crate) fn has_new_vhosts(&self) -> bool {
        self.messages.has_new_vhosts
    }

    /// Returns whether a forward must wait, because a session that keeps acknowledging is behind with its messages.
    pub(crate) fn is_awaited(&self, ForwardId(forward): ForwardId) -> bool {
        let sessions = self.backlog.awaited.range((forward, SessionId(0))..=(forward, SessionId(u64::MAX)));
        sessions.into_iter().any(|(_, id)| self.holds_back_forwards(*id))
    }

    /// Returns whether a session would miss a publication because of its limit. A forward waits for a session that
    /// keeps acknowledging, so that one takes the messages which are already on their way.
    pub(super) fn misses(&self, id: SessionId, publication: &Publication) -> bool {
        self.backlog.has_reached(&self.sessions[&id].queue, 100)
            && !(publication.origin.forward().is_some() && self.holds_back_forwards(id))
    }

    /// Notes that a forward has queued a message for a session.
    pub(super) fn pace_forward(&mut self, ForwardId(forward): ForwardId, id: SessionId) {
        if self.holds_back_forwards(id) {
            self.backlog.awaited.insert((forward, id));
        }
    }

    /// A session need not be connected, because its client may be about to reconnect.
    fn holds_back_forwards(&self, id: SessionId) -> bool {
        self.sessions.get(&id).is_some_and(|session| {
            !self.backlog.is_stalled(&session.queue)
                && self.backlog.has_reached(&session.queue, FORWARD_WAIT_PERCENT)
        })
    }

    /// Returns whether the publishers of a virtual host may continue.
    pub(crate) fn has_room(&self, vhost: &str) -> bool {
        self.has_room_to_relay() && self.has_room_for(self.messages.by_vhost.get(vhost).map(Rc::as_ref))
    }

    /// Returns why the publishers of other coordinators must stop causing relays to this one, if they must.
    pub(crate) fn shortage(&self) -> Option<Shortage> {
        let is_short = !self.has_room_for(None) || self.are_relays_overdrawn();
        let mut reported = self.backlog.shortages.values();
        if is_short && self.backlog.heirs.iter().any(|id| self.is_behind(*id)) {
            Some(Shortage::ReturnsQueued)
        } else if (is_short && self.relays.bytes >= BATCH_BYTES)
            || reported.clone().any(|shortage| *shortage == Shortage::ReturnsQueued)
        {
            Some(Shortage::ReturnsInTransit)
        } else if is_short {
            Some(Shortage::AtReceiver)
        } else {
            reported.any(|shortage| *shortage != Shortage::BeyondReceiver).then_some(Shortage::BeyondReceiver)
        }
    }

    /// Returns whether a session should receive its queued messages before it gets more that can wait elsewhere.
    pub(super) fn is_behind(&self, id: SessionId) -> bool {
        self.sessions.get(&id).map(|session| &session.queue).is_some_and(|queue| {
            queue.bytes() - queue.in_flight.bytes >= INBOX_CONGESTED_BYTES
                || (queue.len() > 1 && self.backlog.has_reached(queue, 50))
        })
    }

    /// Returns the partitions that have relays to receive, or a shortage whose end must be detected.
    pub(crate) fn active_lanes(&self) -> PartitionSet {
        self.busy_lanes() | self.backlog.shortages.keys().copied().collect::<PartitionSet>()
    }

    pub(super) fn has_room_to_relay(&self) -> bool {
        self.backlog.shortages.is_empty() && self.shortage().is_none()
    }

    /// Returns the items to which the sessions from `from` on refer, up to the end of the step.
    ///
    /// A walk over all sessions finds every older item that is needed after its last step. That is because references
    /// move only within a session, except for those to shared retained messages, which the first step covers.
    pub(crate) fn references(&mut self, from: SessionId) -> References {
        let mut found = References::default();
        if from == SessionId::default() {
            self.forget_delivered_retained();
            for (id, publication) in self.backlog.retained.values() {
                let stored = self.messages.body(*id).stored();
                found.bodies.extend(stored.map(|body| (body.location, publication.bytes() as u32)));
            }
        }
        for (id, session) in self.sessions.range(from..) {
            let Queue { entries, pages, .. } = &session.queue;
            for (_, entry) in entries {
                let stored = self.messages.body(entry.message).stored();
                found.bodies.extend(stored.map(|body| (body.location, entry.bytes)));
            }
            found.pages.extend(pages.iter().map(|page| (*id, *page)));
            self.step.work += 1 + entries.len() + pages.len();
            if self.is_step_over() {
                found.next = Some(SessionId(id.0 + 1));
                break;
            }
        }
        found
    }

    /// Frees what backlogs no longer need, and lets retired sessions continue.
    pub(super) fn review_backlogs(&mut self) {
        self.forget_delivered_retained();
        self.messages.by_vhost.retain(|_, vhost| Rc::strong_count(vhost) > 1);
        self.backlog.pinned_bytes = self.backlog.pinned_bytes.min(2 * ITEM_BYTES * self.messages.entries);
        self.backlog.heirs = self.backlog.heirs.iter().copied().filter(|id| self.is_behind(*id)).collect();
        self.backlog.awaited =
            self.backlog.awaited.iter().copied().filter(|(_, id)| self.holds_back_forwards(*id)).collect();
        for id in &self.backlog.retired {
            self.backlog.returning.push_back(*id);
        }
    }

    /// Returns whether publications that must be stored have to be rejected.
    pub(super) fn is_out_of_room(&self, disk: Room) -> bool {
        disk == Room::Exhausted || self.messages.index_bytes() >= self.index_bytes_max()
    }

    /// Returns whether the disk and the index of pages have room. One virtual host may use seven times as much of the
    /// index as is free, and the last sixteenth is left for the publications that are under way.
    pub(super) fn has_room_for(&self, vhost: Option<&VhostBacklog>) -> bool {
        self.step.disk == Room::Free
            && vhost.map_or(0, |vhost| vhost.pages.get()) * PAGE_REF_BYTES < 7 * self.free_index_bytes()
    }

    pub(super) fn free_index_bytes(&self) -> usize {
        (self.index_bytes_max() / 16 * 15).saturating_sub(self.messages.index_bytes())
    }

    /// Returns the queued message that equals a retained one. Otherwise returns the next ID, which the caller must use
    /// at once.
    pub(super) fn share_retained(&mut self, publication: &Arc<Publication>) -> MessageId {
        let (backlog, hash) = (&mut self.backlog, publication.topic_hash());
        if let Some((id, known)) = backlog.retained.get(&hash)
            && self.messages.by_id.contains_key(id)
            && known == publication
        {
            return *id;
        }
        backlog.retained_bytes -= backlog.retained.remove(&hash).map_or(0, |(_, old)| old.bytes());
        while (backlog.retained.len() >= SHARED_RETAINED_MAX
            || backlog.retained_bytes > backlog.limits.memory_bytes / 8)
            && let Some((_, (_, old))) = backlog.retained.pop_first()
        {
            backlog.retained_bytes -= old.bytes();
        }
        backlog.retained.insert(hash, (self.messages.next_id, Arc::clone(publication)));
        backlog.retained_bytes += publication.bytes();
        self.messages.next_id
    }

    /// Removes the expired entries and pages at the start of a session's unsent messages, and compares its queue with
    /// its limits. Other entries expire when their turn comes.
    pub(super) fn sweep_queue(&mut self, id: SessionId) {
        while !self.is_step_over() {
            let (queue, now_ms) = (&self.sessions[&id].queue, self.step.now_ms);
            if let Some((sequence, entry)) = queue.range(queue.sent_below..queue.end).next()
                && self.messages.body(entry.message).is_expired(now_ms)
            {
                self.discard_entry(id, *sequence, Reason::Expired);
            } else if let Some(&page) = queue.pages.iter().find(|page| page.first >= queue.sent_below)
                && page.expires_at_ms <= now_ms
            {
                self.discard_page(id, &page, Reason::Expired);
            } else {
                break;
            }
        }
        let Some(session) = self.sessions.get_mut(&id) else { return };
        session.queue.shrink(0);
        if self.backlog.has_reached(&session.queue, NEAR_LIMIT_PERCENT) {
            if self.backlog.near_limit.insert(id) {
                self.backlog.newly_near_limit = Some(Arc::clone(&session.metadata.key));
            }
        } else {
            self.backlog.near_limit.remove(&id);
        }
        // The window may have grown without an acknowledgement from this session.
        self.send_queued(id);
    }

    pub(super) fn discard_entry(&mut self, id: SessionId, sequence: Sequence, reason: Reason) {
        self.count_discards(id, reason, 1);
        self.record_deferred(Record::Dequeue(id, sequence));
    }

    pub(super) fn discard_page(&mut self, id: SessionId, page: &PageRef, reason: Reason) {
        self.count_discards(id, reason, page.count as usize);
        self.record(Record::Splice(id, Box::new(Splice::removal(page.first..page.end))));
    }

    pub(super) fn count_discards(&mut self, id: SessionId, reason: Reason, messages: usize) {
        let key = &self.sessions[&id].metadata.key;
        match reason {
            _ if messages == 0 => return,
            Reason::Expired => self.counters.expired_messages.add(messages as u64),
            Reason::BacklogLimit => {
                self.counters.dropped_messages.add(messages as u64);
                self.overflowed = Some(Arc::clone(key));
            }
            _ => {}
        }
        match self.backlog.discarded.last_mut() {
            Some((last, other, total)) if *last == reason && other.vhost == key.vhost => *total += messages,
            _ => self.backlog.discarded.push((reason, Arc::clone(key), messages)),
        }
    }

    /// Returns the limit on the references to pages. Even a short backlog has several pages, so the limit grows with the
    /// number of sessions, for as long as they leave some of their own memory unused.
    fn index_bytes_max(&self) -> usize {
        let unused = self.budgets.sessions.saturating_sub(self.memory.total);
        self.backlog.limits.index_bytes
            + unused.min(self.sessions.len() * BORROWED_PAGE_REFS * PAGE_REF_BYTES)
    }

    fn forget_delivered_retained(&mut self) {
        let delivered =
            self.backlog.retained.extract_if(.., |_, (id, _)| !self.messages.by_id.contains_key(id));
        self.backlog.retained_bytes -=
            delivered.map(|(_, (_, publication))| publication.bytes()).sum::<usize>();
    }
}
