//! Cluster metadata shared by the control plane and the shards: topics, partitions, nodes and their
//! configuration.
//!
//! The metadata log is an ordered, durable sequence of [`records`]. An [`image::MetadataImage`] is the result
//! of applying them up to some version. Shards only read images; the control plane creates new records.
#![forbid(unsafe_code)]

pub mod access;
mod accounting;
pub mod acls;
pub mod apply;
pub mod change_log;
pub mod client_quotas;
pub mod creators;
pub mod describe;
pub mod disks;
mod durability;
pub mod image;
pub mod internal_topic;
pub mod limits;
pub mod links;
pub mod losses;
pub mod messaging;
pub mod min_isr;
pub mod namespaces;
mod override_sets;
pub mod packing;
pub mod partition;
mod persistent_map;
mod protection;
pub mod quota_buckets;
pub mod reassignment;
pub mod records;
pub mod remote;
pub mod scopes;
pub mod session;
pub mod shared_settings;
pub mod snapshot;
pub mod topic_name;
mod topic_table;
pub mod users;
pub mod version;
pub mod view;
pub mod view_topic;
