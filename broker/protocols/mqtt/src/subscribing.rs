//! Handles SUBSCRIBE and UNSUBSCRIBE, and sends the retained messages of new subscriptions.
//!
//! The reader only passes these packets to the session. A task responds once they are committed, so consecutive packets
//! of one type share their commits, and acknowledgements and PINGREQ do not wait for them. Any other packet waits for
//! their responses, and therefore sees their effects.

use std::rc::Rc;

use broker_mqtt_sessions::SessionError;
use broker_mqtt_sessions::limits::READS_BEFORE_SUBACK_MAX;
use broker_server::join::join_all;
use futures_util::FutureExt as _;
use futures_util::future::OptionFuture;
use wire_mqtt::{Packet, Qos, ReasonCode, RetainHandling, Subscription, topic};

use crate::background::{Background, PendingSubscribe, PendingUnsubscribe};
use crate::connection::{MqttConnection, session_failure};
use crate::limits::{PENDING_FILTER_BYTES, PENDING_REQUESTS_BYTES_MAX, RETAINED_REQUESTS_BYTES_MAX};

/// A SUBSCRIBE packet whose subscriptions are committed.
#[derive(Default)]
struct Subscribed {
    id: u16,
    results: Vec<Result<Qos, ReasonCode>>,
    /// The subscriptions that receive retained messages.
    with_retained: Vec<Subscription>,
}

impl MqttConnection {
    /// Returns whether a packet must wait for earlier SUBSCRIBE or UNSUBSCRIBE packets. The output's progress is
    /// notified when this may have changed.
    pub(crate) fn awaits_subscriptions(&self, packet: &Packet<'_>) -> bool {
        let Background { subscribes, unsubscribes, .. } = &self.background;
        match packet {
            Packet::Ack { .. } | Packet::PingRequest => false,
            Packet::Subscribe { .. } => {
                !unsubscribes.is_idle() || subscribes.waiting_bytes() >= PENDING_REQUESTS_BYTES_MAX
            }
            Packet::Unsubscribe { .. } => {
                !subscribes.is_idle() || unsubscribes.waiting_bytes() >= PENDING_REQUESTS_BYTES_MAX
            }
            Packet::Publish { .. } | Packet::Disconnect { .. } => {
                !subscribes.is_idle() || !unsubscribes.is_idle()
            }
        }
    }

    /// Authorizes the filters of a SUBSCRIBE packet, and passes them to the session.
    pub(crate) async fn subscribe(self: &Rc<Self>, id: u16, requests: Vec<(Subscription, RetainHandling)>) {
        let (mut filters, mut bytes) = (Vec::with_capacity(requests.len()), 0);
        for (mut subscription, mut handling) in requests {
            if topic::split_shared(&subscription.filter).is_some() {
                handling = RetainHandling::Never;
            } else if self.terms.is_bridge {
                (subscription.no_local, subscription.retain_as_published) = (true, true);
            }
            let is_allowed = self.access.authorize_subscribe(&subscription.filter);
            if !is_allowed {
                self.log_rejection(&self.deny("subscribe", &subscription.filter));
            }
            let commit = is_allowed.then(|| self.session.subscribe(subscription.clone()).boxed_local());
            bytes += PENDING_FILTER_BYTES + subscription.filter.len();
            filters.push((subscription, handling, commit));
            reactor::yield_if_needed().await;
        }
        let start = || Rc::clone(self).close_on_error(Self::send_subacks);
        self.background.subscribes.push(PendingSubscribe { id, filters }, bytes, start);
    }

    /// Passes the filters of an UNSUBSCRIBE packet to the session.
    pub(crate) fn unsubscribe(self: &Rc<Self>, id: u16, filters: Vec<String>) {
        self.background.statistics.retain(|subscription| !filters.contains(&subscription.filter));
        let bytes = filters.iter().map(|filter| PENDING_FILTER_BYTES + filter.len()).sum();
        let removals =
            filters.into_iter().map(|filter| self.session.unsubscribe(filter).boxed_local()).collect();
        let start = || Rc::clone(self).close_on_error(Self::send_unsubacks);
        self.background.unsubscribes.push(PendingUnsubscribe { id, removals }, bytes, start);
    }

    async fn close_on_error(self: Rc<Self>, work: impl AsyncFnOnce(&Rc<Self>) -> Result<(), SessionError>) {
        if let Err(error) = work(&self).await {
            self.fail(session_failure(error));
        }
        self.output.notify_progress();
    }

    async fn send_subacks(self: &Rc<Self>) -> Result<(), SessionError> {
        while let Some(packets) = self.background.subscribes.take() {
            self.output.notify_progress();
            let (mut group, mut reads) = (Vec::new(), 0);
            for packet in join_all(packets.into_iter().map(|packet| self.committed(packet))).await {
                let packet = packet?;
                if reads + packet.with_retained.len() > READS_BEFORE_SUBACK_MAX {
                    self.finish_subscribes(std::mem::take(&mut group)).await?;
                    reads = 0;
                }
                reads += packet.with_retained.len();
                group.push(packet);
                reactor::yield_if_needed().await;
            }
            self.finish_subscribes(group).await?;
        }
        Ok(())
    }

    async fn committed(self: &Rc<Self>, packet: PendingSubscribe) -> Result<Subscribed, SessionError> {
        let mut subscribed = Subscribed { id: packet.id, ..Subscribed::default() };
        // Awaiting them together lets them share the wait for the routes of other nodes.
        let commits = packet.filters.into_iter().map(|(subscription, handling, commit)| {
            OptionFuture::from(commit).map(move |result| (subscription, handling, result))
        });
        for (subscription, handling, result) in join_all(commits).await {
            let Some(result) = result else {
                subscribed.results.push(Err(ReasonCode::NotAuthorized));
                continue;
            };
            match result {
                Ok(is_new) => {
                    subscribed.results.push(Ok(subscription.qos));
                    self.watch_statistics(&subscription);
                    if handling == RetainHandling::Always || (handling == RetainHandling::IfNew && is_new) {
                        subscribed.with_retained.push(subscription);
                    }
                }
                Err(error @ SessionError::QuotaExceeded) => {
                    self.log_rejection(&session_failure(error));
                    subscribed.results.push(Err(ReasonCode::QuotaExceeded));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(subscribed)
    }

    /// Sends the SUBACK of each packet, and then their retained messages.
    async fn finish_subscribes(self: &Rc<Self>, packets: Vec<Subscribed>) -> Result<(), SessionError> {
        let with_retained = || packets.iter().flat_map(|packet| &packet.with_retained);
        let send_subacks = || {
            for packet in &packets {
                self.respond(|out| self.terms.encoder.subscribed(out, packet.id, &packet.results));
            }
        };
        let remaining =
            self.session.finish_subscribe(with_retained().cloned().collect(), send_subacks).await?;
        for subscription in with_retained().filter(|subscription| topic::is_system(&subscription.filter)) {
            Box::pin(self.send_current_statistics(subscription)).await;
        }
        // These can take as long as the client needs to read them, which must not delay later packets.
        let queue = &self.background.retained;
        for subscription in remaining {
            let bytes = size_of::<Subscription>() + subscription.filter.len();
            queue.push(subscription, bytes, || Rc::clone(self).close_on_error(Self::send_retained));
            if queue.waiting_bytes() > RETAINED_REQUESTS_BYTES_MAX {
                return Err(SessionError::QuotaExceeded);
            }
        }
        Ok(())
    }

    async fn send_retained(self: &Rc<Self>) -> Result<(), SessionError> {
        while let Some(subscriptions) = self.background.retained.take() {
            for subscription in subscriptions {
                self.session.send_retained(&subscription).await?;
                reactor::yield_if_needed().await;
            }
        }
        Ok(())
    }

    async fn send_unsubacks(self: &Rc<Self>) -> Result<(), SessionError> {
        while let Some(packets) = self.background.unsubscribes.take() {
            self.output.notify_progress();
            for PendingUnsubscribe { id, removals } in packets {
                let mut codes = Vec::new();
                for removal in removals {
                    codes.push(if removal.await? {
                        ReasonCode::Success
                    } else {
                        ReasonCode::NoSubscriptionExisted
                    });
                }
                self.respond(|out| self.terms.encoder.unsubscribed(out, id, &codes));
                reactor::yield_if_needed().await;
            }
        }
        Ok(())
    }
}
