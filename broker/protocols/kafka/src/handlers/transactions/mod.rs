//! Handlers for the transaction APIs.
//!
//! [`producer`] forwards a producer's requests to the shard that leads its `__transaction_state` partition.
//! [`describe`] and [`write_markers`] serve admin clients. Verification and markers are in
//! [`broker_server::transactions`].

pub mod describe;
pub mod offsets;
pub mod producer;
pub mod write_markers;

use std::rc::Rc;

use broker_coordinator::transaction::runtime::TransactionRuntime;
use broker_metadata::image::Owner;
use broker_metadata::view::Access;
use broker_server::transactions::coordinator_partition;
use wire::kafka::ErrorCode;

use super::{Context, IncomingRequest};
use crate::handlers::brokers::AsBroker as _;
use crate::limits::OFFSET_COMMIT_TIMEOUT;

/// Checks that the client has `access` to the transactional ID and that its length is valid.
pub fn check_transactional_id(
    context: &Context,
    request: &IncomingRequest,
    id: &str,
    access: Access,
) -> Result<(), ErrorCode> {
    broker_server::transactions::check_transactional_id(context, &request.session, id, access)
}

/// Runs `work` with the coordinator of a transactional ID, once its shard's metadata is at least as new as
/// this one's.
///
/// Fails with `NOT_COORDINATOR` if the client contacted the wrong broker.
async fn with_coordinator<T, F, Fut>(context: &Rc<Context>, id: &str, work: F) -> Result<T, ErrorCode>
where
    T: Send + 'static,
    F: FnOnce(Rc<TransactionRuntime>) -> Fut + Send + 'static,
    Fut: Future<Output = Result<T, ErrorCode>> + 'static,
{
    let (shard, index, version) = {
        let image = context.shard.image();
        let partition = coordinator_partition(&image, id).ok_or(ErrorCode::NotCoordinator)?;
        match image.owner_of(partition) {
            Owner::Shard(shard) if context.can_serve(shard) && !context.may_be_replaced(partition) => {
                (shard, partition.index, image.version())
            }
            _ => return Err(ErrorCode::NotCoordinator),
        }
    };
    let work = move |owner: Rc<Context>| async move {
        owner.shard.wait_for_image(version).await;
        let runtime = owner.transactions.leaders.get(index).ok_or(ErrorCode::NotCoordinator)?;
        reactor::timeout(owner.shard.disk_timeout(OFFSET_COMMIT_TIMEOUT), work(runtime))
            .await
            .unwrap_or(Err(ErrorCode::CoordinatorNotAvailable))
    };
    // Boxed to keep every connection's future small.
    Box::pin(context.on_shard(shard, work)).await.unwrap_or(Err(ErrorCode::NotCoordinator))
}
