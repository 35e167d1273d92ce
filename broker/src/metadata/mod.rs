//! What both planes know: topics, partitions, nodes and their settings.
//!
//! [`records`] are the ordered, durable facts; an [`image::MetadataImage`] is what they add up to at one version.
//! Shards read images and nothing else. Decisions about new records are the control plane's.

pub mod acls;
pub mod apply;
pub mod client_quotas;
pub mod describe;
pub mod image;
pub mod internal_topic;
pub mod moves;
pub mod partition;
pub mod records;
mod said;
pub mod state;
pub mod topic_name;
pub mod users;
pub mod version;
pub mod view;
