//! Serves an open connection: reads and writes its frames, exchanges heartbeats, and closes it.
//!
//! However a connection ends, its channels first finish the frames that were already read. Then their publishes are
//! awaited, their acknowledgements are committed, their other deliveries are requeued, and the exclusive queues are
//! deleted. `connection.close-ok` is sent only after all of that.

use std::cell::Cell;
use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_gateway::{ByteStream, Gateway, await_release};
use broker_messaging::{publish, temporary};
use broker_metrics::CloseReason;
use broker_server::net::connection::Connection;
use broker_server::net::frame_reader::{FrameError, FrameReader};
use broker_server::net::protocol::Protocol;
use bytes::Bytes;
use futures_util::future::select;
use reactor::{Priority, Shutdown, TcpStream, YieldBudget};
use tracing::{debug, info};
use wire::amqp::frame::FrameKind;
use wire::amqp::method::{
    ConnectionBlocked, ConnectionCloseOk, ConnectionOpenOk, ConnectionUnblocked, ConnectionUpdateSecretOk,
    Method,
};
use wire::amqp::{DecodeError, ReplyCode};

use crate::channel::Channels;
use crate::failure::{Failure, PUBLISH, UPDATE_SECRET};
use crate::input::Frame;
use crate::limits;
use crate::session::{Ending, Session};

/// Sends `connection.open-ok` and serves the connection until it is closed. `run` holds frames that were read
/// during the handshake.
pub(crate) async fn serve<P: Protocol>(
    gateway: &Gateway,
    session: &Rc<Session>,
    connection: &Connection,
    frames: FrameReader<P>,
    run: Bytes,
) {
    // The whole connection counts as one request in progress. A consumer may be silent for any length of time, and
    // must not be closed as idle.
    connection.activity.frame_read(false);
    session.messaging.stats.add_connection(Rc::clone(&session.info));
    session.put_method(0, ConnectionOpenOk::default());
    let mut writer =
        reactor::spawn(Priority::Latency, "amqp-writer", write(Rc::clone(session), connection.clone()))
            .for_connection();
    let heartbeats = (session.info.tuning.2 > 0).then(|| {
        let exchange = exchange_heartbeats(Rc::clone(session), Rc::clone(connection.stream.socket()));
        reactor::spawn(Priority::Latency, "amqp-heartbeats", exchange)
    });
    let (channels, has_input_ended) = (Rc::new(Channels::new(session)), Cell::new(false));
    let reading = async {
        Reader { gateway, session, connection, channels: &channels, frames }.run(run).await;
        has_input_ended.set(true);
        session.end(Ending::Lost);
        session.output.notify_progress();
        pending::<()>().await;
    };
    let closing = async {
        let ending = session.ended().await;
        Box::pin(close(session, &channels, ending)).await;
        if !matches!(ending, Ending::Lost) {
            // Closing a socket with unread input resets it, and the client might then lose the last frames.
            let _ =
                reactor::timeout(limits::CLOSE_TIMEOUT, session.output.wait_until(|| has_input_ended.get()))
                    .await;
        }
    };
    select(pin!(reading), pin!(closing)).await;
    if let Some(heartbeats) = heartbeats {
        heartbeats.cancel();
    }
    session.output.close();
    if reactor::timeout(limits::CLOSE_TIMEOUT, &mut writer).await.is_err() {
        let _ = connection.stream.socket().shutdown(Shutdown::Both);
        writer.await;
    }
    connection.activity.request_completed();
    connection.close(false).await;
}

/// Releases everything that the connection holds, and writes the broker's part of the closing handshake.
async fn close(session: &Rc<Session>, channels: &Rc<Channels>, ending: &Ending) {
    let release = {
        let (session, channels) = (Rc::clone(session), Rc::clone(channels));
        let is_lost = matches!(ending, Ending::Lost);
        async move {
            let (messaging, id) = (&session.messaging, session.info.peer.connection);
            channels.close_all(is_lost).await;
            temporary::connection_closed(messaging, id).await;
            messaging.stats.remove_connection(id);
        }
    };
    // This task may outlive the socket.
    let released = reactor::spawn(Priority::Latency, "amqp-release", release);
    match ending {
        Ending::Lost => released.detach(),
        Ending::Requested => {
            released.await;
            session.put_last(ConnectionCloseOk {});
        }
        Ending::Failed(failure) => {
            let shard = &session.messaging.context.shard;
            if failure.exception.code != ReplyCode::ConnectionForced {
                shard.metrics.record_close(CloseReason::Malformed);
            }
            if shard.log_limiter.allows() {
                let (peer, error) = (session.info.peer.address(), failure.exception.to_string());
                info!(%peer, error, "closing AMQP connection");
            }
            await_release(&session.messaging, released).await;
            // The client may have closed the connection in the meantime.
            if !session.output.is_sealed() {
                session.put_last(failure.to_connection_close());
            }
        }
    }
}

/// Reads the frames of a connection.
struct Reader<'a, P> {
    gateway: &'a Gateway,
    session: &'a Rc<Session>,
    connection: &'a Connection,
    channels: &'a Rc<Channels>,
    frames: FrameReader<P>,
}

/// The reason why the reader stops.
enum Stop {
    /// The socket is closed, or the closing handshake is complete.
    Closed,
    /// The start of the next frame cannot be found.
    Unframed(DecodeError),
}

impl<P: Protocol> Reader<'_, P> {
    async fn run(mut self, mut run: Bytes) {
        let stop = loop {
            if let Err(stop) = self.handle_run(run).await {
                break stop;
            }
            match self.read_run().await {
                Ok(next) => run = next,
                Err(FrameError::Length(bytes)) => break Stop::Unframed(DecodeError::FrameSize(bytes as u64)),
                Err(FrameError::Closed | FrameError::Io(_)) => break Stop::Closed,
            }
        };
        if let Stop::Unframed(error) = stop {
            self.session.fail(Failure::malformed((0, 0), error));
            while self.connection.stream.recv(|_| {}).await.is_ok_and(|bytes| bytes > 0) {}
        }
    }

    /// Reads the next run. Its memory is charged only while it arrives: a paused connection must not hold memory
    /// that the appends which it waits for may need.
    async fn read_run(&mut self) -> Result<Bytes, FrameError> {
        let (activity, received) = (&self.connection.activity, &self.session.info.bytes.0);
        let head = self.frames.read_head(|| activity.frame_started()).await?;
        activity.frame_blocked();
        let run = self.frames.read_frame(&head, activity).await?.bytes;
        activity.frame_read(false);
        activity.request_completed();
        received.update(|total| total + run.len() as u64);
        self.connection.count_received(run.len());
        Ok(run)
    }

    async fn handle_run(&self, mut run: Bytes) -> Result<(), Stop> {
        let session = self.session;
        let (mut may_publish, mut channel) = (false, 0);
        let mut yield_budget = YieldBudget::every(limits::STEPS_PER_YIELD);
        while let Some(frame) = Frame::take(&mut run, session.frame_max()).map_err(Stop::Unframed)? {
            if frame.channel != channel {
                self.channels.detach_content(std::mem::replace(&mut channel, frame.channel));
            }
            if !may_publish && frame.method_id() == PUBLISH {
                may_publish = !publish::may_block(&session.messaging, &session.client.vhost);
                if !may_publish && let Ok(Method::BasicPublish(publish)) = frame.method() {
                    Box::pin(
                        self.wait_until_unblocked(
                            publish.exchange.as_bytes(),
                            publish.routing_key.as_bytes(),
                        ),
                    )
                    .await?;
                }
            }
            if self.is_congested() {
                session.is_reading_paused.set(true);
                session.output.wait_until(|| !self.is_congested()).await;
                session.is_reading_paused.set(false);
            }
            if session.is_ending() {
                self.handle_while_closing(&frame)?;
            } else if frame.channel == 0 && frame.method_id() == UPDATE_SECRET {
                Box::pin(self.update_secret(&frame)).await.unwrap_or_else(|failure| session.fail(failure));
            } else if let Err(failure) = self.handle(frame) {
                session.fail(failure);
            }
            yield_budget.step().await;
        }
        self.channels.detach_content(channel);
        reactor::yield_if_needed().await;
        Ok(())
    }

    fn is_congested(&self) -> bool {
        let session = self.session;
        (session.backlog_bytes.get() > limits::BACKLOG_BYTES_MAX || session.output.has_too_many_responses())
            && !session.is_ending()
    }

    fn handle(&self, frame: Frame) -> Result<(), Failure> {
        match (frame.kind, frame.channel) {
            (FrameKind::Heartbeat, _) if !frame.payload.is_empty() => {
                Err(Failure::malformed((0, 0), DecodeError::TrailingBytes))
            }
            (FrameKind::Heartbeat, 0) => Ok(()),
            (FrameKind::Method, 0) => self.handle_connection_method(&frame.method()?),
            (FrameKind::Heartbeat, _) | (_, 0) => {
                let reason = format!("type {} on channel {}", frame.kind as u8, frame.channel);
                Err(ReplyCode::UnexpectedFrame.because(reason).into())
            }
            _ => self.channels.handle(frame),
        }
    }

    fn handle_connection_method(&self, method: &Method) -> Result<(), Failure> {
        if !matches!(method, Method::ConnectionClose(_)) {
            let reason = "unexpected method in connection state running";
            return Err(Failure::new(method.id(), ReplyCode::ChannelError, reason));
        }
        self.session.end(Ending::Requested);
        Ok(())
    }

    /// Serves `connection.update-secret`. Later frames wait, so that the new token applies to them.
    async fn update_secret(&self, frame: &Frame) -> Result<(), Failure> {
        if let Method::ConnectionUpdateSecret(update) = frame.method()? {
            let refresh =
                self.gateway.refresh_token(&self.session.client, self.connection.peer(), &update.new_secret);
            refresh.await.map_err(|exception| Failure { exception, method: UPDATE_SECRET })?;
            self.session.put_method(0, ConnectionUpdateSecretOk {});
        }
        Ok(())
    }

    /// Discards all frames except for those of the closing handshake.
    fn handle_while_closing(&self, frame: &Frame) -> Result<(), Stop> {
        match (frame.kind == FrameKind::Method && frame.channel == 0).then(|| frame.method()) {
            Some(Ok(Method::ConnectionClose(_))) => self.session.put_last(ConnectionCloseOk {}),
            Some(Ok(Method::ConnectionCloseOk(_))) => {}
            _ => return Ok(()),
        }
        Err(Stop::Closed)
    }

    /// Stops reading for as long as there is no space for the next message.
    async fn wait_until_unblocked(&self, exchange: &Bytes, routing_key: &Bytes) -> Result<(), Stop> {
        let session = self.session;
        let blocked_reason = || {
            publish::blocked_reason_for(&session.messaging, &session.client.vhost, exchange, routing_key)
                .filter(|_| !session.is_ending())
        };
        let Some(reason) = blocked_reason() else { return Ok(()) };
        let notifies = session.has_capability("connection.blocked");
        if notifies {
            session.put_method(0, ConnectionBlocked { reason });
        }
        session.info.is_blocked.set(true);
        session.is_reading_paused.set(true);
        let mut hangup = pin!(self.connection.stream.socket().peer_closed());
        while blocked_reason().is_some() {
            if reactor::timeout(limits::BLOCKED_POLL_INTERVAL, hangup.as_mut()).await.is_ok() {
                return Err(Stop::Closed);
            }
        }
        session.info.is_blocked.set(false);
        session.is_reading_paused.set(false);
        if notifies && !session.is_ending() {
            session.put_method(0, ConnectionUnblocked {});
        }
        Ok(())
    }
}

async fn write(session: Rc<Session>, connection: Connection) {
    if let Err(error) = session.output.write_to(&ByteStream::plain(&connection)).await {
        debug!(peer = %connection.peer().address(), %error, "failed to send AMQP frames");
        session.end(Ending::Lost);
    }
}

/// Sends a heartbeat after half an interval without output, and ends the connection if the client is silent.
async fn exchange_heartbeats(session: Rc<Session>, socket: Rc<TcpStream>) {
    let interval = Duration::from_secs(session.info.tuning.2.into());
    let timeout = limits::MISSED_HEARTBEATS_MAX * interval;
    let (received, sent) = &session.info.bytes;
    let (mut last_received, mut last_sent, mut alive_at) = (received.get(), sent.get(), reactor::now());
    loop {
        reactor::sleep(interval / 2).await;
        if session.output.unsent_bytes() == 0 && sent.get() == last_sent {
            session.put_heartbeat();
        }
        // The heartbeat itself must not count as output in the next round.
        last_sent = sent.get() + session.output.unsent_bytes() as u64;
        if std::mem::replace(&mut last_received, received.get()) != received.get()
            || session.is_reading_paused.get()
        {
            alive_at = reactor::now();
        }
        // Only the kernel knows about the bytes of an incomplete frame.
        if alive_at.elapsed() >= timeout && socket.receive_idle_time().is_none_or(|idle| idle >= timeout) {
            let shard = &session.messaging.context.shard;
            shard.metrics.record_close(CloseReason::Idle);
            if shard.log_limiter.allows() {
                let (peer, heartbeat_s) = (session.info.peer.address(), interval.as_secs());
                info!(%peer, heartbeat_s, "closed AMQP connection: client missed its heartbeats");
            }
            let _ = socket.shutdown(Shutdown::Both);
            return session.end(Ending::Lost);
        }
    }
}
