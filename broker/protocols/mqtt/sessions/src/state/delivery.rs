//! Matches publications against subscriptions, queues them, and sends them to the gateways.
//!
//! A delivery at QoS 0 goes straight to the gateway of a connected client, and is never stored.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use super::records::{Entry, Presence, Record};
use super::{Session, State};
use crate::limits::{QUEUED_MESSAGES_MAX, SUBSCRIPTION_IDS_MAX, SUPERSEDED_TOPICS_MAX};
use crate::protocol::{DeliveryOptions, GroupKey, Notice, Recipient, Reply, Sequence, SessionId};
use crate::{Publication, Qos, SessionError, Subscription};

/// The options of a [`Subscription`].
#[derive(Debug, Clone, Copy)]
pub(super) struct SubscriptionOptions {
    qos: Qos,
    no_local: bool,
    retain_as_published: bool,
    id: Option<u32>,
}

impl SubscriptionOptions {
    pub(super) fn of(subscription: &Subscription) -> Self {
        let Subscription { qos, no_local, retain_as_published, id, .. } = *subscription;
        Self { qos, no_local, retain_as_published, id }
    }

    pub(super) fn to_subscription(self, filter: &str) -> Subscription {
        let Self { qos, no_local, retain_as_published, id } = self;
        Subscription { filter: filter.to_owned(), qos, no_local, retain_as_published, id }
    }

    /// Combines the matching subscriptions of one session into one delivery (MQTT 5, section 3.3.4).
    pub(super) fn combine(
        matches: impl IntoIterator<Item = Self>,
        publication: &Publication,
    ) -> DeliveryOptions {
        let mut options = DeliveryOptions::default();
        for subscribed in matches {
            options.qos = options.qos.max(subscribed.qos.min(publication.qos));
            options.retain |= subscribed.retain_as_published && publication.retain;
            if options.subscription_ids.len() < SUBSCRIPTION_IDS_MAX {
                options.subscription_ids.extend(subscribed.id);
            }
        }
        options
    }
}

impl State {
    /// Routes a publication from a gateway. Fails with `QuotaExceeded` if it must be stored and there is no room.
    pub(super) fn publish(&mut self, publication: &Arc<Publication>) -> Reply {
        if !self.can_store() {
            let is_queued = |(_, subscribed): &(_, SubscriptionOptions)| {
                subscribed.qos.min(publication.qos) > Qos::AtMostOnce
            };
            if self.matching(publication).iter().any(is_queued)
                || !self.groups.matching(publication).is_empty()
            {
                return Reply::Failed(SessionError::QuotaExceeded);
            }
        }
        if self.lacks_room_to_assign(publication) {
            return Reply::Failed(SessionError::QuotaExceeded);
        }
        self.route(publication);
        Reply::Done
    }

    /// Returns whether the disk has room for new publications.
    pub(super) fn can_store(&self) -> bool {
        !self.step.rejects_storage
    }

    /// Delivers a publication to the matching sessions and shared subscriptions of this partition.
    pub(super) fn route(&mut self, publication: &Arc<Publication>) {
        let matching = self.matching(publication);
        if publication.retain {
            self.supersede_retained(matching.iter().map(|(id, _)| *id), &publication.topic);
        }
        let deliveries = matching.chunk_by(|a, b| a.0 == b.0).map(|matches| {
            (
                matches[0].0,
                SubscriptionOptions::combine(matches.iter().map(|(_, subscribed)| *subscribed), publication),
            )
        });
        self.deliver(publication, None, deliveries);
        for group in self.groups.matching(publication) {
            self.assign(&group, publication);
        }
    }

    /// Delivers retained messages to a new subscription, except where the client already has a newer one.
    pub(super) fn deliver_retained(
        &mut self,
        id: SessionId,
        page: &[Arc<Publication>],
        subscription: &Subscription,
    ) {
        if !self.sessions[&id].subscriptions.contains_key(subscription.filter.as_str()) {
            return;
        }
        for publication in page {
            let hash = topic_hash(&publication.topic);
            if self.sessions.get(&id).is_some_and(|session| !session.superseded.contains(&hash)) {
                let options =
                    SubscriptionOptions::combine([SubscriptionOptions::of(subscription)], publication);
                // On a full disk, the message is delivered without a stored copy.
                let qos = if self.step.rejects_storage { Qos::AtMostOnce } else { options.qos };
                self.deliver(publication, None, [(id, DeliveryOptions { qos, retain: true, ..options })]);
            }
        }
    }

    /// Delivers a publication to existing sessions, and stores it once for all that queue it.
    pub(super) fn deliver(
        &mut self,
        publication: &Arc<Publication>,
        group: Option<&Arc<GroupKey>>,
        deliveries: impl IntoIterator<Item = (SessionId, DeliveryOptions)>,
    ) {
        let (message, bytes, mut queued) = (self.messages.next_id, publication.bytes() as u32, Vec::new());
        for (id, options) in deliveries {
            self.step.work += 1;
            let Session { metadata, queue, .. } = &*self.sessions[&id];
            if options.qos == Qos::AtMostOnce {
                if let Presence::Online { gateway, connection, .. } = metadata.presence {
                    let recipient =
                        Recipient { connection, sequence: Sequence::default(), is_duplicate: false, options };
                    if !self.gateways.entry(gateway).or_default().stream.deliver(publication, recipient) {
                        self.counters.dropped_messages.add(1);
                    }
                }
            } else if queue.entries.len() >= QUEUED_MESSAGES_MAX {
                self.count_overflow(id, 1);
            } else {
                let entry = Entry { message, bytes, options, group: group.cloned(), is_received: false };
                self.record(Record::Enqueue(id, queue.end, entry));
                queued.push(id);
            }
        }
        if queued.is_empty() {
            return;
        }
        self.record(Record::Message(message, Arc::clone(publication)));
        for id in queued {
            self.send_queued(id);
        }
        if self.messages.bytes() > self.budgets.backlog {
            self.shed_backlog();
        }
    }

    /// Sends the queued messages of a connected session for which its gateway has room.
    pub(super) fn send_queued(&mut self, id: SessionId) {
        while let Some(Session { metadata, queue, .. }) = self.sessions.get_mut(&id).map(Box::as_mut)
            && let Presence::Online { gateway, connection } = metadata.presence
            && let Some((sequence, entry)) = queue.next_to_send()
            && let Some(gateway) = self.gateways.get_mut(&gateway).filter(|gateway| gateway.stream.is_open())
        {
            let is_duplicate = sequence < queue.sent_below;
            match self.messages.get(entry.message) {
                _ if entry.is_received => gateway.stream.push(Notice::Release(connection, sequence)),
                Some(publication)
                    if entry.is_returnable(is_duplicate)
                        && !self.access.may_read(metadata, &publication.topic) =>
                {
                    self.return_entry(id, sequence);
                    self.record(Record::Dequeue(id, sequence));
                    continue;
                }
                Some(publication) if is_duplicate || !publication.is_expired(self.step.now_ms) => {
                    let recipient =
                        Recipient { connection, sequence, is_duplicate, options: entry.options.clone() };
                    gateway.stream.deliver(publication, recipient);
                }
                _ => {
                    self.discard_expired(id, sequence);
                    continue;
                }
            }
            queue.mark_sent(sequence, entry.bytes);
            self.step.work += 1;
        }
    }

    /// Removes the expired messages at the start of a session's unsent messages.
    pub(super) fn remove_expired(&mut self, id: SessionId) {
        while !self.is_step_over()
            && let Some((&sequence, entry)) = self.sessions[&id].queue.unsent().next()
            && self
                .messages
                .get(entry.message)
                .is_none_or(|publication| publication.is_expired(self.step.now_ms))
        {
            self.discard_expired(id, sequence);
        }
    }

    fn count_overflow(&mut self, id: SessionId, messages: usize) {
        self.counters.dropped_messages.add(messages as u64);
        self.overflowed = Some(Arc::clone(&self.sessions[&id].metadata.key));
    }

    /// Returns the subscriptions that match a publication and are not shared, sorted by session.
    fn matching(&self, publication: &Publication) -> Vec<(SessionId, SubscriptionOptions)> {
        let mut matching = Vec::new();
        self.filters.for_each_match(&publication.origin.vhost, &publication.topic, |id, subscribed| {
            let metadata = || &self.sessions[id].metadata;
            let is_queued = subscribed.qos.min(publication.qos) > Qos::AtMostOnce;
            if (!subscribed.no_local || !self.is_publisher(*id, publication))
                && (!is_queued || self.access.may_read(metadata(), &publication.topic))
            {
                matching.push((*id, *subscribed));
            }
        });
        matching.sort_by_key(|(id, _)| *id);
        matching
    }

    fn supersede_retained(&mut self, recipients: impl Iterator<Item = SessionId>, topic: &str) {
        for id in recipients {
            if let Some(session) = self.sessions.get_mut(&id)
                && session.retained_reads > 0
                && session.superseded.len() < SUPERSEDED_TOPICS_MAX
            {
                session.superseded.insert(topic_hash(topic));
            }
        }
    }

    fn discard_expired(&mut self, id: SessionId, sequence: Sequence) {
        self.counters.expired_messages.add(1);
        self.record_deferred(Record::Dequeue(id, sequence));
    }

    /// Drops messages from the largest queues until at most 15/16 of the backlog budget is in use. Each round
    /// truncates those queues to the same size, because a message is freed only when no queue refers to it.
    fn shed_backlog(&mut self) {
        while self.messages.bytes() > self.budgets.backlog / 16 * 15 {
            let sizes: Vec<_> =
                self.sessions.iter().map(|(id, session)| (*id, session.queue.bytes)).collect();
            let bytes_max = sizes.iter().map(|(_, bytes)| bytes / 16 * 15).max().unwrap_or(0);
            for (id, _) in sizes.into_iter().filter(|(_, bytes)| *bytes > bytes_max) {
                self.shorten(id, bytes_max);
            }
        }
    }

    /// Drops the newest messages of a session until its queue is no larger than `bytes_max`. Stops at a message that
    /// may have been sent, unless that message has QoS 1 and the session is offline. If no message can be dropped,
    /// the session is terminated.
    fn shorten(&mut self, id: SessionId, bytes_max: usize) {
        let Session { metadata, queue, .. } = &*self.sessions[&id];
        let is_offline = matches!(metadata.presence, Presence::Offline { .. });
        let (mut start, mut bytes, mut dropped) = (queue.end, queue.bytes, 0);
        for (sequence, entry) in queue.entries.iter().rev() {
            let can_drop =
                *sequence >= queue.sent_below || (is_offline && entry.options.qos == Qos::AtLeastOnce);
            if bytes <= bytes_max || !can_drop {
                break;
            }
            (start, bytes, dropped) = (*sequence, bytes - entry.bytes as usize, dropped + 1);
        }
        if dropped > 0 {
            self.count_overflow(id, dropped);
            self.record(Record::Truncate(id, start));
        } else {
            self.count_overflow(id, queue.entries.len());
            self.record(Record::Truncate(id, Sequence::default()));
            self.terminate(id, SessionError::QuotaExceeded);
        }
    }
}

fn topic_hash(topic: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(topic)
}
