//! Matches publications against subscriptions, and queues them.
//!
//! A delivery at QoS 0 goes straight to the gateway of a connected client, and is never stored.

use std::sync::Arc;

use broker_metrics::discards::Reason;

use super::records::{Entry, MessageId, Presence, Record};
use super::{Session, State};
use crate::limits::{BROADCAST_RECIPIENTS_MIN, SEQUENCE_STRIDE, SUPERSEDED_TOPICS_MAX};
use crate::protocol::{Assigns, DeliveryOptions, GroupKey, Recipient, Reply, Room, Sequence, SessionId};
use crate::{Publication, Qos, SessionError, SessionKey, Subscription};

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

    /// Combines matching subscriptions of one session that have the same identifier, or none, into one delivery.
    ///
    /// MQTT 5 also allows one delivery with several identifiers (section 3.3.4), but mosquitto sends none, and clients
    /// such as Node-RED ignore it.
    pub(super) fn combine(
        matches: impl IntoIterator<Item = Self>,
        publication: &Publication,
    ) -> DeliveryOptions {
        let mut options = DeliveryOptions::default();
        for subscribed in matches {
            options.qos = options.qos.max(subscribed.qos.min(publication.qos));
            options.retain |= subscribed.retain_as_published && publication.retain;
            options.subscription_id = subscribed.id;
        }
        options
    }
}

impl State {
    /// Routes a publication from a gateway. Fails with `QuotaExceeded` if it must be stored and there is no room.
    /// Fails with `Unavailable` if it needs a full lane. At QoS 0, only the shared subscriptions miss it in these cases.
    pub(super) fn publish(&mut self, publication: &Arc<Publication>, assigns: Assigns) -> Reply {
        let full = self.full_lanes();
        let error = if !self.can_store() && self.would_store(publication, assigns) {
            SessionError::QuotaExceeded
        } else if !full.is_empty() && full.intersects(self.lanes_to_assign(publication, assigns)) {
            SessionError::Unavailable
        } else {
            self.route(publication, assigns);
            return Reply::Done;
        };
        if publication.qos > Qos::AtMostOnce {
            return Reply::Failed(error);
        }
        self.backlog.discarded.push((Reason::NotStored, Arc::clone(&publication.origin), 1));
        if assigns != Assigns::Only {
            self.route(publication, Assigns::None);
        }
        Reply::Done
    }

    /// Returns whether a message at QoS 1 or 2 to a topic would be stored.
    pub(crate) fn stores_topic(&self, vhost: &str, topic: &str) -> bool {
        let (origin, topic) = (Arc::new(SessionKey::without_session(vhost, None)), topic.to_owned());
        self.would_store(
            &Publication { origin, topic, qos: Qos::AtLeastOnce, ..Publication::default() },
            Assigns::All,
        )
    }

    fn would_store(&self, publication: &Publication, assigns: Assigns) -> bool {
        // A connected session at its limit can have room again at any moment.
        let is_queued = |(id, subscribed): &(SessionId, SubscriptionOptions)| {
            subscribed.qos.min(publication.qos) > Qos::AtMostOnce
                && (self.sessions[id].is_draining() || !self.misses(*id, publication))
        };
        self.matching(publication).iter().any(is_queued)
            || !self.lanes_to_assign(publication, assigns).is_empty()
    }

    /// Returns whether there is room for new publications.
    pub(super) fn can_store(&self) -> bool {
        !self.step.rejects_storage
    }

    /// Delivers a publication to the matching sessions of this partition, and to the groups that it `assigns`.
    pub(super) fn route(&mut self, publication: &Arc<Publication>, assigns: Assigns) {
        let matching = if assigns == Assigns::Only { Vec::new() } else { self.matching(publication) };
        if publication.retain {
            self.supersede_retained(matching.iter().map(|(id, _)| *id), publication.topic_hash());
        }
        let deliveries = matching.chunk_by(|a, b| (a.0, a.1.id) == (b.0, b.1.id)).map(|matches| {
            (
                matches[0].0,
                SubscriptionOptions::combine(matches.iter().map(|(_, subscribed)| *subscribed), publication),
            )
        });
        self.deliver(publication, None, deliveries);
        self.assign(publication, assigns);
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
            let hash = publication.topic_hash();
            if self.sessions.get(&id).is_some_and(|session| !session.superseded.contains(&hash)) {
                let options =
                    SubscriptionOptions::combine([SubscriptionOptions::of(subscription)], publication);
                // On a full disk, the message is delivered without a stored copy.
                let qos = if self.step.disk == Room::Free && self.can_store() {
                    options.qos
                } else {
                    Qos::AtMostOnce
                };
                let is_queued =
                    qos > Qos::AtMostOnce && !self.backlog.has_reached(&self.sessions[&id].queue, 100);
                let message =
                    if is_queued { self.share_retained(publication) } else { self.messages.next_id };
                self.deliver_as(
                    message,
                    publication,
                    None,
                    [(id, DeliveryOptions { qos, retain: true, ..options })],
                );
            }
        }
    }

    /// Delivers a publication to existing sessions, and stores it once for all that queue it. With a `group`, the caller
    /// has applied the limit of the session.
    pub(super) fn deliver(
        &mut self,
        publication: &Arc<Publication>,
        group: Option<&Arc<GroupKey>>,
        deliveries: impl IntoIterator<Item = (SessionId, DeliveryOptions)>,
    ) {
        self.deliver_as(self.messages.next_id, publication, group, deliveries);
    }

    /// Like [`Self::deliver`], but `message` may also be the ID of an equal message that is already queued.
    fn deliver_as(
        &mut self,
        message: MessageId,
        publication: &Arc<Publication>,
        group: Option<&Arc<GroupKey>>,
        deliveries: impl IntoIterator<Item = (SessionId, DeliveryOptions)>,
    ) {
        let (is_new, bytes, mut queued) =
            (message == self.messages.next_id, publication.bytes() as u32, Vec::new());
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
            } else if group.is_none() && self.misses(id, publication) {
                self.count_discards(id, Reason::BacklogLimit, 1);
            } else {
                let entry = Entry { message, bytes, options, group: group.cloned(), is_received: false };
                let sequence = Sequence(queue.end.0.next_multiple_of(SEQUENCE_STRIDE));
                self.step.has_used_reserve |= queued.is_empty() && !self.has_room_for(Some(&queue.vhost));
                if queue.len() == 0 && matches!(metadata.presence, Presence::Online { .. }) {
                    let now_ms = self.step.now_ms;
                    self.sessions.entry(id).and_modify(|session| session.queue.progressed_at_ms = now_ms);
                }
                self.record(Record::Enqueue(id, sequence, entry));
                queued.push(id);
            }
        }
        if queued.is_empty() {
            return;
        }
        if is_new {
            self.record(Record::Message(message, Arc::clone(publication)));
        }
        if queued.len() >= BROADCAST_RECIPIENTS_MIN.count() {
            self.grant_overdraft();
        }
        let forward = publication.origin.forward();
        for id in queued {
            forward.inspect(|forward| self.pace_forward(*forward, id));
            self.send_queued(id);
        }
    }

    /// Returns the subscriptions that match a publication and are not shared, sorted by session and identifier.
    fn matching(&self, publication: &Publication) -> Vec<(SessionId, SubscriptionOptions)> {
        let mut matching = Vec::new();
        self.filters.for_each_match(&publication.origin.vhost, &publication.topic, |id, subscribed| {
            let metadata = &self.sessions[id].metadata;
            let is_queued = subscribed.qos.min(publication.qos) > Qos::AtMostOnce;
            if metadata.key.vhost == publication.origin.vhost
                && (!subscribed.no_local || !self.is_publisher(*id, publication))
                && (!is_queued || self.access.may_read(metadata, &publication.topic))
            {
                matching.push((*id, *subscribed));
            }
        });
        matching.sort_by_key(|(id, subscribed)| (*id, subscribed.id));
        matching
    }

    fn supersede_retained(&mut self, recipients: impl Iterator<Item = SessionId>, topic_hash: u64) {
        for id in recipients {
            if let Some(session) = self.sessions.get_mut(&id)
                && session.retained_reads > 0
                && session.superseded.len() < SUPERSEDED_TOPICS_MAX
            {
                session.superseded.insert(topic_hash);
            }
        }
    }
}
