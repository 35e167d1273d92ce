//! Consumers that fetch from leaders and followers, with both isolation levels and with small fetch sizes.

use std::collections::BTreeSet;
use std::rc::Rc;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use wire::kafka::ErrorCode;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::marker::TransactionResult;
use wire::kafka::record::{Record, Records};
use wire::kafka::record_batch::{Batch, Batches};
use wire::kafka::reserved_headers::{CHECK_OFFSET, CHECK_PARTITION};

use super::super::clients::{RoutingClient, TOPIC};
use super::super::faults::address;
use super::super::inspect::{self, leader_of, replicas};
use super::super::test_cluster::SECOND;
use super::history::{CheckBack, Visible, number_of, numeric_header, value_of};
use super::plan::Retention;
use super::{PARKING_TOPIC, VIEW, Workload, log_end};
use crate::client::Client;
use crate::workload::consumer::concat_records;
use crate::workload::pause;

const CHECKS_TOPIC: &str = "__half_checks";
/// The racks that nodes may be in. A consumer without a rack reads from the leader.
const RACKS: [&str; 4] = ["", "a", "b", "c"];
const EARLIEST: i64 = -2;

struct Consumer<'a> {
    workload: &'a Workload,
    router: RoutingClient,
    reads_committed: bool,
    rack: &'static str,
    position: i64,
}

/// Returns the consumers of all partitions. They stop when they have reached the final log end offset.
pub(super) fn all(workload: &Rc<Workload>) -> Vec<LocalBoxFuture<'static, ()>> {
    let mut all = Vec::new();
    for partition in 0..workload.plan.partitions {
        let view = workload.plan.has_view.then_some((VIEW, partition == 0));
        for (topic, reads_committed) in [(TOPIC, false), (TOPIC, true)].into_iter().chain(view) {
            let workload = Rc::clone(workload);
            let consume =
                async move { Consumer::new(&workload, topic, partition, reads_committed).run().await };
            all.push(consume.boxed_local());
        }
    }
    all
}

/// Reads the final logs from every rack, the check-backs and the parked half messages.
pub(super) async fn read_results(workload: &Workload) {
    for partition in 0..workload.plan.partitions {
        for rack in &RACKS[..if workload.plan.nodes == 1 { 1 } else { RACKS.len() }] {
            let mut consumer = Consumer { rack, ..Consumer::new(workload, TOPIC, partition, false) };
            while consumer.position < log_end(partition) {
                consumer.poll(1 << 20, true).await;
            }
        }
    }
    for record in read_all(workload, CHECKS_TOPIC).await {
        let check = parse_check_back(&record)
            .unwrap_or_else(|| workload.fail(&format!("a check-back is incomplete: {record:?}")));
        workload.history.borrow_mut().check_backs.push(check);
        workload.count("check-backs", 1);
    }
    for record in read_all(workload, PARKING_TOPIC).await {
        let number = number_of(&record).filter(|number| record.value.as_deref() == Some(&value_of(*number)));
        let number =
            number.unwrap_or_else(|| workload.fail(&format!("a parked record is altered: {record:?}")));
        workload.history.borrow_mut().parked.push(number);
    }
}

/// Reads a topic with one partition, if it exists.
async fn read_all(workload: &Workload, topic: &'static str) -> Vec<Record> {
    let (mut consumer, mut records) = (Consumer::new(workload, topic, 0, false), Vec::new());
    while replicas(topic).iter().any(|replica| consumer.position < replica.log.end_offset().0) {
        for batch in consumer.fetch(1 << 20).await.iter().flat_map(batches_of) {
            consumer.position = batch.header.next_offset();
            records.extend(records_of(&batch));
        }
    }
    records
}

/// Returns the records of a fetched batch, which must be well-formed and have no flag.
pub(super) fn checked_records(workload: &Workload, batch: &Batch) -> Vec<Visible> {
    let header = &batch.header;
    if header.attributes.is_flagged() || header.verify_crc(&batch.bytes).is_err() {
        workload.fail(&format!("a fetched batch has a flag or a wrong CRC: {header:?}"));
    }
    let parse = |record: Record| Visible::parse(&record).unwrap_or_else(|reason| workload.fail(&reason));
    records_of(batch).filter(|_| !header.attributes.is_control()).map(parse).collect()
}

impl<'a> Consumer<'a> {
    fn new(workload: &'a Workload, topic: &'static str, partition: i32, reads_committed: bool) -> Self {
        let mut router = workload.client(partition, &format!("{topic}-{reads_committed}"));
        router.topic = topic;
        Self { workload, router, reads_committed, rack: "", position: 0 }
    }

    async fn run(mut self) {
        let workload = self.workload;
        while !workload.is_finished() || self.position < log_end(self.router.partition) {
            let random = &self.router.random;
            if !workload.is_draining() && random.one_in(25) {
                (self.rack, self.router.route) = (random.pick::<&str>(&RACKS), None);
                // The new position may be in the middle of a batch, or of a range of hidden records.
                self.position -= random.below(self.position.min(30) as u64 + 1) as i64;
            }
            let bytes_max = *self.router.random.pick(&[1, 300, 1 << 20]);
            // Before an unclean election, an offset may have had another record.
            self.poll(bytes_max, !workload.plan.allows_unclean).await;
            pause(&self.router.random, 80_000).await;
        }
    }

    /// Fetches once, checks the response and advances the position.
    async fn poll(&mut self, bytes_max: i32, is_recorded: bool) {
        let Some(response) = self.fetch(bytes_max).await else { return };
        let (workload, from) = (self.workload, self.position);
        let (mut records, mut listed) =
            (Vec::new(), response.aborted_transactions.clone().unwrap_or_default());
        let mut aborting = BTreeSet::new();
        for batch in batches_of(&response) {
            let header = batch.header;
            if header.next_offset() <= self.position || header.next_offset() > response.high_watermark {
                workload
                    .fail(&format!("a fetch from {from} returned {header:?} out of order or uncommitted"));
            }
            // This is how the Java client skips aborted records.
            let begun = listed.extract_if(.., |aborted| aborted.first_offset <= header.last_offset());
            aborting.extend(begun.map(|aborted| aborted.producer_id));
            if TransactionResult::from_marker(&header, &batch.bytes) == Some(TransactionResult::Abort) {
                aborting.remove(&header.producer_id);
            }
            let is_aborted = header.attributes.is_transactional() && aborting.contains(&header.producer_id);
            for record in checked_records(workload, &batch).into_iter().filter(|record| record.offset >= from)
            {
                if self.reads_committed {
                    workload.history.borrow_mut().read_committed.insert((record.number, is_aborted));
                    workload.count("aborted records skipped", is_aborted.into());
                }
                records.push(record);
            }
            workload.count(
                "fillers fetched",
                (header.attributes.is_control() && !header.has_producer_id()).into(),
            );
            self.position = header.next_offset();
        }
        if is_recorded {
            // A view serves a fetch below its log start offset from there.
            let from = if self.router.topic == VIEW { from.max(response.log_start_offset) } else { from };
            records.retain(|record| record.offset >= from);
            self.record(from, &records);
        }
    }

    /// Records that `records` are all that is visible between `from` and the position.
    fn record(&self, from: i64, records: &[Visible]) {
        let (mut history, index) = (self.workload.history.borrow_mut(), self.router.partition as usize);
        let is_view = self.router.topic == VIEW;
        let log = if is_view { &mut history.view_logs[index] } else { &mut history.logs[index] };
        let mut records = records.iter().copied().peekable();
        for offset in from..self.position {
            let found = records.next_if(|record| record.offset == offset);
            self.workload.count("records fetched through the view", (is_view && found.is_some()).into());
            self.workload.verify(log.insert(offset, found));
        }
        if let Some(record) = records.next() {
            self.workload.fail(&format!("{record:?} is out of order, or outside of its batch"));
        }
    }

    /// Returns the response to a fetch, or `None` if the consumer has to try again.
    async fn fetch(&mut self, partition_max_bytes: i32) -> Option<PartitionData> {
        let (workload, partition, fetch_offset) = (self.workload, self.router.partition, self.position);
        let current_leader_epoch = self.router.route().await?;
        let (mut connection, _) = self.router.route.take()?;
        let wanted = FetchPartition {
            partition,
            current_leader_epoch,
            fetch_offset,
            partition_max_bytes,
            ..Default::default()
        };
        let request = FetchRequest {
            max_wait_ms: 300,
            min_bytes: 1,
            max_bytes: 1 << 20,
            isolation_level: self.reads_committed.into(),
            topics: vec![FetchTopic {
                topic: self.router.topic.into(),
                partitions: vec![wanted],
                ..Default::default()
            }],
            rack_id: self.rack.into(),
            include_parked: self.router.topic == PARKING_TOPIC,
            ..Default::default()
        };
        let mut response = reactor::timeout(2 * SECOND, connection.call(12, &request)).await.ok()?.ok()?;
        let response = response.responses.pop()?.partitions.pop()?;
        let may_lose_offsets = workload.plan.retention != Retention::Forever || workload.plan.allows_unclean;
        match ErrorCode::from_code(response.error_code).unwrap() {
            ErrorCode::None => {}
            ErrorCode::OffsetOutOfRange if may_lose_offsets => {
                self.position = self.log_start().await;
                return None;
            }
            code if code.is_retriable() && code != ErrorCode::CorruptMessage => {
                workload.shared.notice(format_args!("a fetch has failed with {code:?}"));
                return None;
            }
            code => workload.fail(&format!("a fetch from {fetch_offset} failed with {code:?}")),
        }
        let is_follower =
            leader_of(TOPIC, partition).is_some_and(|leader| address(leader) != connection.address);
        workload
            .count("fetches from followers", (is_follower && batches_of(&response).next().is_some()).into());
        let preferred = follower_connection(response.preferred_read_replica);
        self.router.route = Some((preferred.unwrap_or(connection), current_leader_epoch));
        Some(response)
    }

    async fn log_start(&mut self) -> i64 {
        let partitions = vec![ListOffsetsPartition {
            partition_index: self.router.partition,
            current_leader_epoch: -1,
            timestamp: EARLIEST,
        }];
        let topics = vec![ListOffsetsTopic { name: self.router.topic.into(), partitions }];
        let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
        let listing =
            self.router.call_with_retry(None, 7, &request, |reply| reply.topics[0].partitions[0].error_code);
        let Ok(response) = listing.await else { self.workload.fail("ListOffsets failed") };
        response.topics[0].partitions[0].offset
    }
}

/// Returns a connection to the broker that a leader has named as the preferred read replica.
fn follower_connection(broker: i32) -> Option<Client> {
    let image = inspect::newest_image().filter(|_| broker >= 0)?;
    let is_broker = |node: &usize| {
        inspect::node_at(&image, address(*node)).is_some_and(|id| image.first_broker(id) == broker)
    };
    (0..3).find(is_broker).map(|node| Client::new(address(node), "near"))
}

fn batches_of(response: &PartitionData) -> impl Iterator<Item = Batch> + use<> {
    Batches::new(concat_records(&response.records)).map(Result::unwrap)
}

fn records_of(batch: &Batch) -> impl Iterator<Item = Record> {
    Records::new(batch, usize::MAX).unwrap().map(Result::unwrap)
}

fn parse_check_back(record: &Record) -> Option<CheckBack> {
    Some(CheckBack {
        number: number_of(record)?,
        partition: numeric_header(record, CHECK_PARTITION)?,
        offset: numeric_header(record, CHECK_OFFSET)?,
        timestamp_ms: record.timestamp,
    })
}
