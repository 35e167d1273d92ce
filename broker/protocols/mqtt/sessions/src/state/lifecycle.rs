//! Starts, resumes and ends sessions, and decides when their wills are due (MQTT 5, sections 3.1.2 to 3.1.4).

use std::sync::Arc;

use broker_metadata::access::Incarnation;
use broker_metrics::discards::Reason;

use super::State;
use super::records::{DueWill, Presence, Record, SessionMetadata};
use super::stream::Stream;
use crate::limits::{
    GATEWAY_FORGOTTEN_TICKS, GATEWAY_LOST_TICKS, GATEWAY_UNRESPONSIVE_TICKS, SESSIONS_PER_SWEEP,
    SMALL_WILL_BYTES_MAX,
};
use crate::protocol::{
    ChannelId, Connect, ConnectionId, MemberStatus, Notice, PartitionSet, Reply, Sequence, SessionId,
    SessionName,
};
use crate::{Publication, SessionError};

impl State {
    /// Ends a session for an administrator. Returns whether it existed.
    pub(crate) fn delete(&mut self, name: &SessionName) -> bool {
        let Some(&id) = self.by_key.get(name) else { return false };
        self.terminate(id, SessionError::Deleted);
        true
    }

    /// Records that a request of a gateway has arrived.
    pub(crate) fn heard_from(&mut self, gateway: ChannelId) {
        self.gateways.entry(gateway).or_default().silent_ticks = 0;
    }

    /// Increments each gateway's count of ticks without a request, and removes gateways that have long been inactive.
    /// Unlike a clock, the count does not advance while this node is paused.
    pub(crate) fn tick(&mut self, is_node_live: impl Fn(i32) -> bool) {
        self.relays.tick();
        self.review_backlogs();
        self.expire_fences();
        let mut forgotten = Vec::new();
        for (id, gateway) in &mut self.gateways {
            gateway.silent_ticks += 1;
            if gateway.silent_ticks >= GATEWAY_UNRESPONSIVE_TICKS && !is_node_live(id.address.node.0) {
                gateway.silent_ticks = gateway.silent_ticks.max(GATEWAY_LOST_TICKS);
            }
            if gateway.silent_ticks >= GATEWAY_FORGOTTEN_TICKS && gateway.connections.is_empty() {
                forgotten.push(*id);
            }
        }
        for id in forgotten {
            self.record_deferred(Record::Gateway(id, None));
        }
    }

    /// Disconnects the sessions of lost gateways, and handles elapsed Session Expiry and Will Delay Intervals.
    /// Returns `false` if the step's work budget runs out first.
    pub(crate) fn expire(&mut self) -> bool {
        while !self.is_step_over() {
            let now_ms = self.step.now_ms;
            if let Some(id) = self.next_lost_connection() {
                self.revoke(id);
                self.disconnect(id, true, None);
            } else if let Some(&(_, id)) = self.deadlines.first().filter(|(at_ms, _)| *at_ms <= now_ms) {
                self.update_offline(id, self.sessions[&id].metadata.clone());
            } else {
                return true;
            }
        }
        false
    }

    /// Returns the sessions whose virtual hosts have been deleted.
    pub(crate) fn orphans(&self, has_vhost: impl Fn(&str) -> bool) -> Vec<SessionName> {
        let (mut orphans, mut from) = (Vec::new(), SessionName::default());
        while let Some((first, _)) = self.by_key.range(&from..).next() {
            // This is the smallest name after all names of the virtual host.
            from = SessionName::before(&format!("{}\0", first.key.vhost), "");
            if !has_vhost(&first.key.vhost) {
                orphans.extend(self.by_key.range(first..&from).map(|(name, _)| name.clone()));
            }
        }
        orphans
    }

    /// Ends the sessions of deleted users, starting at `from`. Returns where to continue if the step's work budget runs
    /// out first.
    pub(crate) fn end_sessions_of_deleted_users(&mut self, mut from: SessionId) -> Option<SessionId> {
        while !self.is_step_over() {
            let (&id, session) = self.sessions.range(from..).next()?;
            let is_deleted = session.incarnation < self.access.incarnation(&session.metadata.owner.name);
            if is_deleted && !session.metadata.is_retired() {
                self.end_with_its_user(id);
            }
            from = SessionId(id.0 + 1);
            self.step.work += 1;
        }
        Some(from)
    }

    /// Ends some abandoned sessions, and checks whether the next few backlogs have expired messages.
    pub(crate) fn sweep(&mut self) {
        for _ in 0..SESSIONS_PER_SWEEP {
            let Some(&(_, longest_away)) = self.offline.first() else { break };
            if self.is_step_over() || !self.end_if_abandoned(longest_away) {
                break;
            }
        }
        for _ in 0..SESSIONS_PER_SWEEP {
            let Some(&id) = self.backlogged.range(self.sweep_from..).next() else {
                self.sweep_from = SessionId::default();
                return;
            };
            self.sweep_from = SessionId(id.0 + 1);
            self.sweep_queue(id);
            if self.sessions.get(&id).is_none_or(|session| session.queue.len() == 0) {
                self.backlogged.remove(&id);
            }
            if self.is_step_over() {
                return;
            }
        }
    }

    /// Returns the wills that are due with their numbers, starting at `from`, oldest first.
    pub(crate) fn due_wills(&self, from: u64) -> impl Iterator<Item = (u64, DueWill)> {
        self.wills.range(from..).map(|(number, (due, _))| (*number, due.clone()))
    }

    pub(crate) fn has_due_wills(&self) -> bool {
        !self.wills.is_empty()
    }

    /// Removes a due will, and atomically relays its publication, if any, to the subscribers in `targets`.
    pub(crate) fn finish_will(
        &mut self,
        number: u64,
        publication: Option<Arc<Publication>>,
        targets: PartitionSet,
    ) {
        if let (Some(publication), Some((due, _))) = (publication, self.wills.get(&number)) {
            self.relay_publication(publication, due.client_hash(), targets);
        }
        self.record(Record::Will(number, None));
    }

    pub(super) fn connect(
        &mut self,
        gateway: ChannelId,
        connection: ConnectionId,
        connect: &Connect,
        incarnation: Incarnation,
    ) -> Reply {
        let name = connect.owner.session_name(&connect.key);
        if incarnation < self.access.incarnation(&name.user) {
            return Reply::Failed(SessionError::Deleted);
        }
        // The gateway's incarnation decides, because this node may not have learned of the deletion yet.
        if let Some(&id) = self.by_key.get(&name)
            && !self.belongs_to(id, incarnation)
        {
            self.end_with_its_user(id);
        }
        if !self.take_over(&name, gateway, connect) {
            return Reply::Busy;
        }
        if let Some(&id) = self.by_key.get(&name) {
            let metadata = self.sessions[&id].metadata.clone();
            if connect.clean_start || self.has_expired(&metadata) {
                self.end(id, metadata);
            } else if metadata.deadline_ms().is_some_and(|deadline_ms| deadline_ms <= self.step.now_ms) {
                self.update_offline(id, metadata);
            }
        }
        // The previous connection's will must be published before any message of the new connection. Otherwise an
        // "offline" status in the will could overwrite the client's new "online" status.
        if self.keys_with_due_will.contains(&name) {
            return Reply::Busy;
        }
        let resumed = self.by_key.get(&name).copied();
        if let Some(id) = resumed
            && self.sessions[&id].subscriptions.keys().any(|filter| self.lacks_room_to_announce(filter))
        {
            return Reply::Failed(SessionError::QuotaExceeded);
        }
        // An existing session adds only its will. It resumes even if the sessions were created under a far higher limit,
        // and has some headroom for a large will.
        let will_bytes = connect.will.as_ref().map_or(0, |will| will.publication.bytes());
        let needs_room = resumed.is_none() || will_bytes > SMALL_WILL_BYTES_MAX;
        let headroom = resumed.map_or(0, |_| self.budgets.sessions);
        let owner = self.memory.owner(&connect.key.vhost, &connect.owner.name);
        if needs_room && !self.memory.has_room(&owner, self.budgets.sessions + headroom) {
            return Reply::Failed(SessionError::QuotaExceeded);
        }
        let metadata = SessionMetadata {
            key: Arc::clone(&connect.key),
            owner: connect.owner.clone(),
            expiry_s: connect.expiry_s,
            will: connect.will.clone(),
            presence: Presence::Online { gateway, connection },
            sent_below: Sequence::default(),
        };
        let Some(id) = resumed else {
            let id = self.next_session;
            self.record(Record::Session(id, Box::new(metadata), Sequence::default()));
            if incarnation != Incarnation::FIRST {
                self.record(Record::Incarnation(id, incarnation));
            }
            return Reply::Done;
        };
        let previous = &self.sessions[&id].metadata;
        assert!(
            matches!(previous.presence, Presence::Offline { .. }),
            "a session resumes only after its connection has ended"
        );
        assert_eq!(previous.owner.name, connect.owner.name, "only its owner resumes a session");
        self.update(id, metadata);
        self.announce_all(id, MemberStatus::Online);
        self.send_queued(id);
        Reply::Resumed(self.sessions[&id].reserved.iter().copied().collect())
    }

    pub(super) fn disconnect(&mut self, id: SessionId, publish_will: bool, expiry_s: Option<u32>) {
        let mut metadata = self.sessions[&id].metadata.clone();
        assert!(matches!(metadata.presence, Presence::Online { .. }), "a connection ends once");
        metadata.presence = Presence::Offline { since_ms: self.step.now_ms };
        if let Some(session) = self.sessions.get_mut(&id).filter(|session| session.queue.len() == 0) {
            session.queue.progressed_at_ms = self.step.now_ms;
        }
        metadata.expiry_s = expiry_s.unwrap_or(metadata.expiry_s);
        metadata.will = metadata.will.filter(|_| publish_will);
        self.announce_all(id, MemberStatus::Offline);
        self.update_offline(id, metadata);
    }

    /// Ends a session, and closes its connection.
    pub(super) fn terminate(&mut self, id: SessionId, reason: SessionError) {
        let metadata = self.sessions[&id].metadata.clone();
        if let Presence::Online { gateway, connection, .. } = metadata.presence {
            self.notify(gateway, Notice::Close(connection, reason));
            self.revoke(id);
        }
        self.end(id, metadata);
    }

    fn belongs_to(&self, id: SessionId, incarnation: Incarnation) -> bool {
        let creator = self.sessions[&id].incarnation;
        creator == incarnation || (incarnation == Incarnation::FIRST && self.access.is_forgotten(creator))
    }

    /// Ends the session of a deleted user without its will, which would be published with the next user's permissions.
    fn end_with_its_user(&mut self, id: SessionId) {
        let metadata = &self.sessions[&id].metadata;
        if metadata.will.is_some() {
            self.update(id, SessionMetadata { will: None, ..metadata.clone() });
        }
        self.terminate(id, SessionError::Deleted);
    }

    /// Closes the previous connection of a session. Returns `false` if the new connection must wait for that.
    ///
    /// Waiting lets the publications, acknowledgements and DISCONNECT of the previous connection arrive first.
    fn take_over(&mut self, name: &SessionName, successor: ChannelId, connect: &Connect) -> bool {
        let Some(&id) = self.by_key.get(name) else { return true };
        let Presence::Online { gateway, connection, .. } = self.sessions[&id].metadata.presence else {
            return true;
        };
        let has_restarted = gateway.address == successor.address && gateway != successor;
        let is_responsive =
            self.gateways.get(&gateway).is_some_and(|old| old.silent_ticks < GATEWAY_UNRESPONSIVE_TICKS);
        if is_responsive && !has_restarted && !connect.is_forced {
            self.notify(gateway, Notice::Superseded(connection));
            return false;
        }
        self.notify(gateway, Notice::Close(connection, SessionError::TakenOver));
        self.revoke(id);
        self.disconnect(id, true, None);
        true
    }

    /// Returns a connected session whose gateway is lost. If that gateway polls again, a [`Notice::Reset`] makes it
    /// close the connection.
    fn next_lost_connection(&mut self) -> Option<SessionId> {
        let mut lost =
            self.gateways.values_mut().filter(|gateway| gateway.silent_ticks >= GATEWAY_LOST_TICKS);
        lost.find_map(|gateway| {
            gateway.stream = Stream::default();
            gateway.connections.values().next().copied()
        })
    }

    /// Stores the metadata of an offline session, after acting on the deadlines in it that have passed.
    fn update_offline(&mut self, id: SessionId, mut metadata: SessionMetadata) {
        let has_passed = |deadline_ms| deadline_ms <= self.step.now_ms;
        if metadata.expires_at_ms().is_some_and(has_passed) {
            return self.end(id, metadata);
        }
        if metadata.deadline_ms().is_some_and(has_passed) {
            self.make_will_due(&mut metadata);
        }
        self.update(id, metadata);
    }

    pub(super) fn update(&mut self, id: SessionId, metadata: SessionMetadata) {
        let queue = &self.sessions[&id].queue;
        self.record(Record::Session(
            id,
            Box::new(SessionMetadata { sent_below: queue.sent_below, ..metadata }),
            queue.end,
        ));
    }

    pub(super) fn end(&mut self, id: SessionId, mut metadata: SessionMetadata) {
        self.make_will_due(&mut metadata);
        self.announce_all(id, MemberStatus::Left);
        let has_expired = metadata.expiry_s > 0 && self.has_expired(&metadata);
        self.counters.expired_sessions.add(u64::from(has_expired));
        self.remove_or_retire(id, metadata, if has_expired { Reason::Expired } else { Reason::Deleted });
    }

    fn make_will_due(&mut self, metadata: &mut SessionMetadata) {
        let Some(will) = metadata.will.take() else { return };
        let number = self.wills.last_key_value().map_or(0, |(last, _)| last + 1);
        self.record(Record::Will(number, Some(Box::new(DueWill { owner: metadata.owner.clone(), will }))));
    }
}
