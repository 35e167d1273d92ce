//! Handlers for requests that create, delete and describe topics, elect leaders and reassign partitions.

pub mod auto_create;
pub mod create_partitions;
pub mod create_topics;
pub mod delete_topics;
pub mod describe_topic_partitions;
pub mod elect_leaders;
mod listing;
pub mod metadata;
mod partition_changes;
pub mod reassignments;
