//! The handle through which any thread uses object storage.

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_channel::Sender;
use bytes::Bytes;
use futures_channel::oneshot;

use crate::error::BucketError;
use crate::limits::{BLOCKS_PER_GET, DEFAULT_TIMEOUT};
use crate::object::{Block, Footer, Object, ObjectEntry};
use crate::request::{Backend, Call, Listed, Request, Response};
use crate::threads;

/// Opens the bucket at a URL, in a real store or a simulated one.
pub type OpenBucket = fn(&str, &BucketOptions) -> Result<Bucket, BucketError>;

/// The settings of a [`Bucket`].
#[derive(Clone)]
pub struct BucketOptions {
    /// The `rsm.config.*` settings without that prefix. They include credentials.
    pub properties: Vec<(String, String)>,
    /// The time after which a call fails, including its retries.
    pub timeout: Duration,
    /// The highest rate of [`Bucket::put_object`].
    pub copy_bytes_per_second: u64,
    /// The highest rate of [`Bucket::read_blocks`].
    pub fetch_bytes_per_second: u64,
    /// The number of threads that run calls.
    pub threads: usize,
    /// A local file that records which `file://` directory has been in use, so that it is initialized only once.
    pub state_file: Option<PathBuf>,
}

impl Default for BucketOptions {
    fn default() -> Self {
        Self {
            properties: Vec::new(),
            timeout: DEFAULT_TIMEOUT,
            copy_bytes_per_second: u64::MAX,
            fetch_bytes_per_second: u64::MAX,
            threads: 1,
            state_file: None,
        }
    }
}

/// The objects below one URL. Its futures run on any executor, and its threads end with its last clone.
///
/// A write is atomic, and is durable once it has succeeded.
#[derive(Clone)]
pub struct Bucket {
    pub(crate) url: Arc<str>,
    pub(crate) options: Arc<BucketOptions>,
    pub(crate) backend: Option<Arc<dyn Backend>>,
    pub(crate) calls: Sender<Call>,
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl Bucket {
    /// Starts the threads that call `backend`, which is a client for `url`.
    pub fn start(url: &str, options: &BucketOptions, backend: Arc<dyn Backend>) -> Result<Self, BucketError> {
        let calls = threads::start(options).map_err(|error| BucketError::Unavailable(error.to_string()))?;
        Ok(Self {
            url: url.trim_end_matches('/').into(),
            options: Arc::new(options.clone()),
            backend: Some(backend),
            calls,
        })
    }

    /// Opens another existing location with the same credentials, threads and rate limits.
    pub fn open_other(&self, url: &str) -> Result<Self, BucketError> {
        if url.trim_end_matches('/') == self.url() {
            return Ok(self.clone());
        }
        #[cfg(feature = "simulator")]
        if self.backend.is_none() {
            return crate::SimulatedStore::open(url, &self.options);
        }
        let mut options = BucketOptions { state_file: None, ..BucketOptions::clone(&self.options) };
        if url.split(':').next() != self.url.split(':').next() {
            options.properties.clear();
        }
        let backend = self.backend.as_ref().map(|backend| backend.open_other(url, &options)).transpose()?;
        Ok(Self { url: url.trim_end_matches('/').into(), backend, ..self.clone() })
    }

    /// Returns the URL without a trailing slash. It never contains a credential.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Writes an object, and replaces any object with the same key.
    pub async fn put(&self, key: &str, contents: Bytes) -> Result<(), BucketError> {
        self.call(key, Request::Put(contents)).await.map(drop)
    }

    /// Writes an object, or fails with [`BucketError::AlreadyExists`].
    pub async fn create(&self, key: &str, contents: Bytes) -> Result<(), BucketError> {
        self.call(key, Request::Create(contents)).await.map(drop)
    }

    /// Reads a whole object.
    pub async fn get(&self, key: &str) -> Result<Bytes, BucketError> {
        Ok(self.call(key, Request::Get(None)).await?.data.pop().unwrap_or_default())
    }

    /// Reads part of an object. The result is shorter than `range` if the object ends within it.
    pub async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, BucketError> {
        Ok(self.call(key, Request::Get(Some(range))).await?.data.pop().unwrap_or_default())
    }

    /// Returns the size of an object in bytes.
    pub async fn size(&self, key: &str) -> Result<u64, BucketError> {
        Ok(self.call(key, Request::Size).await?.size)
    }

    /// Deletes an object if it exists.
    pub async fn delete(&self, key: &str) -> Result<(), BucketError> {
        match self.call(key, Request::Delete).await {
            Ok(_) | Err(BucketError::NotFound(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Copies an object. A cloud store does so without a download.
    pub async fn copy(&self, from: &str, to: &str) -> Result<(), BucketError> {
        match self.call(to, Request::CopyFrom(from.to_owned())).await {
            Err(BucketError::NotFound(_)) => Err(BucketError::NotFound(from.to_owned())),
            result => result.map(drop),
        }
    }

    /// Returns the first [`LIST_KEYS_MAX`](crate::limits::LIST_KEYS_MAX) objects at any depth below `dir` whose
    /// keys are greater than `after`, in key order.
    pub async fn list(&self, dir: &str, after: Option<&str>) -> Result<Vec<Listed>, BucketError> {
        Ok(self.call(dir, Request::List { after: after.map(str::to_owned) }).await?.listed)
    }

    /// Returns the names of the directories directly below `dir`.
    pub async fn list_directories(&self, dir: &str) -> Result<Vec<String>, BucketError> {
        Ok(self.call(dir, Request::ListDirectories).await?.directories)
    }

    /// Uploads an object of records, within the copy rate.
    pub async fn put_object(&self, object: &Object) -> Result<(), BucketError> {
        self.call(&object.entry.key, Request::PutObject(object.parts.clone())).await.map(drop)
    }

    /// Reads the footer of an object, and verifies that it is the one which `entry` describes.
    pub async fn read_footer(&self, entry: &ObjectEntry) -> Result<Footer, BucketError> {
        let start = entry.bytes.saturating_sub(entry.footer_bytes.into());
        Footer::decode(entry, self.get_range(&entry.key, start..entry.bytes).await?)
    }

    /// Reads consecutive blocks with one request, within the fetch rate, and verifies their checksums. Each block
    /// gets its own allocation.
    pub async fn read_blocks(&self, key: &str, blocks: &[Block]) -> Result<Vec<Bytes>, BucketError> {
        if blocks.is_empty() {
            return Ok(Vec::new());
        }
        Ok(self.call(key, Request::GetBlocks(blocks.to_vec())).await?.data)
    }

    /// Downloads a whole object and verifies all of its checksums.
    pub async fn verify_object(&self, entry: &ObjectEntry) -> Result<(), BucketError> {
        for blocks in self.read_footer(entry).await?.blocks.chunks(BLOCKS_PER_GET) {
            self.read_blocks(&entry.key, blocks).await?;
        }
        Ok(())
    }

    async fn call(&self, key: &str, request: Request) -> Result<Response, BucketError> {
        let stopped = || BucketError::Unavailable("its threads have stopped".to_owned());
        let (reply, response) = oneshot::channel();
        let key = key.trim_matches('/').to_owned();
        let call = Call { backend: self.backend.clone(), key, request, reply };
        self.calls.send(call).await.map_err(|_| stopped())?;
        response.await.map_err(|_| stopped())?
    }
}
