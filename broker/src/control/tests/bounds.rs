//! What one client may ask of the control plane, and have it keep.

use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::future::{Either, join, join_all, select};
use storage::Origin;

use super::*;
use crate::control::command::{Command, Rules};
use crate::control::commands::alter_client_quotas::AlterClientQuotas;
use crate::control::limits::{METADATA_BYTES_MAX, PARTITIONS_MAX, PARTITIONS_PER_REQUEST_MAX};
use crate::metadata::records::Record;
use crate::session::Session;

const THROTTLED: &str = "leader.replication.throttled.replicas";

fn with_setting(name: &str, setting: &'static str, value: &str) -> CreateTopic {
    let configs = vec![(Str::from_static(setting), Some(Str::from(value.to_owned())))];
    CreateTopic { configs, ..topic(name, 1, 1) }
}

#[test]
fn partitions_are_counted_before_they_are_made() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let many = PARTITIONS_PER_REQUEST_MAX as i32;
    let all = (0..20_000).map(|number| topic(&format!("t{number}"), many, 1)).collect();
    let begun = Instant::now();
    let outcomes = wait(control.client().propose(all, Mode::ValidateOnly)).unwrap();
    // On a busy machine, too; to make them takes minutes.
    assert!(begun.elapsed() < Duration::from_secs(60), "{:?}", begun.elapsed());
    let refused = outcomes.iter().filter(|outcome| outcome.is_err()).count();
    assert_eq!((outcomes.len(), refused), (20_000, 19_999));
    control.stop();
}

#[test]
fn a_long_request_lets_others_go_before_it_ends() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let client = control.client();
    let all = (0..5_000).map(|number| topic(&format!("t{number}"), 1, 1)).collect();
    let first = wait(async {
        let long = pin!(client.propose(all, Mode::Apply));
        let short = pin!(client.propose(ensure(vec![Str::from_static("short")]), Mode::Apply));
        match select(long, short).await {
            Either::Left(_) => "long",
            Either::Right((made, long)) => {
                made.unwrap().remove(0).unwrap();
                assert!(long.await.unwrap().iter().all(Result::is_ok));
                "short"
            }
        }
    });
    assert_eq!(first, "short");
    control.stop();
}

#[test]
fn a_client_that_asks_for_much_again_and_again_keeps_no_other_waiting() {
    let dir = tempfile::tempdir().unwrap();
    let control = Control::open(Loaded::open(&options(dir.path(), 1, &[])).unwrap()).unwrap();
    let client = control.client();
    let [heavy, light] =
        [1, 2].map(|number| client.on_behalf_of(Origin::new([number, number, 1]), &Session::OWN));
    let answered = Cell::new(0);
    let asking = async {
        let again_and_again = join_all((0..50).map(|_| async {
            // Nothing comes of it.
            heavy.propose(vec![topic("tried", 5_000, 1)], Mode::ValidateOnly).await.unwrap();
            answered.set(answered.get() + 1);
        }));
        let once = async {
            light.propose(vec![topic("small", 1, 1)], Mode::Apply).await.unwrap();
            answered.get()
        };
        let before = join(again_and_again, once).await.1;
        client.close();
        before
    };
    // On one thread, so that all have asked before the first is served.
    let before = wait(join(asking, control.serve())).0;
    assert!(before <= 2, "{before} of 50 were answered before");
}

#[test]
fn a_change_of_the_brokers_settings_lets_others_go_before_all_topics_follow() {
    let dir = tempfile::tempdir().unwrap();
    let mut control = Control::open(Loaded::open(&options(dir.path(), 1, &[])).unwrap()).unwrap();
    let updates = control.subscribe(ShardId(0)).unwrap();
    let shard = std::thread::spawn(move || {
        let (mut most, mut last) = (0, None);
        while let Ok(update) = updates.recv_blocking() {
            most = most.max(update.changes.len());
            last = Some(Arc::clone(&update.image));
            update.applied();
        }
        (most, last.unwrap())
    });
    let client = control.client();
    let [heavy, light] =
        [1, 2].map(|number| client.on_behalf_of(Origin::new([number, number, 1]), &Session::OWN));
    let keep = |value: &str| AlterConfigs {
        resource_type: 4,
        resource_name: Str::default(),
        change: ConfigChange::Replace(vec![("log.retention.ms".into(), Some(value.into()))]),
    };
    let asking = async {
        for some in 0..10 {
            let all = (0..1_000).map(|number| topic(&format!("t{some}-{number}"), 1, 1)).collect();
            heavy.propose(all, Mode::Apply).await.unwrap();
        }
        let changing = pin!(heavy.propose(vec![keep("5")], Mode::Apply));
        let small = pin!(async {
            // Each waits for a turn of the other.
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
    let first = wait(join(asking, control.serve())).0;
    assert_eq!(first, "others");
    let (most, image) = shard.join().unwrap();
    assert!(most <= 2_000, "{most} topics in one image");
    assert!(image.topics().all(|topic| topic.config.retention_ms == 5), "who has its answer finds them all");
}

#[test]
fn what_is_long_for_no_reason_is_kept_short() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let long = format!("{}5", "0".repeat(32_000));
    let created = create(&control, with_setting("a", "retention.ms", &long)).unwrap();
    assert_eq!(created.overrides["retention.ms"], "5");
    alter(&control, 2, "a", &[("segment.ms", 0, Some(&long)), (THROTTLED, 2, Some(&"a,".repeat(4_000)))])
        .unwrap();
    let distinct: Vec<_> = (0..5_000).map(|number| number.to_string()).collect();
    let refusal = create(&control, with_setting("b", THROTTLED, &distinct.join(","))).unwrap_err();
    assert_eq!(refusal.code, ErrorCode::InvalidConfig);
    for number in ["01", "+1"] {
        let refusal = alter(&control, 4, number, &[("log.roll.ms", 0, Some("5"))]).unwrap_err();
        assert_eq!(refusal.code, ErrorCode::InvalidRequest, "one broker, named twice");
    }
    control.stop();
    let control = start(dir.path(), 1, &[]);
    let overrides = control.image().topic("a").unwrap().overrides.clone();
    assert_eq!((overrides["segment.ms"].as_str(), overrides[THROTTLED].as_str()), ("5", "a"));
    control.stop();
}

#[test]
fn metadata_that_is_full_stays_usable_also_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let list = "x".repeat(32_000);
    let (mut made, mut refusal) = (0, None);
    while refusal.is_none() {
        assert!(made < 4_000, "{METADATA_BYTES_MAX} bytes are never reached");
        let some = (made..made + 100).map(|number| with_setting(&format!("t{number}"), THROTTLED, &list));
        let outcomes = wait(control.client().propose(some.collect(), Mode::Apply)).unwrap();
        made += outcomes.iter().filter(|outcome| outcome.is_ok()).count();
        refusal = outcomes.into_iter().find_map(Result::err);
    }
    assert_eq!(refusal.unwrap().code, ErrorCode::PolicyViolation);
    let ensured =
        wait(control.client().propose(ensure(vec![Str::from("__consumer_offsets")]), Mode::Apply)).unwrap();
    ensured[0].as_ref().unwrap();
    control.stop();

    let control = start(dir.path(), 1, &[]);
    assert_eq!(control.image().topic_count(), made + 1);
    let gone = vec![DeleteTopic::Name(Str::from("t0"))];
    wait(control.client().propose(gone, Mode::Apply)).unwrap().remove(0).unwrap();
    create(&control, topic("t0", 1, 1)).unwrap();
    control.stop();
}

#[test]
fn a_broker_takes_so_many_partitions_for_each_shard_and_opens_with_more() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 2, &[("shard.partitions.max", "5")]);
    create(&control, topic("ten", 10, 1)).unwrap();
    let refusal = create(&control, topic("more", 1, 1)).unwrap_err();
    assert_eq!(refusal.code, ErrorCode::PolicyViolation);
    assert!(refusal.message.contains("10 partitions") && refusal.message.contains("shard.partitions.max"));
    control.stop();
    let control = start(dir.path(), 2, &[("shard.partitions.max", "1")]);
    assert_eq!(control.image().partition_count(), 10);
    control.stop();
}

#[test]
fn no_topic_has_more_partitions_than_clients_take() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 2, &[]);
    let config = options(dir.path(), 2, &[]).config;
    let image = MetadataImage::clone(control.image());
    let rules =
        || Rules { partitions_left: usize::MAX, ..Rules::new(&image, &config, &Session::OWN, Mode::Apply) };
    let made = |partitions| topic("wide", partitions, 1).decide(&mut rules());
    assert!(made(100_000).is_ok());
    assert!(made(100_001).unwrap_err().message.contains("no more than 100000 partitions"));
    control.stop();
}

#[test]
fn the_brokers_own_topics_are_made_when_clients_have_used_up_all_partitions() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let config = options(dir.path(), 1, &[]).config;
    let image = MetadataImage::clone(control.image()).with_partition_count(PARTITIONS_MAX);
    let ensure = |name| {
        EnsureTopic(Str::from_static(name)).decide(&mut Rules::new(
            &image,
            &config,
            &Session::OWN,
            Mode::Apply,
        ))
    };
    let refusal = ensure("orders").unwrap_err();
    assert_eq!(refusal.code, ErrorCode::PolicyViolation);
    assert!(refusal.message.contains("1000000 partitions"), "{refusal}");
    let own = ensure("__consumer_offsets").unwrap().answer;
    assert_eq!(own.partitions, config.group.offsets_topic_partitions);
    control.stop();
}

#[test]
fn no_topic_takes_the_name_of_the_brokers_own() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let refusal = create(&control, topic("__consumer.offsets", 1, 1)).unwrap_err();
    assert_eq!(
        refusal.message,
        "Topic '__consumer.offsets' collides with existing topic: __consumer_offsets"
    );
    // An older folder may have it.
    let records = [Record::Topic { topic: [1; 16], name: "__consumer.offsets".to_owned() }];
    let image = control.image().apply(&records).unwrap().image;
    let config = options(dir.path(), 1, &[]).config;
    EnsureTopic(Str::from_static("__consumer_offsets"))
        .decide(&mut Rules::new(&image, &config, &Session::OWN, Mode::Apply))
        .unwrap();
    control.stop();
}

#[test]
fn quotas_on_thousands_of_clients_take_no_longer_each() {
    let dir = tempfile::tempdir().unwrap();
    let control = start(dir.path(), 1, &[]);
    let quota = |number: usize| AlterClientQuotas {
        entity: vec![(Str::from_static("client-id"), Some(Str::from(format!("client-{number}"))))],
        operations: vec![(Str::from_static("producer_byte_rate"), Some(1e6))],
    };
    let begun = Instant::now();
    let outcomes = wait(control.client().propose((0..10_000).map(quota).collect(), Mode::Apply)).unwrap();
    assert!(outcomes.iter().all(Result::is_ok));
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    control.stop();
}
