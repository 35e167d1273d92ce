//! Pins the peer format of the core service.

use broker_metrics::activity::Activity;
use broker_metrics::attention::{Backlog, Finding, Report, Subject, SubjectKind, Symptom};
use broker_metrics::health::StorageFaults;
use golden::assert_variants;

use super::*;
use crate::queues::{QueueCommand, QueueStamp, QueueStart, QueueStats, UnfinishedOffsets};
use crate::share_state::{ChainId, ChainPart, StateRequest, StateResponse};
use crate::transactions::{Marker, ObservedTxnState, TxnChange, TxnContext, TxnProducer, TxnProtocol};

const PARTITION: PartitionKey = PartitionKey { topic: [1; 16], index: 2 };
const PRODUCER: TxnProducer = TxnProducer { id: 3, epoch: 4 };
const OBSERVED: ObservedTxnState =
    ObservedTxnState { leader_epoch: 5, first_offset: Some(6), verified_at: Some(Stamp(7)) };
const STAMP: QueueStamp = QueueStamp { epoch: 8, offset: 9 };
const CHAIN: ChainId = ChainId { token: 10, number: 11 };

fn bytes() -> Bytes {
    Bytes::from_static(b"bytes")
}

#[test]
fn shard_requests_keep_their_format() {
    let transaction = TxnContext {
        transactional_id: "id".to_owned(),
        producer: PRODUCER,
        protocol: TxnProtocol::V2,
        client_key: 1,
    };
    let marker = Marker { producer: PRODUCER, is_commit: true, coordinator_epoch: 1, stamp: Stamp(2) };
    let forward = ForwardRequest {
        target: PARTITION,
        batch: bytes(),
        version: 7,
        waits_for_followers: true,
        client_key: 1,
        transaction: Some(transaction.clone()),
    };
    let change = TxnChange::End { is_commit: true };
    let coordinate = CoordinatorRequest { transaction: transaction.clone(), change };
    let requests = [
        ShardRequest::Verify(Box::new(VerifyRequest { transaction, partitions: vec![("t".to_owned(), 2)] })),
        ShardRequest::WriteMarker(Box::new(MarkerRequest {
            marker,
            partitions: vec![([1; 16], 2, Some(OBSERVED))],
        })),
        ShardRequest::Lag(LagRequest(vec![LagQuery {
            topic: [1; 16],
            index: 2,
            offset: 3,
            has_timestamp: true,
        }])),
        ShardRequest::NodeReport(NodeReportRequest),
        ShardRequest::Queue(Box::new(QueueRequest::Groups(PARTITION))),
        ShardRequest::Transfer(Box::new(TransferRequest { target: PARTITION, batch: bytes() })),
        ShardRequest::Operation(OperationRequest(bytes())),
        ShardRequest::Service(ServiceId::Mqtt, bytes()),
        ShardRequest::Backlogs(BacklogRequest),
        ShardRequest::FanOut(Box::new(FanOutRequest { timeout_ms: 1, calls: vec![(vec![2, 3], bytes())] })),
        ShardRequest::Forward(Box::new(forward)),
        ShardRequest::Hold(HoldRequest { spares_batches: false }),
        ShardRequest::Coordinate(Box::new(coordinate)),
    ];
    assert_variants!("shard_request", requests);
    let services: [_; ServiceId::COUNT] =
        [ServiceId::Core, ServiceId::Messaging, ServiceId::Mqtt, ServiceId::RocketMq];
    assert_variants!("service_id", services);
}

#[test]
fn shard_responses_keep_their_format() {
    let report = NodeReport {
        storage: StorageFaults { rejects_writes: Some("full".to_owned()), ..StorageFaults::default() },
        has_bucket_fault: true,
        settings: vec![("name".to_owned(), "value".to_owned())],
        activity: Activity { core_loads: vec![0.5], ..Activity::default() },
        ..NodeReport::default()
    };
    let (mut backlogs, subject) = (Report::default(), Subject::new(SubjectKind::Queue, Some("/"), "q"));
    backlogs.add_finding(Finding::new(Symptom::Stuck, subject.clone(), "amqp", 1, 2));
    backlogs.add_backlog(Backlog {
        subject,
        protocol: "amqp".to_owned(),
        messages: 3,
        age_ms: Some(4),
        consumers: 5,
        client: "c".to_owned(),
        may_wait: true,
    });
    let responses = [
        ShardResponse::Retry,
        ShardResponse::Verified(Ok(Stamp(1))),
        ShardResponse::MarkerResults(vec![MarkerResult::Committed]),
        ShardResponse::Lag(vec![Some(Unconsumed { next: 1, end: 2, timestamp_ms: Some(3) }), None]),
        ShardResponse::NodeReport(Box::new(report)),
        ShardResponse::Queue(Box::new(QueueResponse::Done)),
        ShardResponse::Transferred(Err(1)),
        ShardResponse::Operation(bytes()),
        ShardResponse::Service(bytes()),
        ShardResponse::Backlogs(Box::new(backlogs.finish())),
        ShardResponse::FanOut(vec![bytes(), Bytes::new()]),
        ShardResponse::Forwarded(Box::new(ForwardResponse::Misdirected)),
        ShardResponse::Held(false),
        ShardResponse::Coordinated(Err(1)),
    ];
    assert_variants!("shard_response", responses);
    let appended = ForwardResponse::Appended { base_offset: 1, append_time_ms: 2, log_start_offset: 3 };
    assert_variants!(
        "forward_response",
        [ForwardResponse::Misdirected, ForwardResponse::Failed(1), appended]
    );
}

#[test]
fn transaction_messages_keep_their_format() {
    assert_variants!("txn_protocol", [TxnProtocol::V1, TxnProtocol::V2]);
    let results =
        [MarkerResult::Committed, MarkerResult::NeedsConfirmation(OBSERVED), MarkerResult::Failed(1)];
    assert_variants!("marker_result", results);
    let changes = [TxnChange::Add(vec![("t".to_owned(), vec![1, 2])]), TxnChange::End { is_commit: true }];
    assert_variants!("txn_change", changes);
}

#[test]
fn queue_requests_keep_their_format() {
    let unfinished =
        UnfinishedOffsets { partition: PARTITION, leader_epoch: 3, ranges: vec![4..5, 6..7], end: 8 };
    let requests = [
        QueueRequest::Commands { group: "g".to_owned(), commands: vec![(PARTITION, QueueCommand::Describe)] },
        QueueRequest::State(PARTITION, StateRequest::Open { leader_epoch: 3 }),
        QueueRequest::Load(vec![PARTITION]),
        QueueRequest::Registration { group: "g".to_owned(), partition: PARTITION },
        QueueRequest::Groups(PARTITION),
        QueueRequest::Reclaim(unfinished),
    ];
    assert_variants!("queue_request", requests);
    let commands = [
        QueueCommand::Initialize(STAMP, QueueStart::Earliest),
        QueueCommand::Reset(STAMP, 1),
        QueueCommand::Delete(STAMP),
        QueueCommand::Describe,
        QueueCommand::Revive,
        QueueCommand::ReviveAt(1),
    ];
    assert_variants!("queue_command", commands);
    assert_variants!("queue_start", [QueueStart::Configured, QueueStart::Earliest]);
}

#[test]
fn queue_responses_keep_their_format() {
    let stats = QueueStats {
        start_offset: 1,
        leader_epoch: 2,
        ready: 3,
        in_flight: 4,
        in_backoff: 5,
        blocked: 6,
        dead_letters_waiting: 7,
        dead: 8,
        revivable: 9,
        oldest_age_ms: 10,
        holding_consumers: 11,
        waiting_consumers: 12,
        blocking_offset: Some(13),
        dead_letter_error: Some("error".to_owned()),
        revivable_offsets: vec![14],
        expired_locks: 15,
    };
    let responses = [
        QueueResponse::Commands(vec![Ok(Some(stats)), Err(1)]),
        QueueResponse::State(StateResponse::Written),
        QueueResponse::Done,
        QueueResponse::Registration(Ok(Some(STAMP))),
        QueueResponse::Groups(Some(vec!["g".to_owned()])),
    ];
    assert_variants!("queue_response", responses);
}

#[test]
fn share_state_messages_keep_their_format() {
    let part = ChainPart { chain: CHAIN, position: 2, has_snapshot: false, bytes: bytes() };
    let requests = [
        StateRequest::Open { leader_epoch: 1 },
        StateRequest::Read { token: 1, chain: CHAIN, position: 2 },
        StateRequest::Write { leader_epoch: 1, has_queues: true, part },
    ];
    assert_variants!("state_request", requests);
    let responses = [
        StateResponse::Page { token: 1, chain: CHAIN, chain_bytes: 2, bytes: bytes() },
        StateResponse::Written,
        StateResponse::Fenced,
        StateResponse::Unavailable(1),
    ];
    assert_variants!("state_response", responses);
}

#[test]
fn reports_keep_their_format() {
    use SubjectKind::{Disk, Forward, Group, MqttRule, MqttSession, Queue, ShareGroup, Topic};
    use Symptom::{
        DeadLetters, DiskFilling, FallingBehind, ForwardPaused, NearlyFull, NoConsumers, Rebalancing, Stuck,
    };
    assert_variants!("subject_kind", [Group, ShareGroup, Queue, MqttSession, MqttRule, Topic, Forward, Disk]);
    let symptoms = [
        DiskFilling,
        ForwardPaused,
        Stuck,
        Rebalancing,
        NearlyFull,
        NoConsumers,
        FallingBehind,
        DeadLetters,
        Symptom::DeadEnd,
        Symptom::CommitWaiting,
        Symptom::Unknown,
    ];
    assert_variants!("symptom", symptoms);
}
