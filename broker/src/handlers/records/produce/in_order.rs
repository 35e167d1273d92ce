//! Appends of idempotent producers, none of which passes one that was refused ([`crate::shard::refused_batches`]).

use std::rc::Rc;

use reactor::planted::{Planted, planted};
use storage::types::{ProducerId, Sequence};
use storage::{Origin, Purpose, StageError, Weight};
use wire::kafka::error_code::ErrorCode;
use wire::kafka::record_batch::BatchHeader;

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
    // In a cluster, also where one replica is left, the batches before it may have been taken and cut, or still wait at another leader: no refusal here tells of them.
    let may_lack = sent.forgot || (context.streams.is_some() && !planted(Planted::BeginsAnywhere));
    if (may_lack || !refused.is_empty()) && !partition.log.knows_producer(numbered.producer) {
        if refused.stops(from, &numbered) {
            return Err(behind_refused(context));
        }
        let is_first = numbered.sequence == Sequence::ZERO;
        if !is_first && (may_lack || refused.has_forgotten(sent.origin)) {
            if context.streams.is_none() {
                return Err(AppendError::UnknownProducer);
            }
            // Upon that too librdkafka would number anew. So it is refused once in each leadership: its client goes back to the first that is missing.
            if !refused.has_noted(from, &numbered, partition.leadership_changed()) {
                refused.note(from, numbered, (ErrorCode::NotLeaderOrFollower, sent.too_large));
                return Err(AppendError::NotLeader);
            }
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

/// Whether a batch behind a refused one can be left to its partition: that knows the producer, and so takes nothing behind a gap; in a cluster,
/// where it must not say so, there is none. None if it is not led there.
pub(super) async fn may_follow(
    context: &Rc<Context>,
    target: &Target,
    records: Option<&[u8]>,
) -> Option<bool> {
    let (id, header) = (target.id, BatchHeader::peek(records?).ok()?);
    let look = move |owner: Rc<Context>| async move {
        let log = &owner.shard.partition(id)?.log;
        let is_known = log.knows_producer(ProducerId(header.producer_id));
        Some(is_known && !(owner.streams.is_some() && log.is_out_of_order(&header)))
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
