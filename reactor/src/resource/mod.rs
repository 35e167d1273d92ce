//! The general mechanisms that share a shard's CPU, memory and bandwidth among clients.
//!
//! They identify a client by its [`ClientKey`]. Except for the [`CpuMeter`] and [`Pooling`], they belong to a single thread.

mod client_usage;
mod cpu_meter;
mod fair_queue;
mod fair_semaphore;
mod memory_pool;
mod pooled_usage;
mod share;
mod token_bucket;

pub use client_usage::{ClientKey, ClientUsage};
pub use cpu_meter::CpuMeter;
pub use fair_queue::{FairQueue, HoldClass, QueueTicket};
pub use fair_semaphore::{FairPermit, FairSemaphore};
pub use memory_pool::{Holding, MemoryPool, Reservation, SizeClass};
pub use pooled_usage::{Fill, PooledUsage, Pooling};
pub use share::Share;
pub use token_bucket::TokenBucket;
