//! Keeps a replaced connection from overtaking its successor.
//!
//! As the home of a session, a coordinator issues stamps and revokes connections. As a receiver of publications, it
//! logs the revocations that their stamps report, in the same write as their effects.

use std::sync::Arc;

use broker_messaging::publish::fences::{FenceChange, Generation, Stamp};

use super::State;
use super::records::Record;
use crate::protocol::{Assigns, Command, CommandBatch, ConnectionId, Reply, SessionId};
use crate::{Publication, SessionError};

impl State {
    /// Starts the generations of a leader epoch, above all that a receiver can know. That includes generations that
    /// this log has lost to a restore or to corruption, which the epoch and the clock cover.
    pub(crate) fn begin_epoch(&mut self, epoch: i32) {
        let first = Generation { epoch, count: self.first_unused_number() };
        self.generation = first.max(self.fences.latest(self.partition));
        // The epochs of a restored log can be ahead of those of its partition.
        self.known_since_epoch = self.handed_over_since.map_or(epoch, |since| since.min(epoch));
    }

    /// Returns the stamps of the connections that a batch has started, and that still have their sessions.
    pub(crate) fn stamps_for(&self, batch: &CommandBatch) -> Vec<(ConnectionId, Stamp)> {
        let commands = (batch.first..).map(ConnectionId).zip(&batch.commands);
        commands
            .filter(|(_, command)| matches!(command, Command::Connect(_) | Command::ConnectAs(..)))
            .filter_map(|(connection, _)| {
                let id = self.session_of(batch.gateway, connection)?;
                Some((connection, self.stamp(self.sessions[&id].metadata.client_hash())))
            })
            .collect()
    }

    /// Returns the current stamp of a client of this coordinator.
    pub(crate) fn stamp(&self, client: u64) -> Stamp {
        self.fences.stamp(self.partition, client, self.generation)
    }

    /// Returns whether a stamp of this coordinator has been invalidated.
    pub(crate) fn is_revoked(&self, stamp: &Stamp) -> bool {
        !self.fences.admits(stamp)
    }

    /// Invalidates all stamps that a client has had so far.
    pub(crate) fn revoke_client(&mut self, client: u64) {
        self.generation.count += 1;
        self.record(Record::Fence(Box::new(FenceChange::Client(self.partition, client, self.generation))));
    }

    /// Invalidates the stamp of a connection that loses its session while it may have publications in flight.
    pub(super) fn revoke(&mut self, id: SessionId) {
        self.revoke_client(self.sessions[&id].metadata.client_hash());
    }

    pub(super) fn publish_stamped(
        &mut self,
        publication: &Arc<Publication>,
        stamp: &Stamp,
        assigns: Assigns,
    ) -> Reply {
        if !self.fences.admits(stamp) {
            self.counters.fenced.add(1);
            return Reply::Failed(SessionError::TakenOver);
        }
        self.on_behalf_of(stamp, |state| state.publish(publication, assigns))
    }

    /// Routes a publication of the client that has a stamp, after logging the revocations that the stamp reports.
    pub(super) fn on_behalf_of<T>(&mut self, stamp: &Stamp, route: impl FnOnce(&mut Self) -> T) -> T {
        self.learn_fences(stamp);
        self.step.publisher = Some(stamp.client);
        let result = route(self);
        self.step.publisher = None;
        result
    }

    pub(super) fn learn_fences(&mut self, stamp: &Stamp) {
        for change in self.fences.news(stamp) {
            self.record(Record::Fence(Box::new(change)));
        }
    }

    pub(super) fn expire_fences(&mut self) {
        for floor in self.fences.expired(self.step.now_ms) {
            self.record_deferred(Record::Fence(Box::new(floor)));
        }
    }

    /// Returns whether a session is the source of the publication that is being routed, for the No Local option.
    pub(super) fn is_publisher(&self, id: SessionId, publication: &Publication) -> bool {
        let metadata = &self.sessions[&id].metadata;
        metadata.key == publication.origin
            && self.step.publisher.is_none_or(|client| client == metadata.client_hash())
    }
}
