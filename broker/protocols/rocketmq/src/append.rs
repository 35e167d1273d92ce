//! Appends the batches of gateways on the shard that leads their queue.

use std::rc::Rc;

use broker_ledger::{Budget, Owner};
use broker_server::append::is_async;
use broker_server::append::local::{self, LocalAppendError, LocalOptions};
use broker_server::append::sequencer::is_transient;
use broker_server::context::Context;
use reactor::resource::ClientKey;
use storage::Purpose;
use wire::kafka::ErrorCode;
use wire_rocketmq::response_code::{SERVICE_NOT_AVAILABLE, SYSTEM_ERROR};

use crate::calls::Append;
use crate::outcome::{Failure, Outcome};

/// The base offset of a batch, or the Kafka error code with which its log has rejected it.
pub(crate) type Appended = Result<i64, i16>;

/// Appends a batch and waits until it may be acknowledged. Calls `on_staged` once no later batch can overtake it.
///
/// # Errors
/// After a `SYSTEM_ERROR`, the batch may have been stored, and should be repeated unchanged.
pub(crate) async fn serve(
    context: &Rc<Context>,
    request: Append,
    on_staged: impl FnOnce(),
) -> Outcome<Appended> {
    let partition = context.shard.partition_after_move(request.queue.id()).await;
    let partition = partition.ok_or(ErrorCode::NotLeaderOrFollower)?;
    let pool = context.shard.ledger.pool(Budget::MessagingIncoming);
    if !pool.has_room() {
        return Err(Failure::system("too many messages are waiting for the leader's disk"));
    }
    // A batch mixes producers, whose gateway charges each of them until this call returns.
    let _memory = pool.force_charge(&Owner::BROKER, request.batch.len());
    let options = LocalOptions {
        client: ClientKey::from_bits(request.client),
        purpose: Purpose::Data,
        may_ack_early: request.may_ack_early && is_async(context, &partition),
        may_ack_unreplicated: request.may_ack_early && partition.config().has_async_replication(),
        needs_timers: request.needs_timers,
    };
    match local::append_and_wait(context, &partition, request.batch, options, on_staged).await {
        Ok(appended) => Ok(Ok(appended.base_offset.0)),
        Err(LocalAppendError::DiskFull) => {
            // A leader with a full disk hands its partitions to a replica that has space.
            let code = if partition.log.is_replicated() { SYSTEM_ERROR } else { SERVICE_NOT_AVAILABLE };
            Err(Failure::new(code, "the broker's disk is full"))
        }
        Err(LocalAppendError::Other(code)) if is_transient(code) => Err(Failure::system(code.text())),
        Err(LocalAppendError::Other(code)) => Ok(Err(code.code())),
    }
}
