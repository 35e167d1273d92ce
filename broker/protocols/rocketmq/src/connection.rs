//! Accepts connections, reads their requests, and closes them.
//!
//! A connection always ends in the same way, whether its client, a shutdown or the node's isolation ends it. It stops
//! reading, completes its pulls, waits for its other requests, sends what remains, and stores its offsets.

use std::pin::{Pin, pin};
use std::rc::Rc;

use broker_config::listener::ListenerId;
use broker_metrics::CloseReason;
use broker_server::barrier::ShutdownStep;
use broker_server::client_keys::scheduling_group_for;
use broker_server::limits::{AUTH_TIMEOUT, SHUTDOWN_POLL_INTERVAL};
use broker_server::net::connection::Connection;
use broker_server::net::frame_reader::{Frame, FrameError, FrameHead, FrameReader};
use broker_server::net::protocol::Protocol;
use broker_server::net::unread::UnreadResponses;
use broker_server::net::{handshake, listener};
use broker_server::throttle;
use broker_shard::budgets::requests::RequestClass;
use futures_util::future::{Either, select};
use reactor::{Priority, Shutdown, TcpListener, YieldBudget};
use tracing::debug;
use wire_rocketmq::Command;
use wire_rocketmq::limits::FRAME_BYTES_MAX;

use crate::auth::Credentials;
use crate::client::Client;
use crate::endpoint::Endpoint;
use crate::limits::{CLOSE_TIMEOUT, FINAL_READ_TIME, ISOLATION_TIMEOUT, SHUTDOWN_TIMEOUT, STEPS_PER_YIELD};
use crate::request::Request;
use crate::service::RocketMq;

/// The size of a frame's length, and of the word with its encoding and header length.
const WORD_BYTES: usize = 4;

/// Serves the connections of one listener.
struct Acceptor {
    shard: Rc<RocketMq>,
    endpoint: Rc<Endpoint>,
    unread: Rc<UnreadResponses>,
}

impl RocketMq {
    /// Starts the task that accepts connections on a listener. `unread` bounds the output of stalled clients.
    pub fn spawn_acceptor(
        self: &Rc<Self>,
        id: ListenerId,
        socket: Rc<TcpListener>,
        endpoint: Endpoint,
        unread: Rc<UnreadResponses>,
    ) {
        if self.listeners.borrow().is_empty() {
            reactor::spawn(Priority::Latency, "rocketmq-isolation", Rc::clone(self).close_when_isolated())
                .detach();
        }
        self.listeners.borrow_mut().push(Rc::clone(&socket));
        let endpoint = Rc::new(endpoint);
        self.redirects.add_endpoint(&endpoint);
        let acceptor = Rc::new(Acceptor { shard: Rc::clone(self), endpoint, unread });
        let accepting = listener::accept(Rc::clone(&self.context), id, socket, acceptor);
        reactor::spawn(Priority::Latency, "accept", accepting).detach();
    }

    /// Closes this shard's listeners and connections. Then waits, with a timeout, until the connections of all shards
    /// have finished their sends and stored their offsets.
    pub(crate) async fn close(&self) {
        if self.listeners.borrow().is_empty() {
            return;
        }
        for listener in self.listeners.take() {
            listener.close();
        }
        self.close_all().await;
        let closed = async {
            while !self.clients.borrow().is_empty() {
                reactor::sleep(SHUTDOWN_POLL_INTERVAL).await;
            }
        };
        self.context.shutdown_barrier.pass(ShutdownStep::CloseRocketMq, SHUTDOWN_TIMEOUT, closed).await;
    }

    /// Clients keep a name server for as long as its connection stays open, whatever errors it returns.
    async fn close_when_isolated(self: Rc<Self>) {
        let Some(replica_manager) = &self.context.replica_manager else { return };
        let becomes = async |is_isolated: bool| {
            while replica_manager.is_isolated() != is_isolated {
                replica_manager.isolation_changed().await;
            }
        };
        loop {
            becomes(true).await;
            if reactor::timeout(ISOLATION_TIMEOUT, becomes(false)).await.is_err() {
                self.is_isolated.set(true);
                self.close_all().await;
                becomes(false).await;
                self.is_isolated.set(false);
            }
        }
    }

    /// Closes the connections so that their clients are not left waiting.
    ///
    /// The Java client 4.9 waits for the timeout of a request even if its connection closes. Each response causes a
    /// further request, so the last responses are sent only together with the end of the stream.
    async fn close_all(&self) {
        if self.clients.borrow().is_empty() {
            return;
        }
        for client in self.clients.borrow().values() {
            client.output.hold();
        }
        reactor::sleep(FINAL_READ_TIME).await;
        for client in self.clients.borrow().values() {
            client.peer().liveness.mark_closed();
        }
    }

    /// Starts requests until the connection is to be closed.
    async fn read_requests(self: &Rc<Self>, client: &Rc<Client>) {
        let (context, connection) = (&self.context, &client.connection);
        let (mut reader, credentials) = (FrameReader::new(connection), Credentials::new(connection));
        let mut yield_budget = YieldBudget::every(STEPS_PER_YIELD);
        while let Some(request) = next_request(client, &mut reader, credentials.is_logged_in()).await {
            if request.command.is_response() {
                connection.activity.request_completed();
            } else if let Err(failure) = credentials.verify(connection, &request.command).await {
                let responder = request.responder();
                drop(request);
                reactor::sleep(context.security_for(client.peer()).failure_delay).await;
                responder.send(Err(failure));
            } else {
                let session = client.session();
                throttle::update_cpu_meter(context, &client.caller(&session));
                client.reliance.on_request(request.command.code, reactor::now());
                let pause = self.dispatch(request).await;
                let pause = pause.max(throttle::charge_cpu_time(context, &client.caller(&session)).await);
                if !pause.is_zero() {
                    context.connections.count_throttle(client.peer().connection, pause);
                    let hangup = connection.stream.socket().peer_closed();
                    unless_closing(client, pin!(reactor::timeout(pause, hangup))).await;
                }
            }
            yield_budget.step().await;
        }
    }
}

impl Protocol for Acceptor {
    type FrameKind = ();

    fn frame_head(buffered: &[u8], frame_bytes_max: usize) -> Result<Option<FrameHead<()>>, FrameError> {
        let Some((length, rest)) = buffered.split_first_chunk() else { return Ok(None) };
        let length = i32::from_be_bytes(*length);
        let valid = WORD_BYTES..=frame_bytes_max.min(FRAME_BYTES_MAX);
        let len = usize::try_from(length)
            .ok()
            .filter(|len| valid.contains(len))
            .ok_or(FrameError::Length(length))?;
        let Some(&[_encoding, high, middle, low]) = rest.first_chunk::<WORD_BYTES>() else { return Ok(None) };
        // The request code can be anywhere in a JSON header, but only a request with a body can be a send.
        let has_body = len > WORD_BYTES + u32::from_be_bytes([0, high, middle, low]) as usize;
        let class = if has_body { RequestClass::Write } else { RequestClass::Read };
        Ok(Some(FrameHead { prefix_len: WORD_BYTES as u8, len, class, may_share_buffer: false, kind: () }))
    }

    async fn serve(self: &Rc<Self>, connection: &Connection) {
        let shard = &self.shard;
        if shard.listeners.borrow().is_empty() || shard.is_isolated.get() {
            return;
        }
        let _open = shard.metrics.connections.enter();
        let connection = Connection { unread: Rc::clone(&self.unread), ..connection.clone() };
        let client = Client::new(connection, Rc::clone(&self.endpoint), Rc::clone(&shard.metrics));
        reactor::set_scheduling_group(scheduling_group_for(client.key()));
        shard.clients.borrow_mut().insert(client.id(), Rc::clone(&client));
        let writer = reactor::spawn(Priority::Latency, "connection-writer", write_frames(Rc::clone(&client)))
            .for_connection();
        shard.read_requests(&client).await;
        client.peer().liveness.mark_closed();
        client.wait_until_idle().await;
        client.output.finish();
        let is_stopping = shard.listeners.borrow().is_empty();
        Box::pin(shard.groups.disconnect(&client, is_stopping)).await;
        // After a timeout, the closing of the socket ends the writer.
        let _ = reactor::timeout(CLOSE_TIMEOUT, writer).await;
        shard.clients.borrow_mut().remove(&client.id());
    }
}

/// Returns the next frame as a request, or `None` if the connection is to be closed.
async fn next_request(
    client: &Rc<Client>,
    reader: &mut FrameReader<Acceptor>,
    is_logged_in: bool,
) -> Option<Request> {
    let (Connection { context, activity, .. }, peer) = (&client.connection, client.peer());
    let reading = pin!(async {
        client.wait_for_room().await;
        let head = reader.read_head(|| activity.frame_started()).await?;
        activity.frame_blocked();
        reader.read_frame(&head, activity).await
    });
    let reading = unless_closing(client, reading);
    let frame = if is_logged_in {
        reading.await
    } else {
        // A timeout is not reported, because the Java client probes its other name servers with silent connections.
        reactor::timeout(AUTH_TIMEOUT.checked_sub(peer.opened.elapsed())?, reading).await.ok()?
    };
    let reason = match frame? {
        Ok(Frame { bytes, permit }) => {
            client.connection.count_received(WORD_BYTES + bytes.len());
            match Command::decode(bytes) {
                Ok(command) => {
                    activity.frame_read(false);
                    client.encoding.set(command.encoding);
                    return Some(Request { client: Rc::clone(client), command, permit });
                }
                Err(error) => format!("invalid RocketMQ frame: {error}"),
            }
        }
        Err(FrameError::Length(length)) => {
            format!(
                "invalid RocketMQ frame length {length}; the client may be using TLS, gRPC or another protocol"
            )
        }
        Err(FrameError::Closed | FrameError::Io(_)) => return None,
    };
    handshake::report_rejection(context, peer, CloseReason::Malformed, &reason);
    None
}

/// Awaits `future`, unless the connection has started to close or does so first.
async fn unless_closing<T>(client: &Client, future: Pin<&mut impl Future<Output = T>>) -> Option<T> {
    let liveness = &client.peer().liveness;
    if liveness.is_closed() {
        return None;
    }
    match select(future, pin!(liveness.closed())).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}

async fn write_frames(client: Rc<Client>) {
    if let Err(error) = client.output.send_to(&client.connection).await {
        debug!(peer = %client.peer().address(), %error, "failed to send response");
        // The reader still serves the one-way requests that have arrived.
        client.output.finish();
        let _ = client.connection.stream.socket().shutdown(Shutdown::Both);
        return;
    }
    // Closing a socket with unread requests resets it, which can discard responses. Let the client close first.
    let stream = &client.connection.stream;
    stream.send_close_notify().await;
    let _ = stream.socket().shutdown(Shutdown::Write);
    stream.socket().peer_closed().await;
}
