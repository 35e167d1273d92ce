//! Tests of the control plane from the shards' perspective: through its client and its images.

mod bounds;
mod compatibility;
mod messaging;
mod packing;

use std::future::Future;
use std::path::Path;
use std::sync::Arc;

use broker_config::ids::{NodeId, ShardId};
use broker_config::{BrokerConfig, Settings};
use broker_metadata::image::{LogStatus, MetadataImage, Owner, TopicChange};
use wire::kafka::{ErrorCode, Str};

use super::command::{CommandError, Mode};
use super::commands::alter_configs::{AlterConfigs, ConfigChange, ConfigOperation};
use super::commands::change_cluster::ChangeCluster;
use super::commands::create_partitions::CreatePartitions;
use super::commands::create_topic::{Assignment, CreateTopic, CreatedTopic};
use super::commands::delete_topic::DeleteTopic;
use super::commands::ensure_topic::EnsureTopic;
use super::{ControlClient, ControlError, ControlOptions, ControlPlane, ControlThread, LoadedMetadata};

fn wait<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

fn options(dir: &Path, shards: u32, settings: &[(&str, &str)]) -> ControlOptions {
    let mut parsed = Settings::default();
    for (name, value) in settings {
        parsed.set(name, value, None).unwrap();
    }
    ControlOptions { config: Arc::new(BrokerConfig::new(parsed).unwrap()), dir: dir.to_owned(), shards }
}

/// A control plane running on its thread.
struct RunningControl {
    image: Arc<MetadataImage>,
    previous_shards: u32,
    thread: ControlThread,
}

impl RunningControl {
    fn spawn(control: ControlPlane) -> Self {
        let (image, previous_shards) = (Arc::clone(control.image()), control.previous_shards);
        Self { image, previous_shards, thread: ControlThread::start(control).unwrap() }
    }

    fn image(&self) -> &Arc<MetadataImage> {
        &self.image
    }

    fn client(&self) -> ControlClient {
        self.thread.client()
    }

    fn stop(self) {
        self.thread.stop();
    }
}

/// Starts a control plane whose shards apply every image immediately.
fn start(dir: &Path, shards: u32, settings: &[(&str, &str)]) -> RunningControl {
    let mut control =
        ControlPlane::open(LoadedMetadata::open(&options(dir, shards, settings)).unwrap()).unwrap();
    for shard in 0..control.image().shards() {
        let updates = control.subscribe(ShardId(shard)).unwrap();
        std::thread::spawn(move || {
            while let Ok(update) = updates.recv_blocking() {
                update.applied();
            }
        });
    }
    RunningControl::spawn(control)
}

fn topic(name: &str, partitions: i32, factor: i16) -> CreateTopic {
    CreateTopic {
        name: Str::from(name.to_owned()),
        partitions,
        replication_factor: factor,
        ..CreateTopic::default()
    }
}

fn create(control: &RunningControl, spec: CreateTopic) -> Result<CreatedTopic, CommandError> {
    wait(control.client().propose(vec![spec], Mode::Apply)).unwrap().remove(0)
}

fn alter(
    control: &RunningControl,
    kind: i8,
    name: &str,
    operations: &[(&str, i8, Option<&str>)],
) -> Result<(), CommandError> {
    let operations = operations.iter().map(|&(name, operation, value)| ConfigOperation {
        name: Str::from(name.to_owned()),
        operation,
        value: value.map(|value| Str::from(value.to_owned())),
    });
    let alter = AlterConfigs {
        resource_type: kind,
        resource_name: Str::from(name.to_owned()),
        change: ConfigChange::Incremental(operations.collect()),
    };
    wait(control.client().propose(vec![alter], Mode::Apply)).unwrap().remove(0)
}

#[test]
fn vote_change_for_unknown_node_reports_that_it_is_not_a_member() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let change = |change| wait(control.client().propose(vec![change], Mode::Apply)).unwrap().remove(0);
    let error = change(ChangeCluster::Vote(NodeId(7), true)).unwrap_err();
    assert_eq!(error.message, "Node 7 is not a member of the cluster.");
    control.stop();
}

#[test]
fn response_waits_until_every_shard_applies_the_image() {
    let dir = tempfile::tempdir().unwrap();
    let mut control =
        ControlPlane::open(LoadedMetadata::open(&options(dir.path(), 2, &[])).unwrap()).unwrap();
    let updates: Vec<_> = (0..2).map(|shard| control.subscribe(ShardId(shard)).unwrap()).collect();
    assert!(control.subscribe(ShardId(0)).is_none() && control.subscribe(ShardId(2)).is_none());
    let control = RunningControl::spawn(control);
    let client = control.client();
    let request = std::thread::spawn(move || wait(client.propose(vec![topic("a", 4, 1)], Mode::Apply)));
    let first = updates[0].recv_blocking().unwrap();
    let second = updates[1].recv_blocking().unwrap();
    first.applied();
    std::thread::sleep(std::time::Duration::from_millis(50));
    assert!(!request.is_finished());
    let image = Arc::clone(&second.image);
    assert!(matches!(&second.changes[..], [TopicChange::Created(topic)] if &*topic.name == "a"));
    second.applied();
    let created = request.join().unwrap().unwrap().remove(0).unwrap();
    assert_eq!((created.partitions, created.replication_factor), (4, 1));
    let owners: Vec<_> =
        image.topic("a").unwrap().partitions.iter().map(|partition| image.owner_of(partition)).collect();
    assert_eq!(owners, [Owner::Shard(ShardId(0)); 4]);
    drop(updates);
    control.stop();
}

#[test]
fn acknowledged_changes_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 2, &[]);
    let cluster = control.image().cluster_id().clone();
    assert_eq!(cluster.len(), 22);
    let kept = create(&control, topic("kept", 3, -1)).unwrap();
    let gone = create(&control, topic("gone", 1, 1)).unwrap();
    alter(&control, 2, "kept", &[("retention.ms", 0, Some("5"))]).unwrap();
    alter(&control, 4, "", &[("log.segment.bytes", 0, Some("1048576"))]).unwrap();
    let deleted = wait(control.client().propose(vec![DeleteTopic::Id(gone.id)], Mode::Apply)).unwrap();
    assert_eq!(&*deleted[0].as_ref().unwrap().name, "gone");
    control.stop();

    let control = start(dir.path(), 2, &[]);
    let image = Arc::clone(control.image());
    assert_eq!((image.cluster_id(), control.previous_shards), (&cluster, 2));
    let topic_kept = image.topic("kept").unwrap();
    assert_eq!((topic_kept.id, topic_kept.partitions.len()), (kept.id, 3));
    assert_eq!((topic_kept.config.retention_ms, topic_kept.config.segment_bytes), (5, 1_048_576));
    assert!(image.topic("gone").is_none());
    let last = image.next_log();
    assert_eq!(image.log_status(storage::types::LogId(last.0 - 1)), LogStatus::Deleted);
    let again = create(&control, topic("gone", 1, 1)).unwrap();
    assert_ne!(again.id, gone.id);
    control.stop();
}

#[test]
fn invalid_topics_get_kafka_error_codes_and_messages() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    create(&control, topic("a.b", -1, -1)).unwrap();
    let rejected = |spec: CreateTopic| create(&control, spec).unwrap_err();
    let cases = [
        (topic("a.b", 1, 1), ErrorCode::TopicAlreadyExists, "Topic 'a.b' already exists."),
        (
            topic("a_b", 1, 1),
            ErrorCode::InvalidTopicException,
            "Topic 'a_b' collides with existing topic: a.b",
        ),
        (topic("..", 1, 1), ErrorCode::InvalidTopicException, "Topic name is invalid: '..' is not allowed"),
        (
            topic("c", 0, 1),
            ErrorCode::InvalidPartitions,
            "Number of partitions was set to an invalid non-positive value.",
        ),
        (
            topic("c", 1, 0),
            ErrorCode::InvalidReplicationFactor,
            "Replication factor must be larger than 0, or -1 to use the default value.",
        ),
        (
            topic("c", 1, 3),
            ErrorCode::InvalidReplicationFactor,
            "Unable to replicate the partition 3 time(s): The target replication factor of 3 cannot be reached \
             because only 1 broker(s) are registered.",
        ),
        (
            topic("c", 10_001, 1),
            ErrorCode::PolicyViolation,
            "Excessively large number of partitions per request: the limit is 10000.",
        ),
        (
            topic("c", i32::MAX, 1),
            ErrorCode::PolicyViolation,
            "Excessively large number of partitions per request: the limit is 10000.",
        ),
    ];
    for (spec, code, message) in cases {
        assert_eq!(rejected(spec), CommandError::new(code, message));
    }
    let config = |name: &'static str, value: Option<&'static str>| CreateTopic {
        configs: vec![(Str::from(name), value.map(Str::from))],
        ..topic("c", 1, 1)
    };
    assert_eq!(rejected(config("retention.ms", Some("x"))).code, ErrorCode::InvalidConfig);
    assert_eq!(
        rejected(config("retention.ms", None)).message,
        "Null value not supported for topic configs: retention.ms"
    );
    assert!(
        rejected(config("durability", Some("replicated")))
            .message
            .contains("replicated is not supported yet")
    );
    let twice =
        wait(control.client().propose(vec![topic("d", 1, 1), topic("d", 1, 1)], Mode::Apply)).unwrap();
    assert!(twice.iter().all(|outcome| outcome.as_ref().unwrap_err().message == "Duplicate topic name."));
    let dry = wait(control.client().propose(vec![topic("d", 2, 1)], Mode::ValidateOnly)).unwrap();
    assert_eq!(dry[0].as_ref().unwrap().partitions, 2);
    create(&control, topic("d", 1, 1)).unwrap();
    control.stop();
}

#[test]
fn partition_limit_applies_across_topics_of_a_request() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[("num.partitions", "4000")]);
    let all = vec![topic("a", -1, 1), topic("b", -1, 1), topic("c", -1, 1)];
    let outcomes = wait(control.client().propose(all, Mode::Apply)).unwrap();
    assert_eq!(outcomes.iter().filter(|outcome| outcome.is_ok()).count(), 2);
    assert_eq!(outcomes[2].as_ref().unwrap_err().code, ErrorCode::PolicyViolation);
    let names = ["d", "e", "f"].map(Str::from).to_vec();
    let outcomes = wait(control.client().propose(ensure(names), Mode::Apply)).unwrap();
    assert_eq!(outcomes[2].as_ref().unwrap_err().code, ErrorCode::PolicyViolation);
    control.stop();
}

#[test]
fn duplicate_detection_scales_to_large_requests() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let keys = (0..200_000).map(|n| DeleteTopic::Name(Str::from(format!("t{}", n / 2)))).collect();
    let outcomes = wait(control.client().propose(keys, Mode::Apply)).unwrap();
    assert!(outcomes.iter().all(|outcome| outcome.as_ref().unwrap_err().message == "Duplicate topic name."));
    control.stop();
}

#[test]
fn manual_assignments_are_validated() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let with = |rows: &[(i32, &[i32])]| CreateTopic {
        assignments: rows
            .iter()
            .map(|(partition, nodes)| Assignment { partition: *partition, brokers: nodes.to_vec() })
            .collect(),
        ..topic("m", -1, -1)
    };
    let code = |spec: CreateTopic| create(&control, spec).unwrap_err().code;
    assert_eq!(code(with(&[(0, &[2])])), ErrorCode::InvalidReplicaAssignment);
    assert_eq!(code(with(&[(0, &[1, 1])])), ErrorCode::InvalidReplicaAssignment);
    assert_eq!(code(with(&[(0, &[])])), ErrorCode::InvalidReplicaAssignment);
    assert_eq!(code(with(&[(1, &[1])])), ErrorCode::InvalidReplicaAssignment);
    assert_eq!(code(with(&[(0, &[1]), (0, &[1])])), ErrorCode::InvalidReplicaAssignment);
    assert_eq!(code(CreateTopic { partitions: 1, ..with(&[(0, &[1])]) }), ErrorCode::InvalidRequest);
    assert_eq!(create(&control, with(&[(1, &[1]), (0, &[1])])).unwrap().partitions, 2);
    control.stop();
}

#[test]
fn partition_count_can_only_increase() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 2, &[]);
    create(&control, topic("p", 2, 1)).unwrap();
    let grow = |name: &'static str, count, assignments: Option<Vec<Vec<i32>>>| {
        let more = CreatePartitions { topic: Str::from(name), count, assignments };
        wait(control.client().propose(vec![more], Mode::Apply)).unwrap().remove(0)
    };
    let text = |outcome: Result<(), CommandError>| outcome.unwrap_err().message;
    assert_eq!(text(grow("p", 2, None)), "Topic already has 2 partition(s).");
    assert_eq!(
        text(grow("p", -1, None)),
        "The topic p currently has 2 partition(s); -1 would not be an increase."
    );
    assert_eq!(grow("q", 3, None).unwrap_err().code, ErrorCode::UnknownTopicOrPartition);
    assert_eq!(
        text(grow("p", 4, Some(vec![vec![1]]))),
        "Attempted to add 2 additional partition(s), but only 1 assignment(s) were specified."
    );
    grow("p", 4, None).unwrap();
    grow("p", 5, Some(vec![vec![1]])).unwrap();
    control.stop();
    let image = Arc::clone(start(dir.path(), 2, &[]).image());
    assert_eq!(image.shard_loads(), [5]);
}

#[test]
fn configs_are_altered_incrementally_or_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    create(&control, topic("t", 1, 1)).unwrap();
    let name = "follower.replication.throttled.replicas";
    alter(&control, 2, "t", &[(name, 0, Some("0:1")), ("retention.ms", 0, Some("1"))]).unwrap();
    alter(&control, 2, "t", &[(name, 2, Some("0:2,0:1"))]).unwrap();
    alter(&control, 2, "t", &[(name, 3, Some("0:1")), ("retention.ms", 1, None)]).unwrap();
    let rejected = |kind, resource: &str, name, operation, value| {
        let error = alter(&control, kind, resource, &[(name, operation, value)]).unwrap_err();
        (error.code, error.message)
    };
    let (code, text) = rejected(2, "t", "retention.ms", 2, Some("1"));
    assert_eq!(
        (code, text.as_str()),
        (ErrorCode::InvalidConfig, "Can't APPEND to key retention.ms because its type is not LIST.")
    );
    assert_eq!(rejected(2, "u", "retention.ms", 0, Some("1")).0, ErrorCode::UnknownTopicOrPartition);
    assert_eq!(rejected(2, "t", "nope", 0, Some("1")).1, "Unknown topic config name: nope");
    assert_eq!(rejected(2, "t", "cleanup.policy", 2, Some("shred")).0, ErrorCode::InvalidConfig);
    assert_eq!(
        rejected(4, "1", "node.id", 0, Some("2")).1,
        "Cannot update these configs dynamically: [node.id]"
    );
    assert_eq!(rejected(4, "x", "log.roll.ms", 0, Some("2")).1, "Node id must be an integer, but it is: x");
    assert_eq!(rejected(32, "g", "x", 0, Some("2")).0, ErrorCode::InvalidConfig);
    assert_eq!(rejected(99, "g", "x", 0, Some("2")).0, ErrorCode::InvalidRequest);
    let all = AlterConfigs {
        resource_type: 2,
        resource_name: Str::from("t"),
        change: ConfigChange::Replace(vec![(Str::from("segment.ms"), Some(Str::from("7")))]),
    };
    let before = wait(control.client().propose(vec![all.clone()], Mode::ValidateOnly)).unwrap();
    assert!(before[0].is_ok());
    control.stop();
    let control = start(dir.path(), 1, &[]);
    assert_eq!(control.image().topic("t").unwrap().overrides.get(name).unwrap(), "0:2");
    wait(control.client().propose(vec![all], Mode::Apply)).unwrap().remove(0).unwrap();
    control.stop();
    let image = Arc::clone(start(dir.path(), 1, &[]).image());
    let overrides: Vec<_> = image.topic("t").unwrap().overrides.iter().collect();
    assert_eq!(overrides, [(&"segment.ms".to_owned(), &"7".to_owned())]);
}

#[test]
fn internal_topics_fit_one_node_and_are_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 2, &[("offsets.topic.num.partitions", "7")]);
    let names = vec![Str::from("__consumer_offsets"), Str::from("x"), Str::from("a/b")];
    let first = wait(control.client().propose(ensure(names.clone()), Mode::Apply)).unwrap();
    let offsets = first[0].as_ref().unwrap();
    assert_eq!((offsets.partitions, offsets.replication_factor), (7, 1));
    assert_eq!(offsets.overrides.get("cleanup.policy").unwrap(), "compact");
    assert_eq!(first[1].as_ref().unwrap().partitions, 1);
    assert_eq!(first[2].as_ref().unwrap_err().code, ErrorCode::InvalidTopicException);
    let second = wait(control.client().propose(ensure(names), Mode::Apply)).unwrap();
    assert_eq!(second[0], first[0]);
    control.stop();
}

#[test]
fn topic_deletion_can_be_disabled() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[("delete.topic.enable", "false")]);
    create(&control, topic("a", 1, 1)).unwrap();
    let outcome = wait(control.client().propose(vec![DeleteTopic::Name(Str::from("a"))], Mode::Apply))
        .unwrap()
        .remove(0);
    assert_eq!(outcome.unwrap_err().code, ErrorCode::TopicDeletionDisabled);
    control.stop();
}

#[test]
fn resharding_spreads_partitions_evenly() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 2, &[("auto.shard.balance.enable", "false")]);
    create(&control, topic("a", 8, 1)).unwrap();
    control.stop();
    for (shards, loads) in [(4, vec![2, 2, 2, 2]), (1, vec![8, 0, 0, 0]), (3, vec![3, 3, 2, 0])] {
        let control = start(dir.path(), shards, &[]);
        assert_eq!(control.image().shards(), shards);
        let found = control.image().shard_loads();
        assert_eq!(&loads[..found.len()], found);
        control.stop();
    }
}

#[test]
fn data_directory_of_another_node_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    start(dir.path(), 1, &[]).stop();
    let error = LoadedMetadata::open(&options(dir.path(), 1, &[("node.id", "2")])).unwrap_err();
    assert!(matches!(&error, ControlError::OtherNode { .. }));
    assert_eq!(error.to_string(), "the data directory belongs to node 1, not to node.id=2");
}

#[test]
fn stop_completes_although_a_stopped_shard_never_received_an_image() {
    let dir = tempfile::tempdir().unwrap();
    let mut control =
        ControlPlane::open(LoadedMetadata::open(&options(dir.path(), 1, &[])).unwrap()).unwrap();
    let updates = control.subscribe(ShardId(0)).unwrap();
    let control = RunningControl::spawn(control);
    let client = control.client();
    let request = std::thread::spawn(move || wait(client.propose(vec![topic("a", 1, 1)], Mode::Apply)));
    while updates.is_empty() {
        std::thread::yield_now();
    }
    drop(updates);
    control.stop();
    request.join().unwrap().unwrap();
}

#[test]
fn stopped_control_plane_rejects_commands() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let client = control.client();
    control.stop();
    let error = wait(client.propose(ensure([]), Mode::Apply)).unwrap_err();
    assert_eq!(error.code, ErrorCode::BrokerNotAvailable);
}

fn ensure(names: impl IntoIterator<Item = Str>) -> Vec<EnsureTopic> {
    names.into_iter().map(EnsureTopic).collect()
}
