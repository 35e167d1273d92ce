//! The interface between the executor and its I/O backends, and the types that the backends share.
//!
//! [`ring`], [`epoll`] and the simulator provide the same completion-based operations. An operation is queued by a
//! task, submitted at the end of the loop iteration, and completes with a count or a negative errno.
//!
//! **Ownership.** Everything that the kernel accesses during an operation (buffers, paths, addresses, pipes,
//! descriptors) is stored in the operation's slot in [`ops`] until the final completion. Dropping an
//! operation's future requests cancellation where that is appropriate, and never frees anything early. An
//! operation also keeps its descriptor open.

pub(crate) mod file;
pub(crate) mod fixed;
pub(crate) mod inode;
pub(crate) mod net;
pub(crate) mod notifications;
pub(crate) mod ops;
pub(crate) mod parts;
pub(crate) mod path;
pub(crate) mod pipe;
pub(crate) mod recv_buffers;
mod residency;
pub(crate) mod send_file;

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use io_uring::types::FsyncFlags;

use crate::file::AllocateMode;
use crate::late_writes::LateWriteGuard;
use crate::pool_buffer::PoolBuffer;
use crate::slow_path::SlowPath;
use crate::stats::Stats;
use crate::wake::WakeState;
use crate::{Backend, epoll, ring};
use file::{CacheRange, FixedRange, OpenFile};
use fixed::{BufferKind, Chunk, ChunkRequest, Region};
use net::{AcceptQueue, SendParts, Socket};
use ops::{Op, OpId, Ops};
use parts::Parts;
use pipe::{Pipe, PipePool};
use recv_buffers::RecvBuffers;

/// The options for creating a driver.
#[derive(Clone, Debug)]
pub(crate) struct DriverOptions {
    /// `None` selects [`Backend::process_default`].
    pub(crate) backend: Option<Backend>,
    pub(crate) ring_entries: u32,
    /// The CPUs for the driver's workers. If it is empty, their affinity is not set.
    pub(crate) worker_cpus: Vec<usize>,
}

/// How long a driver may sleep in the kernel.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Wait {
    /// Submits and reaps without sleeping.
    No,
    /// Sleeps until an operation completes or the duration elapses.
    For(Duration),
    /// Sleeps until an operation completes.
    Forever,
}

/// The driver of one reactor.
#[allow(clippy::large_enum_variant)] // there is one per thread, and a box would cost every operation a load
pub(crate) enum Driver {
    Ring(ring::Driver),
    Epoll(epoll::Driver),
    #[cfg(feature = "simulator")]
    Sim(crate::sim::Driver),
}

impl Driver {
    /// Creates a driver for the calling thread.
    pub(crate) fn new(shared: &'static WakeState, options: &DriverOptions) -> io::Result<Self> {
        let may_fall_back = options.backend.is_none() && Backend::may_fall_back();
        // A failed ring setup takes a second, so the reactors after the first one do not try.
        let has_fallen_back = may_fall_back && SlowPath::Epoll.reason().is_some();
        if options.backend.unwrap_or_else(Backend::process_default) == Backend::IoUring && !has_fallen_back {
            match ring::Driver::new(shared, options) {
                Err(error) if may_fall_back && error.kind() == io::ErrorKind::OutOfMemory => {
                    shared.set_ring_descriptor(-1);
                    SlowPath::Epoll
                        .report(|| format!("some shards use the epoll I/O backend, because {error}"));
                }
                driver => return driver.map(Self::Ring),
            }
        }
        epoll::Driver::new(shared, options).map(Self::Epoll)
    }

    /// Returns the simulator's driver, or `None` on a real reactor.
    #[cfg(feature = "simulator")]
    pub(crate) fn simulated(&self) -> Option<&crate::sim::Driver> {
        if let Self::Sim(driver) = self { Some(driver) } else { None }
    }
}

/// Defines methods that forward to the backend. Those marked `real_backends` panic on a simulated reactor.
macro_rules! dispatch {
    (@all_backends $driver:ident, $call:expr) => { $call };
    (@real_backends $driver:ident, $call:expr) => {{
        let _ = $driver;
        panic!("a simulated reactor has no ring or epoll instance")
    }};
    ($scope:ident: $(fn $name:ident(&self $(, $argument:ident: $type:ty)*) $(-> $result:ty)?;)*) => {
        impl Driver {
            $(#[inline] pub(crate) fn $name(&self $(, $argument: $type)*) $(-> $result)? {
                match self {
                    Self::Ring(driver) => driver.$name($($argument),*),
                    Self::Epoll(driver) => driver.$name($($argument),*),
                    #[cfg(feature = "simulator")]
                    Self::Sim(driver) => dispatch!(@$scope driver, driver.$name($($argument),*)),
                }
            })*
        }
    };
}

dispatch! {
    all_backends:
    fn ops(&self) -> &RefCell<Ops>;
    fn notify_later(&self, target: &'static WakeState);
    fn fill_stats(&self, stats: &mut Stats);
    fn cancel(&self, id: OpId);
    fn take(&self, kind: BufferKind) -> ChunkRequest;
    fn mark_prefaulted(&self, kind: BufferKind, chunks: u32);
    fn prefault(&self, region: &Arc<Region>, chunks: Range<u32>) -> Option<Op>;
    fn read(&self, file: &Arc<OpenFile>, buffer: BytesMut, count: usize, position: u64) -> Op;
    fn read_fixed(&self, file: &Arc<OpenFile>, chunk: Chunk, range: FixedRange) -> Op;
    fn write(&self, file: &Arc<OpenFile>, data: Bytes, position: u64, flags: i32) -> Op;
    fn write_parts(&self, file: &Arc<OpenFile>, parts: Parts, position: u64) -> Op;
    fn write_then_sync(&self, file: &Arc<OpenFile>, data: Bytes, position: u64) -> (Op, Op);
    fn sync(&self, file: &Arc<OpenFile>, flags: FsyncFlags) -> Op;
    fn write_out(&self, file: &Arc<OpenFile>, range: CacheRange) -> Op;
    fn allocate(&self, file: &Arc<OpenFile>, position: u64, length: u64, mode: AllocateMode) -> Op;
    fn open(&self, path: &Path, flags: i32) -> io::Result<Op>;
    fn make_dir(&self, path: &Path) -> io::Result<Op>;
    fn unlink(&self, path: &Path, flags: i32) -> io::Result<Op>;
    fn rename(&self, from: &Path, to: &Path) -> io::Result<Op>;
    fn status(&self, path: &Path) -> io::Result<Op>;
    fn connect(&self, socket: &Rc<Socket>, address: SocketAddr) -> Op;
    fn accept(&self, queue: &Rc<AcceptQueue>);
    fn receive(&self, socket: &Rc<Socket>, wait_first: bool) -> Op;
    fn receive_into(&self, socket: &Rc<Socket>, buffer: PoolBuffer) -> Op;
    fn send(&self, socket: &Rc<Socket>, data: Bytes) -> Op;
    fn send_parts(&self, socket: &Rc<Socket>, parts: Box<SendParts>) -> Op;
    fn send_now(&self, socket: &Rc<Socket>, data: Bytes) -> Op;
    fn send_parts_now(&self, socket: &Rc<Socket>, parts: Box<SendParts>) -> Op;
    fn writable(&self, socket: &Rc<Socket>) -> Op;
    fn readable(&self, socket: &Rc<Socket>) -> Op;
    fn peer_closed(&self, socket: &Rc<Socket>) -> Op;
}

dispatch! {
    real_backends:
    fn recv_buffers(&self) -> &Rc<RecvBuffers>;
    fn pipes(&self) -> &PipePool;
    fn register_guard(&self, guard: &Arc<LateWriteGuard>) -> io::Result<()>;
    fn close(&self, descriptor: OwnedFd);
    fn truncate(&self, file: &Arc<OpenFile>, length: u64) -> Op;
    fn fill(&self, file: &Arc<OpenFile>, position: u64, pipe: &Rc<Pipe>, count: usize) -> Op;
    fn drain(&self, pipe: &Rc<Pipe>, socket: &Rc<Socket>, count: usize) -> Op;
    fn submit_and_reap(&self, wait: Wait) -> io::Result<()>;
    fn has_completions(&self) -> bool;
    fn send_notifications(&self);
    fn expect_notification(&self);
    fn shut_down(&self) -> bool;
}
