//! The driver of a simulated reactor. Each operation becomes an event that the world completes in virtual
//! time.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use io_uring::types::FsyncFlags;

use super::disk::Handle;
use super::net::Interest;
use super::world::{Call, Event, Machine, World};
use crate::buffer::{Memory, aligned};
use crate::driver::file::{CacheRange, FixedRange, OpenFile};
use crate::driver::fixed::{BufferKind, Chunk, ChunkRequest, Region};
use crate::driver::net::{AcceptQueue, SendParts, Socket};
use crate::driver::ops::{Op, OpId, OpResources, Ops};
use crate::driver::parts::Parts;
use crate::driver::path::PathArguments;
use crate::executor;
use crate::file::AllocateMode;
use crate::limits::READ_BUFFER_BYTES;
use crate::pool_buffer::PoolBuffer;
use crate::stats::Stats;
use crate::wake::WakeState;

/// The driver of a simulated reactor.
pub(crate) struct Driver {
    pub(super) world: Rc<World>,
    pub(super) machine: Rc<Machine>,
    /// The reactor's key in the world.
    pub(super) key: u32,
    ops: RefCell<Ops>,
}

impl Driver {
    pub(super) fn new(world: Rc<World>, machine: Rc<Machine>, key: u32) -> Self {
        Self { world, machine, key, ops: RefCell::default() }
    }

    fn begin(&self, resources: OpResources) -> OpId {
        self.ops.borrow_mut().insert(resources)
    }

    /// Starts an operation that completes after a simulated disk latency.
    fn on_disk(&self, resources: OpResources, event: impl FnOnce(OpId) -> Event) -> Op {
        let id = self.begin(resources);
        let event = event(id);
        let sync_delay_ns = match event {
            Event::Sync { .. } | Event::SyncFileSystem { .. } | Event::Write { is_dsync: true, .. } => {
                self.machine.queue_sync()
            }
            _ => 0,
        };
        self.world.schedule_after_disk_latency(self.machine.disk_delay_ns.get() + sync_delay_ns, event);
        Op::new(id)
    }

    fn call(&self, resources: OpResources, call: Call) -> Op {
        let reactor = self.key;
        self.on_disk(resources, |op| Event::Call { reactor, op, call })
    }

    /// Completes an operation and wakes its task.
    pub(super) fn complete(&self, id: OpId, result: i32) {
        let done = self.ops.borrow_mut().complete(id, result, 0, |_, _| Bytes::new());
        drop(done.resources);
        if let Some(waker) = done.waker {
            waker.wake();
        }
    }

    /// Returns the file handle for the result of an open operation, or `None` if the current reactor is not
    /// simulated.
    pub(crate) fn handle_of_result(result: i32) -> Option<Handle> {
        executor::try_with(|reactor| {
            let driver = reactor?.driver().simulated()?;
            let boot = driver.machine.boot.get();
            Some(Handle { machine: driver.machine.id, boot, number: result as u32 })
        })
    }

    pub(crate) fn ops(&self) -> &RefCell<Ops> {
        &self.ops
    }

    /// Does nothing, because the world checks every reactor's wake queue on each step.
    #[allow(clippy::unused_self)]
    pub(crate) fn notify_later(&self, _target: &'static WakeState) {}

    pub(crate) fn fill_stats(&self, stats: &mut Stats) {
        let ops = self.ops.borrow();
        stats.operations = ops.started();
        stats.operations_in_flight = ops.in_flight();
    }

    pub(crate) fn cancel(&self, id: OpId) {
        self.world.schedule_soon(Event::Cancel { reactor: self.key, op: id });
    }

    #[allow(clippy::unused_self)]
    pub(crate) fn take(&self, kind: BufferKind) -> ChunkRequest {
        match kind {
            BufferKind::Writing => ChunkRequest::Exhausted,
            BufferKind::Reading => ChunkRequest::Ready(Memory::Plain(aligned(READ_BUFFER_BYTES))),
        }
    }

    #[allow(clippy::unused_self)]
    pub(crate) fn mark_prefaulted(&self, _kind: BufferKind, _chunks: u32) {}

    #[allow(clippy::unused_self)] // same signature as the io_uring driver
    pub(crate) fn prefault(&self, _region: &Arc<Region>, _chunks: Range<u32>) -> Option<Op> {
        None
    }

    pub(crate) fn read(&self, file: &Arc<OpenFile>, buffer: BytesMut, count: usize, position: u64) -> Op {
        let (reactor, handle) = (self.key, handle_number(file));
        self.on_disk(OpResources::Read(file.clone(), buffer), |op| Event::Read {
            reactor,
            op,
            handle,
            position,
            count,
        })
    }

    #[allow(clippy::unused_self)]
    pub(crate) fn read_fixed(&self, _file: &Arc<OpenFile>, _chunk: Chunk, _range: FixedRange) -> Op {
        panic!("a simulated reactor has no registered buffers")
    }

    pub(crate) fn write(&self, file: &Arc<OpenFile>, data: Bytes, position: u64, flags: i32) -> Op {
        let (reactor, handle) = (self.key, handle_number(file));
        let is_dsync = flags & libc::RWF_DSYNC != 0;
        self.on_disk(OpResources::Write(file.clone(), data), |op| Event::Write {
            reactor,
            op,
            handle,
            position,
            is_dsync,
            then_sync: None,
        })
    }

    pub(crate) fn write_parts(&self, file: &Arc<OpenFile>, parts: Parts, position: u64) -> Op {
        let (reactor, handle) = (self.key, handle_number(file));
        self.on_disk(OpResources::WriteParts(file.clone(), parts), |op| Event::Write {
            reactor,
            op,
            handle,
            position,
            is_dsync: false,
            then_sync: None,
        })
    }

    pub(crate) fn write_then_sync(&self, file: &Arc<OpenFile>, data: Bytes, position: u64) -> (Op, Op) {
        if self.world.is_injected(super::InjectedBug::UnlinkedWriteAndSync) {
            return (self.write(file, data, position, 0), self.sync(file, FsyncFlags::DATASYNC));
        }
        let (reactor, handle) = (self.key, handle_number(file));
        let sync = self.begin(OpResources::File(file.clone()));
        let write = self.on_disk(OpResources::Write(file.clone(), data), |op| Event::Write {
            reactor,
            op,
            handle,
            position,
            is_dsync: false,
            then_sync: Some(sync),
        });
        (write, Op::new(sync))
    }

    pub(crate) fn sync(&self, file: &Arc<OpenFile>, _flags: FsyncFlags) -> Op {
        let (reactor, handle) = (self.key, handle_number(file));
        let up_to = self.machine.disk.borrow().last_sequence();
        self.on_disk(OpResources::File(file.clone()), |op| Event::Sync { reactor, op, handle, up_to })
    }

    pub(crate) fn write_out(&self, file: &Arc<OpenFile>, range: CacheRange) -> Op {
        let (handle, up_to) = (handle_number(file), self.machine.disk.borrow().last_sequence());
        self.call(OpResources::File(file.clone()), Call::WriteOut { handle, range: byte_range(range), up_to })
    }

    /// Starts a file system sync. The `io_uring` driver has no equivalent.
    pub(crate) fn sync_file_system(&self, file: &Arc<OpenFile>) -> Op {
        let (reactor, handle) = (self.key, handle_number(file));
        let up_to = self.machine.disk.borrow().last_sequence();
        self.on_disk(OpResources::File(file.clone()), |op| Event::SyncFileSystem {
            reactor,
            op,
            handle,
            up_to,
        })
    }

    pub(crate) fn allocate(
        &self,
        file: &Arc<OpenFile>,
        position: u64,
        length: u64,
        mode: AllocateMode,
    ) -> Op {
        let handle = handle_number(file);
        self.call(OpResources::File(file.clone()), Call::Allocate { handle, end: position + length, mode })
    }

    pub(crate) fn open(&self, path: &Path, flags: i32) -> io::Result<Op> {
        Ok(self.call(OpResources::Nothing, Call::Open { path: validate_path(path)?, flags }))
    }

    pub(crate) fn make_dir(&self, path: &Path) -> io::Result<Op> {
        Ok(self.call(OpResources::Nothing, Call::MakeDir(validate_path(path)?)))
    }

    pub(crate) fn unlink(&self, path: &Path, flags: i32) -> io::Result<Op> {
        let is_dir = flags & libc::AT_REMOVEDIR != 0;
        Ok(self.call(OpResources::Nothing, Call::Unlink { path: validate_path(path)?, is_dir }))
    }

    pub(crate) fn rename(&self, from: &Path, to: &Path) -> io::Result<Op> {
        Ok(self
            .call(OpResources::Nothing, Call::Rename { from: validate_path(from)?, to: validate_path(to)? }))
    }

    pub(crate) fn status(&self, path: &Path) -> io::Result<Op> {
        Ok(self.call(OpResources::Path(PathArguments::new(path)?), Call::Status(path.to_path_buf())))
    }

    pub(crate) fn connect(&self, socket: &Rc<Socket>, address: SocketAddr) -> Op {
        let op = self.begin(OpResources::Socket(socket.clone()));
        self.world.connect(self.key, self.machine.id, op, endpoint(socket), address);
        Op::new(op)
    }

    pub(crate) fn accept(&self, queue: &Rc<AcceptQueue>) {
        let op = self.begin(OpResources::Accept(queue.clone()));
        queue.set_operation(Op::new(op).park());
        self.world.accept(self.key, op, endpoint(queue.listener()), queue);
    }

    pub(crate) fn receive(&self, socket: &Rc<Socket>, _wait_first: bool) -> Op {
        let op = self.begin(OpResources::Receive(socket.clone()));
        self.world.receive(self.key, op, endpoint(socket));
        Op::new(op)
    }

    pub(crate) fn receive_into(&self, socket: &Rc<Socket>, buffer: PoolBuffer) -> Op {
        let op = self.begin(OpResources::ReceiveInto(socket.clone(), buffer));
        self.world.receive(self.key, op, endpoint(socket));
        Op::new(op)
    }

    pub(crate) fn send(&self, socket: &Rc<Socket>, data: Bytes) -> Op {
        let op = self.begin(OpResources::Send(socket.clone(), data));
        self.world.send(self.key, op, endpoint(socket));
        Op::new(op)
    }

    pub(crate) fn send_parts(&self, socket: &Rc<Socket>, parts: Box<SendParts>) -> Op {
        let op = self.begin(OpResources::SendParts(socket.clone(), parts));
        self.world.send(self.key, op, endpoint(socket));
        Op::new(op)
    }

    pub(crate) fn send_now(&self, socket: &Rc<Socket>, data: Bytes) -> Op {
        let op = self.begin(OpResources::Send(socket.clone(), data));
        self.world.send_now(self.key, op, endpoint(socket));
        Op::new(op)
    }

    pub(crate) fn send_parts_now(&self, socket: &Rc<Socket>, parts: Box<SendParts>) -> Op {
        let op = self.begin(OpResources::SendParts(socket.clone(), parts));
        self.world.send_now(self.key, op, endpoint(socket));
        Op::new(op)
    }

    pub(crate) fn writable(&self, socket: &Rc<Socket>) -> Op {
        let op = self.begin(OpResources::Socket(socket.clone()));
        self.world.wait_for(op, endpoint(socket), Interest::Writable);
        Op::new(op)
    }

    pub(crate) fn readable(&self, socket: &Rc<Socket>) -> Op {
        let op = self.begin(OpResources::Socket(socket.clone()));
        self.world.wait_for(op, endpoint(socket), Interest::Readable);
        Op::new(op)
    }

    pub(crate) fn peer_closed(&self, socket: &Rc<Socket>) -> Op {
        let op = self.begin(OpResources::Socket(socket.clone()));
        self.world.wait_for(op, endpoint(socket), Interest::PeerClosed);
        Op::new(op)
    }
}

fn handle_number(file: &OpenFile) -> u32 {
    file.simulated.as_ref().map_or(0, |handle| handle.number)
}

fn byte_range(range: CacheRange) -> Range<usize> {
    let start = range.position as usize;
    start..if range.length == 0 { usize::MAX } else { start + range.length as usize }
}

fn endpoint(socket: &Socket) -> u64 {
    socket.simulated.as_ref().map_or(0, |endpoint| endpoint.id)
}

fn validate_path(path: &Path) -> io::Result<PathBuf> {
    PathArguments::new(path)?;
    Ok(path.to_path_buf())
}
