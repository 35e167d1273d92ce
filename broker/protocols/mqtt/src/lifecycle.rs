//! Runs the tasks of an open connection, checks its keep-alive, and closes it.
//!
//! The reader always handles everything that the client has sent before it notices the end of the socket. A client
//! may therefore publish, send DISCONNECT and close without reading.

use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_gateway::limits::{CLOSE_TIMEOUT, DRAIN_TIMEOUT};
use broker_gateway::{ForcedClose, Gateway, Input, OpenConnection as _};
use broker_metrics::CloseReason;
use broker_mqtt_sessions::SessionError;
use futures_util::future::{Either, select};
use reactor::{Priority, Shutdown, Task};
use tracing::{debug, info};
use wire_mqtt::{Failure, ReasonCode};

use crate::connection::{Ending, MqttConnection, session_failure};
use crate::delivery;
use crate::limits::{TAKEOVER_POLL_INTERVAL, TAKEOVER_READ_TIMEOUT};
use crate::reader::Reader;

impl MqttConnection {
    /// Serves the connection until it is closed.
    pub(crate) async fn serve(self: &Rc<Self>, gateway: &Gateway, input: &mut Input) {
        let (id, stats) = (self.info.peer.connection, &gateway.messaging.stats);
        let _open = (self.mqtt.counters.connections.enter(), self.traffic.connections.enter());
        stats.add_connection(Rc::clone(&self.info));
        gateway.register(id, Rc::<Self>::downgrade(self));
        // The gateway checks only registered connections, so it misses access that was revoked during the handshake.
        if let Err(exception) = self.client().check_still_allowed(&gateway.messaging) {
            self.force_close(ForcedClose::AccessRevoked(exception));
        }
        let deliveries = reactor::spawn(Priority::Latency, "mqtt-delivery", delivery::run(Rc::clone(self)))
            .for_connection();
        let writer =
            reactor::spawn(Priority::Latency, "mqtt-writer", Rc::clone(self).write()).for_connection();
        let ending = {
            let mut reader = Reader::new(self);
            select(pin!(reader.run(input)), pin!(self.interrupted())).await.factor_first().0
        };
        Box::pin(self.close(&ending, deliveries, writer)).await;
        gateway.unregister(id);
        stats.remove_connection(id);
        if matches!(ending, Ending::Failed(_)) {
            let _ = Box::pin(reactor::timeout(CLOSE_TIMEOUT, input.discard_rest())).await;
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
        let mut keep_alive = pin!(self.keep_alive_expired());
        loop {
            if let Some(failure) = self.forced_failure() {
                return failure.into();
            }
            if self.session.is_superseded() {
                return self.taken_over().await.into();
            }
            let changed = select(self.info.close_requested.notified(), self.session.changed());
            if let Either::Right((failure, _)) = select(changed, &mut keep_alive).await {
                return failure.into();
            }
        }
    }

    fn forced_failure(&self) -> Option<Failure> {
        if let Some(reason) = self.info.close_reason.borrow().as_ref() {
            return Some(ReasonCode::AdministrativeAction.because(reason));
        }
        // A session is deleted with its user, which the client should learn instead.
        if self.session.close_reason() == Some(SessionError::Deleted)
            && let Err(exception) = self.client().check_still_allowed(&self.mqtt.messaging)
        {
            self.force_close(ForcedClose::AccessRevoked(exception));
        }
        self.forced_close.get().cloned().or_else(|| self.session.close_reason().map(session_failure))
    }

    /// Once another connection has requested this session, waits until the reader is idle, for at most
    /// [`TAKEOVER_READ_TIMEOUT`]. A client that reconnects quickly may have left PUBLISH packets and its DISCONNECT
    /// unread in this socket.
    async fn taken_over(&self) -> Failure {
        let (started, mut quiet_polls) = (reactor::now(), 0);
        // Require two idle polls: after the shard stalls, the timer can fire before a completed receive is handled.
        while quiet_polls < 2 && started.elapsed() < TAKEOVER_READ_TIMEOUT {
            let heard_at = self.heard_at.get();
            reactor::sleep(TAKEOVER_POLL_INTERVAL).await;
            if let Some(failure) = self.forced_failure() {
                return failure;
            }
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
        self.background.cancel();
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
            let (user, vhost) = (self.info.user.as_str(), self.info.vhost.as_str());
            info!(%peer, user, vhost, client_id, error = failure.to_string(), "closing MQTT connection");
        }
    }

    fn shut_down_socket(&self) {
        let _ = self.stream.connection().stream.socket().shutdown(Shutdown::Both);
    }
}
