//! Helper threads for long computations and for blocking calls that `io_uring` lacks or cannot batch.
//!
//! Each thread starts on its first call and runs calls sequentially from a bounded queue.
//!
//! If the future is dropped or its reactor exits, a queued call is skipped, and a running call finishes with
//! its result discarded. This is safe because wakers may be woken from any thread and may outlive their task
//! and reactor (see the `wake` module).

use std::cell::Cell;
use std::io;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use crate::limits::DISKS_MAX;

thread_local! {
    /// The disk whose helper threads this thread uses, if the process has several.
    static CURRENT_DISK: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Makes the calling thread use the helper threads of disk `index` for blocking file operations. The default is 0.
/// Reads of that disk then run on kernel workers, at the cost of a context switch, so that a hung disk cannot
/// block the calling thread.
pub fn use_disk_threads(index: usize) {
    assert!(index < DISKS_MAX);
    CURRENT_DISK.set(Some(index));
}

/// Returns the disk that the calling thread has passed to [`use_disk_threads`].
pub(crate) fn current_disk() -> Option<usize> {
    CURRENT_DISK.get()
}

/// One [`BlockingThread`] per disk, so that a hung disk does not delay the calls for other disks.
pub(crate) type DiskThreads = [BlockingThread; DISKS_MAX];

/// Returns the thread for the caller's [disk](use_disk_threads).
pub(crate) fn for_current_disk(threads: &DiskThreads) -> &BlockingThread {
    &threads[CURRENT_DISK.get().unwrap_or(0)]
}

/// A lazily started thread that runs blocking calls one at a time.
pub struct BlockingThread {
    /// The thread name, which also appears in errors.
    name: &'static str,
    queue_capacity: usize,
    /// The queue of pending calls, or `None` until the thread is started.
    queue: Mutex<Option<SyncSender<Call>>>,
}

type Call = Box<dyn FnOnce() + Send>;

/// The state shared between a call and the task that awaits it.
struct CallState<T> {
    result: Option<io::Result<T>>,
    waker: Option<Waker>,
}

/// Completes the call on drop, so that the waiting task is woken even if the call panics or never runs.
struct CallCompleter<T> {
    state: Arc<Mutex<CallState<T>>>,
    /// The result to publish on drop.
    result: Option<io::Result<T>>,
}

impl<T> CallCompleter<T> {
    fn has_waiter(&self) -> bool {
        Arc::strong_count(&self.state) > 1
    }

    fn send(mut self, result: io::Result<T>) {
        self.result = Some(result);
    }
}

impl<T> Drop for CallCompleter<T> {
    fn drop(&mut self) {
        let waker = {
            let mut state = lock(&self.state);
            state.result = self.result.take();
            state.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl BlockingThread {
    /// Declares a thread whose queue holds up to `queue_capacity` calls. Do not use it in a simulation, which
    /// is single-threaded.
    pub const fn new(name: &'static str, queue_capacity: usize) -> Self {
        Self { name, queue_capacity, queue: Mutex::new(None) }
    }

    /// Runs `call` on the thread and waits for its result.
    ///
    /// # Errors
    /// Returns the call's error, or `OutOfMemory` if the thread cannot be started or its queue is full.
    pub async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let state = Arc::new(Mutex::new(CallState { result: None, waker: None }));
        let exited = io::Error::other(format!("thread \"{}\" has exited", self.name));
        let completer = CallCompleter { state: Arc::clone(&state), result: Some(Err(exited)) };
        self.send(Box::new(move || {
            if completer.has_waiter() {
                completer.send(call());
            }
        }))?;
        std::future::poll_fn(|context| {
            let mut state = lock(&state);
            if let Some(result) = state.result.take() {
                return Poll::Ready(result);
            }
            state.waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Queues a call, starting the thread if necessary.
    fn send(&self, call: Call) -> io::Result<()> {
        let mut queue = lock(&self.queue);
        let sender = match queue.take() {
            Some(sender) => sender,
            None => self.start()?,
        };
        match sender.try_send(call) {
            Ok(()) => *queue = Some(sender),
            Err(TrySendError::Full(_)) => {
                *queue = Some(sender);
                return Err(self.unavailable("its queue is full"));
            }
            // The thread has exited. The next call starts a new one.
            Err(TrySendError::Disconnected(_)) => return Err(self.unavailable("it has exited")),
        }
        Ok(())
    }

    fn start(&self) -> io::Result<SyncSender<Call>> {
        let (sender, calls) = sync_channel(self.queue_capacity);
        let thread = std::thread::Builder::new().name(self.name.to_owned()).spawn(move || serve(&calls));
        match thread {
            Ok(_) => Ok(sender),
            Err(error) => Err(self.unavailable(&error.to_string())),
        }
    }

    /// Returns the error for a call that was not attempted and may be retried.
    fn unavailable(&self, reason: &str) -> io::Error {
        io::Error::new(
            io::ErrorKind::OutOfMemory,
            format!("thread \"{}\" is unavailable: {reason}", self.name),
        )
    }
}

fn serve(calls: &Receiver<Call>) {
    reset_affinity();
    for call in calls {
        call();
    }
}

/// Replaces this thread's CPU affinity, inherited from a pinned reactor, with that of the process's main
/// thread. If that fails, the thread shares the reactor's core.
fn reset_affinity() {
    let mut cores = std::mem::MaybeUninit::<libc::cpu_set_t>::zeroed();
    let bytes = size_of::<libc::cpu_set_t>();
    // SAFETY: `getpid` takes no arguments.
    let main_thread = unsafe { libc::getpid() };
    // SAFETY: `cores` is valid for writing `bytes` bytes.
    if unsafe { libc::sched_getaffinity(main_thread, bytes, cores.as_mut_ptr()) } == 0 {
        // SAFETY: `cores` was initialized above and is `bytes` long. PID 0 means the calling thread.
        unsafe { libc::sched_setaffinity(0, bytes, cores.as_ptr()) };
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::mpsc::channel;
    use std::task::Context;

    use super::*;
    use crate::Builder;

    #[test]
    fn dropped_call_is_not_started() {
        static THREAD: BlockingThread = BlockingThread::new("test", 2);
        static CALLS: AtomicU32 = AtomicU32::new(0);
        let count = || -> io::Result<u32> { Ok(CALLS.fetch_add(1, Ordering::Relaxed)) };
        let (release_tx, release_rx) = channel::<()>();
        Builder::new("test")
            .run(move || async move {
                let block = move || -> io::Result<()> { release_rx.recv().map_err(io::Error::other) };
                let mut blocking_call = pin!(THREAD.call(block));
                let mut context = Context::from_waker(Waker::noop());
                assert!(blocking_call.as_mut().poll(&mut context).is_pending());
                {
                    let mut dropped = Box::pin(THREAD.call(count));
                    assert!(dropped.as_mut().poll(&mut context).is_pending());
                }
                release_tx.send(()).unwrap();
                blocking_call.await.unwrap();
                assert_eq!(THREAD.call(count).await.unwrap(), 0, "the dropped call must not have run");
            })
            .unwrap();
    }

    #[test]
    fn panic_and_full_queue_return_errors_and_thread_restarts() {
        static THREAD: BlockingThread = BlockingThread::new("test", 1);
        let return_seven = || -> io::Result<u32> { Ok(7) };
        Builder::new("test")
            .run(move || async move {
                assert_eq!(THREAD.call(return_seven).await.unwrap(), 7);
                let (release_tx, release_rx) = channel::<()>();
                let mut context = Context::from_waker(Waker::noop());
                let (started_tx, started_rx) = channel();
                let mut panicking_call = pin!(THREAD.call(move || -> io::Result<()> {
                    started_tx.send(()).map_err(io::Error::other)?;
                    let _ = release_rx.recv_timeout(std::time::Duration::from_secs(60));
                    panic!("deliberate panic")
                }));
                assert!(panicking_call.as_mut().poll(&mut context).is_pending());
                started_rx.recv().unwrap();
                let mut queued_call = pin!(THREAD.call(return_seven));
                assert!(queued_call.as_mut().poll(&mut context).is_pending());
                let error = THREAD.call(return_seven).await.unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::OutOfMemory, "{error}");
                drop(release_tx);
                assert!(panicking_call.await.unwrap_err().to_string().contains("has exited"));
                assert!(queued_call.await.unwrap_err().to_string().contains("has exited"));
                while THREAD.call(return_seven).await.is_err() {}
            })
            .unwrap();
    }
}
