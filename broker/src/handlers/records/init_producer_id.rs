//! `InitProducerId`: an id for an idempotent producer.
//!
//! An id is drawn by chance, so that no client has it already: neither one of another cluster, nor of this one before its folder
//! was lost or taken from a backup, nor one that guesses what comes next. Who counts gives ids out that somebody else writes with,
//! and takes the first batch of their owner for a retry. Decision 0016.

use std::io;
use std::rc::Rc;

use reactor::blocking::random_bytes;
use tracing::error;
use wire::kafka::ErrorCode;
use wire::kafka::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};

use crate::handlers::missing::{self, Missing};
use crate::handlers::response::{Response, answer};
use crate::handlers::{Context, Incoming, Refusal};
use crate::metadata::view::Access;

/// Set in all ids that are drawn: no broker that counts comes this far.
const DRAWN: i64 = 1 << 62;

/// One of 2^62 ids.
fn fresh_id() -> io::Result<i64> {
    let bytes = random_bytes()?;
    Ok(i64::from_be_bytes(bytes) & i64::MAX | DRAWN)
}

/// Without a transactional id it is enough that the client may write some topic (KIP-679).
async fn check_rights(
    context: &Context,
    request: &Incoming,
    transactional_id: Option<&str>,
) -> Result<(), ErrorCode> {
    let image = context.shard.image();
    let view = image.seen_by(&request.session);
    if let Some(id) = transactional_id {
        return view.may_transact(id, Access::Write).map_err(|denied| denied.code);
    }
    for may_write in image.acls().writes_some_topic(&request.session) {
        if may_write {
            return Ok(());
        }
        reactor::give_way().await;
    }
    view.may_cluster(Access::IdempotentWrite).map_err(|denied| denied.code)
}

/// Answers with a fresh id in epoch 0.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: InitProducerIdRequest,
) -> Result<Response, Refusal> {
    if let Err(code) = Box::pin(check_rights(context, request, body.transactional_id.as_deref())).await {
        let refused = InitProducerIdResponse {
            error_code: code.code(),
            producer_id: -1,
            producer_epoch: -1,
            ..Default::default()
        };
        return answer(request, &refused);
    }
    // Either both of id and epoch are given or none (KIP-360); a producer that is not transactional gets a new id.
    let consistent = (body.producer_id == -1) == (body.producer_epoch == -1);
    let id = match body.transactional_id {
        None if consistent => fresh_id().map_err(|cause| {
            if context.shard.log_pace.allows() {
                error!(%cause, "the kernel gives no random bytes, producers get no ids");
            }
            ErrorCode::CoordinatorNotAvailable
        }),
        Some(_) => Err(missing::refuse(context, request, Missing::Transactions)),
        None => Err(ErrorCode::InvalidRequest),
    };
    let body = match id {
        Ok(producer_id) => InitProducerIdResponse { producer_id, producer_epoch: 0, ..Default::default() },
        Err(code) => InitProducerIdResponse {
            error_code: code.code(),
            producer_id: -1,
            producer_epoch: -1,
            ..Default::default()
        },
    };
    answer(request, &body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_id_says_which_comes_next_and_none_is_one_of_a_broker_that_counts() {
        let ids: Vec<i64> = (0..1000).map(|_| fresh_id().unwrap()).collect();
        assert!(ids.iter().all(|id| *id >= DRAWN));
        let near = |pair: &[i64]| pair[0].abs_diff(pair[1]) < 1 << 32;
        assert_eq!(ids.windows(2).filter(|pair| near(pair)).count(), 0);
    }
}
