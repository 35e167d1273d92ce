//! Appends the batches of idempotent producers so that none overtakes a rejected one
//! ([`broker_shard::rejected_batches`]).

use std::rc::Rc;

use broker_metadata::view::{Operation, TopicRef};
use broker_shard::Acks;
use broker_shard::error_codes::AppendError;
use broker_shard::partition::{AppendHandle, AppendOptions, Partition};
use broker_shard::rejected_batches::{BatchSequence, OversizePolicy, ProduceStream};
use broker_shard::shard::ResolvedPartition;
use broker_shard::validate::PreparedBatch;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use storage::types::{ProducerId, Sequence};
use storage::{Purpose, StageError, Weight};
use tracing::warn;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::record_batch::BatchHeader;

use super::stage;
use crate::context::Context;

/// The connection and client from which a batch came, with the request's append options.
#[derive(Clone, Copy)]
pub(super) struct BatchSource {
    pub(super) stream: ProduceStream,
    /// Whether the connection's shard has evicted some of this client's rejected batches.
    pub(super) has_evicted: bool,
    pub(super) oversize_policy: OversizePolicy,
    pub(super) client_key: ClientKey,
    pub(super) weight: Weight,
    pub(super) acks: Acks,
}

/// What is known about a batch whose sequence number the log cannot check.
#[derive(Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
struct UncheckedBatch {
    /// Whether it follows a rejected batch of its producer.
    follows_rejected: bool,
    /// Whether its sequence number is 0.
    is_first: bool,
    /// Whether an earlier batch may be missing although no rejection is recorded.
    may_have_gap: bool,
    is_in_cluster: bool,
    /// Whether its producer has had a rejection since the last leader change.
    was_rejected: bool,
}

/// What happens to an [`UncheckedBatch`].
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Append,
    PredecessorRejected,
    UnknownProducer,
    /// The batch is rejected and recorded, so that the client resends from its first missing batch.
    Resend,
}

impl UncheckedBatch {
    fn decide(self) -> Decision {
        if self.follows_rejected {
            Decision::PredecessorRejected
        } else if self.is_first || !self.may_have_gap {
            Decision::Append
        } else if !self.is_in_cluster {
            Decision::UnknownProducer
        } else if self.was_rejected {
            Decision::Append
        } else {
            // `UNKNOWN_PRODUCER_ID` would also make librdkafka assign new sequence numbers. Instead, a cluster rejects
            // the batch once per leader epoch.
            Decision::Resend
        }
    }
}

/// Appends a batch, unless an earlier batch from its producer was rejected.
pub(super) async fn append(
    context: &Rc<Context>,
    partition: &Rc<Partition>,
    batch: &PreparedBatch,
    source: BatchSource,
) -> Result<AppendHandle, AppendError> {
    if ProducerId(batch.header.producer_id).is_internal() {
        return Err(AppendError::UnknownProducer);
    }
    // The batch may wait for its inspection, and a move must not reject it afterwards.
    let _in_progress = partition.begin_append();
    let is_async = is_async(context, partition);
    let options = AppendOptions {
        may_ack_early: is_async && !batch.header.attributes.is_transactional(),
        allows_sequence_gap: is_async && partition.may_follow_lost_batches(&batch.header),
        ..AppendOptions::new(source.client_key, source.weight, source.acks, Purpose::Data)
    };
    let Some(sequence) = BatchSequence::from_header(&batch.original_header) else {
        return stage::stage_batch(context, partition, batch, options).await;
    };
    let rejected_batches = &context.shard.rejected_batches;
    let stream_key = (source.client_key, source.stream);
    // In a cluster, even with a single replica left, earlier batches may have been accepted and then
    // truncated, or may still be pending on another leader. No local rejection records those cases.
    let may_have_gap = source.has_evicted
        || (context.replica_manager.is_some() && !is_injected(InjectedBug::AnyFirstSequenceAccepted));
    // After a loss, the log can check the sequence no better than that of an unknown producer.
    if (may_have_gap || !rejected_batches.is_empty())
        && (options.allows_sequence_gap || !partition.log.has_producer(sequence.producer))
    {
        let unchecked = UncheckedBatch {
            follows_rejected: rejected_batches.blocks(stream_key, &sequence),
            is_first: sequence.sequence == Sequence::ZERO,
            may_have_gap: may_have_gap || rejected_batches.has_evicted(source.client_key),
            is_in_cluster: context.replica_manager.is_some(),
            was_rejected: rejected_batches.contains(stream_key, &sequence, partition.leadership_changed()),
        };
        match unchecked.decide() {
            Decision::Append => {}
            Decision::PredecessorRejected => return Err(predecessor_rejected(context)),
            Decision::UnknownProducer => return Err(AppendError::UnknownProducer),
            Decision::Resend => {
                let cause = (ErrorCode::NotLeaderOrFollower, source.oversize_policy);
                rejected_batches.record(stream_key, sequence, cause);
                return Err(AppendError::NotLeader);
            }
        }
    }
    let appended = stage::stage_batch(context, partition, batch, options).await;
    if matches!(
        appended,
        Err(AppendError::UnconfirmedGap { .. } | AppendError::Stage(StageError::OutOfOrderSequence { .. }))
    ) && context.replica_manager.is_some()
        // The grace period may have ended while the batch waited, so that its retry can skip the gap.
        && (rejected_batches.blocks(stream_key, &sequence)
            || (is_async && partition.may_follow_lost_batches(&batch.header)))
    {
        return Err(predecessor_rejected(context));
    }
    if options.allows_sequence_gap
        && let Ok(appended) = &appended
    {
        report_gap(context, partition, sequence.producer, appended);
    }
    match &appended {
        Ok(_) if rejected_batches.is_empty() => {}
        Ok(_) => rejected_batches.resolve(stream_key, &sequence),
        Err(error) if error.is_sequence_error() => {}
        Err(error) => rejected_batches.record(stream_key, sequence, (error.code(), source.oversize_policy)),
    }
    appended
}

/// Returns whether `durability=async` applies to the producers of a partition.
pub fn is_async(context: &Context, partition: &Partition) -> bool {
    partition.has_async_config() && {
        let image = context.shard.image();
        // The connection has authorized the write.
        let topic = image.operator_view().find(TopicRef::Id(partition.id.topic), Operation::Describe);
        topic.is_ok_and(|topic| image.is_async(topic))
    }
}

#[cold]
fn report_gap(context: &Context, partition: &Partition, producer: ProducerId, appended: &AppendHandle) {
    context.shard.metrics.async_sequence_gaps.add(1);
    if context.shard.log_limiter.allows() {
        let (partition, producer, offset) = (partition.log.name(), producer.0, appended.base_offset.0);
        warn!(%partition, producer, offset, "accepted a sequence gap; records that were acknowledged with durability=async are lost");
    }
}

/// Returns the error for a batch that follows a rejected one.
///
/// In a cluster, a batch can be stored even though its response is an error. On an out-of-order error,
/// librdkafka assigns new sequence numbers to all failed batches of all partitions, which would store those
/// twice. A cluster node therefore returns a leadership error.
pub(super) fn predecessor_rejected(context: &Context) -> AppendError {
    if context.replica_manager.is_some() { AppendError::NotLeader } else { AppendError::PredecessorRejected }
}

/// Returns whether a batch that follows a rejected one can be passed to its partition anyway.
///
/// That is safe if the partition knows the producer, because it then detects gaps itself. In a cluster, where
/// it must not report a gap, the batch must also be in sequence. Returns `None` if the owning shard no longer
/// has the partition.
pub(super) async fn may_append_after_rejection(
    context: &Rc<Context>,
    target: &ResolvedPartition,
    records: Option<&[u8]>,
) -> Option<bool> {
    let (id, header) = (target.id, BatchHeader::peek(records?).ok()?);
    let check = move |owner: Rc<Context>| async move {
        let partition = owner.shard.partition(id).ok_or(ErrorCode::NotLeaderOrFollower)?;
        let log = &partition.log;
        let is_known =
            log.has_producer(ProducerId(header.producer_id)) && !partition.may_follow_lost_batches(&header);
        Ok(is_known && !(owner.replica_manager.is_some() && log.is_out_of_order(&header)))
    };
    context.on_owner(id, check).await.ok()
}

/// Records the rejection of a batch whose partition is not on this shard.
pub(super) fn record_missing_partition(context: &Context, source: BatchSource, batch: &PreparedBatch) {
    if let Some(sequence) = BatchSequence::from_header(&batch.original_header) {
        let cause = (ErrorCode::NotLeaderOrFollower, source.oversize_policy);
        context.shard.rejected_batches.record((source.client_key, source.stream), sequence, cause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER_GAP: UncheckedBatch = UncheckedBatch {
        follows_rejected: false,
        is_first: false,
        may_have_gap: true,
        is_in_cluster: true,
        was_rejected: false,
    };

    #[test]
    fn batch_never_overtakes_a_rejected_one() {
        let batch = UncheckedBatch { follows_rejected: true, was_rejected: true, ..AFTER_GAP };
        assert_eq!(batch.decide(), Decision::PredecessorRejected);
        assert_eq!(UncheckedBatch { may_have_gap: false, ..batch }.decide(), Decision::PredecessorRejected);
    }

    #[test]
    fn batch_without_a_possible_gap_is_appended() {
        assert_eq!(UncheckedBatch { is_first: true, ..AFTER_GAP }.decide(), Decision::Append);
        assert_eq!(UncheckedBatch { may_have_gap: false, ..AFTER_GAP }.decide(), Decision::Append);
    }

    #[test]
    fn possible_gap_is_rejected_once_in_a_cluster_and_always_on_a_standalone_node() {
        let resent = UncheckedBatch { was_rejected: true, ..AFTER_GAP };
        assert_eq!(AFTER_GAP.decide(), Decision::Resend);
        assert_eq!(resent.decide(), Decision::Append);
        assert_eq!(UncheckedBatch { is_in_cluster: false, ..resent }.decide(), Decision::UnknownProducer);
    }
}
