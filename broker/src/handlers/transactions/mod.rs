//! Transactions. A producer's requests go to the shard that leads its partition of `__transaction_state` ([`producer`]); leaders of
//! partitions ask there before a first batch ([`admission`]), and get [`markers`] from there, by [`calls`]. [`describe`] and
//! [`write_markers`] are for operators.

pub mod admission;
pub mod calls;
pub mod describe;
pub mod markers;
pub mod offsets;
pub mod producer;
pub mod write_markers;

use std::rc::Rc;

use wire::kafka::ErrorCode;

use super::{Context, Incoming};
use crate::coordinator::partition_of;
use crate::coordinator::transaction::host::TransactionHost;
use crate::coordinator::transaction::limits::ID_BYTES_MAX;
use crate::limits::COMMIT_WAITS_MAX;
use crate::metadata::image::{MetadataImage, Owner};
use crate::metadata::partition::Partition;
use crate::metadata::view::Access;

/// Whether that can be a transactional id, with which this client may do something.
pub fn check_id(context: &Context, request: &Incoming, id: &str, access: Access) -> Result<(), ErrorCode> {
    context
        .shard
        .with_view(&request.session, |view| view.may_transact(id, access))
        .map_err(|denied| denied.code)?;
    if (1..=ID_BYTES_MAX).contains(&id.len()) { Ok(()) } else { Err(ErrorCode::InvalidRequest) }
}

/// The partition of `__transaction_state` that keeps an id.
fn home<'a>(image: &'a MetadataImage, id: &str) -> Option<&'a Partition> {
    let topic = image.transactions_topic()?;
    topic.partition(partition_of(id, topic.partitions.len() as u32) as i32)
}

/// Runs `work` with the coordinator of an id, if the client has asked the right broker. That one has this shard's image by then.
async fn at_home<T, F, Fut>(context: &Rc<Context>, id: &str, work: F) -> Result<T, ErrorCode>
where
    T: Send + 'static,
    F: FnOnce(Rc<TransactionHost>) -> Fut + Send + 'static,
    Fut: Future<Output = Result<T, ErrorCode>> + 'static,
{
    let (shard, index, version) = {
        let image = context.shard.image();
        let home = home(&image, id).ok_or(ErrorCode::NotCoordinator)?;
        match image.owner_of(home) {
            Owner::Shard(shard) if context.answers_for(shard) && !context.may_be_replaced(home) => {
                (shard, home.index, image.version())
            }
            _ => return Err(ErrorCode::NotCoordinator),
        }
    };
    let work = move |owner: Rc<Context>| async move {
        owner.shard.image_since(version).await;
        let host = owner.transactions.get(index).ok_or(ErrorCode::NotCoordinator)?;
        reactor::timeout(COMMIT_WAITS_MAX, work(host))
            .await
            .unwrap_or(Err(ErrorCode::CoordinatorNotAvailable))
    };
    // In a box: it would else be part of every connection.
    Box::pin(context.on_shard(shard, work)).await.unwrap_or(Err(ErrorCode::NotCoordinator))
}
