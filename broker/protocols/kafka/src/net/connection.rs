//! Serves one client connection: reads requests ahead and sends responses in request order.
//!
//! Two tasks share a bounded queue. The reader takes a frame, runs the part of the handler that determines
//! ordering (for produce, validation and staging), and queues the rest. The writer awaits the head of the
//! queue and sends the response.
//!
//! Only produce requests are pipelined, and only behind other produce requests. Any other request is read and
//! run after all earlier ones have completed, and nothing is read behind it. A pipelining client therefore
//! observes the same results as with a broker that serves one request at a time, and a waiting connection
//! holds only one request.
//!
//! When a client closes its sending side, its outstanding requests complete without long polling, because it
//! may still be reading. If the client is gone, the first response breaks the connection and both tasks exit.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_controller::cluster;
use broker_features::queue::sessions;
use broker_metrics::CloseReason;
use broker_security::transport::Transport;
use broker_server::append::Backlog;
use broker_server::auth::SaslSession;
use broker_server::net::connection::Connection;
use broker_server::net::frame_reader::{FrameError, FrameHead, FrameReader};
use broker_server::net::outgoing::OutgoingFrame;
use broker_server::net::protocol::Protocol;
use broker_server::net::{handshake, revocation};
use broker_server::peer::{ClientLiveness, Login};
use futures_util::future::{Either, select};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::CpuMeter;
use reactor::sync::Notify;
use reactor::{Instant, Priority, SchedulingGroup, YieldBudget};
use storage::Weight;
use tracing::{debug, info};

use crate::handlers::{self, Context, KafkaProtocol, Peer, PendingResponse, RequestError, StartedRequest};
use crate::limits;
use crate::net::authentication;
use crate::net::framing::{self, FrameApi};
use crate::net::wrong_protocol::WrongProtocol;

/// The state that the reader and writer tasks of a connection share.
struct ResponseQueue {
    pending: RefCell<VecDeque<PendingResponse>>,
    /// The number of non-produce requests whose responses have not been sent.
    serial_count: Cell<usize>,
    /// The number of produce requests whose responses have not been built.
    produce_count: Cell<usize>,
    changed: Notify,
    /// Whether at least one frame has been read.
    has_read_frame: Cell<bool>,
    /// Whether the reader has exited. The writer then sends the queued responses and exits too.
    reader_done: Cell<bool>,
    /// Whether the writer has exited, so that no more responses can be sent.
    writer_done: Cell<bool>,
    /// The scheduling group of the most recent request.
    scheduling_group: Cell<SchedulingGroup>,
    /// The CPU meter of the most recent request, if `request_percentage` applies to it.
    cpu_meter: RefCell<Option<CpuMeter>>,
    /// The time until which the connection is muted by a quota (KIP-219). No request is read or started
    /// before then.
    muted_until: Cell<Option<Instant>>,
    /// When the connection's slow produce requests were last parked.
    parked_at: Cell<Instant>,
}

impl Protocol for KafkaProtocol {
    type FrameKind = FrameApi;

    fn frame_head(
        buffered: &[u8],
        frame_bytes_max: usize,
    ) -> Result<Option<FrameHead<FrameApi>>, FrameError> {
        framing::frame_head(buffered, frame_bytes_max)
    }

    async fn serve(self: &Rc<Self>, connection: &Connection) {
        let queue = Rc::new(ResponseQueue::new());
        let writer = reactor::spawn(
            Priority::Latency,
            "connection-writer",
            write_responses(self.clone(), connection.clone(), queue.clone()),
        )
        .for_connection();
        read_requests(ReaderTask { protocol: self, connection, queue: &queue }).await;
        if !is_injected(InjectedBug::WaitsAfterDisconnect) {
            connection.peer().liveness.mark_closed();
        }
        queue.reader_done.set(true);
        queue.changed.notify_all();
        writer.await;
        self.fetch_sessions.borrow_mut().remove_for_connection(connection.peer().connection);
        sessions::end_for_connection(&self.features, connection.peer().connection).await;
    }
}

/// The references that the reader task works with.
#[derive(Clone, Copy)]
struct ReaderTask<'a> {
    protocol: &'a Rc<KafkaProtocol>,
    connection: &'a Connection,
    queue: &'a ResponseQueue,
}

async fn read_requests(task: ReaderTask<'_>) {
    let (queue, Connection { context, stream, activity, .. }) = (task.queue, task.connection);
    let peer = activity.peer();
    let mut reader = FrameReader::new(task.connection);
    // One receive can deliver many small requests that never block, so yield periodically.
    let mut yield_budget = YieldBudget::every(limits::FRAMES_PER_YIELD);
    let mut auth = match task.initial_auth(&mut reader).await {
        Ok(auth) => auth,
        Err(error) => return task.handle_read_error(&error).await,
    };
    let mut reads_ahead = false;
    loop {
        yield_budget.step().await;
        let head = match task.next_head(&mut reader, reads_ahead).await {
            Ok(head) => head,
            Err(error) => return task.handle_read_error(&error).await,
        };
        // From here on, the frame waits for earlier requests or for memory, not for the client.
        activity.frame_blocked();
        if !queue.may_read_next(head.kind.is_pipelined()) {
            queue.wait_until_may_read(stream, &peer.liveness, head.kind).await;
        }
        // The previous response may have muted the connection. Wait now, while the frame holds no memory.
        queue.wait_unmuted_or_hangup(context, stream, &peer.liveness).await;
        if queue.writer_done.get() {
            return;
        }
        if auth.is_some() && head.kind.is_sasl_handshake() {
            match Box::pin(task.authenticate(auth, &mut reader)).await {
                Ok(renewed) => auth = Some(renewed),
                Err(error) => return report_frame_error(context, peer, &error),
            }
            continue;
        }
        if auth.is_some_and(|auth| auth.is_expired()) {
            return handshake::report_rejection(
                context,
                peer,
                CloseReason::Expired,
                "session expired without re-authentication",
            );
        }
        let frame = match reader.read_frame(&head, activity).await {
            Ok(frame) => frame,
            Err(error) => return report_frame_error(context, peer, &error),
        };
        peer.served_until.set(auth.and_then(|auth| auth.serves_until()));
        if peer.is_session_expired() {
            return handshake::report_rejection(
                context,
                peer,
                CloseReason::Expired,
                "session expired while the request was being received",
            );
        }
        queue.has_read_frame.set(true);
        if task.connection.is_stopping() {
            return;
        }
        activity.frame_read(head.kind.is_api_versions());
        task.connection.count_received(frame.bytes.len() + 4);
        context.shard.metrics.produce_pipelined.add(queue.produce_count.get() as u64);
        let is_heavy_produce = head.kind.is_pipelined() && frame.permit.weight == Weight::Heavy;
        reads_ahead = is_heavy_produce && limits::READ_AHEAD_FRAME_BYTES.contains(&head.len);
        match handlers::start_request(context, task.protocol, peer.clone(), frame.bytes, frame.permit).await {
            Ok(StartedRequest { reply, throttle }) => {
                queue.mute(task.connection, throttle);
                queue.scheduling_group.set(reactor::scheduling_group());
                queue.cpu_meter.replace(CpuMeter::current());
                match reply {
                    Some(reply) => queue.push(reply),
                    None => activity.request_completed(),
                }
            }
            Err(error) => {
                report_request_error(context, peer.address(), &error);
                return;
            }
        }
    }
}

impl<'a> ReaderTask<'a> {
    /// Reads the head of the next request. With `reads_ahead`, the requests that have already arrived are received
    /// together, so that they share wake-ups and commits.
    async fn next_head(
        self,
        reader: &mut FrameReader<KafkaProtocol>,
        reads_ahead: bool,
    ) -> Result<FrameHead<FrameApi>, FrameError> {
        let (queue, Connection { context, stream, activity, .. }) = (self.queue, self.connection);
        queue.wait_unmuted_or_hangup(context, stream, &activity.peer().liveness).await;
        if reads_ahead {
            reader.read_ahead(|| activity.frame_started()).await?;
        }
        reader.read_head(|| activity.frame_started()).await
    }

    /// Authenticates a new connection. Returns `None` if the listener does not use SASL.
    async fn initial_auth(
        self,
        reader: &mut FrameReader<KafkaProtocol>,
    ) -> Result<Option<SaslSession<'a>>, FrameError> {
        let (context, peer) = (&self.connection.context, self.connection.peer());
        if context.security_for(peer).mechanisms.is_empty() {
            if let Err(reason) = revocation::admit(context, peer, Login::External) {
                // Other nodes may share the listener and the principal. The caller recognizes them by this error.
                Box::pin(reader.read_head(|| ())).await?;
                handshake::report_rejection(context, peer, CloseReason::Authentication, reason);
                return Err(FrameError::Closed);
            }
            self.connection.mark_authenticated();
            return Ok(None);
        }
        Box::pin(self.authenticate(None, reader)).await.map(Some)
    }

    async fn authenticate(
        self,
        previous: Option<SaslSession<'a>>,
        reader: &mut FrameReader<KafkaProtocol>,
    ) -> Result<SaslSession<'a>, FrameError> {
        let Self { protocol, connection, queue } = self;
        let activity = &connection.activity;
        if previous.is_some() {
            // Shutdown does not wait for a re-authentication that starts now.
            if connection.is_stopping() {
                return Err(FrameError::Closed);
            }
            activity.reauth_started();
        }
        let send_response = async |response| {
            queue.has_read_frame.set(true);
            activity.frame_read(false);
            queue.push(PendingResponse::Ready(Box::new(response)));
            queue.wait_until(|| queue.may_read_next(false)).await;
        };
        let auth =
            Box::pin(authentication::authenticate(protocol, connection, previous, reader, send_response));
        let authenticated = activity.unless_closed(auth).await.unwrap_or(Err(FrameError::Closed))?;
        connection.mark_authenticated();
        Ok(authenticated)
    }

    /// Handles a read error. If the first frame is invalid, the peer may be speaking another protocol.
    async fn handle_read_error(self, error: &FrameError) {
        let (Connection { context, stream, .. }, peer) = (self.connection, self.connection.peer());
        let (&FrameError::Length(length), false) = (error, self.queue.has_read_frame.get()) else {
            return report_frame_error(context, peer, error);
        };
        let listener = peer.session.borrow().listener;
        if length != cluster::MAGIC || !context.config.accepts_peers_on(listener) {
            report_frame_error(context, peer, error);
            Box::pin(WrongProtocol::detect(length).send_hint(stream)).await;
        } else if let Some((replica_manager, transport)) =
            context.replica_manager.as_ref().zip(stream.detach().ok())
        {
            // The peer is another node. It waits for a response before it sends more.
            replica_manager.cluster().admit_peer(transport, listener, true);
        }
    }
}

fn report_frame_error(context: &Context, peer: &Peer, error: &FrameError) {
    match error {
        FrameError::Closed => {}
        FrameError::Io(error) => debug!(peer = %peer.address(), %error, "connection failed"),
        FrameError::Length(length) => {
            context.shard.metrics.record_close(CloseReason::Malformed);
            if context.shard.log_limiter.allows() {
                let protocol = WrongProtocol::detect(*length);
                info!(peer = %peer.address(), length, %protocol, "closed connection: invalid frame length");
            }
        }
    }
}

fn report_request_error(context: &Context, peer: SocketAddr, error: &RequestError) {
    match error {
        RequestError::Disconnected => return,
        RequestError::Isolated | RequestError::CoordinatorMoved => {}
        RequestError::Backlog => context.shard.metrics.record_close(CloseReason::Backlog),
        RequestError::SessionExpired => context.shard.metrics.record_close(CloseReason::Expired),
        _ => context.shard.metrics.record_close(CloseReason::Malformed),
    }
    if context.shard.log_limiter.allows() {
        info!(%peer, %error, "closed connection: request rejected");
    }
}

async fn write_responses(protocol: Rc<KafkaProtocol>, connection: Connection, queue: Rc<ResponseQueue>) {
    let Connection { context, activity, .. } = &connection;
    let (peer, presence) = (activity.peer().address(), &activity.peer().liveness);
    let brokers = protocol.brokers(activity.peer().session.borrow().listener);
    let mut responses: Vec<OutgoingFrame> = Vec::new();
    let mut open = true;
    while open {
        queue.wait_until(|| !queue.is_empty() || queue.reader_done.get()).await;
        let Some(mut next) = queue.pop() else { break };
        reactor::set_scheduling_group(queue.scheduling_group.get());
        CpuMeter::set_current(queue.cpu_meter.borrow().clone());
        let (is_serial, mut bytes) = (next.is_serial(), 0);
        loop {
            let is_produce = !next.is_serial();
            if !is_produce {
                queue.wait_unmuted(context, presence).await;
            }
            let result = match queue.wait_for_replicas(context, &mut next).await {
                Ok(()) => next.finish(context, brokers).await,
                Err(error) => Err(error),
            };
            drop(next); // Release its memory charge, which can be large.
            while is_produce && let Some(until) = context.connections.hold_for_batches(activity.peer()) {
                // Boxed to keep the future of every connection small.
                Box::pin(reactor::sleep_until(until)).await;
            }
            match result {
                Ok(None) => {}
                Ok(Some(response)) => {
                    bytes += response.bytes();
                    queue.mute(&connection, response.throttle);
                    responses.push(response.frame);
                }
                Err(error) => {
                    report_request_error(context, peer, &error);
                    open = false;
                }
            }
            queue.produce_count.set(queue.produce_count.get() - usize::from(is_produce));
            queue.changed.notify_all();
            activity.request_completed();
            // Batch the following responses into the same send if they are ready.
            match queue.pop_ready() {
                Some(ready) if open && bytes < limits::SEND_BATCH_BYTES => next = ready,
                Some(later) => break queue.push_front(later),
                None => break,
            }
        }
        let sent = connection.send(&mut responses, || queue.release_memory()).await;
        if is_serial {
            queue.serial_count.set(queue.serial_count.get() - 1);
            queue.changed.notify_all();
        }
        if let Err(error) = sent {
            debug!(%peer, %error, "failed to send response");
            open = false;
        }
    }
    queue.close();
    connection.close(open).await;
}

impl ResponseQueue {
    fn new() -> ResponseQueue {
        ResponseQueue {
            pending: RefCell::new(VecDeque::new()),
            serial_count: Cell::new(0),
            produce_count: Cell::new(0),
            changed: Notify::new(),
            has_read_frame: Cell::new(false),
            reader_done: Cell::new(false),
            writer_done: Cell::new(false),
            scheduling_group: Cell::new(reactor::scheduling_group()),
            cpu_meter: RefCell::new(None),
            muted_until: Cell::new(None),
            parked_at: Cell::new(Instant::from_ns(0)),
        }
    }

    /// Returns whether the next request may be read. A pipelined request needs a free queue slot and only
    /// produce requests ahead of it. Any other request needs an empty pipeline, or it would hold the memory
    /// of its class while appends wait for the disk.
    fn may_read_next(&self, is_pipelined: bool) -> bool {
        self.serial_count.get() == 0
            && if is_pipelined { self.has_capacity() } else { self.produce_count.get() == 0 }
    }

    /// Waits until the next request may be read.
    ///
    /// The socket is not read in the meantime, so it is polled for a hangup instead. If the client is gone
    /// but its FIN is stuck behind unread data, only a send can detect that. A long poll therefore completes
    /// early once other requests have been queued behind it for [`limits::PIPELINED_WAIT_MAX`].
    async fn wait_until_may_read(&self, stream: &Transport, presence: &ClientLiveness, api: FrameApi) {
        let mut ready = pin!(self.wait_until(|| self.may_read_next(api.is_pipelined())));
        if !api.may_be_outdated()
            && reactor::timeout(limits::HANGUP_CHECK_DELAY, ready.as_mut()).await.is_ok()
        {
            return;
        }
        let mut hangup = pin!(stream.socket().peer_closed());
        let first = select(ready.as_mut(), hangup.as_mut());
        match reactor::timeout(limits::PIPELINED_WAIT_MAX, first).await {
            Ok(Either::Left(_)) => return,
            Ok(Either::Right(_)) => presence.mark_closed(),
            Err(_elapsed) => {
                presence.expedite();
                match select(ready.as_mut(), hangup).await {
                    Either::Left(_) => return presence.clear_expedite(),
                    Either::Right(_) => presence.mark_closed(),
                }
            }
        }
        ready.await;
    }

    async fn wait_until(&self, condition: impl Fn() -> bool) {
        while !condition() && !self.writer_done.get() {
            self.changed.notified().await;
        }
    }

    /// Mutes the connection for `throttle`, unless it is already muted for longer.
    fn mute(&self, connection: &Connection, throttle: Duration) {
        if throttle > Duration::ZERO {
            connection.context.connections.count_throttle(connection.peer().connection, throttle);
            let until = reactor::now() + throttle;
            self.muted_until.set(Some(self.muted_until.get().map_or(until, |known| known.max(until))));
        }
    }

    /// Waits until the connection is unmuted. The socket is polled for a hangup in the meantime, so that a
    /// disconnected or evicted client holds no resources. Requests that it already sent are then served
    /// immediately and charged to its quota.
    async fn wait_unmuted_or_hangup(&self, context: &Context, stream: &Transport, presence: &ClientLiveness) {
        if self.muted_until.get().is_none() {
            return;
        }
        let unmuted = pin!(self.wait_unmuted(context, presence));
        if let Either::Right(_) = select(unmuted, pin!(stream.socket().peer_closed())).await {
            presence.mark_closed();
        }
    }

    /// Waits until the connection is unmuted or the client has disconnected.
    async fn wait_unmuted(&self, context: &Context, presence: &ClientLiveness) {
        while let Some(until) = self.muted_until.get() {
            let remaining = until.since(reactor::now());
            if remaining.is_zero() || presence.is_closed() {
                self.muted_until.set(None);
            } else if self.writer_done.get() || context.stopping.has_begun() {
                return;
            } else {
                reactor::sleep(remaining.min(limits::THROTTLE_CHECK_INTERVAL)).await;
            }
        }
    }

    fn has_capacity(&self) -> bool {
        self.pending.borrow().len() < limits::CONNECTION_REQUESTS_MAX
    }

    fn is_empty(&self) -> bool {
        self.pending.borrow().is_empty()
    }

    fn push(&self, reply: PendingResponse) {
        let count = if reply.is_serial() { &self.serial_count } else { &self.produce_count };
        count.set(count.get() + 1);
        let mut pending = self.pending.borrow_mut();
        if pending.capacity() == 0 {
            // Most clients have only one request in flight.
            pending.reserve_exact(1);
        }
        pending.push_back(reply);
        drop(pending);
        self.changed.notify_all();
    }

    fn pop(&self) -> Option<PendingResponse> {
        self.pending.borrow_mut().pop_front()
    }

    /// Releases the contended memory of queued requests, because the client is not reading. Returns the bytes
    /// that they still hold without a charge.
    fn release_memory(&self) -> usize {
        self.pending.borrow_mut().iter_mut().map(PendingResponse::release_memory).sum()
    }

    /// In a cluster, waits until the produce request `head` can complete. While it is slow, it and the
    /// produce requests behind it are parked.
    async fn wait_for_replicas(
        &self,
        context: &Context,
        head: &mut PendingResponse,
    ) -> Result<(), RequestError> {
        let (PendingResponse::Produce(head), Some(_)) = (head, &context.replica_manager) else {
            return Ok(());
        };
        let head = &mut head.batches;
        loop {
            let park_at = self.parked_at.get().max(head.arrived()) + limits::PRODUCE_PARK_DELAY;
            if let Either::Left(_) = select(pin!(head.wait()), pin!(reactor::sleep_until(park_at))).await {
                return Ok(());
            }
            self.parked_at.set(reactor::now());
            head.park(context).map_err(|Backlog| RequestError::Backlog)?;
            for reply in self.pending.borrow_mut().iter_mut() {
                if let PendingResponse::Produce(queued) = reply {
                    queued.batches.park(context).map_err(|Backlog| RequestError::Backlog)?;
                }
            }
        }
    }

    /// Pops the head of the queue if it can complete without waiting.
    fn pop_ready(&self) -> Option<PendingResponse> {
        if !self.pending.borrow_mut().front_mut().is_some_and(PendingResponse::is_ready) {
            return None;
        }
        self.pop()
    }

    fn push_front(&self, reply: PendingResponse) {
        self.pending.borrow_mut().push_front(reply);
    }

    /// Marks the writer as done and drops all queued requests.
    fn close(&self) {
        self.writer_done.set(true);
        self.pending.borrow_mut().clear();
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_produce_requests_are_pipelined_behind_produce_requests() {
        let test = || async {
            let queue = ResponseQueue::new();
            assert!(queue.may_read_next(true) && queue.may_read_next(false));
            queue.produce_count.set(1);
            assert!(queue.may_read_next(true) && !queue.may_read_next(false));
            queue.serial_count.set(1);
            assert!(!queue.may_read_next(true) && !queue.may_read_next(false));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
