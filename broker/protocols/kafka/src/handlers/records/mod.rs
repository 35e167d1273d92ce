//! Handlers for requests that write, read and delete records.

pub mod delete_records;
pub mod describe_producers;
pub mod fan_out;
pub mod fetch;
pub mod fetch_sessions;
pub mod list_offsets;
pub mod offset_for_leader_epoch;
pub mod partitions;
pub mod produce;
pub mod query;
