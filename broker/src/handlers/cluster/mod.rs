//! Requests about brokers, their disks, settings and quotas.

pub mod alter_configs;
pub mod client_quotas;
pub mod describe_cluster;
pub mod describe_configs;
pub mod describe_log_dirs;
pub mod settings_left;
