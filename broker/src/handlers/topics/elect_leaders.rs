//! `ElectLeaders` (KIP-183, KIP-460). A partition of one node is led by its only replica, so no election is ever needed. In a
//! cluster none is held by request yet.

use std::rc::Rc;

use wire::kafka::ErrorCode;
use wire::kafka::elect_leaders::{
    ElectLeadersRequest, ElectLeadersResponse, PartitionResult, ReplicaElectionResult,
};

use crate::handlers::response::{Response, answer_long};
use crate::handlers::sentences::Sentences;
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits;
use crate::metadata::partition::Partition;
use crate::metadata::view::{Operation, TopicRef};

const PREFERRED: i8 = 0;
const UNCLEAN: i8 = 1;

/// Answers from the shard's image. Who asks for all partitions hears only of those that needed an election.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: ElectLeadersRequest,
) -> Result<Response, Refusal> {
    let _long = request.long_turn(context, request.frame_bytes / limits::THING_NAMED_BYTES).await?;
    let (image, kind) = (context.shard.image(), body.election_type);
    let is_known = matches!(kind, PREFERRED | UNCLEAN);
    let (mut results, mut sentences) = (Vec::new(), Sentences::default());
    for asked in body.topic_partitions.unwrap_or_default() {
        let name = &asked.topic;
        let topic = image.seen_by(&request.session).find(TopicRef::Name(name), Operation::Describe);
        let result = |&index: &i32| {
            let (code, error_message) = match topic.map(|topic| topic.partition(index)) {
                _ if !is_known => {
                    (ErrorCode::InvalidRequest, sentences.say(|| format!("Unknown election type {kind}")))
                }
                Err(denied) => (denied.code, sentences.say(|| format!("No such topic as {name}"))),
                Ok(None) => (
                    ErrorCode::UnknownTopicOrPartition,
                    sentences.say(|| format!("No such partition as {name}-{index}")),
                ),
                Ok(Some(partition)) => {
                    let (code, text) = outcome(partition, kind);
                    (code, sentences.say(|| text.to_owned()))
                }
            };
            PartitionResult { partition_id: index, error_code: code.code(), error_message }
        };
        let partition_result = paced::collect(asked.partitions.iter().map(result)).await;
        results.push(ReplicaElectionResult { topic: asked.topic, partition_result });
        reactor::give_way().await;
    }
    let code = if is_known { ErrorCode::None } else { ErrorCode::InvalidRequest };
    let response = ElectLeadersResponse {
        error_code: code.code(),
        replica_election_results: results,
        ..Default::default()
    };
    answer_long(context, request, response).await
}

fn outcome(partition: &Partition, kind: i8) -> (ErrorCode, &'static str) {
    match partition.leader {
        Some(leader) if kind == UNCLEAN || leader == partition.replicas[0].log => {
            (ErrorCode::ElectionNotNeeded, "Leader election not needed for topic partition.")
        }
        _ if kind == UNCLEAN => {
            (ErrorCode::EligibleLeadersNotAvailable, "Eligible topic partition leaders are not available.")
        }
        Some(_) if partition.replicas[0].in_sync => (
            ErrorCode::PreferredLeaderNotAvailable,
            "Elections by request are not built yet: the preferred leader returns by itself, see leader.imbalance.check.interval.seconds.",
        ),
        _ => (ErrorCode::PreferredLeaderNotAvailable, "The preferred leader was not available."),
    }
}
