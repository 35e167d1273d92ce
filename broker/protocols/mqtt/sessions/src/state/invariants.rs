//! Checks the indexes and totals of the state against its sessions, in debug builds.
//!
//! The checks must also hold after the replay of a log that has lost writes, in which two sessions can have the same
//! key, and a queue can refer to a message without content.

use std::collections::BTreeSet;

use super::State;
use super::records::{Presence, SessionMetadata};
use crate::limits::CHECKED_ITEMS_MAX;

impl State {
    pub(super) fn check_invariants(&self) {
        let items =
            self.sessions.len() + self.subscription_count + self.messages.entries + self.messages.pages;
        if !cfg!(debug_assertions) || items > CHECKED_ITEMS_MAX {
            return;
        }
        let metadata = |id| self.sessions.get(id).map(|session| &session.metadata);
        for (key, id) in &self.by_key {
            assert_eq!(
                metadata(id).map(SessionMetadata::name).as_ref(),
                Some(key),
                "a key leads to its session"
            );
        }
        for (&gateway, state) in &self.gateways {
            for (&connection, id) in &state.connections {
                let online = Presence::Online { gateway, connection };
                assert_eq!(
                    metadata(id).map(|found| found.presence),
                    Some(online),
                    "a session has one connection"
                );
            }
        }
        let (mut deadlines, mut subscriptions) = (BTreeSet::new(), 0);
        for (id, session) in &self.sessions {
            deadlines.extend(session.metadata.deadline_ms().map(|deadline_ms| (deadline_ms, *id)));
            subscriptions += session.subscriptions.len();
            session.queue.check_invariants();
            assert_eq!(
                session.backlog.bytes(),
                session.queue.resident_bytes,
                "a backlog counts for its user"
            );
        }
        assert_eq!(self.deadlines, deadlines, "exactly the current deadlines are scheduled");
        assert_eq!(self.subscription_count, subscriptions, "each subscription is counted once");
        let queues = self.sessions.values().map(|session| &session.queue);
        let in_flight: usize = queues.clone().map(|queue| queue.in_flight.count).sum();
        assert_eq!(self.messages.entries_in_flight, in_flight, "each entry in flight is counted once");
        self.messages
            .check_invariants(queues.flat_map(|queue| &queue.entries).map(|(_, entry)| entry.message));
    }
}
