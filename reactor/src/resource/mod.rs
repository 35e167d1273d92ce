//! The general mechanisms that share a shard's CPU, memory and bandwidth among clients.
//!
//! All of them identify a client by its [`ClientKey`], and all of them belong to a single reactor.

mod client_usage;
mod fair_queue;
mod fair_semaphore;
mod memory_pool;

pub use client_usage::{ClientKey, ClientUsage};
pub use fair_queue::{FairQueue, HoldClass, QueueTicket};
pub use fair_semaphore::{FairPermit, FairSemaphore};
pub use memory_pool::{Holding, MemoryPool, Reservation, SizeClass};
