//! An open connection: the state that its tasks share, its keep-alive, and the order in which it closes.
//!
//! The reader always handles everything that the client has sent before it notices the end of the socket. A client
//! may therefore publish, send DISCONNECT and close without reading.

use std::cell::{Cell, OnceCell, RefCell};
use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_gateway::limits::{CLOSE_TIMEOUT, DRAIN_TIMEOUT};
use broker_gateway::{ByteStream, ForcedClose, Gateway, Input, OpenConnection, Output};
use broker_messaging::auth::Client;
use broker_messaging::stats::ConnectionInfo;
use broker_metrics::CloseReason;
use broker_mqtt_sessions::{Mqtt, Session, SessionError, SessionKey};
use futures_util::future::{Either, select};
use reactor::{Instant, Priority, Shutdown, Task};
use tracing::{debug, info};
use wire_mqtt::{Encoder, Failure, ReasonCode};

use crate::access::Access;
use crate::delivery::{self, RetainedRequests};
use crate::limits::{TAKEOVER_POLL_INTERVAL, TAKEOVER_READ_TIMEOUT, UNSENT_BYTES_MAX};
use crate::reader::Reader;

/// The connection parameters that were negotiated in the handshake.
pub(crate) struct Terms {
    pub(crate) key: Arc<SessionKey>,
    pub(crate) encoder: Encoder,
    pub(crate) keep_alive_s: u16,
    /// Whether CONNECT had a Session Expiry Interval above 0.
    pub(crate) is_persistent: bool,
    /// See [`wire_mqtt::Connect::is_bridge`].
    pub(crate) is_bridge: bool,
}

/// The reason why a connection ends.
pub(crate) enum Ending {
    /// The client has sent DISCONNECT.
    Requested { is_normal: bool, session_expiry_s: Option<u32> },
    /// The broker closes the connection.
    Failed(Failure),
    /// The socket is closed.
    Lost,
}

impl From<Failure> for Ending {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// An authenticated connection with its session.
pub(crate) struct MqttConnection {
    pub(crate) mqtt: Rc<Mqtt>,
    pub(crate) session: Session,
    pub(crate) access: Access,
    pub(crate) terms: Terms,
    pub(crate) info: Rc<ConnectionInfo>,
    pub(crate) output: Rc<Output>,
    pub(crate) retained_requests: RetainedRequests,
    /// The number of PUBLISH packets that the session has accepted and not yet acknowledged.
    pub(crate) unacknowledged: Cell<u32>,
    /// The time at which the reader last started to wait for input.
    pub(crate) heard_at: Cell<Instant>,
    /// Whether the reader is handling packets instead of waiting for input.
    pub(crate) is_reader_busy: Cell<bool>,
    /// While a PUBLISH packet is only partly in the output, this holds the packets that must follow it.
    pub(crate) deferred: RefCell<Option<Vec<u8>>>,
    stream: ByteStream,
    forced_close: OnceCell<Failure>,
}

impl MqttConnection {
    pub(crate) fn new(
        mqtt: &Rc<Mqtt>,
        stream: ByteStream,
        session: Session,
        access: Access,
        terms: Terms,
        info: ConnectionInfo,
    ) -> Rc<Self> {
        let info = Rc::new(info);
        Rc::new(Self {
            mqtt: Rc::clone(mqtt),
            output: Output::new(Rc::clone(&mqtt.messaging), Rc::clone(&access.client), Rc::clone(&info)),
            session,
            access,
            terms,
            info,
            retained_requests: RetainedRequests::default(),
            unacknowledged: Cell::new(0),
            heard_at: Cell::new(reactor::now()),
            is_reader_busy: Cell::new(true),
            deferred: RefCell::default(),
            stream,
            forced_close: OnceCell::new(),
        })
    }

    /// Serves the connection until it is closed.
    pub(crate) async fn serve(self: &Rc<Self>, gateway: &Gateway, input: &mut Input) {
        let (id, stats) = (self.info.peer.connection, &gateway.messaging.stats);
        let _open = self.mqtt.counters.connections.enter();
        stats.add_connection(Rc::clone(&self.info));
        gateway.register(id, Rc::<Self>::downgrade(self));
        // The gateway checks only registered connections, so it misses access that was revoked during the handshake.
        if let Err(exception) = self.client().check_still_allowed(&gateway.messaging) {
            self.force_close(ForcedClose::AccessRevoked(exception));
        }
        let deliveries = reactor::spawn(Priority::Latency, "mqtt-delivery", delivery::run(Rc::clone(self)));
        let writer = reactor::spawn(Priority::Latency, "mqtt-writer", Rc::clone(self).write());
        let ending =
            select(pin!(Reader::new(self).run(input)), pin!(self.interrupted())).await.factor_first().0;
        Box::pin(self.close(&ending, deliveries, writer)).await;
        gateway.unregister(id);
        stats.remove_connection(id);
        if matches!(ending, Ending::Failed(_)) {
            let _ = Box::pin(reactor::timeout(CLOSE_TIMEOUT, input.discard_rest())).await;
        }
    }

    /// Closes the connection from a task other than the reader. Only the first reason counts.
    pub(crate) fn fail(&self, failure: Failure) {
        if self.forced_close.set(failure).is_ok() {
            self.info.close_requested.notify_all();
        }
    }

    /// Writes a packet other than PUBLISH.
    pub(crate) fn respond(&self, encode: impl FnOnce(&mut Vec<u8>)) {
        match self.deferred.borrow_mut().as_mut() {
            Some(deferred) => encode(deferred),
            None => self.output.put_response(encode),
        }
    }

    /// Returns whether the delivery task may write another session event. This is always true after a socket error: the
    /// output then discards packets, and events must keep draining so that the reader can handle its remaining input.
    pub(crate) fn may_deliver(&self) -> bool {
        (self.output.unsent_bytes() < UNSENT_BYTES_MAX && !self.output.is_throttled())
            || self.output.is_sealed()
    }

    /// Returns whether the client must read responses before it may send more requests.
    pub(crate) fn is_congested(&self) -> bool {
        let deferred_bytes = self.deferred.borrow().as_ref().map_or(0, Vec::len);
        (self.output.has_too_many_responses() || deferred_bytes > UNSENT_BYTES_MAX)
            && !self.output.is_sealed()
    }

    /// Logs a PUBLISH or SUBSCRIBE that has failed without closing the connection.
    pub(crate) fn log_rejection(&self, failure: &Failure) {
        if self.mqtt.messaging.context.shard.log_limiter.allows() {
            let (user, client_id) = (self.info.user.as_str(), self.terms.key.client_id.as_str());
            info!(user, client_id, error = failure.to_string(), "rejected MQTT request");
        }
    }

    async fn write(self: Rc<Self>) {
        if let Err(error) = self.output.write_to(&self.stream).await {
            debug!(peer = %self.info.peer.address(), %error, "failed to send MQTT packets");
            self.shut_down_socket();
        }
    }

    /// Waits for a reason to close the connection that does not come from the reader.
    async fn interrupted(&self) -> Ending {
        let forced = pin!(async {
            loop {
                if let Some(reason) = self.info.close_reason.borrow().as_ref() {
                    return ReasonCode::AdministrativeAction.because(reason);
                }
                if let Some(failure) = self.forced_close.get() {
                    return failure.clone();
                }
                if let Some(error) = self.session.close_reason() {
                    return session_failure(error);
                }
                select(self.info.close_requested.notified(), pin!(self.session.closed())).await;
            }
        });
        match select(forced, select(pin!(self.keep_alive_expired()), pin!(self.taken_over()))).await {
            Either::Left((failure, _)) => failure.into(),
            Either::Right((either, _)) => either.factor_first().0.into(),
        }
    }

    /// Waits until another connection requests this session, and then until the reader is idle, for at most
    /// [`TAKEOVER_READ_TIMEOUT`]. A client that reconnects quickly may have left PUBLISH packets and its DISCONNECT
    /// unread in this socket.
    async fn taken_over(&self) -> Failure {
        self.session.superseded().await;
        let (started, mut quiet_polls) = (reactor::now(), 0);
        // Require two idle polls: after the shard stalls, the timer can fire before a completed receive is handled.
        while quiet_polls < 2 && started.elapsed() < TAKEOVER_READ_TIMEOUT {
            let heard_at = self.heard_at.get();
            reactor::sleep(TAKEOVER_POLL_INTERVAL).await;
            let is_quiet = !self.is_reader_busy.get() && self.heard_at.get() == heard_at;
            quiet_polls = if is_quiet { quiet_polls + 1 } else { 0 };
        }
        session_failure(SessionError::TakenOver)
    }

    /// Waits until the client has been silent for one and a half Keep Alive intervals (section 3.1.2.10).
    async fn keep_alive_expired(&self) -> Failure {
        let seconds = self.terms.keep_alive_s;
        if seconds == 0 {
            return pending().await;
        }
        let timeout = Duration::from_secs(seconds.into()) * 3 / 2;
        while self.heard_at.get().elapsed() < timeout {
            let sent_bytes = self.info.bytes.1.get();
            reactor::sleep_until(self.heard_at.get() + timeout).await;
            // A busy reader does not read the socket, so the client's packets may be waiting there. Restart the
            // keep-alive timer in that case, unless the client has stopped reading the broker's output.
            let is_reading = self.output.unsent_bytes() == 0 || self.info.bytes.1.get() > sent_bytes;
            if self.is_reader_busy.get() && (is_reading || self.output.is_sealed()) {
                self.heard_at.set(reactor::now());
            }
        }
        ReasonCode::KeepAliveTimeout.because(format!("the client missed its keep-alive of {seconds} s"))
    }

    /// Detaches the session and sends the last packets.
    async fn close(&self, ending: &Ending, deliveries: Task<()>, mut writer: Task<()>) {
        self.retained_requests.cancel();
        if let Ending::Failed(failure) = ending {
            self.report_failure(failure);
            // Wait for the pending PUBACK and PUBREC packets, or the client would resend those messages.
            let is_drained = || self.unacknowledged.get() == 0 || self.session.close_reason().is_some();
            if failure.code != ReasonCode::SessionTakenOver {
                let _ = reactor::timeout(DRAIN_TIMEOUT, self.output.wait_until(is_drained)).await;
            }
            self.respond(|out| self.terms.encoder.disconnect(out, failure));
        }
        deliveries.cancel();
        let (is_normal, session_expiry_s) = match *ending {
            Ending::Requested { is_normal, session_expiry_s } => (is_normal, session_expiry_s),
            Ending::Failed(_) | Ending::Lost => (false, None),
        };
        self.session.disconnect(!is_normal, session_expiry_s);
        self.output.close();
        if reactor::timeout(CLOSE_TIMEOUT, &mut writer).await.is_ok() {
            self.stream.finish_sending().await;
        } else {
            self.shut_down_socket();
            writer.await;
        }
    }

    fn report_failure(&self, failure: &Failure) {
        let shard = &self.mqtt.messaging.context.shard;
        match failure.code {
            ReasonCode::KeepAliveTimeout => shard.metrics.record_close(CloseReason::Idle),
            code if code.is_violation() => shard.metrics.record_close(CloseReason::Malformed),
            _ => {}
        }
        if shard.log_limiter.allows() {
            let (peer, client_id) = (self.info.peer.address(), self.terms.key.client_id.as_str());
            info!(%peer, client_id, error = failure.to_string(), "closing MQTT connection");
        }
    }

    fn shut_down_socket(&self) {
        let _ = self.stream.connection().stream.socket().shutdown(Shutdown::Both);
    }
}

impl OpenConnection for MqttConnection {
    fn client(&self) -> &Client {
        &self.access.client
    }

    fn force_close(&self, reason: ForcedClose) {
        self.fail(match reason {
            ForcedClose::Shutdown => ReasonCode::ServerShuttingDown.because("the node is shutting down"),
            ForcedClose::Isolated => {
                ReasonCode::ServerBusy.because("the node has lost contact with the cluster")
            }
            ForcedClose::AccessRevoked(exception) => ReasonCode::NotAuthorized.because(exception.reason),
        });
    }
}

/// Returns the failure with which a connection reports the loss of its session.
pub(crate) fn session_failure(error: SessionError) -> Failure {
    let code = match error {
        SessionError::TakenOver => ReasonCode::SessionTakenOver,
        SessionError::Deleted => ReasonCode::AdministrativeAction,
        SessionError::QuotaExceeded => ReasonCode::QuotaExceeded,
        SessionError::OwnedByOtherUser => ReasonCode::NotAuthorized,
        SessionError::Unavailable => ReasonCode::ServerBusy,
    };
    code.because(error.to_string())
}
