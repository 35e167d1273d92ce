//! Tests of the encoding of records. The fixtures pin the layout of the current format version.

use std::num::NonZeroU32;

use broker_config::ids::NodeId;
use broker_consensus::quorum::{
    Entry, EntryBody, LogPosition, Member, RaftWrite, SnapshotMeta, Vote, Voters,
};

use super::access::{AccessRecord, Authority, ForwardId, Object, Rights};
use super::acl::{Access, Acl, Pattern, Permission, Resource};
use super::backup::{BackupState, Operation};
use super::link::{LinkChange, LinkDefinition, LinkState};
use super::local::{ClusterBootstrap, DiskInfo, InitialNode, LocalRecord};
use super::loss::{LossRecord, LossReport};
use super::registration::NodeRegistration;
use super::remote::{ClaimId, PointerStage, RemotePointer, RemoteRecord};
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

fn cluster_samples() -> Vec<Record> {
    let (topic, node, disk) = (TOPIC, NodeId(1), DiskInfo { id: 9, shards: 2 });
    let bootstrap =
        ClusterBootstrap { cluster_id: "cluster".into(), initial_nodes: vec![InitialNode { node, disk }] };
    let voters = Voters::new([Member { node, disk: 9 }]).unwrap();
    let bodies = [EntryBody::NoOp, EntryBody::Records(vec![1].into()), EntryBody::Voters(voters.clone())];
    let write = RaftWrite {
        vote: Vote { term: 2, voted_for: None },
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
    let (name, saved) = ("orders".to_owned(), "file".to_owned());
    let report =
        LossReport { topic: name, partition: 1, node: 2, from: 3, to: 9, committed: 4, time_ms: 5, saved };
    let roles = NodeRoles { is_voter_only: true, is_direct: false, voter_override: Some(true) };
    let mut records = vec![
        Record::Version { version: 21 },
        Record::Registration(Box::new(NodeRegistration::new(node, 9))),
        Record::Roles { node: 1, roles },
        Record::Liveness { node: 1, is_live: true },
        Record::Disks { node: 1, count: 3, offline: 2, lost: 4 },
        Record::Partition { topic, index: 1, state: Box::new(replicated()) },
        Record::LogStart { topic, index: 1, start: 6 },
        Record::Reassignment { topic, index: 1, from: vec![1], to: vec![2, 3] },
        Record::UnprovenElection { topic, index: 1, epoch: 7 },
        Record::Loss(Box::new(LossRecord::Report(report))),
        Record::LostDisk { node: 2 },
        Record::RemoveNode { node: 2 },
    ];
    records.extend(local.map(Box::new).map(Record::Local));
    records
}

fn access_samples() -> Vec<Record> {
    let credential = CredentialRecord {
        salt: vec![1],
        iterations: NonZeroU32::MIN,
        stored_key: vec![2],
        server_key: vec![3],
    };
    let user = UserRecord { name: "ann".into(), mechanism: 1, credential: Some(credential), secret: [4; 32] };
    let acl = Box::new(Acl {
        principal: "User:ann".into(),
        resource: Resource::Topic,
        name: "pay".into(),
        pattern: Pattern::Prefixed,
        host: "*".into(),
        access: Access::Write,
        permission: Permission::Deny,
    });
    let owner =
        Authority { user: "ann".into(), host: "::1".into(), acts_as_operator: true, ..Authority::default() };
    vec![
        Record::User(Box::new(user)),
        Record::Acl(acl.clone()),
        Record::RemoveAcl(acl),
        AccessRecord::Grant { user: "ann".into(), object: Object::Group("g".into()), rights: Rights::READ }
            .into(),
        AccessRecord::Disabled { user: "bob".into(), is_disabled: true }.into(),
        AccessRecord::Owner { forward: ForwardId::View("paid".into()), owner }.into(),
    ]
}

fn remote_samples() -> Vec<Record> {
    let pointer =
        RemotePointer { sequence: 2, start: 3, end: 4, manifest: "m".into(), ..RemotePointer::default() };
    let operation =
        Operation { number: 1, backup_id: 2, error: Some("failed".into()), ..Operation::default() };
    let link = LinkDefinition {
        bootstrap: "source:9092".into(),
        config: None,
        cluster_id: "source".into(),
        topics: ".*".into(),
        groups: "g".into(),
        prefix: "old.".into(),
        byte_rate: Some(5),
        copies_acls: true,
        state: LinkState::Paused,
    };
    vec![
        RemoteRecord::Pointer { partition: (TOPIC, 1), stage: PointerStage::Pending, pointer: Some(pointer) }
            .into(),
        RemoteRecord::BeginClaim(ClaimId { number: 1, token: 2 }).into(),
        Record::Backup(Box::new(BackupState {
            finished: vec![operation],
            failures: 1,
            ..BackupState::default()
        })),
        LinkChange::Define(link).into_record("old"),
    ]
}

/// Asserts that the fixture `name` of the current format version decodes to `batch`. Writes a missing one.
pub(crate) fn assert_fixture(name: &str, batch: &[Record]) {
    let path = format!("{}/src/fixtures/{name}.v{FORMAT_VERSION}", env!("CARGO_MANIFEST_DIR"));
    let Ok(bytes) = std::fs::read(&path) else {
        std::fs::write(&path, encode(batch).unwrap()).unwrap();
        panic!("{path} was missing and has been written; only a new format version may change a fixture");
    };
    assert_eq!(decode(&bytes).unwrap(), batch);
}

#[test]
fn fixture_decodes() {
    let batch = [samples(), quota_and_group_samples(), cluster_samples(), access_samples(), remote_samples()]
        .concat();
    assert_fixture("records", &batch);
    assert_eq!(size_of::<ArchivedRecord>(), 40);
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
