//! A client that keeps a table in a compacted topic, whose tombstones go as soon as they may. At the end every replica has that table.
//!
//! In some seeds it asks for unclean elections. Then any record may be lost, but the replicas still agree.

use std::collections::BTreeMap;

use broker::metadata::partition::Replica;
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::elect_leaders::{ElectLeadersRequest, TopicPartitions};
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::record::Records;
use wire::kafka::record_batch::Batches;

use super::{Routed, Shared, TABLE, inside, produce_request};
use crate::client::Client;
use crate::workload::consumer::joined;
use crate::workload::pause;

/// No writer of the other topic has it.
const PRODUCER: i64 = 999;
/// Of the first batch, which is soon compacted away: replicas that come later have to be told of it.
const FIRST_PRODUCER: i64 = 998;
/// Keys that are in use at one time. They move on, so what was deleted mostly stays so.
const KEYS: u64 = 24;
const UNCLEAN: i8 = 1;

/// The number of the record that each key has.
pub(in super::super) type Table = BTreeMap<u32, u32>;

fn client(shared: &Shared, name: &str) -> Routed {
    Routed { topic: TABLE, ..Routed::new(shared, 0, name) }
}

pub(super) async fn make(shared: &Shared, factor: i16) {
    let admin = client(shared, "table-admin");
    let configs = [
        ("cleanup.policy", "compact"),
        ("min.cleanable.dirty.ratio", "0"),
        ("max.compaction.lag.ms", *admin.random.pick(&["300", "1000"])),
        ("delete.retention.ms", "0"),
    ];
    admin.create_surely(TABLE, (1, factor), &configs).await;
}

/// Sends each batch until it is acknowledged.
pub(super) async fn write(shared: Shared) {
    let (mut writer, is_risky) = (client(&shared, "table"), shared.ledger.borrow().table_is_risky);
    let (mut first, mut sequence, mut is_last) = (0, 0, false);
    while !is_last {
        is_last = writer.is_draining();
        let (count, mut batch) = (writer.random.range(1..5) as u32, BatchBuilder::new(Codec::None));
        // A leader that has lost its batches would refuse it for good.
        if !is_risky {
            let id = if first == 0 { FIRST_PRODUCER } else { PRODUCER };
            batch = batch.producer(Producer { id, epoch: 0, base_sequence: sequence });
        }
        for number in first..first + count {
            let key = number / 4 + writer.random.below(KEYS) as u32;
            let stays = first > 0 && writer.random.one_in(2);
            let table = &mut shared.ledger.borrow_mut().table;
            if stays {
                table.insert(key, number)
            } else {
                table.remove(&key)
            };
            batch.push(&NewRecord {
                timestamp: reactor::wall_clock_ms(),
                key: Some(&key.to_be_bytes()),
                value: stays.then_some(&number.to_be_bytes()),
                ..NewRecord::default()
            });
        }
        let ask =
            produce_request((TABLE, 0), batch, if is_risky && writer.random.one_in(2) { 1 } else { -1 });
        while writer.send(&ask).await.is_none() {}
        sequence += if first == 0 { 0 } else { count as i32 };
        first += count;
        pause(&writer.random, 150_000).await;
    }
}

/// Whenever it has no leader.
pub(super) async fn elect_uncleanly(shared: Shared) {
    let operator = client(&shared, "unclean");
    while shared.ledger.borrow().table_is_risky && !operator.is_draining() {
        pause(&operator.random, 600_000).await;
        if inside::newest()
            .is_some_and(|image| image.topic(TABLE).is_some_and(|topic| topic.partitions[0].leader.is_none()))
        {
            let topic_partitions = Some(vec![TopicPartitions { topic: TABLE.into(), partitions: vec![0] }]);
            let ask = ElectLeadersRequest { election_type: UNCLEAN, topic_partitions, timeout_ms: 1_000 };
            let mut results = operator
                .ask_any(2, &ask)
                .await
                .into_iter()
                .flat_map(|answer| answer.replica_election_results);
            operator.count(
                "unclean elections",
                results.any(|topic| topic.partition_result[0].error_code == 0).into(),
            );
        }
    }
}

/// When all are alike.
pub(super) async fn judge(shared: &Shared) {
    let mut reader = client(shared, "table-reader");
    while reader.route().await.is_none() {}
    let image = inside::newest().expect("an image");
    let mut expected =
        Some(shared.ledger.borrow().table.clone()).filter(|_| !shared.ledger.borrow().table_is_risky);
    let topic = image.topic(TABLE).expect("the table");
    let partition = &topic.partitions[0];
    let rack =
        |replica: &Replica| image.node(replica.node).and_then(|node| node.rack.clone()).expect("a rack");
    // A follower serves only those of another rack than its leader's, and none while its clock is far ahead.
    let serves = |each: &&Replica| {
        partition.leading().is_some_and(|leader| {
            leader == *each || (rack(leader) != rack(each) && inside::is_in_touch(each.node))
        })
    };
    for replica in partition.replicas.iter().filter(serves) {
        let broker = image.broker_of_replica((&topic.id, 0), replica.node).expect("a broker");
        while !reader.brokers.contains_key(&broker) {
            reader.route = None;
            reader.route().await;
        }
        let mut client = Client::new(reader.brokers[&broker], "table-reader");
        reader.rack = rack(replica);
        // Who reads while a value and its tombstone go may see the one without the other, but not twice.
        let mut table = restore(&reader, &mut client).await;
        while let again = restore(&reader, &mut client).await
            && again != table
        {
            table = again;
        }
        let expected = expected.get_or_insert_with(|| table.clone());
        if let Some(key) = table.keys().chain(expected.keys()).find(|key| table.get(key) != expected.get(key))
        {
            let (has, node) = (table.get(key), replica.node);
            reader.fail(format!(
                "key {key} of the table has {has:?} on node {node}, not {:?}",
                expected.get(key)
            ));
        }
    }
}

async fn restore(reader: &Routed, client: &mut Client) -> Table {
    let (mut table, mut next, mut seen) = (Table::new(), 0, 0);
    loop {
        let partitions =
            vec![FetchPartition { fetch_offset: next, partition_max_bytes: 1 << 20, ..Default::default() }];
        let topics = vec![FetchTopic { topic: TABLE.into(), partitions, ..Default::default() }];
        let ask =
            FetchRequest { max_bytes: 1 << 20, topics, rack_id: reader.rack.clone(), ..Default::default() };
        let answer = client.ask(12, &ask).await.expect("an answer");
        let answer = &answer.responses[0].partitions[0];
        if answer.error_code != 0 {
            reader.fail(format!(
                "the table is not read at {next}: {:?}",
                ErrorCode::from_code(answer.error_code)
            ));
            return table;
        }
        let before = next;
        for batch in Batches::new(joined(&answer.records)).map_while(Result::ok) {
            let records = Records::new(&batch, usize::MAX).unwrap().map(Result::unwrap);
            for record in records.filter(|record| record.offset >= next) {
                let number = |bytes: &[u8]| u32::from_be_bytes(bytes.try_into().unwrap());
                let key = number(&record.key.unwrap());
                match record.value {
                    Some(value) => table.insert(key, number(&value)),
                    None => table.remove(&key),
                };
                seen += 1;
            }
            next = batch.header.next_offset();
        }
        assert!(
            next > before || next >= answer.high_watermark,
            "the table is not read on at {} from {next}: {answer:?}",
            client.address
        );
        if next >= answer.high_watermark {
            reader.count("compacted away", next as usize - seen);
            return table;
        }
    }
}
