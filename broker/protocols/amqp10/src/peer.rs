//! The state that the sessions and links of an open connection share.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;

use broker_gateway::{ByteStream, ForcedClose, Gateway, OpenConnection, Output};
use broker_ledger::{Budget, Charge};
use broker_messaging::auth::Client;
use broker_messaging::stats::ConnectionInfo;
use broker_messaging::{Messaging, publish, temporary};
use broker_server::net::unread::UnreadGuard;
use futures_util::FutureExt as _;
use reactor::sync::Notify;
use siphasher::sip::SipHasher13;
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::Str;
use wire_amqp10::{DeliveryState, Disposition, Open, Performative, Role, condition, put_frame};

use crate::failure::{Failure, Result};
use crate::limits;

/// The capabilities that a client of the AMQP JMS Mapping desires. Apache NMS can be recognized by nothing else.
const JMS_CAPABILITIES: [&str; 2] = ["sole-connection-for-container", "DELAYED_DELIVERY"];

/// The reason why a connection or a session ends.
pub(crate) enum Closing {
    /// The client has sent `close` or `end`.
    Requested,
    /// The broker sends `close` or `end` with an error.
    Failed(Failure),
    /// No frame reports the end: a connection has lost its client, or a session its connection.
    Lost,
}

/// An open connection.
pub(crate) struct Peer {
    pub(crate) gateway: Rc<Gateway>,
    pub(crate) messaging: Rc<Messaging>,
    pub(crate) client: Rc<Client>,
    pub(crate) info: Rc<ConnectionInfo>,
    pub(crate) stream: ByteStream,
    pub(crate) output: Rc<Output>,
    /// The client's container ID, which is the client ID in JMS.
    pub(crate) container: Str,
    /// A hash of `container`. It is stored with messages, so it must not change between versions.
    pub(crate) origin: u64,
    pub(crate) is_qpid_jms: bool,
    /// Whether the client is Qpid JMS or a port of it.
    pub(crate) is_jms: bool,
    /// Whether the client calls itself RabbitMQ, as RabbitMQ's Java client does.
    pub(crate) is_rabbitmq_client: bool,
    /// Whether the connection has ever had a consumer.
    pub(crate) has_consumed: Cell<bool>,
    /// The client's `max-frame-size`.
    response_bytes_max: usize,
    closing: OnceCell<Closing>,
    /// The total size of the connection's [`Held`] messages.
    held_bytes: Cell<usize>,
    /// The latest disposition and its channel, while following deliveries can still join it.
    disposition: RefCell<Option<(u16, Disposition)>>,
    has_disposition: Notify,
}

/// The memory of a received message that waits in its link.
pub(crate) struct Held {
    peer: Rc<Peer>,
    charge: Charge,
}

impl Peer {
    pub(crate) fn new(
        gateway: &Rc<Gateway>,
        stream: &ByteStream,
        client: Rc<Client>,
        info: ConnectionInfo,
        open: &Open,
    ) -> Rc<Self> {
        let (messaging, info) = (Rc::clone(&gateway.messaging), Rc::new(info));
        let is_product = |name| open.properties.get("product").is_some_and(|it| it.as_str() == Some(name));
        let is_qpid_jms = is_product("QpidJMS");
        let desires = |name: &str| open.desired_capabilities.iter().any(|it| it == name);
        Rc::new(Self {
            gateway: Rc::clone(gateway),
            output: Output::new(Rc::clone(&messaging), Rc::clone(&client), Rc::clone(&info)),
            messaging,
            client,
            info,
            stream: stream.clone(),
            container: open.container_id.detached(),
            origin: SipHasher13::new().hash(open.container_id.as_bytes()),
            is_qpid_jms,
            is_rabbitmq_client: is_product("RabbitMQ"),
            is_jms: is_qpid_jms || JMS_CAPABILITIES.into_iter().all(desires),
            has_consumed: Cell::new(false),
            response_bytes_max: open.max_frame_size as usize,
            closing: OnceCell::new(),
            held_bytes: Cell::new(0),
            disposition: RefCell::default(),
            has_disposition: Notify::new(),
        })
    }

    /// Returns the size of the largest `transfer` that may be sent to the client.
    pub(crate) fn frame_bytes_max(&self) -> usize {
        self.info.tuning.1 as usize
    }

    /// Returns the size of the largest body that the client may send to a JMS destination, or to any other.
    pub(crate) fn body_bytes_max(&self, is_jms: bool) -> usize {
        let settings = &self.messaging.context.config.amqp;
        (if is_jms { settings.jms_message_bytes_max } else { settings.message_bytes_max }) as usize
    }

    /// Writes a frame without a payload.
    pub(crate) fn put(&self, channel: u16, body: &Performative) {
        self.flush_disposition();
        let mut bytes = 0;
        self.output.put_response(|out| {
            let start = out.len();
            put_frame(out, channel, body, 0);
            bytes = out.len() - start;
            if bytes > self.response_bytes_max {
                out.truncate(start);
            }
        });
        if bytes > self.response_bytes_max {
            let reason = format!("a response of {bytes} bytes exceeds the client's max-frame-size");
            // Later frames may refer to the omitted one, so only `close` can follow.
            self.output.set_sealed(true);
            self.fail(Failure::connection(condition::FRAME_SIZE_TOO_SMALL, reason));
        }
    }

    /// Settles a delivery. Consecutive deliveries with the same state share one frame.
    pub(crate) fn dispose(&self, channel: u16, role: Role, id: u32, state: DeliveryState) {
        // A range never wraps around, because some clients compare its ends as plain integers.
        if let Some((pending_channel, pending)) = &mut *self.disposition.borrow_mut()
            && (*pending_channel, pending.role) == (channel, role)
            && pending.last.unwrap_or(pending.first).checked_add(1) == Some(id)
            && pending.state.as_ref() == Some(&state)
        {
            pending.last = Some(id);
            return;
        }
        self.flush_disposition();
        let disposition =
            Disposition { role, first: id, settled: true, state: Some(state), ..Disposition::default() };
        self.disposition.replace(Some((channel, disposition)));
        self.has_disposition.notify_one_waiting();
    }

    /// Writes each disposition once the task that has started it yields. This never returns.
    pub(crate) async fn flush_dispositions(&self) {
        loop {
            self.flush_disposition();
            self.has_disposition.notified().await;
        }
    }

    /// Reserves the memory for a session or a link that keeps `bytes` of the client's data.
    pub(crate) fn charge_endpoint(&self, bytes: usize) -> Result<Charge> {
        let pool = self.messaging.pool(Budget::MessagingConsumers);
        pool.try_charge(&self.client.owner, limits::ENDPOINT_BYTES + bytes).ok_or_else(|| {
            let reason = "reached the memory limit for sessions and links; close unused ones";
            Failure::link(condition::RESOURCE_LIMIT_EXCEEDED, reason)
        })
    }

    /// Counts a charged message as waiting.
    pub(crate) fn hold(self: &Rc<Self>, charge: Charge) -> Held {
        self.held_bytes.update(|total| total + charge.bytes());
        Held { peer: Rc::clone(self), charge }
    }

    /// Returns whether waiting messages must be published before more are read.
    ///
    /// A consumer is still read while a disk or its namespace is full, because only its acknowledgements may free the
    /// space. Its further messages are rejected once half of the pool is in use.
    pub(crate) fn holds_too_much(&self) -> bool {
        let pool = &self.gateway.content_pool;
        self.held_bytes.get() > limits::HELD_BYTES_MAX
            && pool.used() > pool.limit() / 4
            && !(self.has_consumed.get() && self.is_blocked())
    }

    /// Returns whether a disk or the client's namespace is full, or messages pile up for an unavailable queue.
    pub(crate) fn is_blocked(&self) -> bool {
        publish::may_block(&self.messaging, &self.client.vhost)
    }

    /// Starts to count output that the client does not accept. The connection is closed if that memory runs out.
    pub(crate) fn track_unread(&self) -> UnreadGuard {
        let socket = self.stream.connection().stream.socket();
        self.messaging.unread.track_slow(socket, self.info.peer.address(), &self.client.owner, 0)
    }

    /// Starts to close the connection. Only the first reason counts.
    pub(crate) fn close(&self, closing: Closing) {
        if self.closing.set(closing).is_ok() {
            self.info.close_requested.notify_all();
            self.output.stop_deliveries();
        }
    }

    /// Closes the connection with an error of any extent.
    pub(crate) fn fail(&self, failure: Failure) {
        self.close(Closing::Failed(failure));
    }

    /// Closes the connection if the node has lost contact with the cluster. Clients treat the resulting errors of
    /// links as permanent, whereas they recover from a closed connection.
    pub(crate) fn close_if_isolated(&self) {
        if temporary::disconnected(&self.messaging).now_or_never().is_some() {
            self.force_close(ForcedClose::Isolated);
        }
    }

    /// Returns whether the client has sent `close`.
    pub(crate) fn is_closed_by_client(&self) -> bool {
        matches!(self.closing.get(), Some(Closing::Requested))
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing.get().is_some()
    }

    /// Waits until the connection starts to close, which an administrator can also cause.
    pub(crate) async fn closing(&self) -> &Closing {
        loop {
            if let Some(reason) = self.info.close_reason.borrow().as_ref() {
                self.fail(ReplyCode::ConnectionForced.because(reason).into());
            }
            if let Some(closing) = self.closing.get() {
                return closing;
            }
            self.info.close_requested.notified().await;
        }
    }

    fn flush_disposition(&self) {
        if let Some((channel, disposition)) = self.disposition.take() {
            self.put(channel, &Performative::Disposition(disposition));
        }
    }
}

impl OpenConnection for Peer {
    fn client(&self) -> &Client {
        &self.client
    }

    fn is_blocked(&self) -> bool {
        self.info.is_blocked.get()
    }

    fn force_close(&self, reason: ForcedClose) {
        self.fail(Exception::from(reason).into());
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if self.peer.holds_too_much() {
            self.peer.output.notify_progress();
        }
        self.peer.held_bytes.update(|total| total - self.charge.bytes());
    }
}
