//! The baseline for the benchmarks: a raw `io_uring` event loop without tasks, wakers or buffer ownership.
#![allow(dead_code)]

use std::net::TcpListener;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU16, Ordering};

use io_uring::{IoUring, cqueue, opcode, squeue, types};

/// Creates a ring with the same setup flags as the reactor's.
pub(crate) fn ring(entries: u32) -> IoUring {
    IoUring::builder()
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_coop_taskrun()
        .setup_taskrun_flag()
        .build(entries)
        .unwrap()
}

/// Allocates zeroed, page-aligned memory that is never freed.
pub(crate) fn alloc_aligned(bytes: usize) -> *mut u8 {
    let layout = std::alloc::Layout::from_size_align(bytes, 4096).unwrap();
    unsafe { std::alloc::alloc_zeroed(layout) }
}

const BUFFERS: u16 = 256;
const BUFFER_BYTES: usize = 16 << 10;

struct Connection {
    descriptor: i32,
    partial_bytes: usize,
}

/// A server that responds to fixed-length requests. It uses multishot accept and receive, provided buffers,
/// and sends that post no completion on success.
pub(crate) struct EchoServer {
    ring: IoUring,
    entries: *mut types::BufRingEntry,
    buffers: *mut u8,
    tail: u16,
    connections: Vec<Option<Connection>>,
    response: Vec<u8>,
    message_bytes: usize,
    listener: TcpListener,
}

const ACCEPT: u64 = u64::MAX;
const SENT: u64 = 1 << 32;

impl EchoServer {
    pub(crate) fn new(listener: TcpListener, message_bytes: usize) -> Self {
        let ring = ring(256);
        let entries = alloc_aligned(8192).cast();
        unsafe { ring.submitter().register_buf_ring_with_flags(entries as u64, BUFFERS, 0, 0) }.unwrap();
        let mut server = Self {
            ring,
            entries,
            buffers: alloc_aligned(BUFFER_BYTES * BUFFERS as usize),
            tail: 0,
            connections: Vec::new(),
            response: vec![1; BUFFER_BYTES + message_bytes],
            message_bytes,
            listener,
        };
        for bid in 0..BUFFERS {
            server.provide_buffer(bid);
        }
        server.publish();
        let accept =
            opcode::AcceptMulti::new(types::Fd(server.listener.as_raw_fd())).build().user_data(ACCEPT);
        server.push(&accept);
        server
    }

    fn provide_buffer(&mut self, bid: u16) {
        let entry = unsafe { &mut *self.entries.add((self.tail & (BUFFERS - 1)) as usize) };
        entry.set_addr(unsafe { self.buffers.add(bid as usize * BUFFER_BYTES) } as u64);
        entry.set_len(BUFFER_BYTES as u32);
        entry.set_bid(bid);
        self.tail = self.tail.wrapping_add(1);
    }

    fn publish(&self) {
        let tail = unsafe { AtomicU16::from_ptr(types::BufRingEntry::tail(self.entries).cast_mut()) };
        tail.store(self.tail, Ordering::Release);
    }

    fn push(&mut self, entry: &squeue::Entry) {
        if unsafe { self.ring.submission().push(entry) }.is_err() {
            self.ring.submit().unwrap();
            unsafe { self.ring.submission().push(entry) }.unwrap();
        }
    }

    fn receive(&mut self, index: usize) {
        let descriptor = self.connections[index].as_ref().unwrap().descriptor;
        self.push(&opcode::RecvMulti::new(types::Fd(descriptor), 0).build().user_data(index as u64));
    }

    fn accepted(&mut self, descriptor: i32) {
        assert!(descriptor >= 0, "accept: {descriptor}");
        let one = 1i32;
        let one = (&raw const one).cast();
        unsafe { libc::setsockopt(descriptor, libc::IPPROTO_TCP, libc::TCP_NODELAY, one, 4) };
        let free = self.connections.iter().position(Option::is_none);
        let index = free.unwrap_or_else(|| {
            self.connections.push(None);
            self.connections.len() - 1
        });
        self.connections[index] = Some(Connection { descriptor, partial_bytes: 0 });
        self.receive(index);
    }

    fn complete(&mut self, entry: &cqueue::Entry) {
        let (user_data, result) = (entry.user_data(), entry.result());
        if user_data == ACCEPT {
            return self.accepted(result);
        }
        if user_data >= SENT {
            return;
        }
        let index = user_data as usize;
        if let Some(bid) = cqueue::buffer_select(entry.flags()) {
            self.provide_buffer(bid);
        }
        if result == -libc::ENOBUFS {
            self.publish();
            return self.receive(index);
        }
        if result <= 0 {
            if let Some(connection) = self.connections[index].take() {
                unsafe { libc::close(connection.descriptor) };
            }
            return;
        }
        let message_bytes = self.message_bytes;
        let connection = self.connections[index].as_mut().unwrap();
        connection.partial_bytes += result as usize;
        let complete_bytes = connection.partial_bytes / message_bytes * message_bytes;
        connection.partial_bytes -= complete_bytes;
        let target = types::Fd(connection.descriptor);
        if complete_bytes > 0 {
            let send = opcode::Send::new(target, self.response.as_ptr(), complete_bytes as u32)
                .flags(libc::MSG_WAITALL)
                .build()
                .flags(squeue::Flags::SKIP_SUCCESS)
                .user_data(SENT);
            self.push(&send);
        }
        if !cqueue::more(entry.flags()) {
            self.receive(index);
        }
    }

    /// Runs the event loop forever.
    pub(crate) fn serve(mut self) {
        let mut completions = Vec::with_capacity(512);
        loop {
            self.ring.submit_and_wait(1).unwrap();
            completions.extend(self.ring.completion());
            for entry in completions.drain(..) {
                self.complete(&entry);
            }
            self.publish();
        }
    }
}
