//! Task wakers, and the queue through which other threads wake a reactor's tasks.
//!
//! A waker's data pointer is an integer that packs the reactor ID (16 bits), the task slot (24 bits) and its
//! generation (24 bits). Wakers are not reference counted and may outlive their task, reactor and thread.
//! Waking a stale one does nothing, or at worst causes one spurious poll of a newer task.
//!
//! **Remote queue.** Every task slot has a [`WakeCell`] that is never freed. A wake-up from another thread
//! sets the cell's queued bit and, if the bit was clear, pushes the cell onto the reactor's intrusive stack.
//! The queue is therefore bounded by the number of tasks and never allocates. The reactor takes the whole
//! stack with one swap and clears each queued bit *before* polling, so a later wake-up queues the task again.
//!
//! **Sleep.** The `sleep` state is `AWAKE`, `SLEEPING` or one of two `NOTIFIED` values. The reactor stores
//! `SLEEPING` and then checks the stack. A waker pushes and then attempts a compare-and-swap from `SLEEPING`
//! to `NOTIFIED`. All four operations are `SeqCst`, so either the push precedes the check and the reactor
//! does not sleep, or the store precedes the swap and the waker notifies. Only the thread whose swap succeeds
//! sends a notification: a ring message if it has a ring, and an eventfd write otherwise. Both stay
//! pending until the reactor reaps them, even if it has not entered the kernel yet.
//!
//! **Exit.** The state of an exited reactor stays `AWAKE`, so wakers push but never notify. Its [`WakeState`]
//! (cells and eventfd) is passed to the next reactor with the same ID, which continues the task generations.

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicI32, AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::task::{RawWaker, RawWakerVTable, Waker};

use crate::executor;
use crate::limits::{REACTORS_MAX, TASKS_MAX};
use crate::sys;

const EMPTY: u32 = u32::MAX;
const CELLS_PER_CHUNK: usize = 4096;
const CHUNKS: usize = TASKS_MAX / CELLS_PER_CHUNK;
const GENERATION_MASK: u32 = (1 << 24) - 1;

const AWAKE: u32 = 0;
const SLEEPING: u32 = 1;
const NOTIFIED_BY_RING: u32 = 2;
const NOTIFIED_BY_EVENT: u32 = 3;

/// Identifies a task of a reactor by its slot and the slot's generation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TaskId {
    pub(crate) slot: u32,
    pub(crate) generation: u32,
}

impl TaskId {
    /// Returns the generation of the next task in the same slot.
    pub(crate) fn next_generation(self) -> u32 {
        (self.generation + 1) & GENERATION_MASK
    }
}

/// The part of a reactor that other threads can access. It is never freed.
pub(crate) struct WakeState {
    id: u16,
    head: AtomicU32,
    sleep: AtomicU32,
    ring: AtomicI32,
    event: OwnedFd,
    undelivered: AtomicU64,
    chunks: Box<[OnceLock<Box<[WakeCell]>>]>,
}

struct WakeCell {
    /// Bit 0 is set while the cell is on the stack or about to be pushed. The other bits hold the task's
    /// generation.
    state: AtomicU32,
    next: AtomicU32,
}

impl WakeCell {
    fn new() -> Self {
        Self { state: AtomicU32::new(0), next: AtomicU32::new(EMPTY) }
    }
}

/// How a reactor was notified during its sleep.
pub(crate) enum WakeReason {
    /// No notification was sent.
    NotNotified,
    /// A ring message has arrived or is in flight.
    ByRing,
    /// The eventfd is readable or about to become readable.
    ByEvent,
}

static REACTORS: [OnceLock<&'static WakeState>; REACTORS_MAX] = [const { OnceLock::new() }; REACTORS_MAX];
static IDS: Mutex<Ids> = Mutex::new(Ids { used: 0, free: Vec::new() });

struct Ids {
    used: u16,
    free: Vec<u16>,
}

impl WakeState {
    /// Acquires an unused reactor ID and returns its state.
    pub(crate) fn acquire() -> std::io::Result<&'static WakeState> {
        let mut ids = IDS.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(id) = ids.free.pop() {
            let shared = REACTORS[id as usize]
                .get()
                .ok_or_else(|| std::io::Error::other("free reactor ID has no state"))?;
            return Ok(shared);
        }
        if ids.used as usize >= REACTORS_MAX {
            return Err(std::io::Error::other("too many reactors in this process"));
        }
        // SAFETY: `eventfd` takes no pointers.
        let descriptor = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
        sys::check(descriptor.into())?;
        // SAFETY: The descriptor was just opened and has no other owner.
        let event = unsafe { OwnedFd::from_raw_fd(descriptor) };
        let shared: &'static WakeState = Box::leak(Box::new(WakeState {
            id: ids.used,
            head: AtomicU32::new(EMPTY),
            sleep: AtomicU32::new(AWAKE),
            ring: AtomicI32::new(-1),
            event,
            undelivered: AtomicU64::new(0),
            chunks: (0..CHUNKS).map(|_| OnceLock::new()).collect(),
        }));
        let _ = REACTORS[ids.used as usize].set(shared);
        ids.used += 1;
        Ok(shared)
    }

    /// Releases the ID for reuse after its reactor has exited.
    pub(crate) fn release(&self) {
        IDS.lock().unwrap_or_else(PoisonError::into_inner).free.push(self.id);
    }

    /// Returns the state of reactor `id`, or `None` if that ID was never used.
    pub(crate) fn get(id: u16) -> Option<&'static WakeState> {
        REACTORS.get(id as usize)?.get().copied()
    }

    pub(crate) fn id(&self) -> u16 {
        self.id
    }

    /// Returns the eventfd that wakes the reactor.
    pub(crate) fn event_descriptor(&self) -> RawFd {
        self.event.as_raw_fd()
    }

    /// Returns the descriptor that ring messages are sent to. Only the thread that claimed the notification
    /// may use it.
    pub(crate) fn ring_descriptor(&self) -> RawFd {
        self.ring.load(Ordering::Acquire)
    }

    pub(crate) fn set_ring_descriptor(&self, ring: RawFd) {
        self.ring.store(ring, Ordering::Release);
    }

    /// Allocates the cell of `slot` if necessary, and returns the generation for the slot's next task.
    pub(crate) fn prepare_cell(&self, slot: u32) -> u32 {
        self.chunks[slot as usize / CELLS_PER_CHUNK]
            .get_or_init(|| (0..CELLS_PER_CHUNK).map(|_| WakeCell::new()).collect());
        self.cell(slot).map_or(0, |cell| cell.state.load(Ordering::Acquire) >> 1)
    }

    /// Sets the generation of `slot`, which invalidates the wakers of its earlier tasks.
    pub(crate) fn set_generation(&self, slot: u32, generation: u32) {
        let Some(cell) = self.cell(slot) else { return };
        let mut old = cell.state.load(Ordering::Relaxed);
        while let Err(current) = cell.state.compare_exchange_weak(
            old,
            generation << 1 | old & 1,
            Ordering::AcqRel,
            Ordering::Relaxed,
        ) {
            old = current;
        }
    }

    fn cell(&self, slot: u32) -> Option<&WakeCell> {
        self.chunks.get(slot as usize / CELLS_PER_CHUNK)?.get()?.get(slot as usize % CELLS_PER_CHUNK)
    }

    /// Queues a task from any thread. Returns `false` if the task has ended or is already queued.
    fn push(&self, task: TaskId) -> bool {
        let Some(cell) = self.cell(task.slot) else { return false };
        if cell.state.load(Ordering::Acquire) >> 1 != task.generation {
            return false;
        }
        if cell.state.fetch_or(1, Ordering::AcqRel) & 1 == 1 {
            return false;
        }
        let mut head = self.head.load(Ordering::Relaxed);
        loop {
            cell.next.store(head, Ordering::Relaxed);
            match self.head.compare_exchange_weak(head, task.slot, Ordering::SeqCst, Ordering::Relaxed) {
                Ok(_) => return true,
                Err(current) => head = current,
            }
        }
    }

    /// Returns `true` if the remote queue is not empty.
    pub(crate) fn has_remote(&self) -> bool {
        self.head.load(Ordering::SeqCst) != EMPTY
    }

    /// Drains the remote queue into `out`, oldest first.
    pub(crate) fn take_remote(&self, out: &mut Vec<TaskId>) {
        if self.head.load(Ordering::Relaxed) == EMPTY {
            return;
        }
        let start = out.len();
        let mut slot = self.head.swap(EMPTY, Ordering::SeqCst);
        while slot != EMPTY {
            let Some(cell) = self.cell(slot) else { break };
            let cell_slot = slot;
            // Read the link before clearing the bit, because other threads may push this cell again after
            // that.
            slot = cell.next.load(Ordering::Relaxed);
            let state = cell.state.fetch_and(!1, Ordering::AcqRel);
            out.push(TaskId { slot: cell_slot, generation: state >> 1 });
        }
        out[start..].reverse();
    }

    /// Announces that the reactor is about to sleep. Returns `false` if it must not, because the remote queue
    /// has work.
    pub(crate) fn begin_sleep(&self) -> bool {
        self.sleep.store(SLEEPING, Ordering::SeqCst);
        !self.has_remote()
    }

    /// Ends the sleep announced by `begin_sleep`.
    pub(crate) fn end_sleep(&self) -> WakeReason {
        match self.sleep.swap(AWAKE, Ordering::SeqCst) {
            NOTIFIED_BY_RING => WakeReason::ByRing,
            NOTIFIED_BY_EVENT => WakeReason::ByEvent,
            _ => WakeReason::NotNotified,
        }
    }

    /// Claims the notification for the current sleep, which succeeds at most once. On `true`, the caller must
    /// send a ring message.
    pub(crate) fn claim_ring_notification(&self) -> bool {
        self.sleep.compare_exchange(SLEEPING, NOTIFIED_BY_RING, Ordering::SeqCst, Ordering::SeqCst).is_ok()
    }

    /// Notifies the reactor through its eventfd if it is asleep. Returns `true` if it was.
    pub(crate) fn notify_by_event(&self) -> bool {
        let is_claimed = self
            .sleep
            .compare_exchange(SLEEPING, NOTIFIED_BY_EVENT, Ordering::SeqCst, Ordering::SeqCst)
            .is_ok();
        if is_claimed {
            self.write_event();
        }
        is_claimed
    }

    /// Falls back to the eventfd for a claimed ring message that cannot be delivered.
    pub(crate) fn message_failed(&self) {
        self.undelivered.fetch_add(1, Ordering::Release);
        self.write_event();
    }

    /// Returns the total number of ring messages that were claimed but not delivered.
    pub(crate) fn undelivered(&self) -> u64 {
        self.undelivered.load(Ordering::Acquire)
    }

    /// Makes the eventfd readable.
    fn write_event(&self) {
        let one = 1u64;
        // SAFETY: `one` is valid for reading 8 bytes, and the descriptor is never closed.
        let count = unsafe { libc::write(self.event.as_raw_fd(), (&raw const one).cast(), 8) };
        debug_assert_eq!(count, 8, "eventfd write failed");
    }
}

const VTABLE: RawWakerVTable = RawWakerVTable::new(clone, wake, wake, forget);

/// Creates the waker for a task.
pub(crate) fn waker(reactor: u16, task: TaskId) -> Waker {
    let packed = (reactor as usize) << 48 | (task.slot as usize) << 24 | task.generation as usize;
    // SAFETY: The vtable never dereferences the data pointer, so it is sound for any value on any thread.
    unsafe { Waker::from_raw(RawWaker::new(std::ptr::without_provenance(packed), &VTABLE)) }
}

const _: () = assert!(usize::BITS == 64, "a waker packs 64 bits into its data pointer");

fn clone(packed: *const ()) -> RawWaker {
    RawWaker::new(packed, &VTABLE)
}

fn forget(_: *const ()) {}

fn wake(packed: *const ()) {
    let packed = packed.addr();
    let reactor = (packed >> 48) as u16;
    let task =
        TaskId { slot: (packed >> 24) as u32 & GENERATION_MASK, generation: packed as u32 & GENERATION_MASK };
    executor::try_with(|current| match current {
        Some(current) if current.id() == reactor => current.wake_local(task),
        Some(current) => {
            if let Some(target) = WakeState::get(reactor).filter(|target| target.push(task)) {
                current.notify_later(target);
            }
        }
        None => {
            if let Some(target) = WakeState::get(reactor).filter(|target| target.push(task)) {
                target.notify_by_event();
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_pushes_are_each_drained_once() {
        const TASKS: u32 = 64;
        const PUSHES: u64 = 20_000;
        let shared = WakeState::acquire().unwrap();
        let generations: Vec<u32> = (0..TASKS).map(|slot| shared.prepare_cell(slot)).collect();
        let id = |slot: u32| TaskId { slot, generation: generations[slot as usize] };
        let (pushed, taken) = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..4u32)
                .map(|thread| {
                    scope.spawn(move || {
                        let pushes = 0..PUSHES;
                        pushes.filter(|n| shared.push(id((*n as u32 * 7 + thread * 13) % TASKS))).count()
                    })
                })
                .collect();
            let mut taken = 0;
            let mut out = Vec::new();
            while !threads.iter().all(std::thread::ScopedJoinHandle::is_finished) {
                shared.take_remote(&mut out);
                assert!(out.len() <= TASKS as usize, "queue is bounded by the number of tasks");
                taken += out.drain(..).count();
            }
            shared.take_remote(&mut out);
            let pushed: usize = threads.into_iter().map(|thread| thread.join().unwrap()).sum();
            (pushed, taken + out.len())
        });
        assert_eq!(pushed, taken);
        assert!(!shared.has_remote());
        shared.release();
    }

    #[test]
    fn stale_waker_queues_nothing() {
        let shared = WakeState::acquire().unwrap();
        let old = TaskId { slot: 0, generation: shared.prepare_cell(0) };
        shared.set_generation(0, old.next_generation());
        assert!(!shared.push(old));
        assert!(shared.push(TaskId { slot: 0, generation: old.next_generation() }));
        let mut out = Vec::new();
        shared.take_remote(&mut out);
        assert_eq!(out.len(), 1);
        shared.release();
    }

    #[test]
    fn notification_is_claimed_once_per_sleep() {
        let shared = WakeState::acquire().unwrap();
        assert!(!shared.claim_ring_notification(), "reactor is not asleep");
        assert!(shared.begin_sleep());
        assert!(shared.claim_ring_notification());
        assert!(!shared.claim_ring_notification());
        assert!(matches!(shared.end_sleep(), WakeReason::ByRing));
        assert!(matches!(shared.end_sleep(), WakeReason::NotNotified));
        let task = TaskId { slot: 0, generation: shared.prepare_cell(0) };
        assert!(shared.push(task));
        assert!(!shared.begin_sleep(), "remote queue has work");
        shared.end_sleep();
        shared.take_remote(&mut Vec::new());
        shared.release();
    }
}
