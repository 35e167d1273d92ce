//! One file a [command](super::command). Codes and sentences are those of Kafka's controller.

pub mod alter_acls;
pub mod alter_client_quotas;
pub mod alter_configs;
pub mod alter_user;
pub mod change_cluster;
pub mod change_replicas;
pub mod create_partitions;
pub mod create_topic;
pub mod delete_topic;
pub mod ensure_topic;
pub mod move_partitions;
pub mod new_partitions;
pub mod retire_node;
