//! The control plane's [commands](super::command), one per file. Error codes and messages follow Kafka's
//! controller.

pub mod access;
pub mod alter_acls;
pub mod alter_client_quotas;
pub mod alter_configs;
pub mod alter_partitions;
pub mod alter_user;
pub mod change_cluster;
pub mod create_partitions;
pub mod create_topic;
pub mod decommission_node;
pub mod delete_share_settings;
pub mod delete_topic;
pub mod ensure_topic;
pub mod forwards;
pub mod losses;
pub mod memory_topics;
pub mod messaging;
pub mod move_replicas;
pub mod namespaces;
pub mod new_partitions;
pub mod reassign_partitions;
pub mod rotate_password;
pub mod tiering;
mod user_removal;
mod views;
pub mod wanted_replicas;
