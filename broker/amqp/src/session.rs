//! The state that the tasks and channels of an open connection share.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;

use broker_messaging::Messaging;
use broker_messaging::auth::Client;
use broker_messaging::stats::ConnectionInfo;
use broker_model::metadata::client_quotas::Quota;
use broker_server::namespaces::{self, Charges, Subject};
use broker_server::peer::Caller;
use broker_server::throttle;
use reactor::Priority;
use reactor::resource::{MemoryPool, Reservation};
use reactor::sync::Notify;
use wire::amqp::{ReplyCode, Table, Value};

use crate::failure::Failure;
use crate::limits;
use crate::output::Output;

/// The reason why a connection ends.
pub(crate) enum Ending {
    /// The client has sent `connection.close`.
    Requested,
    /// The broker sends `connection.close`.
    Failed(Failure),
    /// The socket is closed or the client is unresponsive.
    Lost,
}

/// An open connection.
pub(crate) struct Session {
    pub(crate) messaging: Rc<Messaging>,
    pub(crate) client: Rc<Client>,
    pub(crate) info: Rc<ConnectionInfo>,
    pub(crate) output: Output,
    /// The size of the frames that wait for busy channels.
    pub(crate) backlog_bytes: Cell<usize>,
    /// Whether the broker is not reading, so that it cannot expect heartbeats.
    pub(crate) is_reading_paused: Cell<bool>,
    content_pool: Rc<MemoryPool>,
    ending: OnceCell<Ending>,
    progress: Notify,
    /// The delivered bytes that have not been charged to `consumer_byte_rate`.
    uncharged_bytes: Cell<usize>,
    /// Whether the quota is being charged, or its throttle time is running.
    is_throttled: Cell<bool>,
}

impl Session {
    pub(crate) fn new(
        messaging: Rc<Messaging>,
        client: Rc<Client>,
        info: ConnectionInfo,
        content_pool: Rc<MemoryPool>,
    ) -> Self {
        Self {
            messaging,
            client,
            output: Output::new(info.tuning.1 as usize),
            info: Rc::new(info),
            backlog_bytes: Cell::new(0),
            is_reading_paused: Cell::new(false),
            content_pool,
            ending: OnceCell::new(),
            progress: Notify::new(),
            uncharged_bytes: Cell::new(0),
            is_throttled: Cell::new(false),
        }
    }

    pub(crate) fn frame_max(&self) -> usize {
        self.info.tuning.1 as usize
    }

    pub(crate) fn has_capability(&self, name: &str) -> bool {
        has_capability(&self.info.client_properties, name)
    }

    /// Starts to close the connection. Only the first reason counts.
    pub(crate) fn end(&self, ending: Ending) {
        if self.ending.set(ending).is_ok() {
            self.info.close_requested.notify_all();
            self.notify_progress();
        }
    }

    pub(crate) fn fail(&self, failure: impl Into<Failure>) {
        self.end(Ending::Failed(failure.into()));
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.ending.get().is_some()
    }

    /// Waits until the connection starts to close, which an administrator can also cause.
    pub(crate) async fn ended(&self) -> &Ending {
        loop {
            if let Some(reason) = self.info.close_reason.borrow().as_ref() {
                self.fail(ReplyCode::ConnectionForced.because(reason));
            }
            if let Some(ending) = self.ending.get() {
                return ending;
            }
            self.info.close_requested.notified().await;
        }
    }

    /// Makes [`Self::wait_until`] check its condition again.
    pub(crate) fn notify_progress(&self) {
        self.progress.notify_all();
    }

    pub(crate) async fn wait_until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.progress.notified().await;
        }
    }

    /// Reserves memory for a message that is incomplete or part of a transaction.
    pub(crate) fn try_reserve_content(&self, bytes: usize) -> Option<Reservation> {
        self.content_pool.try_reserve(self.client.user.key, bytes)
    }

    /// Returns whether consumers may receive more messages.
    pub(crate) fn has_capacity(&self) -> bool {
        let unread = self.messaging.unread.pool();
        let is_congested = unread.used() > unread.limit() / 4;
        let bytes_max =
            if is_congested { limits::CONGESTED_UNSENT_BYTES_MAX } else { limits::UNSENT_BYTES_MAX };
        self.output.unsent_bytes() < bytes_max && !self.is_throttled() && !self.is_ending()
    }

    /// Returns whether `consumer_byte_rate` is holding back deliveries.
    pub(crate) fn is_throttled(&self) -> bool {
        self.is_throttled.get()
    }

    /// Counts a message for the next [`Self::charge_deliveries`].
    pub(crate) fn count_delivery(&self, bytes: usize) {
        self.uncharged_bytes.update(|total| total + bytes);
    }

    /// Charges the recent deliveries to the quotas of the client and its namespaces, and withholds capacity for the
    /// throttle time.
    pub(crate) fn charge_deliveries(self: &Rc<Self>) {
        if self.uncharged_bytes.get() == 0 || self.is_throttled.get() {
            return;
        }
        let (context, quota) = (&self.messaging.context, Quota::ConsumerByteRate);
        if throttle::client_quota(context, quota, &self.caller()).is_none()
            && namespaces::turn_bytes(context, quota, Subject::Vhost(&self.client.vhost)).is_none()
        {
            return self.uncharged_bytes.set(0);
        }
        self.is_throttled.set(true);
        reactor::spawn(Priority::Latency, "amqp-quota", Rc::clone(self).throttle()).detach();
    }

    async fn throttle(self: Rc<Self>) {
        while let bytes @ 1.. = self.uncharged_bytes.take() {
            let (context, caller) = (&self.messaging.context, self.caller());
            let pause = throttle::charge(context, Quota::ConsumerByteRate, &caller, bytes).await;
            let charges =
                Charges::of(context, Quota::ConsumerByteRate, Subject::Vhost(&self.client.vhost), bytes);
            let pause = pause.max(charges.apply(context).await);
            if !pause.is_zero() {
                let _ = reactor::timeout(pause, self.wait_until(|| self.is_ending())).await;
            }
        }
        self.is_throttled.set(false);
        self.resume();
    }

    /// Continues the deliveries and requests that were waiting for the client.
    pub(crate) fn resume(&self) {
        if self.has_capacity() {
            self.output.resume_inboxes();
        }
        self.notify_progress();
    }

    fn caller(&self) -> Caller<'_> {
        let user = &self.client.user;
        Caller { peer: &self.info.peer, session: &user.session, client_id: "", key: user.key }
    }
}

/// Returns whether a client has announced a capability in its properties.
pub(crate) fn has_capability(client_properties: &Table, name: &str) -> bool {
    let Some(Value::Table(capabilities)) = client_properties.get("capabilities") else { return false };
    capabilities.get(name).and_then(Value::as_bool) == Some(true)
}
