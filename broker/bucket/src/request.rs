//! The messages between a [`Bucket`](crate::Bucket) and the thread that serves it.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::BoxFuture;

use crate::bucket::BucketOptions;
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
pub enum Request {
    /// Writes or replaces an object.
    Put(Bytes),
    /// Like `Put`, for an object of records in several parts. The copy rate applies.
    PutObject(Vec<Bytes>),
    /// Writes an object, or fails if it exists.
    Create(Bytes),
    /// Reads an object, or a range of its bytes.
    Get(Option<Range<u64>>),
    /// Reads and verifies one or more consecutive blocks.
    GetBlocks(Vec<Block>),
    /// Returns the size of an object.
    Size,
    /// Deletes an object.
    Delete,
    /// Copies the object that has this key.
    CopyFrom(String),
    /// Lists one page of the objects below a directory.
    List {
        /// The last key of the previous page.
        after: Option<String>,
    },
    /// Lists the directories directly below a directory.
    ListDirectories,
}

/// The result of a [`Request`], which sets at most one of the fields.
#[derive(Default)]
pub struct Response {
    /// One buffer for `Get`, or one per block for `GetBlocks`.
    pub data: Vec<Bytes>,
    /// The result of `Size`, in bytes.
    pub size: u64,
    /// The result of `List`, in key order.
    pub listed: Vec<Listed>,
    /// The result of `ListDirectories`.
    pub directories: Vec<String>,
}

/// A client for the objects below one URL.
pub trait Backend: Send + Sync {
    /// Runs a request on the current tokio runtime. `key` is relative to the URL. The caller applies the timeout.
    fn execute<'a>(&'a self, key: &'a str, request: Request) -> BoxFuture<'a, Result<Response, BucketError>>;

    /// Creates a client for another existing location, or fails if the URL or an option is invalid.
    fn open_other(&self, url: &str, options: &BucketOptions) -> Result<Arc<dyn Backend>, BucketError>;
}

pub(crate) struct Call {
    /// The store to use, or `None` in the simulator.
    pub(crate) backend: Option<Arc<dyn Backend>>,
    pub(crate) key: String,
    pub(crate) request: Request,
    pub(crate) reply: oneshot::Sender<Result<Response, BucketError>>,
}
