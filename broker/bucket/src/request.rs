//! The messages between a [`Bucket`](crate::Bucket) and the thread that serves it.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_channel::oneshot;

use crate::backend::Backend;
use crate::error::BucketError;
use crate::object::Block;

/// An entry of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// The key, relative to the bucket's URL.
    pub key: String,
    /// The size of the object.
    pub bytes: u64,
    /// When the object was written, in milliseconds since the Unix epoch on the server's clock.
    pub modified_ms: i64,
}

/// An operation on a key or a directory.
pub(crate) enum Request {
    Put(Bytes),
    PutObject(Vec<Bytes>),
    Create(Bytes),
    Get(Option<Range<u64>>),
    /// Reads and verifies one or more consecutive blocks.
    GetBlocks(Vec<Block>),
    Size,
    Delete,
    CopyFrom(String),
    List {
        after: Option<String>,
    },
    ListDirectories,
}

/// The result of a [`Request`], which sets at most one of the fields.
#[derive(Default)]
pub(crate) struct Response {
    pub(crate) data: Vec<Bytes>,
    pub(crate) size: u64,
    pub(crate) listed: Vec<Listed>,
    pub(crate) directories: Vec<String>,
}

pub(crate) struct Call {
    /// The store to use, or `None` in the simulator.
    pub(crate) backend: Option<Arc<Backend>>,
    pub(crate) key: String,
    pub(crate) request: Request,
    pub(crate) reply: oneshot::Sender<Result<Response, BucketError>>,
}
