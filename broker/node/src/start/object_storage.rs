//! Opens the node's object storage.

use std::time::Duration;

use broker_bucket::{Bucket, BucketError, BucketOptions, OpenBucket};
use broker_config::BrokerConfig;

use crate::limits::SHARDS_PER_BUCKET_THREAD;

/// Returns the configured bucket, if there is one. This does not contact the store.
pub(super) fn open(
    config: &BrokerConfig,
    shards: u32,
    open_bucket: OpenBucket,
) -> Result<Option<Bucket>, BucketError> {
    let settings = &config.remote_storage;
    let options = BucketOptions {
        properties: config.settings.remote_storage_properties(),
        timeout: Duration::from_millis(settings.request_timeout_ms),
        copy_bytes_per_second: settings.copy_bytes_per_second,
        fetch_bytes_per_second: settings.fetch_bytes_per_second,
        threads: shards.div_ceil(SHARDS_PER_BUCKET_THREAD) as usize,
        state_file: Some(config.data_dir().join("remote-directory")),
    };
    settings.url().map(|url| open_bucket(url, &options)).transpose()
}
