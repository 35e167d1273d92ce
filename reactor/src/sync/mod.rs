//! Synchronization primitives for tasks on the same reactor.
//!
//! None of these types is `Send`; use a runtime-agnostic channel between reactors. All of them serve waiters
//! in FIFO order, and a waiter that is dropped after being notified passes the notification on.

mod notify;
mod oneshot;
mod queue;
mod semaphore;
mod waiters;

pub use notify::{Notified, Notify};
pub use oneshot::{Closed, Receiver, Sender, oneshot};
pub use queue::{Queue, QueueClosed};
pub use semaphore::{Acquire, Permit, Semaphore};
