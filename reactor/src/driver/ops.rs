//! Tracks in-flight operations in a slab of generation-tagged slots.
//!
//! A slot owns everything that its operation uses ([`OpResources`]) from the push until the final completion.
//! The future ([`Op`]) holds only an ID. If it is dropped early, the slot is orphaned and freed by its
//! completion.

use std::cell::RefCell;
use std::io;
use std::marker::PhantomData;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use io_uring::cqueue;

use super::file::OpenFile;
use super::fixed::{Chunk, Region};
use super::net::{AcceptQueue, Accepted, SendParts, Socket, SocketAddress};
use super::parts::Parts;
use super::path::PathArguments;
use super::pipe::Pipe;
use super::recv_buffers::RecvBuffers;
use crate::executor;
use crate::limits::DISK_STALL_THRESHOLD;
use crate::pool_buffer::PoolBuffer;
use crate::time::{self, Instant};

/// The completion flag of a multishot operation that will complete again. All backends use the flags of `io_uring`.
pub(crate) const MORE: u32 = 1 << 1;

/// Returns the completion flags of a receive into the provided buffer `bid`.
pub(crate) fn buffer_flags(bid: u16) -> u32 {
    u32::from(bid) << 16 | 1
}

/// The resources that an operation owns while it is in flight.
#[allow(dead_code)] // most fields exist only to keep their values alive
pub(crate) enum OpResources {
    Nothing,
    Region(Arc<Region>),
    File(Arc<OpenFile>),
    Read(Arc<OpenFile>, BytesMut),
    ReadFixed(Arc<OpenFile>, Chunk),
    Write(Arc<OpenFile>, Bytes),
    WriteParts(Arc<OpenFile>, Parts),
    Path(Box<PathArguments>),
    /// A path being opened. If the future is dropped, the resulting descriptor is closed.
    Open(Box<PathArguments>),
    Socket(Rc<Socket>),
    Receive(Rc<Socket>),
    ReceiveInto(Rc<Socket>, PoolBuffer),
    Send(Rc<Socket>, Bytes),
    SendParts(Rc<Socket>, Box<SendParts>),
    Connect(Rc<Socket>, Box<SocketAddress>),
    Accept(Rc<AcceptQueue>),
    /// A splice from a file to a pipe.
    Fill(Arc<OpenFile>, Rc<Pipe>),
    /// A splice from a pipe to a socket.
    Drain(Rc<Socket>, Rc<Pipe>),
    /// A copy of the data from a receive that completed while parked. The provided buffer has already been
    /// returned.
    Received(Bytes),
}

impl OpResources {
    /// Returns `true` if dropping the future cancels the operation. Writes and directory operations run to
    /// completion.
    pub(crate) fn cancel_when_dropped(&self) -> bool {
        match self {
            Self::Read(..)
            | Self::ReadFixed(..)
            | Self::Socket(_)
            | Self::Receive(_)
            | Self::ReceiveInto(..)
            | Self::Send(..)
            | Self::SendParts(..)
            | Self::Connect(..)
            | Self::Accept(_)
            | Self::Fill(..)
            | Self::Drain(..) => true,
            Self::Nothing
            | Self::Region(_)
            | Self::File(_)
            | Self::Write(..)
            | Self::WriteParts(..)
            | Self::Path(_)
            | Self::Open(_)
            | Self::Received(_) => false,
        }
    }

    /// Returns `true` if the operation reads a file.
    fn is_disk_read(&self) -> bool {
        matches!(self, Self::Read(..) | Self::ReadFixed(..) | Self::Fill(..))
    }

    /// Returns `true` if the operation writes to or syncs the disk.
    fn is_disk_write(&self) -> bool {
        matches!(self, Self::Write(..) | Self::WriteParts(..) | Self::File(_))
    }
}

/// Identifies an operation by its slot and the slot's generation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OpId {
    slot: u32,
    generation: u32,
}

impl OpId {
    pub(crate) fn user_data(self) -> u64 {
        u64::from(self.generation) << 32 | u64::from(self.slot)
    }

    pub(crate) fn from_user_data(user_data: u64) -> Self {
        Self { slot: user_data as u32, generation: (user_data >> 32) as u32 }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Free,
    /// In flight, with a future waiting for it.
    Awaited,
    /// In flight without a future. The owning stream will resume it later.
    Parked,
    /// In flight, but its result is no longer wanted.
    Orphan,
    Done,
}

/// The other operation of a linked pair. The kernel posts one completion per pair: for the first operation if
/// it fails, otherwise for the second.
#[derive(Clone, Copy, Debug)]
enum Partner {
    /// The first operation and its length. A completion of the second implies that it transferred all those
    /// bytes.
    First(OpId, i32),
    /// The second operation. A completion of the first implies that it never started.
    Second(OpId),
}

struct Slot {
    generation: u32,
    state: State,
    link_broken: bool,
    partner: Option<Partner>,
    result: i32,
    flags: u32,
    waker: Option<Waker>,
    resources: OpResources,
}

/// The operation table of one reactor.
#[derive(Default)]
pub(crate) struct Ops {
    slots: Vec<Slot>,
    free: Vec<u32>,
    in_flight: usize,
    started: u64,
    disk: DiskProgress,
    disk_reads: usize,
}

/// Tracks the progress of disk writes to detect stalls.
#[derive(Default)]
struct DiskProgress {
    in_flight: usize,
    /// When the disk was last idle or last completed an operation.
    last_progress: Instant,
}

impl DiskProgress {
    fn on_start(&mut self, now: Instant) {
        if self.in_flight == 0 {
            self.last_progress = now;
        }
        self.in_flight += 1;
    }

    fn on_complete(&mut self, now: Instant) {
        self.in_flight -= 1;
        self.last_progress = now;
    }

    fn is_stalled(&self, now: Instant) -> bool {
        self.in_flight > 0 && now.since(self.last_progress) > DISK_STALL_THRESHOLD
    }
}

/// The follow-up work for a completion, which must run while nothing is borrowed.
#[derive(Default)]
pub(crate) struct CompletionActions {
    pub(crate) waker: Option<Waker>,
    pub(crate) resources: Option<OpResources>,
    pub(crate) unwanted_buffer: Option<u16>,
    pub(crate) accepted: Option<Accepted>,
}

impl Ops {
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub(crate) fn started(&self) -> u64 {
        self.started
    }

    /// Returns `true` if submitting a write could block the thread. A write updates the file's modification
    /// time and may wait for the journal, which a stalled disk cannot commit.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        self.disk.in_flight > 0 && self.disk.is_stalled(time::now())
    }

    /// Returns `true` if a file read, write or sync is in flight.
    pub(crate) fn is_waiting_for_disk(&self) -> bool {
        self.disk.in_flight + self.disk_reads > 0
    }

    fn record_disk_completion(&mut self, id: OpId) {
        let resources = &self.get(id).resources;
        if resources.is_disk_write() {
            self.disk.on_complete(time::now());
        } else if resources.is_disk_read() {
            self.disk_reads -= 1;
        }
    }

    pub(crate) fn insert(&mut self, resources: OpResources) -> OpId {
        self.disk_reads += usize::from(resources.is_disk_read());
        if resources.is_disk_write() {
            self.disk.on_start(time::now());
        }
        self.in_flight += 1;
        self.started += 1;
        if let Some(slot) = self.free.pop() {
            let entry = &mut self.slots[slot as usize];
            entry.state = State::Awaited;
            entry.resources = resources;
            return OpId { slot, generation: entry.generation };
        }
        self.slots.push(Slot {
            generation: 0,
            state: State::Awaited,
            link_broken: false,
            partner: None,
            result: 0,
            flags: 0,
            waker: None,
            resources,
        });
        OpId { slot: self.slots.len() as u32 - 1, generation: 0 }
    }

    fn get(&mut self, id: OpId) -> &mut Slot {
        let slot = &mut self.slots[id.slot as usize];
        assert!(
            slot.generation == id.generation && slot.state != State::Free,
            "operation {id:?} is not live"
        );
        slot
    }

    fn release(&mut self, id: OpId) -> OpResources {
        let slot = self.get(id);
        slot.state = State::Free;
        slot.link_broken = false;
        slot.partner = None;
        slot.waker = None;
        // The top bit of `user_data` is reserved for completions without an operation.
        slot.generation = (slot.generation + 1) & 0x7FFF_FFFF;
        let resources = std::mem::replace(&mut slot.resources, OpResources::Nothing);
        self.free.push(id.slot);
        resources
    }

    /// Completes an operation that could not be submitted with `error`.
    pub(crate) fn fail(&mut self, id: OpId, error: &io::Error) {
        self.in_flight -= 1;
        self.record_disk_completion(id);
        let slot = self.get(id);
        slot.state = State::Done;
        slot.result = -error.raw_os_error().unwrap_or(libc::EIO);
        slot.flags = 0;
    }

    /// Links two operations. The kernel runs the second once the first has transferred all `bytes`.
    pub(crate) fn pair(&mut self, first: OpId, bytes: i32, second: OpId) {
        self.get(first).partner = Some(Partner::Second(second));
        self.get(second).partner = Some(Partner::First(first, bytes));
    }

    /// Returns the partner of a linked operation and the result that this completion implies for it, if any.
    pub(crate) fn implied_completion(&mut self, id: OpId, result: i32) -> Option<(OpId, i32)> {
        match self.get(id).partner? {
            Partner::First(first, bytes) => {
                self.get(first).partner = None;
                Some((first, bytes))
            }
            Partner::Second(second) => {
                let Some(Partner::First(_, bytes)) = self.get(second).partner.take() else { return None };
                (result != bytes).then_some((second, -libc::ECANCELED))
            }
        }
    }

    /// Marks the second operation of a pair as split from the first, so that it is reported as canceled even
    /// if it succeeds.
    ///
    /// The first operation posts a completion only if it fails. Otherwise its slot and memory are leaked.
    pub(crate) fn mark_link_broken(&mut self, id: OpId) {
        let slot = self.get(id);
        slot.link_broken = true;
        if let Some(Partner::First(first, _)) = slot.partner.take() {
            self.get(first).partner = None;
        }
    }

    /// Records a completion and returns the follow-up work.
    pub(crate) fn complete(
        &mut self,
        id: OpId,
        result: i32,
        flags: u32,
        copy_buffer: impl FnOnce(u16, usize) -> Bytes,
    ) -> CompletionActions {
        let more = cqueue::more(flags);
        if !more {
            self.in_flight -= 1;
        }
        self.record_disk_completion(id);
        let slot = self.get(id);
        if let OpResources::Accept(queue) = &slot.resources {
            let queue = queue.clone();
            let pause = queue.on_completion(result, more);
            let resources = (!more).then(|| self.release(id));
            return CompletionActions {
                resources,
                accepted: Some(Accepted { queue, pause }),
                ..CompletionActions::default()
            };
        }
        assert!(!more, "only accept is a multishot operation");
        slot.result = if slot.link_broken && result >= 0 { -libc::ECANCELED } else { result };
        slot.flags = flags;
        let buffer = cqueue::buffer_select(flags);
        match slot.state {
            State::Orphan => {
                if let (OpResources::Open(_), true) = (&slot.resources, result >= 0) {
                    super::path::close(result);
                }
                CompletionActions {
                    resources: Some(self.release(id)),
                    unwanted_buffer: buffer,
                    ..CompletionActions::default()
                }
            }
            State::Parked => {
                let mut resources = None;
                if let Some(bid) = buffer {
                    let received = copy_buffer(bid, result as usize);
                    resources = Some(std::mem::replace(&mut slot.resources, OpResources::Received(received)));
                    slot.flags = 0;
                }
                slot.state = State::Done;
                CompletionActions { resources, unwanted_buffer: buffer, ..CompletionActions::default() }
            }
            State::Awaited => {
                slot.state = State::Done;
                CompletionActions { waker: slot.waker.take(), ..CompletionActions::default() }
            }
            State::Free | State::Done => unreachable!("operation {id:?} completed twice"),
        }
    }

    /// Returns the resources of an in-flight operation, or `None` if it has completed.
    pub(crate) fn resources_of(&mut self, id: OpId) -> Option<&mut OpResources> {
        let slot = self.slots.get_mut(id.slot as usize)?;
        let running = matches!(slot.state, State::Awaited | State::Parked | State::Orphan);
        (slot.generation == id.generation && running).then_some(&mut slot.resources)
    }

    /// Returns the in-flight operations to cancel at shutdown.
    pub(crate) fn cancellable(&self) -> Vec<OpId> {
        let running = |slot: &Slot| matches!(slot.state, State::Awaited | State::Parked | State::Orphan);
        self.slots
            .iter()
            .enumerate()
            .filter(|(_, slot)| running(slot) && slot.resources.cancel_when_dropped())
            .map(|(index, slot)| OpId { slot: index as u32, generation: slot.generation })
            .collect()
    }
}

/// Records a completion and wakes the task that waits for it. Calls `cancel` if a multishot accept must pause.
pub(crate) fn deliver(
    ops: &RefCell<Ops>,
    recv_buffers: &RecvBuffers,
    id: OpId,
    result: i32,
    flags: u32,
    cancel: impl FnOnce(),
) {
    if cqueue::buffer_select(flags).is_some() {
        recv_buffers.record_filled();
    }
    let copy = |bid, count| Bytes::copy_from_slice(recv_buffers.slice(bid, count));
    let done = ops.borrow_mut().complete(id, result, flags, copy);
    // Run destructors and wakers only now that nothing is borrowed.
    if let Some(bid) = done.unwanted_buffer {
        recv_buffers.recycle(bid);
    }
    drop(done.resources);
    if let Some(accepted) = done.accepted {
        if accepted.pause {
            cancel();
        }
        accepted.queue.arrived.notify_one_waiting();
    }
    if let Some(waker) = done.waker {
        waker.wake();
    }
}

/// A completed operation: its result (a count or a negative errno), the completion flags, and its resources.
pub(crate) struct Completion {
    pub(crate) result: i32,
    pub(crate) flags: u32,
    pub(crate) resources: OpResources,
}

/// A future that resolves when an operation completes.
pub(crate) struct Op {
    id: Option<OpId>,
    /// The ID is meaningful only on the thread of its reactor.
    not_send: PhantomData<Rc<()>>,
}

impl Op {
    pub(crate) fn new(id: OpId) -> Self {
        Self { id: Some(id), not_send: PhantomData }
    }

    /// Detaches the operation from this future and leaves it running. [`Op::resume`] waits for it again.
    pub(crate) fn park(&mut self) -> Option<OpId> {
        let id = self.id.take()?;
        executor::try_with(|reactor| {
            let reactor = reactor?;
            let mut ops = reactor.driver().ops().borrow_mut();
            let slot = ops.get(id);
            slot.waker = None;
            match (slot.state, cqueue::buffer_select(slot.flags)) {
                (State::Awaited, _) => slot.state = State::Parked,
                // It may not be resumed soon, so copy the data and return the pooled buffer now.
                (State::Done, Some(bid)) => {
                    let buffers = reactor.driver().recv_buffers();
                    slot.flags = 0;
                    let received = Bytes::copy_from_slice(buffers.slice(bid, slot.result as usize));
                    let socket = std::mem::replace(&mut slot.resources, OpResources::Received(received));
                    drop(ops);
                    drop(socket);
                    buffers.recycle(bid);
                }
                _ => {}
            }
            Some(id)
        })
    }

    /// Returns a future for a parked operation.
    pub(crate) fn resume(id: OpId) -> Self {
        executor::with(|reactor| {
            let mut ops = reactor.driver().ops().borrow_mut();
            let slot = ops.get(id);
            if slot.state == State::Parked {
                slot.state = State::Awaited;
            }
        });
        Self::new(id)
    }
}

impl Future for Op {
    type Output = Completion;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Completion> {
        let Some(id) = self.id else { panic!("operation polled after completion") };
        let completion = executor::with(|reactor| {
            let mut ops = reactor.driver().ops().borrow_mut();
            let slot = ops.get(id);
            if slot.state == State::Done {
                let (result, flags) = (slot.result, slot.flags);
                return Some(Completion { result, flags, resources: ops.release(id) });
            }
            if !slot.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
                slot.waker = Some(context.waker().clone());
            }
            None
        });
        match completion {
            Some(completion) => {
                self.id = None;
                Poll::Ready(completion)
            }
            None => Poll::Pending,
        }
    }
}

impl Drop for Op {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        executor::try_with(|reactor| {
            // After the reactor has exited, the slots are freed or leaked with the driver.
            let Some(driver) = reactor.map(executor::Reactor::driver) else { return };
            let mut ops = driver.ops().borrow_mut();
            let slot = ops.get(id);
            if slot.state == State::Done {
                let buffer = cqueue::buffer_select(slot.flags);
                if let (OpResources::Open(_), true) = (&slot.resources, slot.result >= 0) {
                    super::path::close(slot.result);
                }
                let resources = ops.release(id);
                drop(ops);
                drop(resources);
                if let Some(bid) = buffer {
                    driver.recv_buffers().recycle(bid);
                }
                return;
            }
            slot.state = State::Orphan;
            slot.waker = None;
            let cancel = slot.resources.cancel_when_dropped();
            drop(ops);
            if cancel {
                driver.cancel(id);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_stalled_when_no_write_completes() {
        let (mut disk, start) = (DiskProgress::default(), time::now());
        let at = |times: u32| start + DISK_STALL_THRESHOLD * times;
        assert!(!disk.is_stalled(at(9)), "an idle disk is not stalled");
        disk.on_start(at(10));
        disk.on_start(at(11));
        assert!(!disk.is_stalled(at(11)) && disk.is_stalled(at(12)));
        disk.on_complete(at(13));
        assert!(!disk.is_stalled(at(14)), "a completion counts as progress");
        assert!(disk.is_stalled(at(15)));
        disk.on_complete(at(16));
        assert!(!disk.is_stalled(at(20)), "no operation is in flight");
    }
}
