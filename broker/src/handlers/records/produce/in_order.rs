//! Appends of idempotent producers, none of which passes one that was refused ([`crate::shard::refused_batches`]).

use std::rc::Rc;

use storage::types::{ProducerId, Sequence};
use storage::{Origin, Purpose, StageError, Weight};
use wire::kafka::error_code::ErrorCode;

use crate::handlers::Context;
use crate::shard::Acks;
use crate::shard::error_codes::AppendError;
use crate::shard::partition::{Appended, Appender, Partition};
use crate::shard::refused_batches::{Numbered, Stream, TooLarge};
use crate::shard::shard::Target;
use crate::shard::validate::Checked;

/// Over which way batches come to a partition.
#[derive(Clone, Copy)]
pub(super) struct Sent {
    pub(super) stream: Stream,
    /// The shard of the connection has forgotten some of what it refused.
    pub(super) forgot: bool,
    pub(super) too_large: TooLarge,
    pub(super) origin: Origin,
    pub(super) weight: Weight,
    pub(super) acks: Acks,
}

/// Appends a batch, unless one before it was refused.
pub(super) async fn append(
    context: &Context,
    partition: &Partition,
    batch: &Checked,
    sent: Sent,
) -> Result<Appended, AppendError> {
    if ProducerId(batch.header.producer_id).is_own() {
        return Err(AppendError::UnknownProducer);
    }
    let by = Appender { origin: sent.origin, weight: sent.weight, acks: sent.acks, purpose: Purpose::Data };
    let Some(numbered) = Numbered::of(&batch.sent) else {
        return partition.append(batch, by).await;
    };
    let refused = &context.shard.refused_batches;
    let from = (sent.origin, sent.stream);
    if (sent.forgot || !refused.is_empty()) && !partition.log.knows_producer(numbered.producer) {
        if refused.stops(from, &numbered) {
            return Err(behind_refused(context));
        }
        let is_first = numbered.sequence == Sequence::ZERO;
        if !is_first && (sent.forgot || refused.has_forgotten(sent.origin)) {
            return Err(AppendError::UnknownProducer);
        }
    }
    let appended = partition.append(batch, by).await;
    if matches!(
        appended,
        Err(AppendError::GapInDoubt { .. } | AppendError::Stage(StageError::OutOfOrderSequence { .. }))
    ) && context.streams.is_some()
        && refused.stops(from, &numbered)
    {
        return Err(behind_refused(context));
    }
    match &appended {
        Ok(_) if refused.is_empty() => {}
        Ok(_) => refused.has_passed(from, &numbered),
        Err(error) if error.is_verdict_on_the_number() => {}
        Err(error) => refused.note(from, numbered, (error.code(), sent.too_large)),
    }
    appended
}

/// In a cluster batches are kept and answered with an error. Told that one is out of order, librdkafka numbers anew all that it was refused,
/// for any partition, and these would be stored twice.
pub(super) fn behind_refused(context: &Context) -> AppendError {
    if context.streams.is_some() { AppendError::NotLeader } else { AppendError::BehindRefused }
}

/// Whether a partition knows a producer, and so takes nothing behind a batch that is missing. None if it is not led there.
pub(super) async fn is_known(context: &Rc<Context>, target: &Target, producer: ProducerId) -> Option<bool> {
    let id = target.id;
    let look = move |owner: Rc<Context>| async move {
        owner.shard.partition(id).map(|partition| partition.log.knows_producer(producer))
    };
    context.on_shard(target.shard, look).await.ok().flatten()
}

/// Notes a batch that found no log.
pub(super) fn note_refused(context: &Context, sent: Sent, batch: &Checked) {
    if let Some(numbered) = Numbered::of(&batch.sent) {
        let why = (ErrorCode::NotLeaderOrFollower, sent.too_large);
        context.shard.refused_batches.note((sent.origin, sent.stream), numbered, why);
    }
}
