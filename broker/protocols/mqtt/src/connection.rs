//! The state that the tasks of an open connection share.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use broker_gateway::{ByteStream, ForcedClose, OpenConnection, Output};
use broker_messaging::auth::Client;
use broker_messaging::stats::ConnectionInfo;
use broker_mqtt_sessions::{Mqtt, Session, SessionError, SessionKey, TrafficCounters};
use reactor::Instant;
use tracing::info;
use wire_mqtt::{Encoder, Failure, ReasonCode};

use crate::access::Access;
use crate::background::Background;
use crate::limits::UNSENT_BYTES_MAX;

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
    pub(crate) background: Background,
    /// The counters of the virtual host.
    pub(crate) traffic: Rc<TrafficCounters>,
    /// The number of PUBLISH packets that the session has accepted and not yet acknowledged.
    pub(crate) unacknowledged: Cell<u32>,
    /// The time at which the reader last started to wait for input.
    pub(crate) heard_at: Cell<Instant>,
    /// Whether the reader is handling packets instead of waiting for input.
    pub(crate) is_reader_busy: Cell<bool>,
    /// While a PUBLISH packet is only partly in the output, this holds the packets that must follow it.
    pub(crate) deferred: RefCell<Option<Vec<u8>>>,
    pub(crate) stream: ByteStream,
    /// The first reason that was passed to [`Self::fail`].
    pub(crate) forced_close: OnceCell<Failure>,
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
            traffic: mqtt.traffic.of(&info.vhost),
            info,
            background: Background::default(),
            unacknowledged: Cell::new(0),
            heard_at: Cell::new(reactor::now()),
            is_reader_busy: Cell::new(true),
            deferred: RefCell::default(),
            stream,
            forced_close: OnceCell::new(),
        })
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

    /// Counts a PUBLISH or SUBSCRIBE for which the client lacks permission, and returns its error.
    pub(crate) fn deny(&self, verb: &str, topic: &str) -> Failure {
        self.mqtt.counters.denied.add(1);
        ReasonCode::NotAuthorized.because(format!("the user may not {verb} to '{topic:.100}'"))
    }

    /// Logs a PUBLISH or SUBSCRIBE that has failed without closing the connection.
    pub(crate) fn log_rejection(&self, failure: &Failure) {
        if self.mqtt.messaging.context.shard.log_limiter.allows() {
            let (user, client_id) = (self.info.user.as_str(), self.terms.key.client_id.as_str());
            info!(user, client_id, error = failure.to_string(), "rejected MQTT request");
        }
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
            ForcedClose::TokenExpired => {
                ReasonCode::MaximumConnectTime.because("the login has expired; reconnect with a valid token")
            }
        });
    }
}

/// Returns the failure with which a connection reports the loss of its session.
pub(crate) fn session_failure(error: SessionError) -> Failure {
    let code = match error {
        SessionError::TakenOver => ReasonCode::SessionTakenOver,
        SessionError::Deleted => ReasonCode::AdministrativeAction,
        SessionError::QuotaExceeded => ReasonCode::QuotaExceeded,
        SessionError::Unavailable => ReasonCode::ServerBusy,
    };
    code.because(error.to_string())
}
