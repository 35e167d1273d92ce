//! Validates and applies the acknowledgements that `ShareFetch` and `ShareAcknowledge` carry.

use std::rc::Rc;

use broker_features::queue::consumer;
use broker_features::queue::sessions::SessionView;
use broker_features::queue::{Acknowledgement, Departure, Outcome};
use broker_shard::PartitionId;
use wire::kafka::share_fetch::{AcknowledgementBatch, ShareTopic};
use wire::kafka::{ErrorCode, Str};

use crate::handlers::brokers::AsBroker as _;
use crate::handlers::{Context, IncomingRequest};
use crate::limits;

/// The acknowledgements of one request.
#[derive(Default)]
pub(super) struct Acknowledgements {
    valid: Vec<(PartitionId, Vec<Acknowledgement>)>,
    /// The partitions whose batches are malformed.
    invalid: Vec<PartitionId>,
}

impl Acknowledgements {
    /// Validates the batches of each partition. `is_renewal` is the request's `is_renew_ack`.
    pub(super) async fn parse(topics: Vec<ShareTopic>, is_renewal: bool) -> Self {
        let mut parsed = Self::default();
        let mut yield_budget = reactor::YieldBudget::every(limits::PARTITIONS_PER_YIELD);
        for topic in topics {
            for partition in topic.partitions {
                let id = PartitionId { topic: topic.topic_id, index: partition.partition_index };
                match parse_batches(&partition.acknowledgement_batches, is_renewal) {
                    Some(acknowledgements) => parsed.valid.push((id, acknowledgements)),
                    None => parsed.invalid.push(id),
                }
                yield_budget.step().await;
            }
        }
        parsed
    }

    /// Drops the partitions that were listed without any batch.
    pub(super) fn without_empty(mut self) -> Self {
        self.valid.retain(|(_, acknowledgements)| !acknowledgements.is_empty());
        self
    }

    pub(super) fn is_empty(&self) -> bool {
        self.valid.is_empty() && self.invalid.is_empty()
    }

    /// Returns the memory that the request retains for its acknowledgements while it waits.
    pub(super) fn retained_bytes(&self) -> usize {
        let lists_bytes: usize = self.valid.iter().map(|(_, list)| size_of_val(&list[..])).sum();
        lists_bytes + (self.valid.len() + self.invalid.len()) * limits::PARKED_ITEM_BYTES
    }

    /// Applies the acknowledgements, and returns each partition's result once they are committed. If the
    /// session `is_closed`, this then releases the consumer's other records.
    pub(super) async fn apply(
        self,
        context: &Rc<Context>,
        request: &IncomingRequest,
        session: &SessionView,
        is_closed: bool,
    ) -> Vec<(PartitionId, ErrorCode)> {
        let timeout = if request.permit.has_working_memory() {
            limits::PARK_FAILED_PRODUCE_TIMEOUT
        } else {
            context.shard.disk_timeout(limits::ACKNOWLEDGEMENT_TIMEOUT)
        };
        let features = &request.protocol.features;
        let (caller, consumer) = (request.caller(context), &session.consumer);
        let results =
            consumer::acknowledge(features, &caller, context.reach(), consumer, self.valid, timeout).await;
        if is_closed {
            consumer::release(features, consumer, &session.partitions, Departure::Closed).await;
        }
        let results = results.into_iter().map(|(id, result)| (id, result.err().unwrap_or(ErrorCode::None)));
        results.chain(self.invalid.into_iter().map(|id| (id, ErrorCode::InvalidRequest))).collect()
    }
}

/// Returns the message for the result of a partition's acknowledgements, if the code needs an explanation.
pub(super) fn explain(code: ErrorCode) -> Option<Str> {
    let message = match code {
        ErrorCode::InvalidRecordState => {
            "the member does not hold a record, for example because its lock has expired, or the group does not \
             allow renewals"
        }
        ErrorCode::InvalidRequest => {
            "the batches must be in ascending order, each with one valid type or one per offset, and renewals \
             need IsRenewAck"
        }
        ErrorCode::RequestTimedOut => "the acknowledgements were not committed in time, and may still be",
        _ => return None,
    };
    Some(message.into())
}

/// Converts batches to runs of records with the same outcome, or returns `None` if Kafka would reject them.
fn parse_batches(batches: &[AcknowledgementBatch], is_renewal: bool) -> Option<Vec<Acknowledgement>> {
    let (mut parsed, mut previous_last) = (Vec::<Acknowledgement>::new(), -1);
    for AcknowledgementBatch { first_offset, last_offset, acknowledge_types: types } in batches {
        let (mut start, end) = (*first_offset, last_offset.saturating_add(1));
        if start > *last_offset || start < previous_last {
            return None;
        }
        if types.len() != 1 && (types.is_empty() || types.len() as u64 != end.abs_diff(start)) {
            return None;
        }
        previous_last = *last_offset;
        for run in types.chunk_by(|a, b| a == b) {
            let outcome = match run[0] {
                0 => Outcome::Gap,
                1 => Outcome::Accept,
                2 => Outcome::Release,
                3 => Outcome::Reject,
                4 if is_renewal => Outcome::Renew,
                _ => return None,
            };
            let offsets = start..if types.len() == 1 { end } else { start + run.len() as i64 };
            start = offsets.end;
            match parsed.last_mut() {
                Some(last) if last.outcome == outcome && last.offsets.end == offsets.start => {
                    last.offsets.end = offsets.end;
                }
                _ => parsed.push(Acknowledgement { offsets, outcome }),
            }
        }
    }
    Some(parsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(first_offset: i64, last_offset: i64, types: &[i8]) -> AcknowledgementBatch {
        AcknowledgementBatch { first_offset, last_offset, acknowledge_types: types.to_vec() }
    }

    #[test]
    fn batches_become_runs_with_one_outcome() {
        let parsed =
            parse_batches(&[batch(0, 4, &[1]), batch(5, 8, &[1, 2, 2, 4]), batch(10, 10, &[4])], true);
        let runs: Vec<_> = parsed.unwrap().into_iter().map(|run| (run.offsets, run.outcome)).collect();
        let expected = [
            (0..6, Outcome::Accept),
            (6..8, Outcome::Release),
            (8..9, Outcome::Renew),
            (10..11, Outcome::Renew),
        ];
        assert_eq!(runs, expected);
    }

    #[test]
    fn extreme_offsets_do_not_overflow() {
        assert!(parse_batches(&[batch(-1, i64::MAX, &[1])], false).is_some());
        assert!(parse_batches(&[batch(-1, i64::MAX, &[1, 2])], false).is_none());
        assert!(parse_batches(&[batch(i64::MIN, 0, &[1])], false).is_none());
    }
}
