//! The Kafka protocol: frames, headers, record batches, and one module per API.
//!
//! Each API module (`produce`, `fetch`, ...) declares its request and response with the macro in [`message`].
//! Names follow Kafka's message schemas, with fields in `snake_case`.
//!
//! A request is decoded by [`frame::body_len`], [`header::RequestHeader::decode`] and then
//! [`message::Message::decode`]. A response is encoded by [`frame::response`] into a [`writer::Encoded`].

#[macro_use]
pub mod message;

pub mod api_key;
pub mod error_code;
pub mod frame;
pub mod header;
pub mod hidden;
pub mod reader;
#[cfg(feature = "sample")]
pub mod sample;
pub mod types;
pub mod writer;

pub mod batch_builder;
pub mod batch_rewriter;
pub mod compression;
pub mod partitioner;
pub mod record;
pub mod record_batch;
pub mod record_parts;
mod record_source;
pub mod record_validation;
pub mod record_view;
pub mod record_walk;
pub mod reserved_headers;

pub mod add_offsets_to_txn;
pub mod add_partitions_to_txn;
pub mod add_raft_voter;
pub mod alter_client_quotas;
pub mod alter_configs;
pub mod alter_partition_reassignments;
pub mod alter_replica_log_dirs;
pub mod alter_share_group_offsets;
pub mod alter_user_scram_credentials;
pub mod api_versions;
pub mod consumer_group_describe;
pub mod consumer_group_heartbeat;
pub mod consumer_group_records;
pub mod consumer_offsets;
pub mod consumer_protocol;
pub mod create_acls;
pub mod create_partitions;
pub mod create_topics;
pub mod delete_acls;
pub mod delete_groups;
pub mod delete_records;
pub mod delete_share_group_offsets;
pub mod delete_topics;
pub mod describe_acls;
pub mod describe_client_quotas;
pub mod describe_cluster;
pub mod describe_configs;
pub mod describe_groups;
pub mod describe_log_dirs;
pub mod describe_producers;
pub mod describe_quorum;
pub mod describe_record;
pub mod describe_share_group_offsets;
pub mod describe_topic_partitions;
pub mod describe_transactions;
pub mod describe_user_scram_credentials;
pub mod elect_leaders;
pub mod end_txn;
pub mod fetch;
pub mod find_coordinator;
pub mod heartbeat;
pub mod incremental_alter_configs;
pub mod init_producer_id;
pub mod join_group;
pub mod leave_group;
pub mod list_config_resources;
pub mod list_groups;
pub mod list_offsets;
pub mod list_partition_reassignments;
pub mod list_transactions;
pub mod management;
pub mod marker;
pub mod metadata;
pub mod offset_commit;
pub mod offset_delete;
pub mod offset_fetch;
pub mod offset_for_leader_epoch;
pub mod produce;
pub mod query_records;
pub mod remove_raft_voter;
pub mod sasl_authenticate;
pub mod sasl_handshake;
pub mod share_acknowledge;
pub mod share_fetch;
pub mod share_group_describe;
pub mod share_group_heartbeat;
pub mod streams_group_describe;
pub mod streams_group_heartbeat;
pub mod sync_group;
pub mod transaction_state;
pub mod txn_offset_commit;
pub mod unregister_broker;
pub mod update_features;
pub mod write_txn_markers;

pub use api_key::ApiKey;
pub use error_code::ErrorCode;
pub use message::{Message, Request};
pub use reader::{DecodeError, Reader};
pub use types::{Float64, Str, Uuid};
pub use writer::{Encoded, Records, Writer};
