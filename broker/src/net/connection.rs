//! One connection: reads frames ahead, answers in request order.
//!
//! Two tasks share a bounded queue. The reader takes a frame, runs the part of its handler that fixes order (for
//! produce: checks and staging), and queues what is left; the writer awaits the queue's head and sends. Only
//! produce requests run ahead of the answers before them, and only behind other produce requests: everything
//! else is read and runs when those before it are answered, and nothing is read behind it, so a client that pipelines sees exactly
//! what a broker that serves one request at a time would show it, and one that waits holds one request.
//!
//! When a client sends no more, what it has asked is answered without waiting for time: it may have closed only its own side.
//! If it is gone, the first answer breaks the connection, and everything ends.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use reactor::planted::{Planted, planted};
use reactor::sync::Notify;
use reactor::{Instant, Pace, Priority, Share, Shutdown, TcpStream};
use tracing::{debug, info};

use crate::cluster;
use crate::config::listener::ListenerId;
use crate::handlers::context::Presence;
use crate::handlers::response::Response;
use crate::handlers::security::login::LoggedIn;
use crate::handlers::{self, Begun, Context, Peer, Refusal, Reply};
use crate::limits;
use crate::metrics::Closed;
use crate::net::connections::{Activity, Connections};
use crate::net::frame_reader::{FrameError, FrameReader, Head};
use crate::net::stranger::Stranger;
use crate::net::{entrance, send};
use crate::transport::Transport;

/// What the reader leaves for the writer.
struct Queue {
    replies: RefCell<VecDeque<Reply>>,
    /// Requests that are not produce requests, and whose answers are not sent yet.
    serial: Cell<usize>,
    /// Produce requests whose answers are not made yet.
    appending: Cell<usize>,
    changed: Notify,
    /// A frame was read.
    is_used: Cell<bool>,
    /// The reader has ended: the writer sends what is queued and ends too.
    finished: Cell<bool>,
    /// The writer has ended: nothing more can be answered.
    broken: Cell<bool>,
    /// Who has asked last.
    share: Cell<Share>,
    /// Until when nothing is read, and no request begun, because of a quota (KIP-219).
    muted_until: Cell<Option<Instant>>,
    /// When its produces were last found late.
    parked_at: Cell<Instant>,
}

/// Serves `socket`, which came from an address by a listener, until either side closes it.
pub async fn serve(
    context: Rc<Context>,
    socket: Rc<TcpStream>,
    from: (SocketAddr, ListenerId),
    all: Rc<Connections>,
) {
    // It was accepted before, and nobody would wait for its login.
    if all.is_stopping() {
        let _ = socket.reset();
        return;
    }
    let _open = context.shard.request_budget.open();
    let registered = all.register(socket.clone(), from);
    all.note_stranger(registered.activity.peer());
    // In a box, as a login is: it would else be part of every connection.
    let opening = Box::pin(entrance::open(&context, registered.activity.peer(), socket));
    let Some(stream) = registered.activity.unless_closed(opening).await.flatten().map(Rc::new) else {
        return;
    };
    let queue = Rc::new(Queue::new());
    let writer = reactor::spawn(
        Priority::Latency,
        "connection-writer",
        write(context.clone(), stream.clone(), queue.clone(), registered.activity.clone()),
    );
    let reading = Reading { context: &context, queue: &queue, activity: &registered.activity, all: &all };
    read(reading, &stream).await;
    if !planted(Planted::WaitsForTheGone) {
        registered.activity.peer().presence.leave();
    }
    queue.finished.set(true);
    queue.changed.notify_all();
    writer.await;
    let _ = stream.socket().shutdown(Shutdown::Both);
    context.fetch_sessions.borrow_mut().connection_ended(registered.activity.peer().connection);
}

/// What the reader works with.
#[derive(Clone, Copy)]
struct Reading<'a> {
    context: &'a Rc<Context>,
    queue: &'a Queue,
    activity: &'a Activity,
    all: &'a Connections,
}

async fn read(reading: Reading<'_>, stream: &Rc<Transport>) {
    let Reading { context, queue, activity, all } = reading;
    let peer = activity.peer();
    let share = context.shard.request_budget.share(stream.socket().clone(), peer.address());
    let frame_bytes_max = context.config.network.socket_request_max_bytes as usize;
    let mut reader = FrameReader::new(stream.clone(), share, frame_bytes_max, context.shard.clone());
    // Very many small requests may have come with one receive, and none of them may have to wait.
    let mut pace = Pace::every(limits::FRAMES_STEP);
    let mut login = match reading.first_login(&mut reader, stream).await {
        Ok(login) => login,
        Err(error) => return reading.end(stream, &error).await,
    };
    loop {
        pace.step().await;
        queue.unmuted_or_left(context, stream, &peer.presence).await;
        let head = match reader.head(|| activity.frame_started()).await {
            Ok(head) => head,
            Err(error) => return reading.end(stream, &error).await,
        };
        // For its turn, or for memory.
        activity.frame_waits();
        if !queue.may_go_on(head.runs_ahead()) {
            queue.wait_for_turn(stream, &peer.presence, head).await;
        }
        // The answer before it may have muted the client, and a frame that is not begun holds no memory.
        queue.unmuted_or_left(context, stream, &peer.presence).await;
        if queue.broken.get() {
            return;
        }
        if login.is_some() && head.logs_in() {
            match Box::pin(reading.log_in(login, &mut reader, stream)).await {
                Ok(renewed) => login = Some(renewed),
                Err(error) => return unreadable(context, peer, &error),
            }
            continue;
        }
        if login.is_some_and(|login| login.is_over()) {
            return entrance::turn_away(context, peer, Closed::Expired, "it has not renewed its login");
        }
        let frame = match reader.rest(head, activity).await {
            Ok(frame) => frame,
            Err(error) => return unreadable(context, peer, &error),
        };
        peer.served_until.set(login.and_then(|login| login.serves_until()));
        if peer.has_outlived_login() {
            return entrance::turn_away(context, peer, Closed::Expired, "its request has outlived its login");
        }
        queue.is_used.set(true);
        if all.is_stopping() {
            return;
        }
        activity.frame_read(head.asks_versions());
        context.shard.metrics.received_bytes.add(frame.bytes.len() as u64 + 4);
        match handlers::begin(context, peer.clone(), frame.bytes, frame.charge).await {
            Ok(Begun { reply, throttle }) => {
                queue.mute(throttle);
                queue.share.set(reactor::share());
                match reply {
                    Some(reply) => queue.push(reply),
                    None => activity.answered(),
                }
            }
            Err(refusal) => {
                refused(context, peer.address(), &refusal);
                return;
            }
        }
    }
}

impl<'a> Reading<'a> {
    /// None where the listener asks for none.
    async fn first_login(
        self,
        reader: &mut FrameReader,
        stream: &Transport,
    ) -> Result<Option<LoggedIn<'a>>, FrameError> {
        if self.context.gate(self.activity.peer()).offers.is_empty() {
            self.all.note_known(self.activity);
            return Ok(None);
        }
        Box::pin(self.log_in(None, reader, stream)).await.map(Some)
    }

    async fn log_in(
        self,
        before: Option<LoggedIn<'a>>,
        reader: &mut FrameReader,
        stream: &Transport,
    ) -> Result<LoggedIn<'a>, FrameError> {
        let Self { context, queue, activity, all } = self;
        if before.is_some() {
            // Nobody would wait for it.
            if all.is_stopping() {
                return Err(FrameError::Closed);
            }
            activity.renews_login();
        }
        let say = async |answer| {
            queue.is_used.set(true);
            activity.frame_read(false);
            queue.push(Reply::Made(Box::new(answer)));
            queue.wait_until(|| queue.may_go_on(false)).await;
        };
        let login =
            Box::pin(entrance::log_in((context, activity.peer()), before, (reader, stream.socket()), say));
        let logged_in = activity.unless_closed(login).await.unwrap_or(Err(FrameError::Closed))?;
        all.note_known(activity);
        Ok(logged_in)
    }

    /// No frame comes. In place of the first there may be another protocol.
    async fn end(self, stream: &Transport, error: &FrameError) {
        let (context, peer) = (self.context, self.activity.peer());
        let (&FrameError::Length(length), false) = (error, self.queue.is_used.get()) else {
            return unreadable(context, peer, error);
        };
        if length != cluster::MAGIC || !context.config.takes_nodes_at(peer.session.borrow().listener) {
            unreadable(context, peer, error);
            Box::pin(Stranger::of(length).answer(stream)).await;
        } else if let Some((streams, loose)) = context.streams.as_ref().zip(stream.give_away().ok()) {
            // Another node, which waits for an answer before it says more.
            streams.cluster().let_in(loose, true);
        }
    }
}

fn unreadable(context: &Context, peer: &Peer, error: &FrameError) {
    match error {
        FrameError::Closed => {}
        FrameError::Io(error) => debug!(peer = %peer.address(), %error, "connection broke"),
        FrameError::Length(length) => {
            context.shard.metrics.closed(Closed::Malformed);
            if context.shard.log_pace.allows() {
                let spoken = Stranger::of(*length);
                info!(peer = %peer.address(), length, %spoken, "frame length refused, connection closed");
            }
        }
    }
}

fn refused(context: &Context, peer: SocketAddr, refusal: &Refusal) {
    match refusal {
        Refusal::Left => return,
        Refusal::CutOff | Refusal::CoordinatorMoved => {}
        Refusal::Backlog => context.shard.metrics.closed(Closed::Backlog),
        Refusal::LoginOver => context.shard.metrics.closed(Closed::Expired),
        _ => context.shard.metrics.closed(Closed::Malformed),
    }
    if context.shard.log_pace.allows() {
        info!(%peer, %refusal, "request refused, connection closed");
    }
}

async fn write(context: Rc<Context>, stream: Rc<Transport>, queue: Rc<Queue>, activity: Rc<Activity>) {
    let metrics = &context.shard.metrics;
    let (peer, presence) = (activity.peer().address(), &activity.peer().presence);
    let mut answers: Vec<Response> = Vec::new();
    let mut open = true;
    while open {
        queue.wait_until(|| !queue.is_empty() || queue.finished.get()).await;
        let Some(mut next) = queue.pop() else { break };
        reactor::join_share(queue.share.get());
        let (serial, mut bytes) = (next.is_serial(), 0);
        loop {
            let appends = !next.is_serial();
            if !appends {
                queue.unmuted(&context, presence).await;
            }
            let finished = match queue.wait_for_replicas(&context, &mut next).await {
                Ok(()) => next.finish(metrics).await,
                Err(refusal) => Err(refusal),
            };
            drop(next); // it may be charged with much
            match finished {
                Ok(None) => {}
                Ok(Some(answer)) => {
                    bytes += answer.bytes();
                    queue.mute(answer.throttle);
                    answers.push(answer);
                }
                Err(refusal) => {
                    refused(&context, peer, &refusal);
                    open = false;
                }
            }
            queue.appending.set(queue.appending.get() - usize::from(appends));
            queue.changed.notify_all();
            activity.answered();
            // Answers that are ready behind the head leave in the same call.
            match queue.pop_ready() {
                Some(ready) if open && bytes < limits::SEND_BATCH_BYTES => next = ready,
                Some(later) => break queue.put_back(later),
                None => break,
            }
        }
        activity.set_sending(true);
        let sent = send::send_all(&context, (&stream, peer), &mut answers, || queue.let_go()).await;
        activity.set_sending(false);
        if serial {
            queue.serial.set(queue.serial.get() - 1);
            queue.changed.notify_all();
        }
        match sent {
            Ok(sent) => metrics.sent_bytes.add(sent),
            Err(error) => {
                debug!(%peer, %error, "answer not sent");
                open = false;
            }
        }
    }
    queue.fail();
    stream.say_goodbye().await;
    if open && context.stopping.has_begun() {
        activity.delivered().await;
    }
    // The reader may sit in a receive: this ends it.
    let _ = stream.socket().shutdown(Shutdown::Both);
}

impl Queue {
    fn new() -> Queue {
        Queue {
            replies: RefCell::new(VecDeque::new()),
            serial: Cell::new(0),
            appending: Cell::new(0),
            changed: Notify::new(),
            is_used: Cell::new(false),
            finished: Cell::new(false),
            broken: Cell::new(false),
            share: Cell::new(reactor::share()),
            muted_until: Cell::new(None),
            parked_at: Cell::new(Instant::from_ns(0)),
        }
    }

    /// Whether the next request may be read: nothing but produce requests is unanswered, and few of them; none if it does not run
    /// ahead. Until then it would hold memory of those who never wait for the disk.
    fn may_go_on(&self, runs_ahead: bool) -> bool {
        self.serial.get() == 0 && if runs_ahead { self.has_room() } else { self.appending.get() == 0 }
    }

    /// Waits until the next request may be read. The client is not received from meanwhile, so it is asked whether it is there. If
    /// it is gone, and the kernel holds so much of it that its end cannot arrive, an answer finds that out: a request that only
    /// waits is answered early when others have been kept behind it for [`limits::WAITS_BESIDE_MORE`].
    async fn wait_for_turn(&self, stream: &Transport, presence: &Presence, head: Head) {
        let mut turn = pin!(self.wait_until(|| self.may_go_on(head.runs_ahead())));
        if !head.may_be_outdated()
            && reactor::timeout(limits::LEFT_LOOKED_FOR_AFTER, turn.as_mut()).await.is_ok()
        {
            return;
        }
        let mut left = pin!(stream.socket().peer_left());
        let first = select(turn.as_mut(), left.as_mut());
        match reactor::timeout(limits::WAITS_BESIDE_MORE, first).await {
            Ok(Either::Left(_)) => return,
            Ok(Either::Right(_)) => presence.leave(),
            Err(_elapsed) => {
                presence.hurry();
                match select(turn.as_mut(), left).await {
                    Either::Left(_) => return presence.rest(),
                    Either::Right(_) => presence.leave(),
                }
            }
        }
        turn.await;
    }

    async fn wait_until(&self, condition: impl Fn() -> bool) {
        while !condition() && !self.broken.get() {
            self.changed.notified().await;
        }
    }

    /// Nothing more from this client for so long.
    fn mute(&self, throttle: Duration) {
        if throttle > Duration::ZERO {
            let until = reactor::now() + throttle;
            self.muted_until.set(Some(self.muted_until.get().map_or(until, |known| known.max(until))));
        }
    }

    /// Waits until the client may go on. It is not received from meanwhile, so it is asked whether it is there: who has gone, or is told
    /// to end, keeps nothing here. What it has sent before is served at once, and counted.
    async fn unmuted_or_left(&self, context: &Context, stream: &Transport, presence: &Presence) {
        if self.muted_until.get().is_none() {
            return;
        }
        let unmuted = pin!(self.unmuted(context, presence));
        if let Either::Right(_) = select(unmuted, pin!(stream.socket().peer_left())).await {
            presence.leave();
        }
    }

    /// Waits until the client may go on, or has left.
    async fn unmuted(&self, context: &Context, presence: &Presence) {
        while let Some(until) = self.muted_until.get() {
            let left = until.since(reactor::now());
            if left.is_zero() || presence.has_left() {
                self.muted_until.set(None);
            } else if self.broken.get() || context.stopping.has_begun() {
                return;
            } else {
                reactor::sleep(left.min(limits::THROTTLE_STEP)).await;
            }
        }
    }

    fn has_room(&self) -> bool {
        self.replies.borrow().len() < limits::CONNECTION_REQUESTS_MAX
    }

    fn is_empty(&self) -> bool {
        self.replies.borrow().is_empty()
    }

    fn push(&self, reply: Reply) {
        let count = if reply.is_serial() { &self.serial } else { &self.appending };
        count.set(count.get() + 1);
        let mut replies = self.replies.borrow_mut();
        if replies.capacity() == 0 {
            // One is all that most clients have at a time.
            replies.reserve_exact(1);
        }
        replies.push_back(reply);
        drop(replies);
        self.changed.notify_all();
    }

    fn pop(&self) -> Option<Reply> {
        self.replies.borrow_mut().pop_front()
    }

    /// The client does not read: what waits here gives back what others want. How many bytes are still held, and no longer charged.
    fn let_go(&self) -> usize {
        self.replies.borrow_mut().iter_mut().map(Reply::let_go).sum()
    }

    /// In a cluster, waits until a produce can be answered. While it is late, it and those behind it are parked.
    async fn wait_for_replicas(&self, context: &Context, head: &mut Reply) -> Result<(), Refusal> {
        let (Reply::Produce(head), Some(_)) = (head, &context.streams) else { return Ok(()) };
        loop {
            let late = self.parked_at.get().max(head.arrived()) + limits::PRODUCE_PARKED_AFTER;
            if let Either::Left(_) = select(pin!(head.wait()), pin!(reactor::sleep_until(late))).await {
                return Ok(());
            }
            self.parked_at.set(reactor::now());
            head.park(context)?;
            for reply in self.replies.borrow_mut().iter_mut() {
                if let Reply::Produce(behind) = reply {
                    behind.park(context)?;
                }
            }
        }
    }

    /// The head, if it is an answer that needs no more waiting.
    fn pop_ready(&self) -> Option<Reply> {
        if !self.replies.borrow_mut().front_mut().is_some_and(Reply::is_ready) {
            return None;
        }
        self.pop()
    }

    fn put_back(&self, reply: Reply) {
        self.replies.borrow_mut().push_front(reply);
    }

    /// Nothing more can be answered.
    fn fail(&self) {
        self.broken.set(true);
        self.replies.borrow_mut().clear();
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_appends_is_read_while_appends_wait_for_the_disk() {
        let test = || async {
            let queue = Queue::new();
            assert!(queue.may_go_on(true) && queue.may_go_on(false));
            queue.appending.set(1);
            assert!(queue.may_go_on(true) && !queue.may_go_on(false));
            queue.serial.set(1);
            assert!(!queue.may_go_on(true) && !queue.may_go_on(false));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
