//! Writes a snapshot of the state to the journal, one item at a time, so that the log before the snapshot can be
//! deleted.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use broker_messaging::publish::fences::FenceChange;
use broker_metadata::access::Incarnation;

use super::State;
use super::messages::Body;
use super::records::{MessageId, Record, Splice};
use crate::protocol::{GroupKey, Sequence, SessionId};

/// The next item of a snapshot. The variants are in the order in which they are written.
#[derive(Debug, Clone, Default)]
pub(crate) enum Cursor {
    #[default]
    Start,
    Session(SessionId),
    /// The subscriptions of a session after this filter.
    Subscriptions(SessionId, Box<str>),
    /// A range of a queue. Later entries were written after the session, and need no copy.
    Queue(SessionId, Sequence, Sequence),
    /// The pages in a range of a queue.
    Pages(SessionId, Sequence, Sequence),
    /// A range of messages. Later messages were written after all sessions, and need no copy.
    Messages(MessageId, MessageId),
    Relays(u64, u64),
    Wills(u64),
    WillCopies(u64),
    /// The groups after this one.
    Groups(Arc<GroupKey>),
    /// The fences after this one.
    Fences(Option<FenceChange>),
    Done,
}

impl State {
    /// Adds the next items of a snapshot to the journal. Returns whether the snapshot is complete.
    pub(crate) fn snapshot(&mut self, cursor: &mut Cursor) -> bool {
        while !matches!(cursor, Cursor::Done) && !self.is_step_over() {
            *cursor = self.snapshot_item(std::mem::take(cursor));
            self.step.work += 1;
        }
        self.journal.flush();
        matches!(cursor, Cursor::Done)
    }

    /// Adds the item at the cursor, and returns the cursor that follows it.
    pub(super) fn snapshot_item(&mut self, cursor: Cursor) -> Cursor {
        match cursor {
            Cursor::Start => {
                if let Some(topic) = self.topic {
                    self.journal.push(Record::Topic(topic));
                }
                if self.groups.is_announced {
                    self.journal.push(Record::MembersAnnounced);
                }
                for (id, gateway) in &self.gateways {
                    self.journal.push(Record::Gateway(*id, Some(gateway.progress.clone())));
                }
                for (source, end) in &self.relays.accepted {
                    self.journal.push(Record::RelaysApplied(*source, *end));
                }
                self.journal.push(Record::RelaysCommitted(self.relays.start()));
                // A snapshot does not list the paged messages, whose IDs are in use too.
                self.journal.push(Record::NextMessage(self.messages.next_id));
                Cursor::Session(SessionId::default())
            }
            Cursor::Session(from) => self
                .snapshot_session(from)
                .unwrap_or(Cursor::Messages(MessageId::default(), self.messages.next_id)),
            Cursor::Subscriptions(id, after) => {
                self.snapshot_subscription(id, &after).unwrap_or(Cursor::Session(SessionId(id.0 + 1)))
            }
            Cursor::Queue(id, from, end) => {
                self.snapshot_entry(id, from, end).unwrap_or(Cursor::Pages(id, Sequence::default(), end))
            }
            Cursor::Pages(id, from, end) => {
                self.snapshot_page(id, from, end).unwrap_or(Cursor::Session(SessionId(id.0 + 1)))
            }
            Cursor::Messages(from, end) => {
                self.snapshot_message(from, end).unwrap_or(Cursor::Relays(0, self.relays.end))
            }
            Cursor::Relays(from, end) => {
                let Some((number, pending)) = self.relays.pending.range(from..end).next() else {
                    return Cursor::Wills(0);
                };
                self.journal.push(Record::Relay(*number, pending.remaining, Box::new(pending.relay.clone())));
                Cursor::Relays(number + 1, end)
            }
            Cursor::Wills(from) => {
                let Some((number, (due, _))) = self.wills.range(from..).next() else {
                    return Cursor::WillCopies(0);
                };
                self.journal.push(Record::Will(*number, Some(Box::new(due.clone()))));
                Cursor::Wills(number + 1)
            }
            Cursor::WillCopies(from) => self
                .snapshot_will_copy(from)
                .map_or_else(|| Cursor::Groups(Arc::default()), Cursor::WillCopies),
            Cursor::Groups(after) => {
                let Some((key, group)) = self.groups.by_key.range((Excluded(after), Unbounded)).next() else {
                    return Cursor::Fences(None);
                };
                for (member, status) in group.members() {
                    self.journal.push(Record::Member(Arc::clone(key), member, status));
                }
                Cursor::Groups(Arc::clone(key))
            }
            Cursor::Fences(after) => {
                let Some(change) = self.fences.next_after(after) else { return Cursor::Done };
                self.journal.push(Record::Fence(Box::new(change)));
                Cursor::Fences(Some(change))
            }
            Cursor::Done => Cursor::Done,
        }
    }

    fn snapshot_session(&mut self, from: SessionId) -> Option<Cursor> {
        let (&id, session) = self.sessions.range(from..).next()?;
        self.journal.push(Record::Session(id, Box::new(session.metadata.clone()), session.queue.end));
        if session.incarnation != Incarnation::FIRST {
            self.journal.push(Record::Incarnation(id, session.incarnation));
        }
        for packet_id in &session.reserved {
            self.journal.push(Record::Reserve(id, *packet_id));
        }
        Some(Cursor::Subscriptions(id, Box::default()))
    }

    fn snapshot_subscription(&mut self, id: SessionId, after: &str) -> Option<Cursor> {
        let session = self.sessions.get(&id)?;
        let Some((filter, subscribed)) = session.subscriptions.first_after(after) else {
            return Some(Cursor::Queue(id, Sequence::default(), session.queue.end));
        };
        self.journal.push(Record::Subscribe(id, subscribed.to_subscription(filter)));
        Some(Cursor::Subscriptions(id, Box::from(&**filter)))
    }

    fn snapshot_entry(&mut self, id: SessionId, from: Sequence, end: Sequence) -> Option<Cursor> {
        let (sequence, entry) = self.sessions.get(&id)?.queue.range(from..end).next()?;
        self.journal.push(Record::Enqueue(id, *sequence, entry.clone()));
        Some(Cursor::Queue(id, sequence.next(), end))
    }

    fn snapshot_page(&mut self, id: SessionId, from: Sequence, end: Sequence) -> Option<Cursor> {
        let queue = &self.sessions.get(&id)?.queue;
        let page = queue.pages.get(queue.page_position(from)).filter(|page| page.first < end)?;
        self.journal.push(Record::Splice(id, Box::new(Splice::of_page(*page))));
        Some(Cursor::Pages(id, page.end, end))
    }

    fn snapshot_message(&mut self, from: MessageId, end: MessageId) -> Option<Cursor> {
        let (&id, message) = self.messages.by_id.range(from..end).next()?;
        match &message.body {
            Body::Missing => {}
            Body::Resident(publication) => self.journal.push(Record::Message(id, Arc::clone(publication))),
            Body::Stored(body) => self.journal.push(Record::Stored(vec![(id, *body)])),
        }
        Some(Cursor::Messages(MessageId(id.0 + 1), end))
    }
}
