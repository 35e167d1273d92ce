//! The limits of object storage access and of the stored formats.

use std::time::Duration;

/// The calls that wait for a bucket thread. Further callers wait until there is space.
pub(crate) const QUEUED_CALLS_MAX: usize = 256;
/// The calls that one bucket thread runs at the same time.
pub(crate) const RUNNING_CALLS_MAX: usize = 128;
/// The threads that one bucket thread starts for file access and name resolution.
pub(crate) const BLOCKING_THREADS_MAX: usize = 8;
/// The default time after which a call fails.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The keys that one call of [`Bucket::list`](crate::Bucket::list) returns.
pub const LIST_KEYS_MAX: usize = 1000;
/// The bytes that one call reads into memory.
pub const GET_BYTES_MAX: u64 = 1 << 30;
/// The size of a block, unless it has only one batch. This is the default of `max.partition.fetch.bytes`.
pub const BLOCK_BYTES_MAX: usize = 1 << 20;
/// The blocks that a sequential reader requests with one call.
pub const BLOCKS_PER_GET: usize = 4;
/// The objects in a page of a manifest.
pub const PAGE_OBJECTS_MAX: usize = 256;
