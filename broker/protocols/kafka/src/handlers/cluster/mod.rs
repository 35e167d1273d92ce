//! Handlers for requests about brokers, log directories, configuration, quotas, features and the metadata
//! quorum.

pub mod alter_configs;
pub mod alter_replica_log_dirs;
pub mod client_quotas;
pub mod describe_cluster;
pub mod describe_configs;
pub mod describe_log_dirs;
pub mod features;
pub mod list_config_resources;
mod node_status;
pub mod quorum;
pub mod streamed_configs;
pub mod voters;
