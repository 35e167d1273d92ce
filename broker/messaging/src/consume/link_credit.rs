//! Link credit and drains, as in section 2.6.7 of AMQP 1.0.
//!
//! Both live on the gateway, so a new host needs nothing from its predecessor. A drain asks the host of each part to
//! reply once it has no more messages for the consumer. That reply follows the host's deliveries in their session.

use std::pin::pin;
use std::rc::Rc;

use broker_server::join::join_all;
use futures_util::future::select;

use super::ConsumerId;
use super::channel::Channel;
use super::protocol::{Command, Reply, SubscriptionId};
use super::retry::Backoff;
use super::session::Route;

impl Channel {
    pub(super) fn set_credit(self: &Rc<Self>, consumer: ConsumerId, messages: u32) {
        let state = &mut *self.state.borrow_mut();
        for id in state.prefetch.set_link_credit(consumer, messages) {
            if let Some(subscription) = state.subscriptions.get(&id) {
                subscription.route.send(Command::Pause(id));
            }
        }
        self.schedule_flush();
    }

    pub(super) async fn drain(&self, consumer: ConsumerId) {
        let credit = || self.state.borrow().prefetch.link_credit(consumer);
        let used_up = async {
            while credit() > 0 {
                self.credit_used.notified().await;
            }
        };
        let emptied = async {
            let mut backoff = Backoff::default();
            while let before @ 1.. = credit() {
                if self.ask_hosts_to_drain(consumer).await {
                    break;
                }
                if credit() == before {
                    backoff.wait().await;
                }
            }
        };
        select(pin!(used_up), pin!(emptied)).await;
    }

    pub(super) async fn reach_hosts(&self, consumer: ConsumerId) {
        let routes = self.routes_to_all_parts(consumer).unwrap_or_default();
        join_all(routes.iter().map(|(_, route)| route.request(Command::Synchronize))).await;
    }

    /// Returns whether every host has run out of messages for a consumer, and all that they sent have reached the sink.
    async fn ask_hosts_to_drain(&self, consumer: ConsumerId) -> bool {
        // A message that the client has just released counts as ready.
        self.flush();
        let Some(routes) = self.routes_to_all_parts(consumer) else { return false };
        let returns = || self.state.borrow().consumers.get(&consumer).map(|it| it.returns);
        let earlier_returns = returns();
        let requests = routes.iter().map(|(id, route)| route.request(|request| Command::Drain(request, *id)));
        let replies = join_all(requests).await;
        // An abandoned route drops deliveries, but still passes replies on.
        replies.iter().all(|reply| matches!(reply, Reply::Done))
            && returns() == earlier_returns
            && routes.iter().all(|(_, route)| route.is_current(&self.messaging))
    }

    /// Returns the subscriptions of a consumer, or `None` while any of them is between two hosts.
    fn routes_to_all_parts(&self, consumer: ConsumerId) -> Option<Vec<(SubscriptionId, Route)>> {
        let state = self.state.borrow();
        let consumer = state.consumers.get(&consumer).filter(|it| it.subscriptions.len() >= it.parts)?;
        let route_of = |id: &SubscriptionId| {
            let subscription = state.subscriptions.get(id).filter(|it| it.is_consuming)?;
            Some((*id, subscription.attachment.current_route(&self.messaging)?))
        };
        consumer.subscriptions.iter().map(route_of).collect()
    }
}
