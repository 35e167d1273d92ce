//! A client that maintains a table in a compacted topic, with tombstones removed as early as possible. At the
//! end, every replica must contain that table.
//!
//! Some seeds request unclean elections. Any record may then be lost, but the replicas must still agree.

use std::collections::BTreeMap;

use broker_metadata::partition::Replica;
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::elect_leaders::{ElectLeadersRequest, TopicPartitions};
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::record::Records;
use wire::kafka::record_batch::Batches;

use super::{RoutingClient, Shared, TABLE, inspect, produce_request};
use crate::client::Client;
use crate::workload::consumer::concat_records;
use crate::workload::pause;

/// A producer ID that no writer of the main topic uses.
const PRODUCER: i64 = 999;
/// The producer ID of the first batch, which is soon compacted away. Replicas that are added later must still
/// learn its state.
const FIRST_PRODUCER: i64 = 998;
/// Number of keys in use at any time. The range keeps advancing, so most deleted keys stay deleted.
const KEYS: u64 = 24;
const UNCLEAN: i8 = 1;

/// Maps each key to the number of its latest record.
pub(in super::super) type Table = BTreeMap<u32, u32>;

fn client(shared: &Shared, name: &str) -> RoutingClient {
    RoutingClient { topic: TABLE, ..RoutingClient::new(shared, 0, name) }
}

pub(super) async fn create(shared: &Shared, factor: i16) {
    let admin = client(shared, "table-admin");
    let configs = [
        ("cleanup.policy", "compact"),
        ("min.cleanable.dirty.ratio", "0"),
        ("max.compaction.lag.ms", *admin.random.pick(&["300", "1000"])),
        ("delete.retention.ms", "0"),
    ];
    admin.create_with_retry(TABLE, 1, factor, &configs).await;
}

/// Writes values and tombstones, retrying each batch until it is acknowledged.
pub(super) async fn write(shared: Shared) {
    let (mut writer, allows_unclean) =
        (client(&shared, "table"), shared.ledger.borrow().table_allows_unclean);
    let (mut first, mut sequence, mut is_last) = (0, 0, false);
    while !is_last {
        is_last = writer.is_draining();
        let (count, mut batch) = (writer.random.range(1..5) as u32, BatchBuilder::new(Codec::None));
        // With unclean elections, a leader that lost earlier batches would reject an idempotent producer
        // permanently.
        if !allows_unclean {
            let id = if first == 0 { FIRST_PRODUCER } else { PRODUCER };
            batch = batch.producer(Producer { id, epoch: 0, base_sequence: sequence });
        }
        for number in first..first + count {
            let key = number / 4 + writer.random.below(KEYS) as u32;
            let has_value = first > 0 && writer.random.one_in(2);
            let table = &mut shared.ledger.borrow_mut().table;
            if has_value {
                table.insert(key, number)
            } else {
                table.remove(&key)
            };
            batch.push(&NewRecord {
                timestamp: reactor::wall_clock_ms(),
                key: Some(&key.to_be_bytes()),
                value: has_value.then_some(&number.to_be_bytes()),
                ..NewRecord::default()
            });
        }
        let request =
            produce_request(TABLE, 0, batch, if allows_unclean && writer.random.one_in(2) { 1 } else { -1 });
        while writer.send(&request).await.is_none() {}
        sequence += if first == 0 { 0 } else { count as i32 };
        first += count;
        pause(&writer.random, 150_000).await;
    }
}

/// Requests an unclean election whenever the table has no leader, if the seed allows them.
pub(super) async fn elect_uncleanly(shared: Shared) {
    let operator = client(&shared, "unclean");
    while shared.ledger.borrow().table_allows_unclean && !operator.is_draining() {
        pause(&operator.random, 600_000).await;
        if inspect::newest_image()
            .is_some_and(|image| image.topic(TABLE).is_some_and(|topic| topic.partitions[0].leader.is_none()))
        {
            let topic_partitions = Some(vec![TopicPartitions { topic: TABLE.into(), partitions: vec![0] }]);
            let request = ElectLeadersRequest { election_type: UNCLEAN, topic_partitions, timeout_ms: 1_000 };
            let mut results = operator
                .call_any(2, &request)
                .await
                .into_iter()
                .flat_map(|response| response.replica_election_results);
            operator.count(
                "unclean elections",
                results.any(|topic| topic.partition_result[0].error_code == 0).into(),
            );
        }
    }
}

/// Verifies the table on every replica that serves reads. The replicas must have converged.
pub(super) async fn verify(shared: &Shared) {
    let mut reader = client(shared, "table-reader");
    while reader.route().await.is_none() {}
    let image = inspect::newest_image().expect("a metadata image should exist");
    let mut expected =
        Some(shared.ledger.borrow().table.clone()).filter(|_| !shared.ledger.borrow().table_allows_unclean);
    let topic = image.topic(TABLE).expect("the table topic should exist");
    let partition = &topic.partitions[0];
    let rack = |replica: &Replica| {
        image.node(replica.node).and_then(|node| node.rack.clone()).expect("every node should have a rack")
    };
    // A follower serves only consumers in a different rack from the leader's, and none while its clock is far
    // ahead.
    let serves = |candidate: &&Replica| {
        partition.leader_replica().is_some_and(|leader| {
            leader == *candidate
                || (rack(leader) != rack(candidate) && inspect::has_fresh_metadata(candidate.node))
        })
    };
    for replica in partition.replicas.iter().filter(serves) {
        let broker =
            image.broker_of_replica(&topic.id, 0, replica.node).expect("the replica should have a broker ID");
        while !reader.brokers.contains_key(&broker) {
            reader.route = None;
            reader.route().await;
        }
        let mut client = Client::new(reader.brokers[&broker], "table-reader");
        reader.rack = rack(replica);
        // A read that races with compaction may see a value without its tombstone, but not twice in a row.
        let mut table = restore(&reader, &mut client).await;
        while let reread = restore(&reader, &mut client).await
            && reread != table
        {
            table = reread;
        }
        let expected = expected.get_or_insert_with(|| table.clone());
        if let Some(key) = table.keys().chain(expected.keys()).find(|key| table.get(key) != expected.get(key))
        {
            let (actual, node) = (table.get(key), replica.node);
            reader.fail(format!(
                "table key {key} is {actual:?} on node {node}, expected {:?}",
                expected.get(key)
            ));
        }
    }
}

async fn restore(reader: &RoutingClient, client: &mut Client) -> Table {
    let (mut table, mut next, mut seen) = (Table::new(), 0, 0);
    loop {
        let partitions =
            vec![FetchPartition { fetch_offset: next, partition_max_bytes: 1 << 20, ..Default::default() }];
        let topics = vec![FetchTopic { topic: TABLE.into(), partitions, ..Default::default() }];
        let request =
            FetchRequest { max_bytes: 1 << 20, topics, rack_id: reader.rack.clone(), ..Default::default() };
        let response = client.call(12, &request).await.expect("the fetch should get a response");
        let response = &response.responses[0].partitions[0];
        if response.error_code != 0 {
            reader.fail(format!(
                "failed to read the table at offset {next}: {:?}",
                ErrorCode::from_code(response.error_code)
            ));
            return table;
        }
        let before = next;
        for batch in Batches::new(concat_records(&response.records)).map_while(Result::ok) {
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
            next > before || next >= response.high_watermark,
            "no progress reading the table on {} from offset {next}: {response:?}",
            client.address
        );
        if next >= response.high_watermark {
            reader.count("compacted away", next as usize - seen);
            return table;
        }
    }
}
