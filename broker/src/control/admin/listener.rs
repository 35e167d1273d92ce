//! Connections of the admin port: at most so many, none for ever, and none that says nothing in the place of one that asks.
//!
//! A connection has little time for its first question. When all places are taken, of the address that has most the one that
//! was silent for longest gives its place to the next, those that never asked first; so nobody keeps other addresses out.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::os::fd::AsFd as _;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Request};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use axum::serve::{IncomingStream, Listener};
use futures_util::future::{Either, select};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep};

use crate::control::limits::{ADMIN_CONNECTION_AGE_MAX, ADMIN_FIRST_QUESTION_WITHIN};

/// How long accepting rests after the system refused.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// For so long after an answer a connection is in use.
const USED_FOR: Duration = Duration::from_secs(3);
/// Making room is slow if it takes so long,
const SLOW_FROM: Duration = Duration::from_millis(10);
/// and is expected to be for so long then.
const SLOW_FOR: Duration = Duration::from_millis(500);

/// A listener that keeps so many connections open at most.
#[derive(Debug)]
pub(super) struct Bounded {
    listener: TcpListener,
    places: Arc<Places>,
    next: u64,
    /// When it last took long to make room: an idle connection ends at once.
    was_slow: Option<Instant>,
}

/// Open connections, by age.
#[derive(Debug)]
struct Places {
    open: Mutex<BTreeMap<u64, Place>>,
    max: usize,
    left: Notify,
}

#[derive(Debug)]
struct Place {
    /// The same socket once more, to end it from outside.
    socket: std::net::TcpStream,
    /// And its question, during which nobody may look at the socket.
    ousted: Arc<Notify>,
    from: IpAddr,
    has_asked: bool,
    answered: Option<Instant>,
    /// When bytes came or went last.
    heard: Instant,
}

impl Bounded {
    pub(super) fn new(listener: TcpListener, connections_max: usize) -> Self {
        let places = Places { open: Mutex::default(), max: connections_max, left: Notify::new() };
        Self { listener, places: Arc::new(places), next: 0, was_slow: None }
    }

    fn admit(&mut self, stream: TcpStream, from: IpAddr) -> io::Result<Connection> {
        let socket = std::net::TcpStream::from(stream.as_fd().try_clone_to_owned()?);
        let id = self.next;
        self.next += 1;
        let ousted = Arc::new(Notify::new());
        let place = Place {
            socket,
            ousted: Arc::clone(&ousted),
            from,
            has_asked: false,
            answered: None,
            heard: Instant::now(),
        };
        self.places.open().insert(id, place);
        let end = Box::pin(sleep(ADMIN_FIRST_QUESTION_WITHIN));
        Ok(Connection {
            stream,
            id,
            opened: Instant::now(),
            end,
            is_asking: false,
            ousted,
            places: Arc::clone(&self.places),
        })
    }
}

impl Listener for Bounded {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        loop {
            let accepted = self.listener.accept().await;
            let began = Instant::now();
            if self.was_slow.is_some_and(|at| began - at < SLOW_FOR)
                && accepted.as_ref().is_ok_and(|(_, peer)| self.places.are_used_by(peer.ip()))
            {
                continue;
            }
            self.places.make_room().await;
            if began.elapsed() >= SLOW_FROM {
                self.was_slow = Some(Instant::now());
            }
            match accepted.and_then(|(stream, peer)| Ok((self.admit(stream, peer.ip())?, peer))) {
                Ok(admitted) => return admitted,
                Err(_out_of_descriptors) => sleep(ACCEPT_PAUSE).await,
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// The other end of a connection.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) from: SocketAddr,
    ousted: Arc<Notify>,
}

/// Gives a question up when its connection has to make room.
pub(super) async fn unless_ousted(
    ConnectInfo(caller): ConnectInfo<Caller>,
    request: Request,
    next: Next,
) -> Response {
    match select(pin!(caller.ousted.notified()), pin!(next.run(request))).await {
        Either::Left(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
        Either::Right((response, _)) => response,
    }
}

impl Connected<IncomingStream<'_, Bounded>> for Caller {
    fn connect_info(stream: IncomingStream<'_, Bounded>) -> Self {
        Self { from: *stream.remote_addr(), ousted: Arc::clone(&stream.io().ousted) }
    }
}

impl Places {
    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, Place>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether all are taken, and this address is being answered on most. To make room for it would keep those behind it waiting.
    fn are_used_by(&self, from: IpAddr) -> bool {
        let open = self.open();
        let is_used =
            |place: &&Place| place.from == from && place.answered.is_some_and(|at| at.elapsed() < USED_FOR);
        open.len() >= self.max && open.values().filter(is_used).count() > self.max / 2
    }

    /// Waits until there is a place, which the most silent connection is told to leave.
    async fn make_room(&self) {
        loop {
            let left = self.left.notified();
            {
                let open = self.open();
                if open.len() < self.max {
                    return;
                }
                let of_others =
                    |place: &Place| open.values().filter(|other| other.from != place.from).count();
                if let Some(silent) =
                    open.values().min_by_key(|place| (of_others(place), place.has_asked, place.heard))
                {
                    // It may have gone by itself.
                    let _ = silent.socket.shutdown(Shutdown::Both);
                    silent.ousted.notify_one();
                }
            }
            left.await;
        }
    }

    fn note(&self, id: u64, answered: Option<Instant>) {
        if let Some(place) = self.open().get_mut(&id) {
            place.heard = Instant::now();
            place.has_asked = true;
            place.answered = answered.or(place.answered);
        }
    }
}

/// A connection that gives up its place when it ends, or when its time is over.
#[derive(Debug)]
pub(super) struct Connection {
    stream: TcpStream,
    id: u64,
    opened: Instant,
    end: Pin<Box<Sleep>>,
    /// Bytes have come since the last went.
    is_asking: bool,
    ousted: Arc<Notify>,
    places: Arc<Places>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.places.open().remove(&self.id);
        self.places.left.notify_waiters();
    }
}

impl Connection {
    fn check_age(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        match self.end.as_mut().poll(context) {
            Poll::Ready(()) => Err(io::ErrorKind::TimedOut.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_age(context)?;
        let before = into.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, into);
        if into.filled().len() > before {
            // A question that is taken has its time: a browser that gets no answer sends it again, whatever it has done.
            if !std::mem::replace(&mut self.is_asking, true) {
                if self.opened.elapsed() >= ADMIN_CONNECTION_AGE_MAX {
                    into.set_filled(before);
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                }
                let end = self.end.deadline().max(Instant::now() + ADMIN_FIRST_QUESTION_WITHIN);
                self.end.as_mut().reset(end);
            }
            self.places.note(self.id, None);
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    /// Else an answer is copied, and the copy holds no place among those of the console.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_age(context)?;
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        if matches!(written, Poll::Ready(Ok(_))) {
            // It has asked a whole question, and may ask more.
            let end = self.end.deadline().max(self.opened + ADMIN_CONNECTION_AGE_MAX);
            self.is_asking = false;
            self.end.as_mut().reset(end);
            self.places.note(self.id, Some(Instant::now()));
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
