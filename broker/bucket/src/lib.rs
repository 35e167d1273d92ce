//! Object storage for tiered storage and backups.
//!
//! A [`Bucket`] sends each call over a bounded channel to its own threads, which run its [`Backend`] on
//! tokio. A slow or hung store therefore never blocks a shard, and the simulator can serve the same channel.
//!
//! The crate also defines what is stored: an [`Object`] holds the batches of an offset range, and a [`Manifest`]
//! lists the objects of a partition. Both are immutable and checksummed.
//!
//! See `design/remote.md` for the design and its reasons.
#![forbid(unsafe_code)]

mod bucket;
mod encoding;
mod error;
pub mod limits;
mod manifest;
mod object;
mod request;
#[cfg(feature = "simulator")]
mod simulated;
mod threads;

pub use bucket::{Bucket, BucketOptions, OpenBucket};
pub use encoding::{new_key, seal, sequence_of, unseal};
pub use error::BucketError;
pub use manifest::{Manifest, Page};
pub use object::{
    Aborted, Block, EpochStart, Footer, InvalidBatch, Object, ObjectBuilder, ObjectEntry, verify_blocks,
};
pub use request::{Backend, Listed, Request, Response};
#[cfg(feature = "simulator")]
pub use simulated::{Fate, Faults, Operation, SimulatedStore};
