//! The state that the controller publishes for metrics and health checks.

use std::sync::Arc;

use broker_config::BrokerConfig;
use broker_metadata::image::MetadataImage;

use crate::capacity;

/// The controller's state after its latest change.
#[derive(Debug, Clone)]
pub struct PublishedState {
    /// The node's configuration.
    pub config: Arc<BrokerConfig>,
    /// The latest metadata.
    pub image: Arc<MetadataImage>,
    /// Whether the last metadata write failed.
    pub log_failed: bool,
}

impl PublishedState {
    /// Returns the limit on the total number of partitions.
    pub fn partitions_max(&self) -> u64 {
        capacity::partition_limit(&self.image, &self.config).partitions
    }

    /// Returns the limit on [`MetadataImage::accounted_bytes`].
    pub fn metadata_bytes_max(&self) -> u64 {
        capacity::metadata_bytes_limit(&self.image, &self.config)
    }
}
