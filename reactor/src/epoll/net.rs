//! Socket operations on epoll.
//!
//! An operation is tried when it is submitted. If it would block, it waits in its socket's [`SocketState`] and is
//! tried again after each matching event. Events are edge-triggered, so an operation may wait only if the socket
//! has been seen not ready since its last event.

use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::rc::Rc;
use std::{io, ptr};

use bytes::Bytes;
use libc::{EAGAIN, EPOLLERR, EPOLLHUP, EPOLLIN, EPOLLOUT, EPOLLRDHUP};

use super::{Driver, Outcome, Submission, error_result, result_of};
use crate::driver::net::{AcceptQueue, SendParts, Socket, SocketAddress};
use crate::driver::ops::{self, Op, OpId, OpResources};
use crate::driver::pipe::Pipe;
use crate::limits::ACCEPT_QUEUE_MAX;
use crate::pool_buffer::PoolBuffer;

/// The events that end the wait of every operation.
const FAILED: i32 = EPOLLERR | EPOLLHUP;
/// The interest of an operation that fails with `EAGAIN` instead of waiting.
const NO_WAIT: i32 = 0;

/// A socket operation. The resources in its slot determine the system call.
#[derive(Clone, Copy)]
pub(super) struct SocketOp {
    id: OpId,
    /// The event that the operation waits for, or [`NO_WAIT`].
    interest: i32,
}

/// The readiness and the waiting operations of a registered socket.
#[derive(Default)]
pub(super) struct SocketState {
    waiting: Vec<SocketOp>,
    /// Whether a receive has emptied the socket since it was last reported as readable.
    is_drained: bool,
    /// Whether the end of the stream or an error has been reported, for which there will be no second event.
    is_closed: bool,
}

impl SocketState {
    /// Removes a waiting operation. Returns `false` if it is not waiting.
    pub(super) fn withdraw(&mut self, id: OpId) -> bool {
        self.waiting.extract_if(.., |operation| operation.id == id).count() > 0
    }

    /// Returns `true` if an operation can wait for `interest` without trying its system call first.
    fn would_block(&self, interest: i32) -> bool {
        !self.is_closed && (interest == EPOLLRDHUP || interest == EPOLLIN && self.is_drained)
    }

    /// Receives into `buffer`. A short read shows that a stream socket is empty; see epoll(7).
    fn receive(&mut self, socket: &Socket, buffer: &mut [MaybeUninit<u8>]) -> i32 {
        let capacity = buffer.len().min(1 << 30);
        // SAFETY: The buffer is valid for writing `capacity` bytes.
        let result = result_of(unsafe { libc::recv(socket.raw(), buffer.as_mut_ptr().cast(), capacity, 0) });
        self.is_drained = result == -EAGAIN || (1..capacity as i32).contains(&result);
        result
    }
}

impl Driver {
    pub(crate) fn connect(&self, socket: &Rc<Socket>, address: SocketAddr) -> Op {
        self.start_socket_op(OpResources::Connect(socket.clone(), Box::new(address.into())), EPOLLOUT)
    }

    pub(crate) fn accept(&self, queue: &Rc<AcceptQueue>) {
        queue.set_operation(self.start_socket_op(OpResources::Accept(queue.clone()), EPOLLIN).park());
    }

    pub(crate) fn receive(&self, socket: &Rc<Socket>, _wait_first: bool) -> Op {
        self.start_socket_op(OpResources::Receive(socket.clone()), EPOLLIN)
    }

    pub(crate) fn receive_into(&self, socket: &Rc<Socket>, buffer: PoolBuffer) -> Op {
        self.start_socket_op(OpResources::ReceiveInto(socket.clone(), buffer), EPOLLIN)
    }

    pub(crate) fn send(&self, socket: &Rc<Socket>, data: Bytes) -> Op {
        self.start_socket_op(OpResources::Send(socket.clone(), data), EPOLLOUT)
    }

    pub(crate) fn send_parts(&self, socket: &Rc<Socket>, parts: Box<SendParts>) -> Op {
        self.start_socket_op(OpResources::SendParts(socket.clone(), parts), EPOLLOUT)
    }

    pub(crate) fn send_now(&self, socket: &Rc<Socket>, data: Bytes) -> Op {
        self.start_socket_op(OpResources::Send(socket.clone(), data), NO_WAIT)
    }

    pub(crate) fn send_parts_now(&self, socket: &Rc<Socket>, parts: Box<SendParts>) -> Op {
        self.start_socket_op(OpResources::SendParts(socket.clone(), parts), NO_WAIT)
    }

    /// Splices the contents of a pipe into a socket. The pages are in memory, so this needs no worker.
    pub(crate) fn drain(&self, pipe: &Rc<Pipe>, socket: &Rc<Socket>, _count: usize) -> Op {
        self.start_socket_op(OpResources::Drain(socket.clone(), pipe.clone()), NO_WAIT)
    }

    pub(crate) fn peer_closed(&self, socket: &Rc<Socket>) -> Op {
        self.start_socket_op(OpResources::Socket(socket.clone()), EPOLLRDHUP)
    }

    pub(crate) fn writable(&self, socket: &Rc<Socket>) -> Op {
        self.start_socket_op(OpResources::Socket(socket.clone()), EPOLLOUT)
    }

    pub(crate) fn readable(&self, socket: &Rc<Socket>) -> Op {
        self.start_socket_op(OpResources::Socket(socket.clone()), EPOLLIN)
    }

    fn start_socket_op(&self, resources: OpResources, interest: i32) -> Op {
        self.start(resources, |id| Submission::Socket(SocketOp { id, interest }))
    }

    /// Tries a new operation, and makes it wait if the socket is not ready.
    pub(super) fn submit_socket_op(&self, operation: SocketOp) {
        let index = match self.register_socket_of(operation.id) {
            Ok(index) => index,
            Err(error) => return self.finish(operation.id, error_result(&error)),
        };
        let state = &mut self.sockets.borrow_mut()[index];
        if state.would_block(operation.interest) || !self.attempt(operation, state, None) {
            state.waiting.push(operation);
        }
    }

    /// Registers the socket of an operation on first use. Returns the index of its state.
    fn register_socket_of(&self, id: OpId) -> io::Result<usize> {
        let mut ops = self.ops.borrow_mut();
        let Some(socket) = ops.resources_of(id).and_then(|resources| socket_of(resources)) else {
            unreachable!("operation {id:?} has no socket")
        };
        let (index, mut registration) = (socket.raw() as usize, socket.registration.borrow_mut());
        if !registration.as_ref().is_some_and(|registration| registration.belongs_to(&self.poller)) {
            *registration = Some(self.poller.register(socket.raw())?);
            let mut sockets = self.sockets.borrow_mut();
            if sockets.len() <= index {
                sockets.resize_with(index + 1, SocketState::default);
            }
            let previous = std::mem::take(&mut sockets[index]);
            assert!(previous.waiting.is_empty(), "a waiting operation keeps its descriptor open");
        }
        Ok(index)
    }

    /// Retries the operations that wait for one of `events`.
    pub(super) fn on_ready(&self, descriptor: RawFd, events: i32) {
        let state = &mut self.sockets.borrow_mut()[descriptor as usize];
        state.is_drained &= events & EPOLLIN == 0;
        state.is_closed |= events & (EPOLLRDHUP | FAILED) != 0;
        let mut waiting = std::mem::take(&mut state.waiting);
        waiting.retain(|operation| {
            events & (operation.interest | FAILED) == 0 || !self.attempt(*operation, state, Some(events))
        });
        state.waiting = waiting;
    }

    /// Makes the system call of an operation, either for the first time or after `events`. Returns `false` if the
    /// operation has to wait.
    fn attempt(&self, operation: SocketOp, state: &mut SocketState, events: Option<i32>) -> bool {
        let SocketOp { id, interest } = operation;
        let mut flags = 0;
        let result = match self.ops.borrow_mut().resources_of(id) {
            Some(OpResources::Receive(socket)) => {
                let (result, bid) = self.recv_buffers.fill(|buffer| state.receive(socket, buffer));
                flags = bid.map_or(0, ops::buffer_flags);
                result
            }
            Some(OpResources::ReceiveInto(socket, buffer)) => state.receive(socket, buffer.spare()),
            Some(OpResources::Send(socket, data)) => send(socket, data),
            Some(OpResources::SendParts(socket, parts)) => send_parts(socket, parts),
            Some(OpResources::Drain(socket, pipe)) => drain(pipe, socket),
            Some(OpResources::Socket(socket)) => events.unwrap_or_else(|| readiness(socket, interest)),
            Some(OpResources::Connect(socket, address)) => connect(socket, address),
            Some(OpResources::Accept(queue)) => self.accept_backlog(id, queue.listener()),
            _ => unreachable!("operation {id:?} is not a running socket operation"),
        };
        let is_done = result != -EAGAIN || interest == NO_WAIT;
        if is_done {
            self.outcomes.borrow_mut().push(Outcome { id, result, flags });
        }
        is_done
    }

    /// Reports each pending connection like a multishot accept, and returns the error that ended the series.
    ///
    /// Once the listener's queue is full, the operation cancels itself. The listener starts another when needed.
    fn accept_backlog(&self, id: OpId, listener: &Socket) -> i32 {
        for _ in 0..ACCEPT_QUEUE_MAX {
            let flags = libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
            // SAFETY: The peer's address is not requested.
            let result =
                result_of(unsafe { libc::accept4(listener.raw(), ptr::null_mut(), ptr::null_mut(), flags) });
            if result < 0 {
                return result;
            }
            self.outcomes.borrow_mut().push(Outcome { id, result, flags: ops::MORE });
        }
        -libc::ECANCELED
    }
}

/// Returns the socket that an operation uses, if any.
pub(super) fn socket_of(resources: &OpResources) -> Option<&Socket> {
    match resources {
        OpResources::Socket(socket)
        | OpResources::Receive(socket)
        | OpResources::ReceiveInto(socket, _)
        | OpResources::Send(socket, _)
        | OpResources::SendParts(socket, _)
        | OpResources::Connect(socket, _)
        | OpResources::Drain(socket, _) => Some(socket),
        OpResources::Accept(queue) => Some(queue.listener()),
        _ => None,
    }
}

fn send(socket: &Socket, data: &[u8]) -> i32 {
    // SAFETY: The pointer and length describe `data`.
    result_of(unsafe { libc::send(socket.raw(), data.as_ptr().cast(), data.len(), libc::MSG_NOSIGNAL) })
}

fn send_parts(socket: &Socket, parts: &mut SendParts) -> i32 {
    parts.prepare_header();
    // SAFETY: The header points to the iovecs and buffers of `parts`.
    result_of(unsafe { libc::sendmsg(socket.raw(), &raw const parts.header, libc::MSG_NOSIGNAL) })
}

fn drain(pipe: &Pipe, socket: &Socket) -> i32 {
    let (from, to, no_offset) = (pipe.read_end(), socket.raw(), ptr::null_mut());
    // SAFETY: No offsets are passed.
    result_of(unsafe {
        libc::splice(from, no_offset, to, no_offset, pipe.capacity(), libc::SPLICE_F_NONBLOCK)
    })
}

/// Starts to connect, or returns the result of the attempt that an earlier call started.
fn connect(socket: &Socket, address: &SocketAddress) -> i32 {
    // SAFETY: The pointer and length describe `address`.
    match -result_of(unsafe { libc::connect(socket.raw(), address.as_ptr(), address.length) }) {
        libc::EINPROGRESS | libc::EALREADY => -EAGAIN,
        libc::EISCONN => 0,
        errno => -errno,
    }
}

/// Returns the current events of a socket, or `-EAGAIN` if it is neither ready for `interest` nor failed.
fn readiness(socket: &Socket, interest: i32) -> i32 {
    // `poll` and epoll use the same bits.
    let mut entry = libc::pollfd { fd: socket.raw(), events: interest as i16, revents: 0 };
    // SAFETY: The pointer refers to one entry that outlives the call.
    match result_of(unsafe { libc::poll(&raw mut entry, 1, 0) }) {
        1 => entry.revents.into(),
        // A signal is reported only if the socket is not ready.
        result if result == 0 || result == -libc::EINTR => -EAGAIN,
        error => error,
    }
}
