//! One handler per API, and the one table that names them.
//!
//! A frame comes in at [`dispatch`], becomes a [`request`], goes by the [`table`] to its handler, and leaves as a [`response`].

pub mod alter_configs;
pub mod api_versions;
pub mod auto_create;
pub mod brokers;
pub mod client_quotas;
pub mod context;
pub mod create_partitions;
pub mod create_topics;
pub mod delete_records;
pub mod delete_topics;
pub mod describe_cluster;
pub mod describe_configs;
pub mod describe_log_dirs;
pub mod describe_topic_partitions;
pub mod dispatch;
pub mod fan_out;
pub mod fetch;
pub mod fetch_sessions;
pub mod find_coordinator;
pub mod groups;
pub mod init_producer_id;
pub mod list_offsets;
pub mod metadata;
pub mod missing;
pub mod offset_commit;
pub mod offset_fetch;
pub mod offset_for_leader_epoch;
pub mod origins;
pub mod paced;
pub mod partitions;
pub mod produce;
pub mod request;
pub mod response;
pub mod settings_left;
pub mod table;
pub mod throttle;

pub use context::{Context, Peer};
pub use dispatch::{Begun, Reply, begin};
pub use request::{Incoming, Parked, Refusal};
