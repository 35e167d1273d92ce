//! Tests of the forwards that outlive their owner, and of their limits.

use std::collections::BTreeSet;

use broker_config::amqp::Administrators;
use wire::amqp::Table;

use super::{acl, add, apply, authority, disable, grant, image_with, patterns};
use crate::access::forwards::{ForwardState, Owner};
use crate::access::{AccessRecord, Authority, ForwardId, Rights, VhostAction};
use crate::image::MetadataImage;
use crate::messaging::topic_permissions::TopicPermissions;
use crate::records::acl::Access;
use crate::records::acl::Permission::{Allow, Deny};
use crate::records::messaging::{BindingRecord, MessagingRecord, QueueRecord};
use crate::records::{PartitionRecord, Record};

static ADMINS: Administrators = Administrators { names: BTreeSet::new(), guest_disabled_reason: None };

fn retry() -> ForwardId {
    ForwardId::Queue { vhost: "/".into(), name: "retry".into() }
}

fn owned_by_ann(forward: ForwardId) -> Record {
    AccessRecord::Owner { forward, owner: Authority { has_password: true, ..authority("ann") } }.into()
}

fn user(has_password: bool) -> Record {
    let password_hash = has_password.then(|| ("md5".to_owned(), vec![1]));
    MessagingRecord::User { name: "ann".into(), tags: Vec::new(), password_hash }.into()
}

/// Returns an image in which `ann` has all patterns, and owns the dead letters of the queue `retry`.
fn with_retry_queue(exchange: &str, key: Option<&str>) -> MetadataImage {
    let mut arguments = Table::default().with("x-dead-letter-exchange", exchange);
    if let Some(key) = key {
        arguments = arguments.with("x-dead-letter-routing-key", key);
    }
    let queue = QueueRecord {
        id: [9; 16],
        vhost: "/".into(),
        name: "retry".into(),
        kind: "classic".into(),
        is_durable: true,
        is_auto_delete: false,
        arguments: arguments.to_bytes(),
        topic: [9; 16],
        owns_topic: true,
    };
    image_with(&[
        Record::Topic { topic: [9; 16], name: "retry".into() },
        Record::Partition { topic: [9; 16], index: 0, state: Box::new(PartitionRecord::new([(2, 9)], 0)) },
        MessagingRecord::Queue(queue).into(),
        user(true),
        patterns([".*"; 3]),
        owned_by_ann(retry()),
    ])
}

/// Applies a record that removes `ann` or her password, as the controller does.
fn after_removal(before: &MetadataImage, removal: Record) -> MetadataImage {
    let after = apply(before, &[removal]);
    let outliving = before.forward_owners().filter_map(|(forward, _)| {
        let owner = before.outliving_authority(&ADMINS, forward, &after)?;
        Some(AccessRecord::Owner { forward: forward.clone(), owner }.into())
    });
    apply(&after, &outliving.collect::<Vec<_>>())
}

fn after_deletion(before: &MetadataImage) -> MetadataImage {
    after_removal(before, MessagingRecord::RemoveUser { name: "ann".into() }.into())
}

fn state(image: &MetadataImage) -> &'static str {
    image.forward_state(&ADMINS, &retry()).name()
}

fn restriction() -> Record {
    TopicPermissions { write: vec!["a/+".into()], read: Vec::new() }.to_record("/", "device").into()
}

#[test]
fn forward_outlives_its_owner_only_if_it_was_running() {
    let running = with_retry_queue("", Some("jobs"));
    assert_eq!((state(&running), state(&after_deletion(&running))), ("running", "unowned"));
    for revocation in
        [patterns([".*", ".*", ""]), disable("ann", true), add(acl(Deny, Access::Write, "jobs"))]
    {
        let deleted = after_deletion(&apply(&running, std::slice::from_ref(&revocation)));
        assert_eq!(state(&apply(&deleted, &[disable("ann", false)])), "paused", "{revocation:?}");
    }
}

#[test]
fn disabling_or_denying_the_name_pauses_an_unowned_forward() {
    let unowned = after_deletion(&with_retry_queue("", Some("jobs")));
    for record in [disable("ann", true), add(acl(Deny, Access::Read, "retry"))] {
        assert_eq!(state(&apply(&unowned, std::slice::from_ref(&record))), "paused", "{record:?}");
    }
}

#[test]
fn later_user_with_the_same_name_does_not_become_the_owner() {
    let unowned = after_deletion(&with_retry_queue("", Some("jobs")));
    assert_eq!(state(&apply(&unowned, &[user(true), patterns([""; 3])])), "unowned");
}

#[test]
fn user_without_a_password_remains_the_owner() {
    let image = after_removal(&with_retry_queue("", Some("jobs")), user(false));
    assert_eq!((state(&image), state(&after_deletion(&image))), ("running", "unowned"));
    assert_eq!(state(&apply(&image, &[patterns([""; 3])])), "paused");
}

#[test]
fn deletion_does_not_widen_grants_on_single_queues() {
    for (key, expected) in [(Some("jobs"), "unowned"), (Some("later"), "paused"), (None, "paused")] {
        let grants = [
            patterns([""; 3]),
            grant("ann", "queue", "retry", Rights::READ),
            grant("ann", "queue", "jobs", Rights::WRITE),
        ];
        let image = apply(&with_retry_queue("", key), &grants);
        assert_eq!((state(&image), state(&after_deletion(&image))), ("running", expected), "{key:?}");
    }
}

#[test]
fn unowned_forward_writes_to_no_kafka_topic_despite_remaining_acls() {
    let acls = [add(acl(Allow, Access::All, "*"))];
    let direct = apply(&with_retry_queue("", Some("feed")), &acls);
    assert_eq!((state(&direct), state(&after_deletion(&direct))), ("running", "paused"));

    let (image, forward) = (after_deletion(&apply(&with_retry_queue("amq.fanout", None), &acls)), retry());
    let owner = Owner::new(&image, &ADMINS, &forward, image.forward_owner(&forward).unwrap()).unwrap();
    let may_enter = |name: &str| {
        let queue = image.messaging().vhost("/").unwrap().queues.get(name).unwrap();
        owner.check_in_vhost(VhostAction::Enqueue { exchange: "amq.fanout", queue }).is_ok()
    };
    assert_eq!((may_enter("jobs"), may_enter("feed")), (true, false));
}

#[test]
fn unowned_policy_reads_no_kafka_topic() {
    for (pattern, expected) in [("^jobs$", "unowned"), ("^feed$", "paused")] {
        let forward = ForwardId::Policy { vhost: "/".into(), name: "p".into() };
        let policy = MessagingRecord::Policy {
            vhost: "/".into(),
            name: "p".into(),
            pattern: pattern.into(),
            apply_to: "queues".into(),
            priority: 0,
            definition: Table::default().with("dead-letter-exchange", "amq.fanout").to_bytes(),
        };
        let image = image_with(&[
            user(true),
            patterns([".*"; 3]),
            add(acl(Allow, Access::All, "*")),
            policy.into(),
            owned_by_ann(forward.clone()),
        ]);
        assert!(matches!(image.forward_state(&ADMINS, &forward), ForwardState::Running));
        assert_eq!(after_deletion(&image).forward_state(&ADMINS, &forward).name(), expected);
    }
}

#[test]
fn unowned_forward_uses_mqtt_topics_only_while_they_are_unrestricted() {
    let binding = BindingRecord {
        vhost: "/".into(),
        source: "amq.topic".into(),
        destination: "retry".into(),
        is_to_queue: true,
        routing_key: "a.b".into(),
        arguments: Table::default().to_bytes(),
    };
    let writing = after_deletion(&with_retry_queue("amq.topic", Some("a.b")));
    let unrelated = after_deletion(&with_retry_queue("amq.fanout", None));
    let reading = apply(&unrelated, &[MessagingRecord::Binding(binding).into()]);
    assert_eq!([&writing, &reading].map(state), ["unowned"; 2]);
    for record in [restriction(), grant("device", "mqtt-topic", "a/+", Rights::WRITE)] {
        let restricted = |image| state(&apply(image, std::slice::from_ref(&record)));
        assert_eq!([&writing, &reading, &unrelated].map(restricted), ["paused", "paused", "unowned"]);
    }
}

#[test]
fn forward_can_start_unowned_unless_it_uses_kafka_topics() {
    let image = with_retry_queue("", Some("jobs"));
    let unowned = Authority { is_unowned: true, ..authority("unknown") };
    assert!(image.check_forward(&ADMINS, &retry(), &authority("unknown")).is_err());
    assert!(image.check_forward(&ADMINS, &retry(), &unowned).is_ok());
    let root = Authority { is_unowned: true, ..authority("root") };
    assert!(image.check_forward(&ADMINS, &ForwardId::View("paid".into()), &root).is_err());
}
