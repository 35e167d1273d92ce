//! The traffic between coordinators and partition leaders.
//!
//! A partition leader checks with the transaction coordinator before a transaction's first batch
//! ([`verification`]) and receives [`markers`] from it. Both reach the other shard, on any node, through
//! [`rpc`](crate::rpc).

pub mod forward;
pub mod markers;
pub mod verification;

use broker_coordinator::partition_for;
use broker_coordinator::transaction::limits::ID_BYTES_MAX;
use broker_metadata::image::MetadataImage;
use broker_metadata::partition::Partition;
use broker_metadata::session::Session;
use broker_metadata::view::Access;
use wire::kafka::ErrorCode;

use crate::context::Context;

/// Checks that the client has `access` to the transactional ID and that its length is valid.
pub fn check_transactional_id(
    context: &Context,
    session: &Session,
    id: &str,
    access: Access,
) -> Result<(), ErrorCode> {
    context
        .shard
        .with_view(session, |view| view.authorize_transactional_id(id, access))
        .map_err(|denied| denied.code)?;
    if (1..=ID_BYTES_MAX).contains(&id.len()) { Ok(()) } else { Err(ErrorCode::InvalidRequest) }
}

/// Returns the `__transaction_state` partition that stores a transactional ID.
pub fn coordinator_partition<'a>(image: &'a MetadataImage, id: &str) -> Option<&'a Partition> {
    let topic = image.transactions_topic()?;
    topic.partition(partition_for(id, topic.partitions.len() as u32) as i32)
}
