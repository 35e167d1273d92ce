//! Configures and starts a reactor, on a new thread or on the calling thread.

use std::io;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use crate::driver::DriverOptions;
use crate::limits::RING_ENTRIES;
use crate::{Backend, executor, sys};

/// A builder that configures and starts a reactor.
#[derive(Clone, Debug)]
pub struct Builder {
    name: String,
    cpu: Option<usize>,
    spin: Duration,
    options: DriverOptions,
}

impl Builder {
    /// Creates a builder for a reactor with the given thread name. By default the reactor is not pinned and
    /// sleeps as soon as it is idle.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            cpu: None,
            spin: Duration::ZERO,
            options: DriverOptions { backend: None, ring_entries: RING_ENTRIES, worker_cpus: Vec::new() },
        }
    }

    /// Selects the I/O backend instead of [`Backend::process_default`].
    #[must_use]
    pub fn backend(mut self, backend: Backend) -> Self {
        self.options.backend = Some(backend);
        self
    }

    /// Pins the thread to the core with the given OS CPU ID. `None` leaves it unpinned.
    #[must_use]
    pub fn cpu(mut self, cpu: Option<usize>) -> Self {
        self.cpu = cpu;
        self
    }

    /// Restricts the reactor's I/O workers to these CPUs. The workers populate its buffer pools, so they
    /// determine the NUMA node of that memory. An empty list allows the CPUs of the calling thread.
    #[must_use]
    pub fn worker_cpus(mut self, cpus: Vec<usize>) -> Self {
        self.options.worker_cpus = cpus;
        self
    }

    /// Sets the size of the submission queue, which the kernel rounds up to a power of two. The minimum is 2,
    /// because a write and its linked sync are submitted together.
    #[must_use]
    pub fn ring_entries(mut self, entries: u32) -> Self {
        self.options.ring_entries = entries.max(2);
        self
    }

    /// Sets how long an idle reactor busy-polls before it sleeps. It uses a full core during that time.
    #[must_use]
    pub fn spin(mut self, duration: Duration) -> Self {
        self.spin = duration;
        self
    }

    /// Starts the reactor on a new thread and runs the future returned by `main`.
    ///
    /// When that future completes, the reactor drops all other tasks and exits.
    ///
    /// # Errors
    /// Fails if the thread cannot be created or pinned, or if the backend cannot be set up.
    pub fn spawn<F, Fut, T>(self, main: F) -> io::Result<JoinHandle<T>>
    where
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
        T: Send + 'static,
    {
        let (started_tx, started_rx) = mpsc::channel();
        let name = self.name.clone();
        let thread = thread::Builder::new().name(self.name.clone()).spawn(move || {
            self.run(move || {
                let _ = started_tx.send(());
                main()
            })
        })?;
        if started_rx.recv().is_ok() {
            return Ok(JoinHandle { name, thread });
        }
        match thread.join() {
            Ok(Err(error)) => Err(error),
            Ok(Ok(_)) => Err(io::Error::other("reactor exited during startup")),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }

    /// Runs the reactor on the calling thread until the future returned by `main` completes.
    ///
    /// # Errors
    /// Fails if the thread cannot be pinned, or if the backend fails during setup or while running.
    ///
    /// # Panics
    /// Panics if a reactor is already running on this thread.
    pub fn run<F, Fut>(mut self, main: F) -> io::Result<Fut::Output>
    where
        F: FnOnce() -> Fut,
        Fut: Future + 'static,
    {
        if self.cpu.is_some() && self.options.worker_cpus.is_empty() {
            // Worker threads would otherwise inherit the reactor's single CPU.
            self.options.worker_cpus = allowed_cpus();
        }
        if let Some(cpu) = self.cpu
            && !core_affinity::set_for_current(core_affinity::CoreId { id: cpu })
        {
            let reason = format!("cannot pin {} to core {cpu}: no such core, or not allowed", self.name);
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }
        executor::run(&self.options, self.spin, main)
    }
}

/// Returns the OS IDs of the CPUs that this thread may run on, in ascending order.
///
/// The result reflects restrictions by a container or `taskset`. It is empty if the affinity cannot be
/// determined.
pub fn allowed_cpus() -> Vec<usize> {
    let mut cpus: Vec<usize> =
        core_affinity::get_core_ids().unwrap_or_default().into_iter().map(|core| core.id).collect();
    cpus.sort_unstable();
    cpus
}

/// Calls `inspect` on a thread that may run on every CPU of the process's cpuset. Returns `None` if the kernel refuses.
///
/// The inherited affinity can be narrower: it lacks the CPUs that `isolcpus` reserves for threads that ask for them.
pub fn on_whole_cpuset<T: Send + 'static>(inspect: fn() -> T) -> Option<T> {
    let widened = move || {
        let all = sys::cpu_set(&(0..libc::CPU_SETSIZE as usize).collect::<Vec<_>>());
        // SAFETY: The pointer and size describe `all`. The call affects only this thread.
        (unsafe { libc::sched_setaffinity(0, size_of_val(&all), &raw const all) } == 0).then(inspect)
    };
    thread::Builder::new().name("cpuset".to_owned()).spawn(widened).ok()?.join().ok()?
}

/// A handle to a reactor's thread.
#[derive(Debug)]
pub struct JoinHandle<T> {
    name: String,
    thread: thread::JoinHandle<io::Result<T>>,
}

impl<T> JoinHandle<T> {
    /// Blocks until the reactor's main future completes, and returns its output.
    ///
    /// # Errors
    /// Fails if the backend failed or the reactor thread panicked.
    pub fn join(self) -> io::Result<T> {
        self.thread.join().unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("unknown panic");
            Err(io::Error::other(format!("reactor {} panicked: {text}", self.name)))
        })
    }

    /// Returns `true` if the reactor has exited.
    pub fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }
}
