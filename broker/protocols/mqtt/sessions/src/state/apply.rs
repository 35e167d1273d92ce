//! Applies records, both when they are decided and when they are replayed.
//!
//! The log starts at a snapshot that is interleaved with changes. A change to a session that the snapshot has not
//! reached yet is ignored, because the snapshot includes its result.

use std::collections::BTreeSet;
use std::rc::Rc;

use broker_ledger::Budget;
use reactor::resource::ClientKey;
use wire_mqtt::topic::split_shared;

use super::delivery::SubscriptionOptions;
use super::filter_map::FilterMap;
use super::queue::Queue;
use super::records::{Presence, Record, SessionMetadata};
use super::{Session, State};
use crate::Subscription;
use crate::limits::{BRANCH_BYTES, GROUP_BYTES, SUBSCRIPTION_OVERHEAD_BYTES};
use crate::protocol::{Sequence, SessionId};

impl State {
    pub(crate) fn apply(&mut self, record: &Record) {
        match record {
            Record::Session(id, metadata, end) => self.set_metadata(*id, metadata, *end),
            Record::Incarnation(id, incarnation) => {
                if let Some(session) = self.sessions.get_mut(id) {
                    session.incarnation = *incarnation;
                }
            }
            Record::Topic(topic) => self.apply_topic(*topic),
            Record::End(id) => self.remove_session(*id),
            Record::Subscribe(id, subscription) => self.add_subscription(*id, subscription),
            Record::Unsubscribe(id, filter) => self.remove_subscription(*id, filter),
            Record::Enqueue(id, ..)
            | Record::Received(id, _)
            | Record::Dequeue(id, _)
            | Record::Splice(id, _)
            | Record::Reserve(id, _)
            | Record::Release(id, _) => self.apply_to_messages(*id, record),
            Record::Message(id, publication) => self.messages.fill(*id, publication),
            Record::Stored(bodies) => {
                for (id, body) in bodies {
                    self.messages.store(*id, *body);
                }
            }
            Record::NextMessage(id) => self.messages.next_id = self.messages.next_id.max(*id),
            Record::Gateway(id, Some(progress)) => {
                self.gateways.entry(*id).or_default().progress.clone_from(progress);
            }
            Record::Gateway(id, None) => drop(self.gateways.remove(id)),
            Record::Member(group, member, status) => self.groups.set_status(group, *member, *status),
            Record::Handover(epoch) => self.handed_over_since = *epoch,
            Record::MembersAnnounced => self.groups.is_announced = true,
            Record::Relay(number, targets, relay) => {
                self.relays.insert(*number, relay, *targets, &self.ledger);
            }
            Record::LaneCommitted(target, end) => self.relays.advance(*target, *end),
            Record::Fence(change) => self.fences.apply(change),
            Record::RelaysCommitted(end) => self.relays.remove_below(*end),
            Record::RelaysApplied(source, end) => _ = self.relays.accepted.insert(*source, *end),
            Record::WillCopy(number, copy) => self.apply_will_copy(*number, copy.as_deref()),
            Record::Will(number, due) => {
                if let Some((old, _)) = self.wills.remove(number) {
                    let publication = &old.will.publication;
                    self.memory.total -= publication.bytes();
                    self.keys_with_due_will.remove(&old.owner.session_name(&publication.origin));
                }
                if let Some(due) = due {
                    let publication = &due.will.publication;
                    self.memory.total += publication.bytes();
                    self.keys_with_due_will.insert(due.owner.session_name(&publication.origin));
                    let owner = self.memory.owner(&publication.origin.vhost, &due.owner.name);
                    let memory = owner.tally(Budget::MqttSessions, publication.bytes());
                    self.wills.insert(*number, ((**due).clone(), memory));
                }
            }
        }
    }

    /// Frees the memory of one session of a stopped coordinator. Returns `false` if none was left.
    pub(crate) fn unload_session(&mut self) -> bool {
        let Some(&id) = self.sessions.keys().next() else { return false };
        self.remove_session(id);
        true
    }

    fn apply_to_messages(&mut self, id: SessionId, record: &Record) {
        let Some(Session { queue, backlog, reserved, .. }) = self.sessions.get_mut(&id).map(Box::as_mut)
        else {
            return;
        };
        if queue.len() == 0 {
            self.backlogged.insert(id);
        }
        match record {
            Record::Enqueue(_, sequence, entry) => queue.insert(*sequence, entry, &mut self.messages),
            Record::Received(_, sequence) => queue.mark_received(*sequence),
            Record::Splice(_, splice) => queue.splice(splice, &mut self.messages),
            Record::Dequeue(_, sequence) => queue.remove(*sequence, &mut self.messages),
            Record::Reserve(_, packet_id) => _ = reserved.insert(*packet_id),
            Record::Release(_, packet_id) => _ = reserved.remove(packet_id),
            _ => unreachable!("the record concerns the messages of a session"),
        }
        backlog.resize(queue.resident_bytes);
    }

    fn set_metadata(&mut self, id: SessionId, metadata: &SessionMetadata, end: Sequence) {
        let incarnation = self.sessions.get(&id).map(|old| old.incarnation).unwrap_or_default();
        let (subscribed_bytes, subscriptions, mut queue, reserved) = match self.take_session(id) {
            Some(old) => {
                (old.memory.bytes() - old.metadata.bytes(), old.subscriptions, old.queue, old.reserved)
            }
            None => (
                0,
                FilterMap::default(),
                Queue::new(self.messages.vhost(&metadata.key.vhost)),
                BTreeSet::new(),
            ),
        };
        queue.end = queue.end.max(end);
        queue.sent_below = metadata.sent_below;
        queue.rewind(&mut self.messages);
        self.backlog.retired.extend(metadata.is_retired().then_some(id));
        self.next_session = self.next_session.max(SessionId(id.0 + 1));
        self.memory.total += metadata.bytes();
        self.by_key.insert(metadata.name(), id);
        self.deadlines.extend(metadata.deadline_ms().map(|deadline_ms| (deadline_ms, id)));
        if let Presence::Offline { since_ms } = metadata.presence
            && !metadata.is_retired()
        {
            self.offline.insert((since_ms, id));
        }
        if let Presence::Online { gateway, connection, .. } = metadata.presence {
            self.gateways.entry(gateway).or_default().connections.insert(connection, id);
        }
        let owner = self.ledger.owner(&metadata.key.vhost, &metadata.owner.name, ClientKey::UNKNOWN);
        let session = Session {
            metadata: metadata.clone(),
            incarnation,
            memory: self
                .memory
                .owner(&metadata.key.vhost, &metadata.owner.name)
                .tally(Budget::MqttSessions, metadata.bytes() + subscribed_bytes),
            backlog: owner.tally(Budget::MqttBacklog, queue.resident_bytes),
            subscriptions,
            queue,
            reserved,
            retained_reads: 0,
            superseded: BTreeSet::new(),
        };
        self.sessions.insert(id, Box::new(session));
    }

    /// Removes a session from the indexes that depend on its metadata.
    fn take_session(&mut self, id: SessionId) -> Option<Box<Session>> {
        let session = self.sessions.remove(&id)?;
        let metadata = &session.metadata;
        self.backlog.retired.remove(&id);
        self.memory.total -= metadata.bytes();
        self.by_key.remove(&metadata.name());
        if let Some(deadline_ms) = metadata.deadline_ms() {
            self.deadlines.remove(&(deadline_ms, id));
        }
        if let Presence::Offline { since_ms } = metadata.presence {
            self.offline.remove(&(since_ms, id));
        }
        if let Presence::Online { gateway, connection, .. } = metadata.presence
            && let Some(gateway) = self.gateways.get_mut(&gateway)
        {
            gateway.connections.remove(&connection);
        }
        Some(session)
    }

    fn remove_session(&mut self, id: SessionId) {
        let Some(mut session) = self.take_session(id) else { return };
        self.step.work += session.subscriptions.len() + session.queue.entries.len();
        for filter in session.subscriptions.keys() {
            self.filters.remove(&session.metadata.key.vhost, Rc::clone(filter), id);
            self.memory.total -= subscription_bytes(filter, self.partition_count);
        }
        self.subscription_count -= session.subscriptions.len();
        self.backlog.near_limit.remove(&id);
        self.backlogged.remove(&id);
        session.queue.clear(&mut self.messages);
    }

    fn add_subscription(&mut self, id: SessionId, subscription: &Subscription) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        let (filter, subscribed) = (subscription.filter.as_str(), SubscriptionOptions::of(subscription));
        let text = Rc::<str>::from(filter);
        if split_shared(filter).is_none() {
            self.filters.insert(&session.metadata.key.vhost, Rc::clone(&text), id, subscribed);
        }
        if session.subscriptions.insert(text, subscribed).is_none() {
            self.subscription_count += 1;
            session.memory.resize(session.memory.bytes() + subscription_bytes(filter, self.partition_count));
            self.memory.total += subscription_bytes(filter, self.partition_count);
        }
    }

    fn remove_subscription(&mut self, id: SessionId, filter: &str) {
        if let Some(session) = self.sessions.get_mut(&id)
            && let Some((text, _)) = session.subscriptions.remove_entry(filter)
        {
            self.filters.remove(&session.metadata.key.vhost, text, id);
            self.subscription_count -= 1;
            session.memory.resize(session.memory.bytes() - subscription_bytes(filter, self.partition_count));
            self.memory.total -= subscription_bytes(filter, self.partition_count);
        }
    }
}

/// Returns the estimated memory of a subscription. Its session and the index share its filter. A shared
/// subscription also pays for its entry at every coordinator.
fn subscription_bytes(filter: &str, partition_count: i32) -> usize {
    let group_bytes =
        split_shared(filter).map_or(0, |_| partition_count as usize * (GROUP_BYTES + 2 * filter.len()));
    SUBSCRIPTION_OVERHEAD_BYTES + filter.len() + BRANCH_BYTES * filter.matches("+/").count() + group_bytes
}
