//! Applies the produce rate of a namespace to one publisher.
//!
//! A publisher sends in turns that are about as large as the requests of a Kafka producer, with which it shares the
//! quota. It waits for the namespace's debt before each turn, so opening a channel per message gains nothing.

use std::cell::Cell;
use std::rc::Rc;

use broker_metadata::client_quotas::Quota;
use broker_server::context::Context;
use broker_server::namespaces::{self, Charges, Subject};
use reactor::{Instant, Priority};
use wire::kafka::Str;

use crate::limits::NAMESPACE_TURN_BYTES_MAX;

pub(super) struct NamespaceRate {
    context: Rc<Context>,
    vhost: Str,
    /// The ID of the publisher's connection on this shard, if it has one.
    connection: Option<u64>,
    /// The size of the current turn, or `None` if the rate is not limited.
    turn_bytes: Cell<Option<usize>>,
    uncharged_bytes: Cell<usize>,
    throttled_until: Cell<Option<Instant>>,
}

impl NamespaceRate {
    pub(super) fn new(context: &Rc<Context>, vhost: &Str, connection: Option<u64>) -> Self {
        let rate = Self {
            context: Rc::clone(context),
            vhost: vhost.clone(),
            connection,
            turn_bytes: Cell::new(None),
            uncharged_bytes: Cell::new(0),
            throttled_until: Cell::new(None),
        };
        rate.refresh();
        rate
    }

    /// Takes note of a quota that has been set since the last turn.
    pub(super) fn refresh(&self) {
        if self.turn_bytes.get().is_none() && self.next_turn_bytes().is_some() {
            self.turn_bytes.set(Some(0));
        }
    }

    pub(super) fn is_limited(&self) -> bool {
        self.turn_bytes.get().is_some()
    }

    pub(super) fn count(&self, bytes: usize) {
        self.uncharged_bytes.update(|total| total + bytes);
    }

    pub(super) fn is_ready(&self) -> bool {
        self.turn_bytes.get().is_none_or(|turn| self.uncharged_bytes.get() < turn)
    }

    /// Waits for the next turn if the current one is used up. This is cancel safe.
    pub(super) async fn ready(&self) {
        if self.is_ready() {
            return;
        }
        self.turn_bytes.set(Some(0));
        if self.throttled_until.get().is_none() {
            let delay = self.take_charges().apply(&self.context).await;
            self.throttled_until.set((!delay.is_zero()).then(|| reactor::now() + delay));
            if let Some(id) = self.connection {
                self.context.connections.count_throttle(id, delay);
            }
        }
        if let Some(deadline) = self.throttled_until.get() {
            reactor::sleep_until(deadline).await;
            self.throttled_until.set(None);
        }
        self.turn_bytes.set(self.next_turn_bytes());
    }

    /// Charges an incomplete turn, without waiting for its throttle time.
    pub(super) fn finish_turn(&self) {
        if self.uncharged_bytes.get() > 0 {
            let (charges, context) = (self.take_charges(), Rc::clone(&self.context));
            self.turn_bytes.set(Some(0));
            reactor::spawn(Priority::Latency, "amqp-quota", async move { charges.apply(&context).await })
                .detach();
        }
    }

    fn take_charges(&self) -> Charges {
        Charges::of(
            &self.context,
            Quota::ProducerByteRate,
            Subject::Vhost(&self.vhost),
            self.uncharged_bytes.take(),
        )
    }

    fn next_turn_bytes(&self) -> Option<usize> {
        let bytes =
            namespaces::turn_bytes(&self.context, Quota::ProducerByteRate, Subject::Vhost(&self.vhost));
        bytes.map(|bytes| bytes.min(NAMESPACE_TURN_BYTES_MAX))
    }
}
