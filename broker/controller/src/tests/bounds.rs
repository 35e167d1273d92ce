//! Tests of the limits on what one client can request from the control plane and make it store.

use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, Instant};

use broker_metadata::session::{Principal, Session};
use futures_util::future::{Either, join, join_all, select};
use reactor::resource::ClientKey;

use super::*;
use crate::command::{Command, CommandContext};
use crate::commands::alter_client_quotas::AlterClientQuotas;
use crate::commands::ensure_topic::{CreateForClient, CreateOnFirstUse};
use crate::limits::{PARTITIONS_PER_REQUEST_MAX, STANDALONE_PARTITIONS_MAX, VIEW_PARTITIONS_MAX};

const THROTTLED: &str = "leader.replication.throttled.replicas";

fn with_setting(name: &str, setting: &'static str, value: &str) -> CreateTopic {
    let configs = vec![(Str::from_static(setting), Some(Str::from(value.to_owned())))];
    CreateTopic { configs, ..topic(name, 1, 1) }
}

#[test]
fn partition_limit_is_checked_before_assignment() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let many = PARTITIONS_PER_REQUEST_MAX as i32;
    let topics = (0..20_000).map(|number| topic(&format!("t{number}"), many, 1)).collect();
    let started = Instant::now();
    let outcomes = wait(control.client().propose(topics, Mode::ValidateOnly)).unwrap();
    // The bound allows for a busy machine. Building all the partitions would take minutes.
    assert!(started.elapsed() < Duration::from_secs(60), "{:?}", started.elapsed());
    let rejected = outcomes.iter().filter(|outcome| outcome.is_err()).count();
    assert_eq!((outcomes.len(), rejected), (20_000, 19_999));
    control.stop();
}

#[test]
fn partitions_of_views_have_a_limit_of_their_own() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[("shard.partitions.max", "10010")]);
    create(&control, topic("orders", 10_000, 1)).unwrap();
    let view = |number| {
        let configs = [("view.source", "orders"), ("view.filter", "paid")];
        let configs = configs.map(|(name, value)| (name.into(), Some(value.into()))).into();
        CreateTopic { configs, ..topic(&format!("v{number}"), -1, -1) }
    };
    let views = (0..VIEW_PARTITIONS_MAX / 10_000).map(view).collect();
    assert!(wait(control.client().propose(views, Mode::Apply)).unwrap().iter().all(Result::is_ok));

    let grow = CreatePartitions { topic: "orders".into(), count: 10_001, assignments: None };
    let grown = wait(control.client().propose(vec![grow], Mode::Apply)).unwrap().remove(0);
    for error in [create(&control, view(usize::MAX)).unwrap_err(), grown.unwrap_err()] {
        assert!(error.message.starts_with("All views together"), "{error}");
    }
    create(&control, topic("other", 10, 1)).unwrap();
    control.stop();
}

#[test]
fn long_request_does_not_block_short_one() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let client = control.client();
    let topics = (0..5_000).map(|number| topic(&format!("t{number}"), 1, 1)).collect();
    let first = wait(async {
        let long = pin!(client.propose(topics, Mode::Apply));
        let short = pin!(client.propose(ensure(vec![Str::from_static("short")]), Mode::Apply));
        match select(long, short).await {
            Either::Left(_) => "long",
            Either::Right((created, long)) => {
                created.unwrap().remove(0).unwrap();
                assert!(long.await.unwrap().iter().all(Result::is_ok));
                "short"
            }
        }
    });
    assert_eq!(first, "short");
    control.stop();
}

#[test]
fn heavy_client_does_not_starve_light_client() {
    let dir = tempfile::tempdir().unwrap();
    let control = ControlPlane::open(LoadedMetadata::open(&options(dir.path(), 1, &[])).unwrap()).unwrap();
    let client = control.client();
    let [heavy, light] =
        [1, 2].map(|number| client.on_behalf_of(ClientKey::new([number, number, 1]), &Session::INTERNAL));
    let completed = Cell::new(0);
    let requests = async {
        let heavy_requests = join_all((0..50).map(|_| async {
            // Validation is expensive but changes nothing.
            heavy.propose(vec![topic("tried", 5_000, 1)], Mode::ValidateOnly).await.unwrap();
            completed.set(completed.get() + 1);
        }));
        let light_request = async {
            light.propose(vec![topic("small", 1, 1)], Mode::Apply).await.unwrap();
            completed.get()
        };
        let before = join(heavy_requests, light_request).await.1;
        client.close();
        before
    };
    // Run on one thread, so that all requests are queued before the first is served.
    let before = wait(join(requests, control.serve())).0;
    assert!(before <= 2, "{before} of 50 heavy requests completed before the light one");
}

#[test]
fn topic_refresh_does_not_block_other_requests() {
    let dir = tempfile::tempdir().unwrap();
    let mut control =
        ControlPlane::open(LoadedMetadata::open(&options(dir.path(), 1, &[])).unwrap()).unwrap();
    let updates = control.subscribe(ShardId(0)).unwrap();
    let shard = std::thread::spawn(move || {
        let (mut max_changes, mut last) = (0, None);
        while let Ok(update) = updates.recv_blocking() {
            max_changes = max_changes.max(update.changes.len());
            last = Some(Arc::clone(&update.image));
            update.applied();
        }
        (max_changes, last.unwrap())
    });
    let client = control.client();
    let [heavy, light] =
        [1, 2].map(|number| client.on_behalf_of(ClientKey::new([number, number, 1]), &Session::INTERNAL));
    let set_retention = |value: &str| AlterConfigs {
        resource_type: 4,
        resource_name: Str::default(),
        change: ConfigChange::Replace(vec![("log.retention.ms".into(), Some(value.into()))]),
    };
    let requests = async {
        for batch in 0..10 {
            let topics = (0..1_000).map(|number| topic(&format!("t{batch}-{number}"), 1, 1)).collect();
            heavy.propose(topics, Mode::Apply).await.unwrap();
        }
        let changing = pin!(heavy.propose(vec![set_retention("5")], Mode::Apply));
        let small = pin!(async {
            // Each request waits for one round of the refresh.
            for number in 0..2 {
                light.propose(vec![topic(&format!("small{number}"), 1, 1)], Mode::Apply).await.unwrap();
            }
        });
        let first = match select(changing, small).await {
            Either::Left(_) => "the change",
            Either::Right(((), changing)) => {
                changing.await.unwrap().remove(0).unwrap();
                "others"
            }
        };
        client.close();
        first
    };
    let first = wait(join(requests, control.serve())).0;
    assert_eq!(first, "others");
    let (max_changes, image) = shard.join().unwrap();
    assert!(max_changes <= 2_000, "{max_changes} topics in one image");
    assert!(
        image.topics().all(|topic| topic.config.retention_ms == 5),
        "all topics are refreshed before the response"
    );
}

#[test]
fn config_values_are_stored_in_canonical_form() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let long = format!("{}5", "0".repeat(32_000));
    let created = create(&control, with_setting("a", "retention.ms", &long)).unwrap();
    assert_eq!(created.overrides["retention.ms"], "5");
    alter(&control, 2, "a", &[("segment.ms", 0, Some(&long)), (THROTTLED, 2, Some(&"a,".repeat(4_000)))])
        .unwrap();
    let distinct: Vec<_> = (0..5_000).map(|number| number.to_string()).collect();
    let error = create(&control, with_setting("b", THROTTLED, &distinct.join(","))).unwrap_err();
    assert_eq!(error.code, ErrorCode::InvalidConfig);
    for number in ["01", "+1"] {
        let error = alter(&control, 4, number, &[("log.roll.ms", 0, Some("5"))]).unwrap_err();
        assert_eq!(error.code, ErrorCode::InvalidRequest, "a broker id has only one valid spelling");
    }
    control.stop();
    let control = start(dir.path(), 1, &[]);
    let overrides = control.image().topic("a").unwrap().overrides.clone();
    assert_eq!((overrides["segment.ms"].as_str(), overrides[THROTTLED].as_str()), ("5", "a"));
    control.stop();
}

#[test]
fn full_metadata_stays_usable_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let list = "x".repeat(32_000);
    let (mut created, mut error) = (0, None);
    while error.is_none() {
        assert!(created < 4_000, "the limit on the size of the metadata was never reached");
        let topics =
            (created..created + 100).map(|number| with_setting(&format!("t{number}"), THROTTLED, &list));
        let outcomes = wait(control.client().propose(topics.collect(), Mode::Apply)).unwrap();
        created += outcomes.iter().filter(|outcome| outcome.is_ok()).count();
        error = outcomes.into_iter().find_map(Result::err);
    }
    assert_eq!(error.unwrap().code, ErrorCode::PolicyViolation);
    let ensured =
        wait(control.client().propose(ensure(vec![Str::from("__consumer_offsets")]), Mode::Apply)).unwrap();
    ensured[0].as_ref().unwrap();
    control.stop();

    let control = start(dir.path(), 1, &[]);
    assert_eq!(control.image().topic_count(), created + 1);
    let deletions = vec![DeleteTopic::Name(Str::from("t0"))];
    wait(control.client().propose(deletions, Mode::Apply)).unwrap().remove(0).unwrap();
    create(&control, topic("t0", 1, 1)).unwrap();
    control.stop();
}

#[test]
fn per_shard_partition_limit_applies_to_creation_but_not_startup() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 2, &[("shard.partitions.max", "5")]);
    create(&control, topic("ten", 10, 1)).unwrap();
    let error = create(&control, topic("more", 1, 1)).unwrap_err();
    assert_eq!(error.code, ErrorCode::PolicyViolation);
    assert!(error.message.contains("10 partitions") && error.message.contains("shard.partitions.max"));
    control.stop();
    let control = start(dir.path(), 2, &[("shard.partitions.max", "1")]);
    assert_eq!(control.image().partition_count(), 10);
    control.stop();
}

#[test]
fn automatic_creation_leaves_half_of_the_partition_limit() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 2, &[("shard.partitions.max", "5")]);
    let typos = (0..20).map(|number| EnsureTopic(format!("typo-{number}").into())).collect();
    let outcomes = wait(control.client().propose(typos, Mode::Apply)).unwrap();
    assert_eq!(outcomes.iter().filter(|outcome| outcome.is_ok()).count(), 5);
    let first_use = vec![CreateOnFirstUse(topic("orders", 1, 1))];
    let error = wait(control.client().propose(first_use, Mode::Apply)).unwrap().remove(0).unwrap_err();
    assert!(error.code == ErrorCode::PolicyViolation && error.message.contains("automatic"), "{error}");
    create(&control, topic("orders", 5, 1)).unwrap();
    control.stop();
}

#[test]
fn topics_that_the_broker_creates_for_a_user_count_towards_its_share() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(
        dir.path(),
        1,
        &[("shard.partitions.max", "12"), ("authorizer.class.name", "StandardAuthorizer")],
    );
    let fill = |user: &str| {
        let session = Session { principal: Principal::User(user.into()), ..Session::INTERNAL };
        let retries = |group| CreateForClient(topic(&format!("{user}{group}.RETRY"), 1, 1), session.clone());
        let outcomes = wait(control.client().propose((0..12).map(retries).collect(), Mode::Apply)).unwrap();
        outcomes.iter().filter(|outcome| outcome.is_ok()).count()
    };
    assert_eq!([fill("faulty"), fill("healthy")], [6, 3]);
    control.stop();
}

#[test]
fn topic_partition_count_is_capped_at_client_limit() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 2, &[]);
    let config = options(dir.path(), 2, &[]).config;
    let image = MetadataImage::clone(control.image());
    let context = || CommandContext {
        partitions_left: usize::MAX,
        ..CommandContext::new(&image, &config, &Session::INTERNAL, Mode::Apply)
    };
    let decide = |partitions| topic("wide", partitions, 1).decide(&mut context());
    assert!(decide(100_000).is_ok());
    assert!(decide(100_001).unwrap_err().message.contains("no more than 100000 partitions"));
    control.stop();
}

#[test]
fn internal_topics_are_exempt_from_partition_limit() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let config = options(dir.path(), 1, &[("shard.partitions.max", "9000000")]).config;
    let image =
        MetadataImage::clone(control.image()).with_partition_count(STANDALONE_PARTITIONS_MAX as usize);
    let ensure = |name| {
        EnsureTopic(Str::from_static(name)).decide(&mut CommandContext::new(
            &image,
            &config,
            &Session::INTERNAL,
            Mode::Apply,
        ))
    };
    let error = ensure("orders").unwrap_err();
    assert_eq!(error.code, ErrorCode::PolicyViolation);
    assert!(error.message.contains("limit is 4000000 partitions"), "{error}");
    let internal = ensure("__consumer_offsets").unwrap().response;
    assert_eq!(internal.partitions, config.group.offsets_topic_partitions);
    control.stop();
}

#[test]
fn names_colliding_with_internal_topics_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let error = create(&control, topic("__consumer.offsets", 1, 1)).unwrap_err();
    assert_eq!(error.message, "Topic '__consumer.offsets' collides with existing topic: __consumer_offsets");
    control.stop();
}

#[test]
fn setting_thousands_of_quotas_takes_linear_time() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let quota = |number: usize| AlterClientQuotas {
        entity: vec![(Str::from_static("client-id"), Some(Str::from(format!("client-{number}"))))],
        operations: vec![(Str::from_static("producer_byte_rate"), Some(1e6))],
    };
    let started = Instant::now();
    let outcomes = wait(control.client().propose((0..10_000).map(quota).collect(), Mode::Apply)).unwrap();
    assert!(outcomes.iter().all(Result::is_ok));
    // Quadratic behavior would take minutes. The bound leaves room for a busy machine.
    assert!(started.elapsed() < Duration::from_secs(30), "{:?}", started.elapsed());
    control.stop();
}
