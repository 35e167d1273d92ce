//! Requests about brokers, their disks, settings, quotas and users.

pub mod alter_configs;
pub mod alter_replica_log_dirs;
pub mod client_quotas;
pub mod describe_cluster;
pub mod describe_configs;
pub mod describe_log_dirs;
pub mod features;
pub mod list_config_resources;
pub mod quorum;
pub mod settings_left;
pub mod voters;
