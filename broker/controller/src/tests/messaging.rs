//! Tests the topics of AMQP queues, and what a restart or the deletion of a user removes.

use broker_metadata::messaging::declaration::QueueDeclaration;
use broker_metadata::messaging::policy::Policy;
use broker_metadata::messaging::vhost::VhostAttributes;
use bytes::Bytes;
use wire::amqp::{Exception, Table};

use super::*;
use crate::command::Command;
use crate::commands::alter_user::{AlterUser, SaltedPassword};
use crate::commands::messaging::{ChangeDefinitions, Effect, VhostChange};
use crate::limits::QUEUES_DELETED_PER_STEP;

fn submit<C: Command>(control: &RunningControl, command: C) -> Result<C::Response, CommandError> {
    wait(control.client().propose(vec![command], Mode::Apply)).unwrap().remove(0)
}

fn change(control: &RunningControl, vhost: &str, change: VhostChange) -> Result<Effect, Exception> {
    submit(control, ChangeDefinitions::InVhost(vhost.into(), change)).unwrap()
}

fn queue(name: &str, is_durable: bool, arguments: Table) -> VhostChange {
    VhostChange::DeclareQueue(QueueDeclaration {
        name: name.into(),
        is_durable,
        arguments,
        ..Default::default()
    })
}

/// Runs `changes` on a new standalone node, and returns the image with which it starts again.
fn image_after(changes: impl FnOnce(&RunningControl)) -> MetadataImage {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    changes(&control);
    control.stop();
    LoadedMetadata::open(&options(dir.path(), 1, &[])).unwrap().image().clone()
}

#[test]
fn queue_takes_its_name_for_its_topic_only_if_that_is_free() {
    let taken = ["orders", "a_b", "a b", "__x", "_.x", "acme.x"];
    let image = image_after(|control| {
        for name in ["orders", "a.b"] {
            create(control, topic(name, 1, 1)).unwrap();
        }
        submit(control, ChangeDefinitions::PutVhost("acme".into(), VhostAttributes::default()))
            .unwrap()
            .unwrap();
        for (vhost, name) in
            taken.map(|name| ("/", name)).into_iter().chain([("/", "jobs"), ("acme", "jobs")])
        {
            assert_eq!(change(control, vhost, queue(name, true, Table::default())), Ok(Effect::Created));
        }
    });
    let topic_of = |vhost, name: &str| {
        let id = image.messaging().vhost(vhost).unwrap().queues[name].topic().unwrap();
        image.topic_by_id(&id).unwrap().name.to_string()
    };
    assert_eq!([topic_of("/", "jobs"), topic_of("acme", "jobs")], ["jobs", "acme.jobs"]);
    assert!(taken.iter().all(|name| topic_of("/", name).starts_with("amqp-")));
}

#[test]
fn kafka_requests_cannot_break_the_topic_of_a_queue() {
    let image = image_after(|control| {
        change(control, "/", queue("jobs", true, Table::default())).unwrap();
        let view = [("view.source", "jobs"), ("view.filter", "tag = 'a'")];
        let configs = view.map(|(name, value)| (name.into(), Some(value.into()))).into();
        for error in [
            submit(control, DeleteTopic::Name("jobs".into())).unwrap_err(),
            submit(control, CreatePartitions { topic: "jobs".into(), count: 2, assignments: None })
                .unwrap_err(),
            alter(control, 2, "jobs", &[("retention.ms", 0, Some("1"))]).unwrap_err(),
            alter(control, 2, "jobs", &[("retention.consumed", 1, None)]).unwrap_err(),
            create(control, CreateTopic { configs, ..topic("view", -1, -1) }).unwrap_err(),
        ] {
            assert!(error.message.contains("queue 'jobs' in vhost '/'"), "{error}");
        }
        alter(control, 2, "jobs", &[("index.keys", 0, Some("true"))]).unwrap();
        change(control, "/", queue("thief", true, Table::default().with("x-source", "jobs"))).unwrap_err();
    });
    let config = &image.topic("jobs").unwrap().config;
    assert!(config.retention_consumed && config.retention_ms == -1 && config.index_keys);
}

#[test]
fn policy_changes_the_retention_of_a_stream_but_not_of_a_source_topic() {
    let image = image_after(|control| {
        let stream = || Table::default().with("x-queue-type", "stream");
        create(control, topic("orders", 1, 1)).unwrap();
        change(control, "/", queue("own", true, stream())).unwrap();
        change(control, "/", queue("reader", true, stream().with("x-source", "orders"))).unwrap();
        let policy = Policy {
            name: "p".into(),
            pattern: String::new(),
            apply_to: "all".into(),
            priority: 0,
            definition: Table::default().with("max-age", "1s"),
        };
        change(control, "/", VhostChange::PutPolicy(policy)).unwrap();
    });
    assert_eq!(image.topic("own").unwrap().config.retention_ms, 1_000);
    assert!(image.topic("orders").unwrap().overrides.is_empty());
}

#[test]
fn restart_deletes_transient_queues_but_not_their_sources() {
    let image = image_after(|control| {
        let reading = |source| Table::default().with("x-source", source);
        for name in ["kept", "deleted"] {
            create(control, topic(name, 2, 1)).unwrap();
        }
        change(control, "/", queue("durable", true, reading("kept"))).unwrap();
        change(control, "/", queue("reader", false, reading("kept"))).unwrap();
        change(control, "/", queue("transient", false, Table::default())).unwrap();
        change(control, "/", queue("orphan", true, reading("deleted"))).unwrap();
        submit(control, DeleteTopic::Name("deleted".into())).unwrap();
    });
    assert_eq!(image.messaging().vhost("/").unwrap().queues.keys().collect::<Vec<_>>(), [&"durable"]);
    assert_eq!(image.topics().map(|topic| &topic.name).collect::<Vec<_>>(), [&"kept"]);
}

#[test]
fn large_vhost_is_deleted_in_steps() {
    let image = image_after(|control| {
        let declare = |index: usize| {
            ChangeDefinitions::InVhost("/".into(), queue(&index.to_string(), true, Table::default()))
        };
        wait(control.client().propose((0..=QUEUES_DELETED_PER_STEP).map(declare).collect(), Mode::Apply))
            .unwrap();
        let delete = || change(control, "/", VhostChange::Delete).ok();
        assert_eq!([delete(), delete(), delete()], [Some(Effect::Partial), Some(Effect::Done), None]);
    });
    assert_eq!((image.topic_count(), image.accounted_bytes()), (0, 0));
}

#[test]
fn deleting_the_last_credential_revokes_permissions() {
    let has_permissions_after = |deleted: &[i8]| {
        let image = image_after(|control| {
            let [salt, salted] = [16, 32].map(|length| Bytes::from(vec![7; length]));
            let password = SaltedPassword { salt, iterations: 4096, salted };
            let alter =
                |mechanism, password| submit(control, AlterUser { name: "ann".into(), mechanism, password });
            for mechanism in [1, 2] {
                alter(mechanism, Some(password.clone())).unwrap();
            }
            change(control, "/", VhostChange::PutPermissions("ann".into(), [".*"; 3].map(String::from)))
                .unwrap();
            for mechanism in deleted {
                alter(*mechanism, None).unwrap();
            }
        });
        image.messaging().mentions_user("ann")
    };
    assert!(has_permissions_after(&[1]) && !has_permissions_after(&[1, 2]));
}
