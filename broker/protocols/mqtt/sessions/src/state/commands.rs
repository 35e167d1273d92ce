//! Applies the commands of gateways exactly once.

use std::collections::BTreeSet;
use std::sync::Arc;

use broker_metadata::access::Incarnation;

use super::records::{Presence, Record};
use super::{Session, State};
use crate::limits::SUBSCRIPTIONS_MAX;
use crate::protocol::{
    ChannelId, Command, CommandBatch, ConnectionId, MemberStatus, Notice, Operation, PartitionSet, Reply,
    Sequence, SessionId,
};
use crate::{Publication, Qos, SessionError, Subscription};

const UNAVAILABLE: Reply = Reply::Failed(SessionError::Unavailable);

impl State {
    /// Applies the commands of a batch that have not been applied yet, and returns the replies to the batch. Returns
    /// `None` if the step's work budget runs out first, in which case the caller must call again in a new step.
    ///
    /// The batch was first sent in `first_epoch`. If a coordinator that has failed since may have received it, its
    /// publications at QoS 0 are skipped, because their delivery leaves no record.
    pub(crate) fn submit(&mut self, batch: &CommandBatch, first_epoch: i32) -> Option<Vec<(u64, Reply)>> {
        let follows_failover = first_epoch < self.known_since_epoch;
        if self.handed_over_since.is_some() {
            self.record(Record::Handover(None));
        }
        let gateway = self.gateways.entry(batch.gateway).or_default();
        let mut progress = std::mem::take(&mut gateway.progress);
        progress.next = progress.next.max(batch.first);
        progress.replies.retain(|(number, _)| *number >= batch.first);
        let mut broadcasts = std::mem::take(&mut gateway.broadcasts).resume(batch, &progress.replies);
        // A publication must not overtake a rejected one of the same batch, although there may be room by now.
        self.step.rejects_storage |= progress.replies.iter().any(|(number, reply)| {
            *reply == Reply::Failed(SessionError::QuotaExceeded)
                && batch.commands.get((number - batch.first) as usize).is_some_and(Command::is_publication)
        });
        // A full lane fails only the later publications with the same publisher and topic.
        let flow =
            |number| batch.publication(number).map(|publication| (&publication.origin, &publication.topic));
        let mut broken_flows: BTreeSet<_> = progress
            .replies
            .iter()
            .filter(|(_, reply)| *reply == UNAVAILABLE)
            .filter_map(|(number, _)| flow(*number))
            .collect();
        let records_before = self.journal.records.len();
        while let Some(command) = batch.commands.get((progress.next - batch.first) as usize)
            && !self.is_step_over()
        {
            let (relay_end, records, bytes, work) =
                (self.relays.end, self.journal.records.len(), self.journal.bytes, self.step.work);
            let mut reply = if flow(progress.next).is_some_and(|flow| broken_flows.contains(&flow)) {
                UNAVAILABLE
            } else if follows_failover
                && command.publication().is_some_and(|publication| publication.qos == Qos::AtMostOnce)
            {
                Reply::Done
            } else if self.postpones(&mut broadcasts, command) {
                Reply::Postponed
            } else {
                self.execute(batch.gateway, progress.next, command)
            };
            broadcasts.count(command, self.journal.records.len() - records, self.step.work - work);
            let must_wait = std::mem::take(&mut self.step.has_used_reserve)
                || (self.relays.end > relay_end && !self.has_room_to_relay());
            if reply == UNAVAILABLE {
                broken_flows.extend(flow(progress.next));
            } else if reply == Reply::Done && command.is_publication() {
                if must_wait {
                    self.backlog.intake_bytes += self.journal.bytes - bytes;
                    reply = Reply::StoredButFull(self.partition);
                } else if !matches!(command, Command::Session(..)) {
                    reply = self.relays.congested_since(relay_end).map_or(Reply::Done, Reply::Queued);
                }
                if command.assigns_without_session() {
                    let lanes = self.relays.lanes_since(relay_end);
                    if !lanes.is_empty() {
                        reply = Reply::Assigned { is_full: must_wait, lanes };
                    }
                }
            }
            if reply != Reply::Done {
                progress.replies.push((progress.next, reply));
            }
            progress.next += 1;
            self.step.work += 1;
            if self.waits_for_relays() {
                break;
            }
        }
        if self.journal.records.len() > records_before {
            self.journal.push(Record::Gateway(batch.gateway, Some(progress.clone())));
        }
        let gateway = self.gateways.entry(batch.gateway).or_default();
        (gateway.progress, gateway.broadcasts) = (progress, broadcasts);
        (gateway.progress.next - batch.first >= batch.commands.len() as u64)
            .then(|| gateway.progress.replies.clone())
    }

    /// Logs the progress of all gateways, so that the next coordinator need not skip any publication. The next
    /// [`Self::submit`] undoes this.
    pub(crate) fn hand_over(&mut self) {
        for (id, gateway) in &self.gateways {
            self.journal.push(Record::Gateway(*id, Some(gateway.progress.clone())));
        }
        self.record(Record::Handover(Some(self.known_since_epoch)));
    }

    pub(super) fn session_of(&self, gateway: ChannelId, connection: ConnectionId) -> Option<SessionId> {
        self.gateways.get(&gateway)?.connections.get(&connection).copied()
    }

    fn execute(&mut self, gateway: ChannelId, number: u64, command: &Command) -> Reply {
        match command {
            Command::Publish(publication, None, assigns) => self.publish(publication, *assigns),
            Command::Publish(publication, Some(stamp), assigns) => {
                self.publish_stamped(publication, stamp, *assigns)
            }
            Command::Fence(stamp) => {
                self.learn_fences(stamp);
                Reply::Done
            }
            Command::Withdrawn => UNAVAILABLE,
            Command::Connect(connect) => {
                self.connect(gateway, ConnectionId(number), connect, Incarnation::FIRST)
            }
            Command::ConnectAs(connect, incarnation) => {
                self.connect(gateway, ConnectionId(number), connect, *incarnation)
            }
            Command::Session(connection, operation) => {
                self.session_of(gateway, *connection).map_or(UNAVAILABLE, |id| self.operate(id, operation))
            }
        }
    }

    fn operate(&mut self, id: SessionId, operation: &Operation) -> Reply {
        match operation {
            Operation::Subscribe(subscription) => return self.subscribe(id, subscription),
            Operation::Unsubscribe(filter) => return self.unsubscribe(id, filter),
            Operation::Publish(publication, packet_id, targets) => {
                return self.publish_once(id, publication, *packet_id, *targets);
            }
            Operation::Release(packet_id) => self.record(Record::Release(id, *packet_id)),
            Operation::Acknowledge(sequence) => {
                if let Some(session) = self.sessions.get_mut(&id) {
                    session.queue.in_flight.count_acknowledgement(self.step.now_ms);
                    session.queue.progressed_at_ms = self.step.now_ms;
                }
                self.record_deferred(Record::Dequeue(id, *sequence));
                self.send_queued(id);
            }
            Operation::Received(sequence) => self.mark_received(id, *sequence),
            Operation::BeginRetained => {
                self.count_retained_reads(id, 1);
                if self.is_behind(id) {
                    return Reply::Busy;
                }
            }
            Operation::Retained(page, subscription) => self.deliver_retained(id, page, subscription),
            Operation::EndRetained => self.count_retained_reads(id, -1),
            Operation::Disconnect { sent_below, publish_will, expiry_s, revoke } => {
                if *revoke {
                    self.revoke(id);
                }
                if let Some(session) = self.sessions.get_mut(&id) {
                    session.queue.sent_below = session.metadata.sent_below.max(*sent_below);
                }
                self.disconnect(id, *publish_will, *expiry_s);
            }
        }
        Reply::Done
    }

    fn subscribe(&mut self, id: SessionId, subscription: &Subscription) -> Reply {
        let Session { memory, subscriptions, .. } = &*self.sessions[&id];
        let existed = subscriptions.contains_key(subscription.filter.as_str());
        if self.lacks_room_to_announce(&subscription.filter) {
            return Reply::Failed(SessionError::QuotaExceeded);
        }
        if !existed
            && (subscriptions.len() >= SUBSCRIPTIONS_MAX
                || !self.memory.may_grow(memory, self.budgets.sessions))
        {
            return Reply::Failed(SessionError::QuotaExceeded);
        }
        self.record(Record::Subscribe(id, subscription.clone()));
        self.announce(id, &subscription.filter, MemberStatus::Online);
        if existed { Reply::Existed } else { Reply::Done }
    }

    fn unsubscribe(&mut self, id: SessionId, filter: &str) -> Reply {
        if !self.sessions[&id].subscriptions.contains_key(filter) {
            return Reply::Done;
        }
        self.record(Record::Unsubscribe(id, filter.to_owned()));
        self.announce(id, filter, MemberStatus::Left);
        Reply::Existed
    }

    fn publish_once(
        &mut self,
        id: SessionId,
        publication: &Arc<Publication>,
        packet_id: u16,
        targets: PartitionSet,
    ) -> Reply {
        if self.sessions[&id].reserved.contains(&packet_id) {
            return Reply::Done;
        }
        if !self.has_relay_room(targets) {
            return UNAVAILABLE;
        }
        if !self.can_store() {
            return Reply::Failed(SessionError::QuotaExceeded);
        }
        self.record(Record::Reserve(id, packet_id));
        self.relay_publication(Arc::clone(publication), self.sessions[&id].metadata.client_hash(), targets);
        self.count_relayed(publication);
        Reply::Done
    }

    /// Records a PUBREC, which must be committed before the PUBREL is sent. Otherwise a new coordinator could resend
    /// the PUBLISH after the PUBREL, and the client would treat it as a new message.
    fn mark_received(&mut self, id: SessionId, sequence: Sequence) {
        self.record(Record::Received(id, sequence));
        if let Presence::Online { gateway, connection, .. } = self.sessions[&id].metadata.presence {
            self.notify(gateway, Notice::Release(connection, sequence));
        }
    }

    fn count_retained_reads(&mut self, id: SessionId, change: i32) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        session.retained_reads = session.retained_reads.saturating_add_signed(change);
        if session.retained_reads == 0 {
            session.superseded.clear();
        }
    }
}
