//! Tests of the encoding of records. The golden files pin their layout.

use std::num::NonZeroU32;

use broker_config::ids::NodeId;
use broker_consensus::quorum::{
    Entry, EntryBody, LogPosition, Member, RaftWrite, SnapshotMeta, Vote, Voters,
};
use golden::{archive, assert_bytes, assert_variants};

use super::access::{AccessRecord, Authority, ForwardId, Object, Rights};
use super::acl::{Access, Acl, Pattern, Permission, Resource};
use super::backup::{BackupState, Operation, OperationKind, Phase};
use super::link::{LinkChange, LinkDefinition, LinkState, Mirror};
use super::local::{ClusterBootstrap, DiskInfo, InitialNode, LocalRecord};
use super::loss::{LossRecord, LossReport};
use super::messaging::{BindingRecord, MessagingRecord};
use super::registration::NodeRegistration;
use super::remote::{ClaimId, NodeIdentity, Offer, OfferState, PointerStage, RemotePointer, RemoteRecord};
use super::user::{CredentialRecord, UserRecord};
use super::*;
use crate::version::NodeRoles;

const TOPIC: TopicIdBytes = [7; 16];

/// Returns a consistent history of a node with one topic.
pub(crate) fn samples() -> Vec<Record> {
    let (topic, name) = (TOPIC, "retention.ms".to_owned());
    let endpoint =
        EndpointRecord { listener: "PLAINTEXT".to_owned(), host: "127.0.0.1".to_owned(), port: 9092 };
    vec![
        Record::Cluster { id: "cluster".to_owned() },
        Record::Node { node: 1, rack: Some("a".to_owned()), endpoints: vec![endpoint] },
        Record::Shards { node: 1, count: 2 },
        Record::NextLogId { next: 5 },
        Record::Topic { topic, name: "orders".to_owned() },
        Record::Partition { topic, index: 0, state: Box::new(PartitionRecord::new([(1, 5)], 1)) },
        Record::Slot { topic, index: 0, node: 1, slot: 0 },
        Record::TopicConfig { topic, name: name.clone(), value: Some("1".to_owned()) },
        Record::BrokerConfig { node: None, name, value: None },
        Record::RemoveTopic { topic },
    ]
}

/// Returns a partition record with every field populated.
pub(crate) fn replicated() -> PartitionRecord {
    let mut record = PartitionRecord::new([(1, 20), (2, 23), (3, 24)], 1 << 40);
    (record.replicas[2].in_sync, record.replicas[2].is_adding) = (false, true);
    PartitionRecord {
        lost_replicas: vec![LostReplicaRecord { log: 19, in_sync: true }],
        isr_version: 3,
        leader: Some(23),
        leader_epoch: 7,
        epoch_bump_version: 1234,
        ..record
    }
}

/// Returns quotas for five entities, and a setting of the group `g`.
pub(crate) fn quota_and_group_samples() -> Vec<Record> {
    let (default, named) = (|| Some(QuotaName(None)), |name: &str| Some(QuotaName(Some(name.to_owned()))));
    let quota = |user, client_id| {
        let (name, value_bits) = ("consumer_byte_rate".to_owned(), Some(2e6_f64.to_bits()));
        Record::Quota(Box::new(QuotaRecord { user, client_id, name, value_bits }))
    };
    let (name, value) = ("share.isolation.level".to_owned(), Some("read_committed".to_owned()));
    vec![
        quota(None, default()),
        quota(None, named("c")),
        quota(default(), None),
        quota(named("u"), default()),
        quota(named("u"), named("c")),
        Record::GroupConfig { group: "g".to_owned(), name, value },
    ]
}

fn acl() -> Acl {
    Acl {
        principal: "User:ann".into(),
        resource: Resource::Topic,
        name: "pay".into(),
        pattern: Pattern::Prefixed,
        host: "*".into(),
        access: Access::Delete,
        permission: Permission::Allow,
    }
}

pub(crate) fn authority() -> Authority {
    let (user, host) = ("ann".into(), "::1".into());
    Authority { user, host, acts_as_operator: true, has_password: false, is_unowned: true }
}

fn backup_state() -> BackupState {
    let operation = Operation {
        number: 1,
        kind: OperationKind::Restore,
        backup_id: 2,
        arguments: "{}".into(),
        token: 3,
        phase: Phase::Finishing,
        is_canceled: true,
        done_bytes: 4,
        total_bytes: 5,
        started_ms: 6,
        error: Some("failed".into()),
    };
    BackupState {
        running: Some(operation.clone()),
        finished: vec![operation],
        last_backup_id: 7,
        base: Some("base".into()),
        last_attempt_ms: 8,
        last_success_ms: 9,
        failures: 10,
    }
}

#[test]
fn records_keep_their_format() {
    let (topic, iterations) = (TOPIC, NonZeroU32::MIN);
    let credential = CredentialRecord { salt: vec![1], iterations, stored_key: vec![2], server_key: vec![3] };
    let user = UserRecord { name: "ann".into(), mechanism: 1, credential: Some(credential), secret: [4; 32] };
    let roles = NodeRoles { is_voter_only: true, is_direct: false, voter_override: Some(true) };
    let registration = NodeRegistration {
        address: "host:9092".into(),
        is_decommissioning: true,
        progress: registration::DiskProgress { index: 2, incarnation: 3 },
        ..NodeRegistration::new(NodeId(1), 9)
    };
    let others = vec![
        Record::Partition { topic, index: 1, state: Box::new(replicated()) },
        Record::Slot { topic, index: 1, node: 2, slot: 3 },
        Record::BrokerConfig { node: Some(1), name: "name".into(), value: Some("value".into()) },
        Record::Liveness { node: 1, is_live: true },
        Record::LogStart { topic, index: 1, start: 6 },
        Record::Local(Box::new(LocalRecord::Served)),
        Record::Registration(Box::new(registration)),
        Record::LostDisk { node: 2 },
        Record::RemoveNode { node: 2 },
        Record::Reassignment { topic, index: 1, from: vec![1], to: vec![2, 3] },
        Record::Version { version: 27 },
        Record::Roles { node: 1, roles },
        Record::User(Box::new(user.clone())),
        Record::Acl(Box::new(acl())),
        Record::RemoveAcl(Box::new(acl())),
        MessagingRecord::RemoveUser { name: "ann".into() }.into(),
        Record::Disks { node: 1, count: 3, offline: 2, lost: 4 },
        RemoteRecord::ConfirmClaim.into(),
        Record::Backup(Box::new(backup_state())),
        LinkChange::Remove.into_record("old"),
        Record::UnprovenElection { topic, index: 1, epoch: 7 },
        Record::Loss(Box::new(LossRecord::Clear)),
        AccessRecord::Disabled { user: "bob".into(), is_disabled: true }.into(),
        Record::WantedReplicas { topic, count: 3 },
        Record::TopicCreator { topic, user: crate::creators::Creator::named("bob").0 },
        Record::OldPassword(Box::new(user)),
        Record::GroupTopics { group: "g".to_owned(), topics: vec![topic] },
    ];
    assert_variants!("record", [samples(), quota_and_group_samples(), others].concat());
    let kinds = [OperationKind::Create, OperationKind::Check, OperationKind::Delete, OperationKind::Restore];
    assert_variants!("backup_kind", kinds);
    assert_variants!("backup_phase", [Phase::Preparing, Phase::Copying, Phase::Finishing]);
}

#[test]
fn cluster_records_keep_their_format() {
    let (node, disk) = (NodeId(1), DiskInfo { id: 9, shards: 2 });
    let bootstrap =
        ClusterBootstrap { cluster_id: "cluster".into(), initial_nodes: vec![InitialNode { node, disk }] };
    let voters = Voters::new([Member { node, disk: 9 }]).unwrap();
    let bodies = [EntryBody::NoOp, EntryBody::Records(vec![1].into()), EntryBody::Voters(voters.clone())];
    assert_variants!("raft_entry", bodies);
    let write = RaftWrite {
        vote: Vote { term: 2, voted_for: Some(Member { node, disk: 8 }) },
        base: Some(SnapshotMeta { last: LogPosition { term: 1, index: 3 }, voters }),
        first_index: 4,
        entries: bodies.map(|body| Entry { term: 2, body }).into(),
        commit: 5,
    };
    let local = [
        LocalRecord::Disk(disk),
        LocalRecord::Registered(bootstrap.registrations()),
        LocalRecord::Bootstrapped(bootstrap),
        LocalRecord::Served,
        LocalRecord::Raft(write),
    ];
    assert_variants!("local", local);
    let (topic, saved) = ("orders".to_owned(), "file".to_owned());
    let report = LossReport { topic, partition: 1, node: 2, from: 3, to: 9, committed: 4, time_ms: 5, saved };
    assert_variants!("loss", [LossRecord::Report(report), LossRecord::Omit(1), LossRecord::Clear]);
}

#[test]
fn access_records_keep_their_format() {
    let (vhost, name) = (|| "acme".to_owned(), || "name".to_owned());
    let grant = |rights| AccessRecord::Grant { user: "ann".into(), object: Object::Group(name()), rights };
    let records = [
        grant(Rights::READ),
        grant(Rights::WRITE),
        AccessRecord::Disabled { user: "bob".into(), is_disabled: true },
        AccessRecord::Owner { forward: ForwardId::View(name()), owner: authority() },
        AccessRecord::Owner {
            forward: ForwardId::View(name()),
            owner: Authority { is_unowned: false, ..authority() },
        },
        AccessRecord::Deleted { user: "bob".into(), next: crate::access::Incarnation(1) },
    ];
    assert_variants!("access", records);
    let objects = [
        Object::Topic(name()),
        Object::Group(name()),
        Object::TransactionalId(name()),
        Object::Queue { vhost: vhost(), name: name() },
        Object::Exchange { vhost: vhost(), name: name() },
        Object::MqttTopic { vhost: vhost(), filter: name() },
    ];
    assert_variants!("access_object", objects);
    let binding = BindingRecord {
        vhost: vhost(),
        source: "from".into(),
        destination: "to".into(),
        is_to_queue: true,
        routing_key: "key".into(),
        arguments: vec![1],
    };
    let forwards = [
        ForwardId::View(name()),
        ForwardId::Group(name()),
        ForwardId::Queue { vhost: vhost(), name: name() },
        ForwardId::Exchange { vhost: vhost(), name: name() },
        ForwardId::Policy { vhost: vhost(), name: name() },
        ForwardId::Binding(Box::new(binding)),
        ForwardId::Rule { vhost: vhost(), name: name() },
    ];
    assert_variants!("forward", forwards);
    let codes = (Resource::EACH.iter().map(archive).chain(Pattern::EACH.iter().map(archive)))
        .chain(Access::EACH.iter().map(archive).chain(Permission::EACH.iter().map(archive)));
    assert_bytes!("acl_codes", codes);
}

#[test]
fn tiering_records_keep_their_format() {
    let pointer = RemotePointer {
        sequence: 2,
        base_sequence: 1,
        start: 3,
        end: 4,
        needed_from: 5,
        last_epoch: 6,
        bytes: 7,
        manifest: "m".into(),
    };
    let (partition, offer) = ((TOPIC, 1), Offer { pointer: pointer.clone(), state: OfferState::Conflict });
    let identity = NodeIdentity { inode: 1, created_ns: 2, addresses: vec!["host:9092".into()] };
    let records = [
        RemoteRecord::Pointer { partition, stage: PointerStage::Pending, pointer: Some(pointer) },
        RemoteRecord::Offer { partition, offer: Some(offer) },
        RemoteRecord::BeginClaim(ClaimId { number: 1, token: 2 }),
        RemoteRecord::ConfirmClaim,
        RemoteRecord::Node { node: 3, identity, is_owner: true },
        RemoteRecord::Fence("reason".into()),
        RemoteRecord::Adopt(1),
    ];
    assert_variants!("remote", records);
    assert_variants!("pointer_stage", [PointerStage::Current, PointerStage::Pending, PointerStage::Claimed]);
    let states = [OfferState::Compare, OfferState::KeepLocal, OfferState::KeepBucket, OfferState::Conflict];
    assert_variants!("offer_state", states);
}

#[test]
fn link_records_keep_their_format() {
    use LinkState::{Active, Detached, FailedOver, Paused, Promoted};
    let link = LinkDefinition {
        bootstrap: "source:9092".into(),
        config: Some("file".into()),
        cluster_id: "source".into(),
        topics: ".*".into(),
        groups: "g".into(),
        prefix: "old.".into(),
        byte_rate: Some(5),
        copies_acls: true,
        state: Promoted,
    };
    let mirror = Mirror {
        topic: TOPIC,
        source_id: [8; 16],
        state: FailedOver,
        generation: 1,
        stopped: vec![(2, "reason".into())],
        skips_gaps: true,
        caught_up_ms: 4,
        promoted_end: 5,
    };
    let changes = [
        LinkChange::Define(link),
        LinkChange::Remove,
        LinkChange::Mirror("orders".into(), Some(mirror)),
        LinkChange::CopiedAcl(acl()),
        LinkChange::RevokedAcl(acl()),
    ];
    assert_variants!("link", changes);
    assert_variants!("link_state", [Active, Paused, Promoted, FailedOver, Detached]);
}

#[test]
fn batch_round_trips() {
    for batch in [vec![], samples(), quota_and_group_samples()] {
        assert_eq!(decode(&encode(&batch).unwrap()).unwrap(), batch);
    }
}

#[test]
fn other_versions_and_corrupt_bytes_are_errors() {
    let good = encode(&samples()).unwrap();
    assert!(matches!(decode(&[]), Err(RecordCodecError::Malformed(_))));
    for version in [FORMAT_VERSION - 1, FORMAT_VERSION + 1] {
        let other = [&[version], &good[1..]].concat();
        assert!(matches!(decode(&other), Err(RecordCodecError::Version(found)) if found == version));
    }
    for len in 1..good.len() {
        // The archive's root is at the end, so a truncated batch may happen to decode. It must never panic.
        let _ = decode(&good[..len]);
    }
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..2000 {
        let mut bad = good.clone();
        bad[rng.usize(1..good.len())] ^= rng.u8(1..);
        let _ = decode(&bad);
    }
}
