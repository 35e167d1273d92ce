//! Takes messages out of queues: to the gateway of a connected session, or back to their shared subscriptions.
//!
//! A session that ends cannot return a backlog on disk in one step. It is *retired* instead: it loses its client
//! identifier and its subscriptions at once, and is removed when its queue is empty.

use std::sync::Arc;

use broker_metrics::discards::Reason;

use super::backlog::Content;
use super::messages::Body;
use super::queue::Next;
use super::records::{Entry, Presence, RETIRED_PREFIX, Record, SessionMetadata};
use super::{Session, State};
use crate::SessionKey;
use crate::limits::{LANE_CONGESTED_BYTES, PAGING_BATCH_BYTES};
use crate::protocol::{Notice, Recipient, Room, Sequence, SessionId, Shortage};

/// A change to the next entry of a queue, after which sending continues.
enum Obstacle {
    Discard(Reason),
    /// The session may no longer read a message of a shared subscription.
    Return,
    /// A delivery in flight has the same packet identifier.
    Renumber(Sequence, Entry),
}

impl State {
    /// Sends the queued messages of a connected session for which its gateway has room, or returns those of a retired
    /// session. Requests a fetch if the next one is on disk.
    pub(super) fn send_queued(&mut self, id: SessionId) {
        if self.backlog.retired.contains(&id) {
            return self.return_queued(id);
        }
        while let Some((sequence, obstacle)) = self.send_until_obstacle(id) {
            match obstacle {
                Obstacle::Discard(reason) => self.discard_entry(id, sequence, reason),
                Obstacle::Return => self.return_entry(id, sequence),
                Obstacle::Renumber(renumbered, entry) => {
                    self.record(Record::Enqueue(id, renumbered, entry));
                    self.record(Record::Dequeue(id, sequence));
                }
            }
        }
    }

    /// Removes an ending session, or retires it. The messages that its shared subscriptions cannot take back are
    /// discarded for `reason`.
    pub(super) fn remove_or_retire(&mut self, id: SessionId, metadata: SessionMetadata, reason: Reason) {
        let queue = &self.sessions[&id].queue;
        let returnable = queue
            .entries
            .iter()
            .filter(|(sequence, entry)| entry.is_returnable(*sequence < queue.sent_below));
        let is_on_disk = queue.pages.iter().any(|page| page.has_shared)
            || returnable
                .clone()
                .any(|(_, entry)| matches!(self.messages.body(entry.message), Body::Stored(_)));
        if !is_on_disk {
            for sequence in returnable.map(|(sequence, _)| *sequence).collect::<Vec<_>>() {
                self.return_entry(id, sequence);
            }
        } else if !metadata.is_retired() {
            return self.retire(id, metadata);
        }
        self.count_discards(id, reason, self.sessions[&id].queue.len());
        self.record(Record::End(id));
    }

    fn send_until_obstacle(&mut self, id: SessionId) -> Option<(Sequence, Obstacle)> {
        let Session { metadata, queue, .. } = &mut **self.sessions.get_mut(&id)?;
        let Presence::Online { gateway, connection } = metadata.presence else { return None };
        if queue.len() == queue.in_flight.count {
            return None;
        }
        let stream = &mut self.gateways.get_mut(&gateway).filter(|gateway| gateway.stream.is_open())?.stream;
        let window = self.backlog.window(&self.messages, queue, stream.room);
        while let Next::Entry(sequence, entry) = queue.next_to_send(window)? {
            let (is_duplicate, body) = (sequence < queue.sent_below, self.messages.body(entry.message));
            let delivery = match self.backlog.content(entry.message, body) {
                _ if entry.is_received => None,
                _ if !is_duplicate && body.is_expired(self.step.now_ms) => {
                    return Some((sequence, Obstacle::Discard(Reason::Expired)));
                }
                Content::OnDisk => break,
                Content::Lost => return Some((sequence, Obstacle::Discard(Reason::Corrupt))),
                Content::Found(publication)
                    if entry.is_returnable(is_duplicate)
                        && !self.access.may_read(metadata, &publication.topic) =>
                {
                    return Some((sequence, Obstacle::Return));
                }
                Content::Found(publication) => Some((publication, entry.options.clone())),
            };
            if !queue.has_free_id(sequence) {
                if !queue.find_free_ids(sequence) {
                    let renumbered = queue.renumbered(sequence)?;
                    return Some((sequence, Obstacle::Renumber(renumbered, queue.get(sequence)?.clone())));
                }
                self.journal.flush();
            }
            if let Some((publication, options)) = delivery {
                stream.deliver(publication, Recipient { connection, sequence, is_duplicate, options });
            } else {
                stream.push(Notice::Release(connection, sequence));
            }
            queue.mark_sent(&mut self.messages);
            self.step.work += 1;
        }
        stream.awaiting_fetch.push_back(id);
        None
    }

    fn retire(&mut self, id: SessionId, metadata: SessionMetadata) {
        reactor::coverage::reached("MQTT session retired");
        for subscription in self.sessions[&id].subscriptions().collect::<Vec<_>>() {
            self.record(Record::Unsubscribe(id, subscription.filter));
        }
        let key =
            SessionKey { vhost: metadata.key.vhost.clone(), client_id: format!("{RETIRED_PREFIX}{}", id.0) };
        let presence = Presence::Offline { since_ms: self.step.now_ms };
        self.update(
            id,
            SessionMetadata { key: Arc::new(key), expiry_s: u32::MAX, will: None, presence, ..metadata },
        );
        self.backlog.returning.push_back(id);
    }

    /// Empties the queue of a retired session, until it needs a fetch or must wait for the next tick.
    fn return_queued(&mut self, id: SessionId) {
        // The size of a fetch bounds the bodies that are returned from it.
        let mut is_first = true;
        loop {
            let session = &self.sessions[&id];
            let has_time = std::mem::take(&mut is_first) || !self.is_step_over();
            match session.queue.next_to_send(self.window_of(session)) {
                None => return self.record(Record::End(id)),
                Some(Next::Page(&page)) if has_time && !page.has_shared => {
                    self.discard_page(id, &page, Reason::Deleted);
                }
                Some(Next::Entry(sequence, entry))
                    if has_time || self.backlog.fetched.contains_key(&entry.message) =>
                {
                    let content = self.backlog.content(entry.message, self.messages.body(entry.message));
                    if !entry.is_returnable(sequence < session.queue.sent_below) {
                        self.discard_entry(id, sequence, Reason::Deleted);
                    } else if !self.has_room_to_return() {
                        return;
                    } else if matches!(content, Content::OnDisk) {
                        break;
                    } else {
                        self.return_entry(id, sequence);
                    }
                }
                Some(_) => break,
            }
        }
        self.backlog.returning.push_back(id);
    }

    /// Returns whether a group can take back a message, and still leave relay memory to publishers. If this partition's
    /// disk is full too, waiting would be a deadlock, because only returning the messages frees it. They then
    /// return only as fast as the other members receive them.
    fn has_room_to_return(&self) -> bool {
        let (lane_bytes, is_full) = (self.relays.lane_bytes(self.partition), self.step.disk != Room::Free);
        let is_accepted = match self.backlog.shortages.get(&self.partition) {
            None => true,
            Some(Shortage::AtReceiver | Shortage::BeyondReceiver) => is_full,
            Some(Shortage::ReturnsQueued | Shortage::ReturnsInTransit) => false,
        };
        is_accepted
            && lane_bytes < if is_full { LANE_CONGESTED_BYTES } else { PAGING_BATCH_BYTES }
            && (self.relays.bytes < self.budgets.relays / 4 || lane_bytes == 0)
    }

    /// Moves an entry, whose body is in memory or lost, back to its shared subscription.
    fn return_entry(&mut self, id: SessionId, sequence: Sequence) {
        if let Some(Entry { message, group: Some(group), .. }) = self.sessions[&id].queue.get(sequence)
            && let Content::Found(publication) = self.backlog.content(*message, self.messages.body(*message))
        {
            self.give_back(Arc::clone(group), Arc::clone(publication));
            self.record(Record::Dequeue(id, sequence));
        } else {
            self.discard_entry(id, sequence, Reason::Corrupt);
        }
    }
}
