//! Decides which pages and bodies are read back from the log.
//!
//! A session whose next message is on disk waits in the [`Line`] of its gateway. A *fetch* serves the front of one line.
//! It *promotes* the first entries of pages, which makes them resident, and sends bodies without keeping them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use broker_metrics::discards::Reason;
use bytes::Bytes;

use super::messages::Body;
use super::queue::{Next, Window};
use super::records::{Entry, Location, MessageId, PageEntry, PageRef, Presence, Record, Splice};
use super::{Session, State};
use crate::Publication;
use crate::limits::{ITEM_BYTES, PAGING_BATCH_BYTES};
use crate::protocol::{ChannelId, PayloadRead, Room, SessionId};

/// Sessions that wait for their turn, each at most once.
#[derive(Default)]
pub(super) struct Line {
    order: VecDeque<SessionId>,
    members: BTreeSet<SessionId>,
}

/// The items to read for some waiting sessions.
#[derive(Default)]
pub(crate) struct Fetch {
    /// The pages to pass to [`State::promote`].
    pub(crate) pages: Vec<(SessionId, PageRef)>,
    /// The bodies to pass to [`State::finish_fetch`].
    pub(crate) bodies: BTreeMap<MessageId, Location>,
    /// The sessions that wait for `bodies`.
    sessions: Vec<SessionId>,
    bytes: usize,
}

/// The place of the payload of an unacknowledged delivery.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PayloadSource {
    Resident(Bytes),
    Stored(Location),
    /// The entry has moved to this page, which is possible after the stream of its gateway has restarted.
    Paged(SessionId, PageRef),
}

impl Line {
    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub(super) fn push_back(&mut self, id: SessionId) {
        if self.members.insert(id) {
            self.order.push_back(id);
        }
    }

    pub(super) fn pop(&mut self) -> Option<SessionId> {
        self.order.pop_front().inspect(|id| _ = self.members.remove(id))
    }

    fn push_front(&mut self, id: SessionId) {
        if self.members.insert(id) {
            self.order.push_front(id);
        }
    }
}

impl State {
    pub(crate) fn needs_fetch(&self) -> bool {
        self.ready_lines().next().is_some()
    }

    /// Finds a payload that a gateway has evicted. Returns `None` if the connection has no such delivery.
    pub(crate) fn payload_source(&self, read: &PayloadRead) -> Option<PayloadSource> {
        let id = self.session_of(read.gateway, read.connection)?;
        let queue = &self.sessions.get(&id)?.queue;
        let Some(entry) = queue.get(read.sequence) else {
            return Some(PayloadSource::Paged(id, *queue.pages.get(queue.page_position(read.sequence))?));
        };
        match self.messages.body(entry.message) {
            Body::Resident(publication) => Some(PayloadSource::Resident(publication.payload.clone())),
            Body::Stored(stored) => Some(PayloadSource::Stored(stored.location)),
            Body::Missing => None,
        }
    }

    /// Chooses the next items to read. The gateways take turns.
    pub(crate) fn plan_fetch(&mut self) -> Fetch {
        let mut fetch = Fetch::default();
        let next = self.ready_lines().find(|gateway| *gateway > self.backlog.last_fetch);
        let Some(gateway) = next.or_else(|| self.ready_lines().next()) else { return fetch };
        self.backlog.last_fetch = gateway;
        while fetch.bytes < PAGING_BATCH_BYTES
            && let Some(id) = self.line(gateway).and_then(Line::pop)
        {
            let Some(session) = self.sessions.get(&id).filter(|session| session.is_draining()) else {
                continue;
            };
            match session.queue.next_to_send(self.window_of(session)) {
                Some(Next::Page(page)) => {
                    fetch.pages.push((id, *page));
                    fetch.bytes += page.item_bytes as usize;
                }
                Some(Next::Entry(..)) | None => {
                    fetch.sessions.push(id);
                    self.add_bodies(session, &mut fetch);
                }
            }
            fetch.bytes += ITEM_BYTES;
        }
        fetch
    }

    /// Sends the bodies of a fetch, which are in the order of [`Fetch::bodies`], and are `None` if they are lost.
    pub(crate) fn finish_fetch(&mut self, fetch: &Fetch, bodies: Vec<Option<Arc<Publication>>>) {
        if !bodies.is_empty() {
            reactor::coverage::reached("MQTT bodies loaded");
        }
        self.backlog.fetched = fetch.bodies.keys().copied().zip(bodies).collect();
        for id in &fetch.sessions {
            self.send_queued(*id);
        }
        self.backlog.fetched.clear();
    }

    /// Makes the first of the remaining `entries` of a page resident, unless the page has changed since it was read.
    pub(crate) fn promote(&mut self, id: SessionId, page: &PageRef, mut entries: Vec<PageEntry>) {
        let Some(session) = self.sessions.get(&id).filter(|session| session.is_draining()) else { return };
        let gateway = session.gateway();
        if session.queue.pages.front() == Some(page) {
            assert_eq!(
                entries.len(),
                page.count as usize,
                "a page has the entries that its reference counts"
            );
            let is_expired = |paged: &&PageEntry| {
                paged.sequence >= session.queue.sent_below && paged.body.expires_at_ms <= self.step.now_ms
            };
            let expired = entries.iter().take_while(is_expired).count();
            entries.drain(..expired);
            let count = self.read_ahead(session, entries.iter().map(|paged| &paged.entry));
            let rest = PageRef::of(&entries[count..], page.location, page.item_bytes);
            entries.truncate(count);
            entries.shrink_to_fit();
            reactor::coverage::reached("MQTT page promoted");
            self.count_discards(id, Reason::Expired, expired);
            self.record(Record::Splice(
                id,
                Box::new(Splice { start: page.first, end: page.end, entries, page: rest }),
            ));
        }
        // Its bodies come before the pages of other sessions, so that promoted entries do not pile up.
        if let Some(line) = self.line(gateway) {
            line.push_front(id);
        }
    }

    /// Discards the entries of a page that no replica can read.
    pub(crate) fn lose_page(&mut self, id: SessionId, page: &PageRef) {
        if self.sessions.get(&id).is_some_and(|session| session.queue.pages.contains(page)) {
            self.discard_page(id, page, Reason::Corrupt);
        }
        self.send_queued(id);
    }

    /// Returns how many of a session's next `entries` should be resident before they are sent.
    pub(super) fn read_ahead<'a>(
        &self,
        session: &Session,
        entries: impl Iterator<Item = &'a Entry>,
    ) -> usize {
        let (window, mut count, mut bytes) = (self.window_of(session), 0, 0);
        for entry in entries {
            if count >= self.backlog.limits.window_min && !window.admits(count, bytes) {
                break;
            }
            (count, bytes) = (count + 1, bytes + entry.bytes as usize);
        }
        count
    }

    pub(super) fn window_of(&self, session: &Session) -> Window {
        let gateway = session.gateway().and_then(|gateway| self.gateways.get(&gateway));
        self.backlog.window(
            &self.messages,
            &session.queue,
            gateway.map_or(Room::Free, |gateway| gateway.stream.room),
        )
    }

    /// Adds the stored bodies that fit into a session's window. A body counts for each session that receives it.
    fn add_bodies(&self, session: &Session, fetch: &mut Fetch) {
        let (window, queue) = (self.window_of(session), &session.queue);
        let mut bytes = queue.in_flight.bytes;
        for (count, (_, entry)) in (queue.in_flight.count..).zip(queue.sendable()) {
            if fetch.bytes >= PAGING_BATCH_BYTES || !window.admits(count, bytes) {
                break;
            }
            if let Some(body) = self.messages.body(entry.message).stored().filter(|_| !entry.is_received) {
                fetch.bodies.insert(entry.message, body.location);
            }
            bytes += entry.bytes as usize;
            fetch.bytes += entry.bytes as usize;
        }
    }

    /// Returns the gateways whose lines can be served, in order. `None` stands for the retired sessions.
    fn ready_lines(&self) -> impl Iterator<Item = Option<ChannelId>> {
        let gateways = self.gateways.iter().filter(|(_, gateway)| gateway.stream.needs_fetch());
        (!self.backlog.returning.is_empty())
            .then_some(None)
            .into_iter()
            .chain(gateways.map(|(id, _)| Some(*id)))
    }

    fn line(&mut self, gateway: Option<ChannelId>) -> Option<&mut Line> {
        match gateway {
            Some(id) => Some(&mut self.gateways.get_mut(&id)?.stream.awaiting_fetch),
            None => Some(&mut self.backlog.returning),
        }
    }
}

impl Session {
    fn gateway(&self) -> Option<ChannelId> {
        match self.metadata.presence {
            Presence::Online { gateway, .. } => Some(gateway),
            Presence::Offline { .. } => None,
        }
    }
}
