//! Tests the stored form of the definitions, and the settings that result from arguments and policies.

mod jms;

use std::sync::Arc;

use broker_config::ids::NodeId;
use wire::amqp::{Table, Value};
use wire::kafka::Uuid;

use super::policy::{Policy, PolicyTarget};
use super::queue::{Overflow, QueueSettings, QueueType};
use super::vhost::{Permission, Permissions, Vhost};
use crate::image::{LocalContext, MetadataImage};
use crate::records::messaging::{BindingRecord, ExchangeRecord, MessagingRecord, QueueRecord};
use crate::records::route_summary::RouteSummary;
use crate::records::rule::{Direction, Rule};
use crate::records::{self, Record};

fn empty() -> MetadataImage {
    MetadataImage::empty(LocalContext { node: NodeId(1), settings: Arc::default() }).unwrap()
}

fn apply(image: &MetadataImage, records: impl IntoIterator<Item = MessagingRecord>) -> MetadataImage {
    let records: Vec<_> = records.into_iter().map(Record::from).collect();
    image.apply(&records).unwrap().image
}

fn table<const N: usize>(entries: [(&str, Value); N]) -> Table {
    entries.into_iter().fold(Table::default(), |table, (name, value)| table.with(name, value))
}

fn policy(name: &str, pattern: &str, priority: i64, definition: Table) -> Policy {
    Policy { name: name.into(), pattern: pattern.into(), apply_to: "all".into(), priority, definition }
}

fn queue(id: u8, name: &str) -> MessagingRecord {
    MessagingRecord::Queue(QueueRecord {
        id: [id; 16],
        vhost: "acme".into(),
        name: name.into(),
        kind: "quorum".into(),
        is_durable: true,
        is_auto_delete: false,
        arguments: table([("x-message-ttl", 5000.into())]).to_bytes(),
        topic: [id + 100; 16],
        owns_topic: true,
    })
}

fn binding(destination: &str, is_to_queue: bool) -> BindingRecord {
    BindingRecord {
        vhost: "acme".into(),
        source: "later".into(),
        destination: destination.into(),
        is_to_queue,
        routing_key: "a.#".into(),
        arguments: table([("region", "eu".into())]).to_bytes(),
    }
}

/// Returns one record of each type that defines something.
fn definitions() -> Vec<MessagingRecord> {
    let settings = vec![("description".into(), "text".into()), ("later.setting".into(), "1".into())];
    vec![
        MessagingRecord::Namespace { name: "acme".into(), prefix: "acme.".into(), settings },
        MessagingRecord::Exchange(ExchangeRecord {
            vhost: "acme".into(),
            name: "later".into(),
            kind: "topic".into(),
            is_durable: true,
            is_auto_delete: false,
            is_internal: true,
            arguments: table([("x-delayed-type", "topic".into())]).to_bytes(),
            delay_queue: Some(([2; 16], [102; 16])),
        }),
        queue(1, "jobs"),
        MessagingRecord::Binding(binding("jobs", true)),
        MessagingRecord::Binding(binding("later", false)),
        policy("short", "^j", 1, table([("message-ttl", 10.into())])).to_record("acme"),
        MessagingRecord::User {
            name: "ann".into(),
            tags: vec!["management".into()],
            password_hash: Some(("rabbit_password_hashing_sha256".into(), vec![1, 2, 3])),
        },
        MessagingRecord::Permissions {
            vhost: "acme".into(),
            user: "ann".into(),
            patterns: ["^a", "", ".*"].map(String::from),
        },
        MessagingRecord::ClusterName { name: "east".into() },
    ]
}

/// Returns one record of each type that removes something. Together they undo [`definitions`].
fn removals() -> Vec<MessagingRecord> {
    vec![
        MessagingRecord::RemoveBinding(binding("jobs", true)),
        MessagingRecord::RemoveExchange { vhost: "acme".into(), name: "later".into() },
        MessagingRecord::RemoveQueue { vhost: "acme".into(), name: "jobs".into() },
        MessagingRecord::RemovePolicy { vhost: "acme".into(), name: "short".into() },
        MessagingRecord::RemovePermissions { vhost: "acme".into(), user: "ann".into() },
        MessagingRecord::RemoveUser { name: "ann".into() },
        MessagingRecord::RemoveNamespace { name: "acme".into() },
    ]
}

fn settings(kind: QueueType, arguments: &Table, definition: Table) -> QueueSettings {
    let mut vhost = Vhost::new("/", "");
    vhost.set_policy("p", Some(policy("p", "", 0, definition))).unwrap();
    QueueSettings::resolve(&vhost, "q", kind, arguments, true).unwrap()
}

#[test]
fn records_keep_their_format() {
    let (vhost, name) = (|| "acme".to_owned(), || "name".to_owned());
    let directions =
        [Direction::ToKafka { key_level: Some(1) }, Direction::ToMqtt { partitions_from_end: 2 }];
    golden::assert_variants!("rule_direction", directions);
    let rule = Rule {
        id: [1; 16],
        vhost: vhost(),
        name: name(),
        direction: Direction::ToKafka { key_level: None },
        mqtt_topic: "a/#".into(),
        kafka_topic: "orders".into(),
        topic_id: [2; 16],
        owner: records::tests::authority(),
    };
    let summary = RouteSummary { topic: [1; 16], words: vec![7] };
    let (write, read) = (vec!["a".into()], vec!["b".into()]);
    let others = vec![
        MessagingRecord::TopicPermissions { vhost: vhost(), user: name(), write, read },
        MessagingRecord::RemoveTopicPermissions { vhost: vhost(), user: name() },
        MessagingRecord::GlobalParameter { name: name(), value: "1".into() },
        MessagingRecord::RemoveGlobalParameter { name: name() },
        MessagingRecord::Rule(Box::new(rule)),
        MessagingRecord::RemoveRule { vhost: vhost(), name: name() },
        MessagingRecord::RouteSummary { partition: 3, summary: Some(Box::new(summary)) },
    ];
    golden::assert_variants!("messaging", [definitions(), removals(), others].concat());
}

#[test]
fn route_summary_survives_a_snapshot_and_applies_only_to_its_topic() {
    let summary = RouteSummary { topic: [1; 16], words: vec![7] };
    let record = |summary| MessagingRecord::RouteSummary { partition: 3, summary };
    let snapshot = apply(&empty(), [record(Some(Box::new(summary.clone())))]).snapshot_records();
    let image = empty().apply(&snapshot).unwrap().image;
    assert_eq!([1, 2].map(|id| image.messaging().route_summary(&Uuid([id; 16]), 3)), [Some(&summary), None]);
    assert_eq!(apply(&image, [record(None)]).snapshot_records(), empty().snapshot_records());
}

#[test]
fn snapshot_rebuilds_the_definitions() {
    let is_definition = |record: &Record| matches!(record, Record::Messaging(_));
    assert!(!empty().snapshot_records().iter().any(is_definition));
    let image =
        apply(&apply(&empty(), definitions()), [MessagingRecord::RemoveNamespace { name: "/".into() }]);
    let snapshot = image.snapshot_records();
    assert!(definitions().into_iter().all(|record| snapshot.contains(&record.into())));
    let rebuilt = snapshot.chunks(1).fold(empty(), |image, batch| image.apply(batch).unwrap().image);
    assert_eq!((rebuilt.snapshot_records(), rebuilt.accounted_bytes()), (snapshot, image.accounted_bytes()));
    assert!(rebuilt.messaging().vhost("/").is_none());
    assert_eq!(rebuilt.messaging().queue_by_id(&Uuid([1; 16])).unwrap().settings.message_ttl_ms, Some(10));
    assert!(rebuilt.messaging().owner_of_topic(&Uuid([102; 16])).unwrap().is_delay_queue);
}

#[test]
fn removals_release_memory_and_indexes() {
    let full = apply(&empty(), definitions());
    assert!(full.accounted_bytes() > 0);
    // The second sequence leaves bindings, policies and permissions to the removal of what contains them.
    for steps in [&[0, 1, 2, 3, 4, 5, 6][..], &[2, 1, 6, 5]] {
        let image = apply(&full, steps.iter().map(|step| removals().remove(*step)));
        assert_eq!(image.accounted_bytes(), 0);
        assert_eq!(image.messaging().queues_of_topic(&Uuid([101; 16])).count(), 0);
        assert!(image.messaging().queue_by_id(&Uuid([2; 16])).is_none());
        assert_eq!(image.messaging().new_prefix("acme"), "acme.");
    }
}

#[test]
fn policy_change_replaces_only_the_queues_that_it_affects() {
    let before = apply(&empty(), definitions().into_iter().chain([queue(3, "other")]));
    let after = apply(&before, [removals().remove(3)]);
    let find =
        |image: &MetadataImage, id| Arc::clone(image.messaging().queue_by_id(&Uuid([id; 16])).unwrap());
    assert_eq!(find(&after, 1).settings.message_ttl_ms, Some(5000));
    assert!(Arc::ptr_eq(&find(&after, 1), &after.messaging().vhost("acme").unwrap().queues["jobs"]));
    assert!(Arc::ptr_eq(&find(&before, 3), &find(&after, 3)));
}

#[test]
fn prefixes_are_legal_and_distinct() {
    let image = apply(&empty(), definitions());
    let definitions = image.messaging();
    let prefixes =
        ["shop", "acme.billing", "/acme", "a.b.c", "__x", "ü"].map(|name| definitions.new_prefix(name));
    assert_eq!(prefixes, ["shop.", "acme.billing.", "acme-2.", "a-b-c.", "x.", "vhost."]);
    let is_foreign =
        |vhost, topic| definitions.is_in_other_namespace(definitions.vhost(vhost).unwrap(), topic);
    assert!(is_foreign("/", "acme.x") && is_foreign("/", "acme_x"));
    assert!(!is_foreign("/", "acmes.x") && !is_foreign("acme", "acme.acme.x"));
}

#[test]
fn highest_policy_that_the_queue_type_supports_applies() {
    let mut vhost = Vhost::new("/", "");
    let low = policy("low", r"^(?!amq\.).*", 0, table([("max-length", 1.into())]));
    for policy in [low, policy("high", "", 1, table([("delivery-limit", 1.into())]))] {
        policy.validate().unwrap();
        vhost.set_policy(&policy.name.clone(), Some(policy)).unwrap();
    }
    let applied =
        |name, kind| vhost.queue_policy(name, PolicyTarget::Queue(kind)).map(|policy| policy.name.as_str());
    assert_eq!(
        [applied("q", QueueType::Quorum), applied("q", QueueType::Classic)],
        [Some("high"), Some("low")]
    );
    assert_eq!([applied("amq.gen-1", QueueType::Classic), applied("q", QueueType::Stream)], [None, None]);
}

#[test]
fn arguments_and_policies_combine_as_in_rabbitmq() {
    let arguments = table([
        ("x-message-ttl", 134_217_728_000.into()),
        ("x-max-length", 5.into()),
        ("x-overflow", "reject-publish".into()),
        ("x-dead-letter-exchange", "mine".into()),
    ]);
    let definition = table([
        ("max-length", 3.into()),
        ("overflow", "drop-head".into()),
        ("dead-letter-exchange", "shared".into()),
    ]);
    let classic = settings(QueueType::Classic, &arguments, definition.clone());
    assert_eq!((classic.message_ttl_ms, classic.length_max), (Some(134_217_728_000), Some(3)));
    assert_eq!(
        (classic.overflow, classic.dead_letter_exchange),
        (Overflow::RejectPublish, Some("mine".into()))
    );
    assert_eq!(settings(QueueType::Quorum, &arguments, definition).overflow, Overflow::DropHead);
    let stream =
        settings(QueueType::Stream, &table([("x-max-age", "1h".into())]), table([("max-age", "2D".into())]));
    assert_eq!(stream.retention.age_ms, Some(172_800_000));
}

#[test]
fn default_delivery_limit_never_drops_a_message() {
    let limit = |kind, arguments: Table, definition| settings(kind, &arguments, definition).delivery_limit;
    let (none, with_exchange) = (Table::default, || table([("x-dead-letter-exchange", "".into())]));
    assert_eq!(limit(QueueType::Quorum, none(), none()), None);
    assert_eq!(limit(QueueType::Classic, with_exchange(), none()), None);
    assert_eq!(limit(QueueType::Quorum, with_exchange(), none()), Some(20));
    let unlimited = || table([("delivery-limit", (-1).into())]);
    assert_eq!(limit(QueueType::Quorum, with_exchange(), unlimited()), None);
    assert_eq!(limit(QueueType::Quorum, table([("x-delivery-limit", 2.into())]), unlimited()), Some(2));
}

#[test]
fn priority_levels_keep_their_order() {
    let image = apply(&empty(), definitions());
    let mut queue = image.messaging().queue_by_id(&Uuid([1; 16])).unwrap().as_ref().clone();
    assert_eq!(
        [None, Some(4), Some(5), Some(255)].map(|priority| queue.priority_level(priority)),
        [0, 0, 1, 1]
    );
    queue.kind = QueueType::Classic;
    for max in 0..=u8::MAX {
        queue.settings.priority_max = max;
        let levels: Vec<_> = (0..=u8::MAX).map(|priority| queue.priority_level(Some(priority))).collect();
        assert!(levels.is_sorted());
        assert_eq!((levels[0], levels[1], levels[255]), (0, max.min(1), max));
        for level in 0..=max {
            let header = queue.header_level(level);
            assert_eq!(queue.level_of_record(Some(header.into()), || Some(level)), level);
            assert_eq!(queue.header_level(queue.level_of_record(Some(header.into()), || None)), header);
        }
    }
}

#[test]
fn permission_patterns_are_unanchored_and_bounded() {
    let permissions = Permissions::new(&["job", "", r"^(a|aa)+(?=b)\1$"].map(String::from)).unwrap();
    assert!(
        permissions.allows(Permission::Configure, "my-jobs") && !permissions.allows(Permission::Write, "")
    );
    assert!(!permissions.allows(Permission::Read, &"a".repeat(255)));
    assert!(Permissions::new(&["(", "", ""].map(String::from)).is_err());
}

/// Returns the records of a policy and of a user's permission to read, which both have this pattern.
fn records_with_pattern(pattern: &str) -> [MessagingRecord; 2] {
    let patterns = ["^a", "", pattern].map(String::from);
    [
        policy("p", pattern, 0, table([("max-length", 1.into())])).to_record("/"),
        MessagingRecord::Permissions { vhost: "/".into(), user: "ann".into(), patterns },
    ]
}

#[test]
fn record_with_an_invalid_pattern_is_inconsistent() {
    for record in records_with_pattern("(") {
        assert!(empty().apply(&[record.into()]).is_err_and(|error| error.0.contains("invalid_regexp")));
    }
}

#[test]
fn patterns_are_charged_by_their_compiled_size() {
    let large = apply(&empty(), records_with_pattern("a{20000}"));
    assert!(large.messaging().bytes > 400_000);
    assert!(apply(&large, records_with_pattern("a")).messaging().bytes < 10_000);
    assert_eq!(apply(&large, [MessagingRecord::RemoveNamespace { name: "/".into() }]).messaging().bytes, 0);
}
