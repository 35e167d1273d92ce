//! `io_uring` operations on sockets.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use io_uring::{opcode, squeue, types};

use super::Driver;
use crate::driver::file::OpenFile;
use crate::driver::net::{AcceptQueue, SendParts, Socket, SocketAddress};
use crate::driver::ops::{Op, OpResources};
use crate::driver::pipe::Pipe;
use crate::driver::recv_buffers;
use crate::pool_buffer::PoolBuffer;

impl Socket {
    fn target(&self) -> types::Fd {
        types::Fd(self.raw())
    }
}

impl Driver {
    pub(crate) fn connect(&self, socket: &Rc<Socket>, address: SocketAddr) -> Op {
        let address = Box::new(SocketAddress::from(address));
        let entry = opcode::Connect::new(socket.target(), address.as_ptr(), address.length).build();
        // SAFETY: The address is boxed, so it does not move.
        unsafe { self.start(entry, OpResources::Connect(socket.clone(), address)) }
    }

    /// Starts a multishot accept that fills `queue` until it is canceled.
    pub(crate) fn accept(&self, queue: &Rc<AcceptQueue>) {
        let flags = libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
        let entry = opcode::AcceptMulti::new(queue.listener().target()).flags(flags).build();
        // SAFETY: The entry has no pointers, and the slot keeps the listener open.
        let mut operation = unsafe { self.start(entry, OpResources::Accept(queue.clone())) };
        queue.set_operation(operation.park());
    }

    /// Receives into a provided buffer, whose ID is in the completion flags.
    ///
    /// Set `wait_first` if the socket is known to be empty, so that the kernel polls before it tries to
    /// receive.
    pub(crate) fn receive(&self, socket: &Rc<Socket>, wait_first: bool) -> Op {
        const POLL_FIRST: u16 = 1;
        let entry = opcode::Recv::new(socket.target(), std::ptr::null_mut(), 0)
            .buf_group(recv_buffers::GROUP)
            .ioprio(if wait_first { POLL_FIRST } else { 0 })
            .build()
            .flags(squeue::Flags::BUFFER_SELECT);
        // SAFETY: The entry has no pointers. The kernel selects a buffer from the group.
        unsafe { self.start(entry, OpResources::Receive(socket.clone())) }
    }

    /// Receives into the spare capacity of `buffer`, which must not be zero.
    pub(crate) fn receive_into(&self, socket: &Rc<Socket>, mut buffer: PoolBuffer) -> Op {
        let spare = buffer.spare();
        let (ptr, count) = (spare.as_mut_ptr().cast(), spare.len().min(1 << 30) as u32);
        let entry = opcode::Recv::new(socket.target(), ptr, count).build();
        // SAFETY: Moving the buffer into the slot does not move its memory.
        unsafe { self.start(entry, OpResources::ReceiveInto(socket.clone(), buffer)) }
    }

    pub(crate) fn send(&self, socket: &Rc<Socket>, data: Bytes) -> Op {
        let count = data.len().min(1 << 30) as u32;
        let entry = opcode::Send::new(socket.target(), data.as_ptr(), count)
            .flags(libc::MSG_NOSIGNAL | libc::MSG_WAITALL)
            .build();
        // SAFETY: Moving `data` into the slot does not move its memory.
        unsafe { self.start(entry, OpResources::Send(socket.clone(), data)) }
    }

    pub(crate) fn send_parts(&self, socket: &Rc<Socket>, mut parts: Box<SendParts>) -> Op {
        parts.prepare_header();
        let entry = opcode::SendMsg::new(socket.target(), &raw const parts.header)
            .flags((libc::MSG_NOSIGNAL | libc::MSG_WAITALL) as u32)
            .build();
        // SAFETY: The header, the iovecs and the buffers are on the heap and do not move.
        unsafe { self.start(entry, OpResources::SendParts(socket.clone(), parts)) }
    }

    /// Like [`send`](Self::send), but sends only what the socket accepts without waiting.
    pub(crate) fn send_now(&self, socket: &Rc<Socket>, data: Bytes) -> Op {
        let count = data.len().min(1 << 30) as u32;
        let entry = opcode::Send::new(socket.target(), data.as_ptr(), count)
            .flags(libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT)
            .build();
        // SAFETY: Moving `data` into the slot does not move its memory.
        unsafe { self.start(entry, OpResources::Send(socket.clone(), data)) }
    }

    /// Like [`send_parts`](Self::send_parts), but sends only what the socket accepts without waiting.
    pub(crate) fn send_parts_now(&self, socket: &Rc<Socket>, mut parts: Box<SendParts>) -> Op {
        parts.prepare_header();
        let entry = opcode::SendMsg::new(socket.target(), &raw const parts.header)
            .flags((libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT) as u32)
            .build();
        // SAFETY: The header, the iovecs and the buffers are on the heap and do not move.
        unsafe { self.start(entry, OpResources::SendParts(socket.clone(), parts)) }
    }

    /// Waits until the peer closes its sending side or the connection fails, even if unread data remains.
    pub(crate) fn peer_closed(&self, socket: &Rc<Socket>) -> Op {
        self.poll(socket, libc::POLLRDHUP)
    }

    /// Waits until the socket is writable.
    pub(crate) fn writable(&self, socket: &Rc<Socket>) -> Op {
        self.poll(socket, libc::POLLOUT)
    }

    /// Waits until the socket, or another descriptor wrapped as one, is readable.
    pub(crate) fn readable(&self, socket: &Rc<Socket>) -> Op {
        self.poll(socket, libc::POLLIN)
    }

    fn poll(&self, socket: &Rc<Socket>, events: i16) -> Op {
        let entry = opcode::PollAdd::new(socket.target(), events as u32).build();
        // SAFETY: The entry has no pointers, and the slot keeps the socket open.
        unsafe { self.start(entry, OpResources::Socket(socket.clone())) }
    }

    /// Splices bytes from a file into a pipe.
    pub(crate) fn fill(&self, file: &Arc<OpenFile>, position: u64, pipe: &Rc<Pipe>, count: usize) -> Op {
        let (from, to) = (types::Fd(file.raw()), types::Fd(pipe.write_end()));
        let entry = opcode::Splice::new(from, position as i64, to, -1, count as u32).build();
        // SAFETY: The entry has no pointers, and the slot keeps the file and the pipe open.
        unsafe { self.start(entry, OpResources::Fill(file.clone(), pipe.clone())) }
    }

    /// Splices bytes from a pipe into a socket.
    pub(crate) fn drain(&self, pipe: &Rc<Pipe>, socket: &Rc<Socket>, count: usize) -> Op {
        let from = types::Fd(pipe.read_end());
        let entry = opcode::Splice::new(from, -1, socket.target(), -1, count as u32).build();
        // SAFETY: The entry has no pointers, and the slot keeps the pipe and the socket open.
        unsafe { self.start(entry, OpResources::Drain(socket.clone(), pipe.clone())) }
    }
}
