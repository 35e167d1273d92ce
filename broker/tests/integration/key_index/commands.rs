//! Commands that name their record by its message ID.

use rdkafka::admin::{NewTopic, TopicReplication};
use testkit::admin::Admin;

use super::*;

const DELAY_ENABLED: (&str, &str) = ("delay.enable", "true");

fn with_id(header: &'static str, value: &str, id: &str) -> Spec {
    (String::new(), vec![(header, value.to_owned()), ("x-msg-id", id.to_owned())])
}

fn delayed(id: &str) -> Spec {
    with_id("x-delay", "3600000", id)
}

fn command(header: &'static str, id: &str) -> Spec {
    (String::new(), vec![(header, id.to_owned())])
}

fn cancel(id: &str) -> Spec {
    command("x-timer-cancel", id)
}

fn send_one(broker: &Broker, spec: Spec) -> Result<i64, String> {
    send(broker, Codec::None, [spec])
}

/// Returns the offsets of the copy of a hidden record and of the commands about it, newest first.
fn outcomes(broker: &Broker, origin_offset: i64) -> Vec<i64> {
    search(broker, QueryRecordsRequest { origin_offset, ..Default::default() }, 0..i64::MAX)
}

#[test]
fn command_applies_to_the_newest_hidden_record_with_its_id() {
    let broker = Broker::spawn(&[]);
    create(&broker, &[DELAY_ENABLED]);
    let plain = with_id("x-tag", "plain", "a");
    let records = [delayed("a"), delayed("a"), plain.clone(), with_id("x-half", "g", "7"), delayed("b")];
    assert_eq!(send(&broker, Codec::Zstd, records), Ok(0));
    assert!(send_one(&broker, cancel("a")).unwrap_err().contains("if the topic has index.keys=true"));
    configure(&broker, &[INDEXED]);
    fill(&broker, "k", 5..RECORDS_PER_RUN + 100);
    await_indexed(&broker);

    let first = send(&broker, Codec::None, [cancel("a"), command("x-half-commit", "id:7"), plain]).unwrap();
    assert_eq!((outcomes(&broker, 0), outcomes(&broker, 1)), (vec![], vec![first]));
    eventually("the half message is delivered", || outcomes(&broker, 3) == [first + 3, first + 1]);
    // The copy has the message ID too.
    let rejection = send_one(&broker, command("x-half-rollback", "id:7")).unwrap_err();
    assert!(rejection.contains("already committed"), "{rejection}");
    for unknown in ["c", "id-9"] {
        let rejection = send_one(&broker, cancel(unknown)).unwrap_err();
        assert!(
            rejection.contains(&format!("x-timer-cancel={unknown}: partition 0 has no delayed")),
            "{rejection}"
        );
    }
    let rejection = send(&broker, Codec::None, [delayed("b"), cancel("b")]).unwrap_err();
    assert!(rejection.contains("same batch"), "{rejection}");
    // This order reschedules a record.
    assert_eq!(send(&broker, Codec::None, [cancel("b"), delayed("b")]), Ok(first + 4));
    assert_eq!((outcomes(&broker, 4), outcomes(&broker, first + 5)), (vec![first + 4], vec![]));
}

#[test]
fn records_with_the_same_hash_are_told_apart_in_an_index_that_is_still_being_built() {
    let broker = Broker::spawn(&[]);
    create(&broker, &[DELAY_ENABLED]);
    // The two keys have the same hash, and so do the two message IDs.
    let keyed = |key: &str, id| (key.to_owned(), delayed(id).1);
    assert_eq!(send(&broker, Codec::None, [keyed("c7278", "c43597"), keyed("c28897", "c81627")]), Ok(0));
    // A command does not scan this far back.
    for _ in 0..12 {
        send_one(&broker, command("padding", &"p".repeat(900_000))).unwrap();
    }
    assert_eq!(find(&broker, "c7278"), [0]);
    configure(&broker, &[INDEXED]);
    let offset = send_one(&broker, cancel("c43597")).unwrap();
    await_indexed(&broker);
    assert_eq!((outcomes(&broker, 0), outcomes(&broker, 1)), (vec![offset], vec![]));
    assert_eq!((find(&broker, "c7278"), find(&broker, "c28897")), (vec![0], vec![1]));
}

#[test]
fn commands_find_records_that_are_not_acknowledged_yet_and_survive_a_failover() {
    const RECORDS: i64 = 2_000;
    let [first, second, mut third] = Broker::launch_cluster(|_| vec!["min.insync.replicas=2".to_owned()]);
    [&first, &second, &third].into_iter().for_each(Broker::wait_ready);
    let topic = NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[3, 2, 1]]));
    let topic = topic.set(INDEXED.0, INDEXED.1).set(DELAY_ENABLED.0, DELAY_ENABLED.1);
    Admin::new(&first).try_create(&topic).unwrap();
    assert_eq!(send(&third, Codec::Lz4, (0..RECORDS).map(|id| delayed(&format!("m{id}")))), Ok(0));

    // With acks=1, the response does not wait for the commit.
    let mut client = Client::connect(third.bootstrap());
    for round in 0..10 {
        for (index, spec) in (0..).zip([delayed("fresh"), cancel("fresh")]) {
            let request = ProduceRequest { acks: 1, ..produce_request(Codec::None, [spec]) };
            let response = client.call(9, &request).responses.remove(0).partition_responses.remove(0);
            assert_eq!((response.error_code, response.base_offset), (0, RECORDS + 2 * round + index));
        }
    }
    send_one(&third, delayed("last")).unwrap();
    third.kill();
    let request = produce_request(Codec::None, (0..RECORDS).rev().map(|id| cancel(&format!("m{id}"))));
    let mut accepted = None;
    eventually("the new leader accepts the commands", || {
        accepted = [&first, &second].into_iter().find_map(|node| {
            let mut response = Client::connect(node.bootstrap()).call(9, &request);
            let partition = response.responses.remove(0).partition_responses.remove(0);
            assert_ne!(code(partition.error_code), ErrorCode::InvalidRecord, "{partition:?}");
            (partition.error_code == 0).then_some((node, partition.base_offset))
        });
        accepted.is_some()
    });
    let (leader, base) = accepted.unwrap();
    for offset in [0, 777, RECORDS - 1] {
        assert_eq!(outcomes(leader, offset)[0], base + RECORDS - 1 - offset);
    }
    for offset in (RECORDS..RECORDS + 20).step_by(2) {
        assert_eq!(outcomes(leader, offset), [offset + 1]);
    }
}
