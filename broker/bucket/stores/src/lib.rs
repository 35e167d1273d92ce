//! Buckets on S3, Google Cloud Storage, Azure Blob Storage or a directory, through the `object_store` crate.
//!
//! Only the binary depends on this crate, so the code of the shards is built without that library.
#![forbid(unsafe_code)]

mod buffers;
mod directory;
mod limits;
mod store;

use std::sync::Arc;

use broker_bucket::{Bucket, BucketError, BucketOptions};

/// Opens the bucket at an `s3://`, `gs://`, `az://` or `file://` URL, without contacting the store.
///
/// # Errors
/// Fails if the URL or an option is invalid, or if the bucket's threads cannot start.
pub fn open(url: &str, options: &BucketOptions) -> Result<Bucket, BucketError> {
    Bucket::start(url, options, Arc::new(store::Store::new(url, options, true)?))
}
