//! Tests that a topic that is packed onto one shard can use the memory of all shards, and no more.

use testkit::client::Client;
use testkit::records::now_ms;
use testkit::share::{ShareGroup, build_batch, code, create_topic, new_record};
use testkit::{Broker, eventually, metrics};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

const PACKED: &str = "auto.shard.balance.enable=true";
const PINNED: (&str, &str) = ("shard.pinned", "true");
const MIB: f64 = 1_048_576.0;

/// Returns the highest value of a memory metric among the shards.
fn highest(broker: &Broker, name: &str, kind: &str) -> f64 {
    let samples = metrics::samples(broker, name);
    let of_kind = samples.iter().filter(|(labels, _)| labels.contains(&format!("\"{kind}\"")));
    of_kind.map(|(_, bytes)| *bytes).fold(0.0, f64::max)
}

fn used(broker: &Broker, kind: &str) -> f64 {
    highest(broker, "corelane_memory_used_bytes", kind)
}

/// Sends a batch to each of the first partitions of a topic, and returns whether all were accepted.
fn produce(client: &mut Client, topic: &str, partitions: i32, batch: &bytes::Bytes) -> bool {
    let partition_data =
        (0..partitions).map(|index| PartitionProduceData { index, records: Some(batch.clone()) }).collect();
    let topic_data = vec![TopicProduceData { name: topic.into(), partition_data, ..Default::default() }];
    let response =
        client.call(9, &ProduceRequest { acks: -1, timeout_ms: 30_000, topic_data, ..Default::default() });
    let mut codes = response.responses[0].partition_responses.iter().map(|result| code(result.error_code));
    codes.all(|code| {
        assert!(matches!(code, ErrorCode::None | ErrorCode::PolicyViolation), "{code:?}");
        code == ErrorCode::None
    })
}

#[test]
fn producers_are_rejected_only_at_their_share_of_the_node() {
    let broker = Broker::spawn(&[PACKED, "cores=4", "producer.state.bytes=1048576"]);
    create_topic(broker.bootstrap(), "orders", 64, &[PINNED]);
    let mut client = Client::connect(broker.bootstrap());
    let is_rejected = |id: i64| {
        let mut builder =
            BatchBuilder::new(Codec::None).producer(Producer { id, epoch: 0, base_sequence: 0 });
        builder.push(&NewRecord { timestamp: now_ms(), ..new_record(b"x") });
        !produce(&mut client, "orders", 64, &builder.build().unwrap())
    };
    assert!((1..1_000).any(is_rejected));
    // One connection stops at about half of a budget.
    let bytes = used(&broker, "producers");
    assert!((1.5 * MIB..3.0 * MIB).contains(&bytes), "{bytes}");
    assert!(highest(&broker, "corelane_memory_limit_bytes", "producers") > 3.5 * MIB);
}

#[test]
fn queues_grow_and_are_created_beyond_the_slice_of_their_shard() {
    let broker = Broker::spawn(&[PACKED, "cores=4", "queues.bytes=1048576"]);
    let large = ShareGroup::create(&broker, 16, &[PINNED], &[("share.ordering", "key")]);
    let records = vec![NewRecord { key: Some(b"hot"), ..new_record(b"job") }; 1_300];
    (0..16).for_each(|partition| large.produce_records(partition, &records));
    let mut stuck = large.consumer("stuck");
    eventually("the blocked records exceed one slice", || {
        stuck.fetch(std::time::Duration::from_millis(10));
        used(&broker, "queues") > 1.1 * MIB
    });
    assert!(!large.another(&[]).consumer("member").poll().is_empty());
}

#[test]
fn window_is_shortened_only_once_the_node_is_full_and_only_above_its_slice() {
    let broker = Broker::spawn(&[PACKED, "cores=2", "memory.bytes=700MiB"]);
    let slice = highest(&broker, "corelane_memory_limit_bytes", "message_ids");
    let mut client = Client::connect(broker.bootstrap());
    for topic in ["large", "small"] {
        create_topic(broker.bootstrap(), topic, 1, &[PINNED, ("dedup.window.ms", "3600000")]);
    }
    let mut next_id = 0_u64;
    let mut send = |topic: &str, count: u64| {
        for _ in 0..count.div_ceil(1_000) {
            let ids: Vec<_> = (next_id..next_id + 1_000).map(u64::to_be_bytes).collect();
            let headers: Vec<_> = ids.iter().map(|id| [("x-msg-id", Some(&id[..]))]).collect();
            let records: Vec<_> =
                headers.iter().map(|headers| NewRecord { headers, ..new_record(b"") }).collect();
            assert!(produce(&mut client, topic, 1, &build_batch(Codec::None, &records)));
            next_id += 1_000;
        }
    };
    let shortened = || metrics::sum(&broker, "corelane_dedup_windows_shortened_total") as u64;
    send("small", 1_000);
    eventually("the first IDs are charged", || used(&broker, "message_ids") > 0.0);
    let slice_ids = (slice / (used(&broker, "message_ids") / 1_000.0)) as u64;

    send("large", slice_ids * 3 / 2);
    eventually("the window exceeds its slice", || used(&broker, "message_ids") >= 1.49 * slice);
    assert_eq!(shortened(), 0);

    send("large", slice_ids * 3 / 4);
    eventually("the window fits again", || shortened() > 0 && used(&broker, "message_ids") < 2.0 * slice);
    let ids = metrics::samples(&broker, "corelane_dedup_message_ids");
    assert!(ids.iter().any(|(_, count)| *count as u64 == 1_000), "{ids:?}");
}
