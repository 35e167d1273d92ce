//! Clients that find leaders by Metadata, at any node, and go on elsewhere when one is silent.

pub(super) mod copiers;
mod table;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join_all};
use reactor::sim::Random;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use wire::kafka::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use wire::kafka::delete_topics::DeleteTopicsRequest;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::metadata::{MetadataRequest, MetadataRequestTopic};
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::record::Records;
use wire::kafka::record_batch::Batches;
use wire::kafka::{ErrorCode, Request, Str};

use super::inside;
use super::ledger::{Ledger, Stamp};
use crate::client::Client;
use crate::workload::consumer::joined;
use crate::workload::{may_pass, pause};

pub(super) use table::Table;

pub(super) const TOPIC: &str = "orders";
pub(super) const TABLE: &str = "table";
const GROUP: &str = "readers";
/// For an answer.
const PATIENCE: Duration = Duration::from_millis(1_200);
const BEGINNERS_MAX: usize = 40;
const EARLIEST: i64 = -2;
const LATEST: i64 = -1;

type Configs = [(&'static str, &'static str)];

#[derive(Clone)]
pub(super) struct Shared {
    pub(super) seed: u64,
    pub(super) addresses: Vec<SocketAddr>,
    /// How many of them are there from the beginning, and take replicas.
    pub(super) holders: usize,
    pub(super) ledger: Rc<RefCell<Ledger>>,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Writer {
    /// Idempotent, and sends each batch until it is acknowledged.
    Exact,
    /// Content with the leader's word, and makes logs part.
    Plain,
    /// Exact for one batch: replicas that come when that is deleted have to be told of it.
    Once,
}

/// Whether what it has is judged at the end.
pub(super) fn is_judged(topic: &str) -> bool {
    [TOPIC, TABLE, copiers::JOURNAL, copiers::TOTALS].contains(&topic)
}

pub(super) fn writes_once(producer: i64) -> bool {
    producer % 3 == 2
}

/// A client of one partition.
struct Routed {
    shared: Shared,
    random: Random,
    topic: &'static str,
    partition: i32,
    /// To whom it believes to lead, and in which epoch.
    route: Option<(Client, i32)>,
    /// Real clients keep their connection to a node that has refused them, and use it when that leads again.
    open: Option<Client>,
    /// Of a consumer that reads there.
    rack: Str,
    brokers: BTreeMap<i32, SocketAddr>,
    /// Who gave no answer when it was last asked as any node. As real clients, it asks another first: a spare machine never answers.
    silent: Cell<Option<SocketAddr>>,
    /// How many it has made to coordinators.
    connections: u32,
}

/// Makes the topic, and lets all clients work until they are served after the healing.
pub(super) async fn run(shared: Shared) {
    let (admin, count) = (Routed::new(&shared, 0, "admin"), shared.ledger.borrow().partitions.len() as i32);
    let factor = (*admin.random.pick(&[3, 3, 3, 3, 2, 5])).min(shared.holders as i16);
    admin.create_surely(TOPIC, (count, factor), admin.plain_configs()).await;
    table::make(&shared, factor).await;
    let copiers = shared
        .seed
        .is_multiple_of(2)
        .then(|| reactor::spawn(reactor::Priority::Latency, "copiers", copiers::run(shared.clone())));
    let mut all: Vec<LocalBoxFuture<'static, ()>> =
        vec![Box::pin(admin.administer()), Box::pin(Routed::new(&shared, 0, "group").commit())];
    all.push(Box::pin(super::operator::move_partitions(shared.clone())));
    all.push(Box::pin(super::operator::alter_settings(shared.clone())));
    all.push(Box::pin(Routed::new(&shared, 0, "beginners").begin_again_and_again()));
    all.push(Box::pin(table::write(shared.clone())));
    all.push(Box::pin(table::elect_uncleanly(shared.clone())));
    for partition in 0..count {
        let client = |name: &str| Routed::new(&shared, partition, name);
        for (writer, kind) in (3 * partition as u32..).zip([Writer::Exact, Writer::Plain, Writer::Once]) {
            all.push(Box::pin(client(&format!("{kind:?}")).produce(writer, kind)));
        }
        all.push(Box::pin(client("consumer").consume()));
        all.push(Box::pin(client("bounds").watch_bounds()));
    }
    shared.ledger.borrow_mut().is_made = true;
    shared.ledger.borrow_mut().clients = 1;
    join_all(all.into_iter().map(|client| reactor::spawn(reactor::Priority::Latency, "client", client)))
        .await;
    shared.ledger.borrow_mut().clients = 0;
    join_all(copiers).await;
}

/// Reads and judges every partition.
pub(super) async fn read_all(shared: Shared) {
    let count = shared.ledger.borrow().partitions.len() as i32;
    for partition in 0..count {
        let mut reader = Routed::new(&shared, partition, "reader");
        let (mut start, end) = loop {
            if let (Some(start), Some(end)) = (reader.list(EARLIEST).await, reader.list(LATEST).await) {
                break (start, end);
            }
        };
        let (mut read, mut next) = (BTreeMap::new(), start);
        while next < end {
            let (before, records) = (next, reader.fetch(&mut next).await);
            if records.is_empty() && before < next && shared.ledger.borrow().has_retention {
                (start, read) = (next, BTreeMap::new());
            }
            read.extend(records);
        }
        let mut ledger = shared.ledger.borrow_mut();
        if ledger.has_retention {
            ledger.partitions[partition as usize].start_asked = end;
        }
        let verdict = ledger.partitions[partition as usize].judge_whole(&ledger.exact, start, &read);
        ledger.judge(partition, verdict);
    }
    table::judge(&shared).await;
    shared.ledger.borrow_mut().clients = 0;
}

/// Its stamp, again and again: mostly short, now and then longer than a commit of a small ring.
fn value((writer, number): Stamp) -> Vec<u8> {
    let times = if number % 61 == 7 { 3_000 } else { 1 + number as usize * 13 % 90 };
    [writer.to_be_bytes(), number.to_be_bytes()].concat().repeat(times)
}

pub(super) fn produce_request(
    (topic, index): (&'static str, i32),
    batch: BatchBuilder,
    acks: i16,
) -> ProduceRequest {
    let partition_data = vec![PartitionProduceData { index, records: Some(batch.build().unwrap()) }];
    let topic_data = vec![TopicProduceData { name: topic.into(), partition_data, ..Default::default() }];
    ProduceRequest { acks, timeout_ms: 10_000, topic_data, ..Default::default() }
}

pub(super) fn commit_request(position: i64) -> OffsetCommitRequest {
    let partitions = vec![OffsetCommitRequestPartition { committed_offset: position, ..Default::default() }];
    let topics = vec![OffsetCommitRequestTopic { name: TOPIC.into(), partitions, ..Default::default() }];
    OffsetCommitRequest {
        group_id: GROUP.into(),
        generation_id_or_member_epoch: -1,
        topics,
        ..Default::default()
    }
}

pub(super) fn position_request() -> OffsetFetchRequest {
    let topics = Some(vec![OffsetFetchRequestTopic { name: TOPIC.into(), partition_indexes: vec![0] }]);
    OffsetFetchRequest { group_id: GROUP.into(), topics, ..Default::default() }
}

impl Routed {
    fn new(shared: &Shared, partition: i32, name: &str) -> Self {
        Self {
            shared: shared.clone(),
            random: Random::new(shared.seed, &format!("{name}-{partition}")),
            topic: TOPIC,
            partition,
            route: None,
            open: None,
            rack: Str::default(),
            brokers: BTreeMap::new(),
            silent: Cell::new(None),
            connections: 0,
        }
    }

    fn is_draining(&self) -> bool {
        self.shared.ledger.borrow().is_draining
    }

    fn count(&self, what: &'static str, count: usize) {
        self.shared.ledger.borrow_mut().counts.add(what, count as u64);
    }

    fn fail(&self, why: String) {
        self.shared.ledger.borrow_mut().judge(self.partition, Err(why));
    }

    fn promise(&self, bounds: (i64, i64)) {
        self.shared.ledger.borrow_mut().partitions[self.partition as usize]
            .promise(inside::epoch(self.partition), bounds);
    }

    async fn ask_any<R: Request>(&self, version: i16, request: &R) -> Option<R::Response> {
        let mut others = self.shared.addresses.clone();
        others.retain(|each| self.silent.get() != Some(*each) || self.shared.addresses.len() == 1);
        let mut client = Client::new(*self.random.pick(&others), "any");
        let answer = reactor::timeout(PATIENCE, client.ask(version, request)).await;
        if answer.is_err() {
            self.silent.set(Some(client.address));
        }
        answer.ok()?.ok()
    }

    /// The epoch of whom it asks next; none when nobody leads, after a pause.
    async fn route(&mut self) -> Option<i32> {
        if self.route.is_none() {
            pause(&self.random, 60_000).await;
            let topics =
                Some(vec![MetadataRequestTopic { name: Some(self.topic.into()), ..Default::default() }]);
            let answer = self.ask_any(12, &MetadataRequest { topics, ..Default::default() }).await?;
            let partition = answer.topics[0].partitions.get(self.partition as usize)?;
            let brokers = answer.brokers.iter();
            self.brokers = brokers
                .map(|each| (each.node_id, SocketAddr::new(each.host.parse().unwrap(), each.port as u16)))
                .collect();
            let address = *self.brokers.get(&partition.leader_id)?;
            let client = self.open.take_if(|open| open.address == address);
            self.route =
                Some((client.unwrap_or_else(|| Client::new(address, "routed")), partition.leader_epoch));
        }
        self.route.as_ref().map(|(_, epoch)| *epoch)
    }

    /// The answer, if `code` finds none in it. Else the way is forgotten.
    async fn ask<R: Request>(
        &mut self,
        version: i16,
        request: &R,
        code: impl Fn(&R::Response) -> i16,
    ) -> Option<R::Response> {
        let (mut client, epoch) = self.route.take()?;
        let answer = reactor::timeout(PATIENCE, client.ask(version, request)).await.ok()?.ok()?;
        let passes = [
            ErrorCode::NotEnoughReplicas,
            ErrorCode::NotEnoughReplicasAfterAppend,
            ErrorCode::FencedLeaderEpoch,
            ErrorCode::UnknownLeaderEpoch,
            ErrorCode::OffsetNotAvailable,
        ];
        match code(&answer) {
            0 => self.route = Some((client, epoch)),
            code if may_pass(code) || passes.iter().any(|known| known.code() == code) => {
                self.open = Some(client);
                return None;
            }
            code => self.fail(format!("{:?} is refused: {:?}", R::API_KEY, ErrorCode::from_code(code))),
        }
        Some(answer).filter(|_| self.route.is_some())
    }

    /// The first offset, if it is acknowledged.
    async fn send(&mut self, ask: &ProduceRequest) -> Option<i64> {
        self.route().await;
        let answer =
            self.ask(12, ask, |answer| answer.responses[0].partition_responses[0].error_code).await?;
        Some(answer.responses[0].partition_responses[0].base_offset)
    }

    async fn produce(mut self, writer: u32, kind: Writer) {
        let is_exact = kind != Writer::Plain;
        self.shared.ledger.borrow_mut().exact.extend(is_exact.then_some(writer));
        let (mut first, mut is_last) = (0, false);
        while !is_last {
            is_last = self.is_draining() || kind == Writer::Once;
            let (count, mut batch) = (self.random.range(1..5) as u32, BatchBuilder::new(Codec::None));
            if is_exact {
                batch = batch.producer(Producer { id: writer.into(), epoch: 0, base_sequence: first as i32 });
            }
            for number in first..first + count {
                batch.push(&NewRecord {
                    timestamp: reactor::wall_clock_ms(),
                    value: Some(&value((writer, number))),
                    ..NewRecord::default()
                });
            }
            let ask = produce_request((TOPIC, self.partition), batch, if is_exact { -1 } else { 1 });
            loop {
                match self.send(&ask).await {
                    Some(base) if is_exact => self.acknowledged(base, (writer, first), count),
                    None if is_exact => continue,
                    _ => {}
                }
                break;
            }
            first += count;
            pause(&self.random, *self.random.pick(&[2_000, 30_000, 200_000])).await;
        }
    }

    /// Ever new producers, whose second batch is on its way whatever becomes of the first. Had it overtaken, the first would be out of order.
    async fn begin_again_and_again(mut self) {
        // Numbers of those that may be forgotten.
        for writer in (1_001..).step_by(3).take(BEGINNERS_MAX) {
            let batches = [0, 1].map(|number| {
                let producer = Producer { id: i64::from(writer), epoch: 0, base_sequence: number as i32 };
                let (mut batch, value) =
                    (BatchBuilder::new(Codec::None).producer(producer), value((writer, number)));
                batch.push(&NewRecord {
                    timestamp: reactor::wall_clock_ms(),
                    value: Some(&value),
                    ..NewRecord::default()
                });
                produce_request((TOPIC, self.partition), batch, -1)
            });
            let mut bases = [self.send(&batches[0]).await, self.send(&batches[1]).await];
            while let Some(missing) = bases.iter().position(Option::is_none) {
                bases[missing] = self.send(&batches[missing]).await;
            }
            (0..).zip(bases).for_each(|(number, base)| self.acknowledged(base.unwrap(), (writer, number), 1));
            if self.is_draining() {
                return;
            }
            pause(&self.random, 1_500_000).await;
        }
    }

    fn acknowledged(&self, base: i64, (writer, first): Stamp, count: u32) {
        self.commit_all((base..).zip((first..first + count).map(|number| (writer, number))));
        self.promise((0, base + i64::from(count)));
        self.count("acknowledged", count as usize);
    }

    fn commit_all(&self, mut records: impl Iterator<Item = (i64, Stamp)>) {
        let mut ledger = self.shared.ledger.borrow_mut();
        let verdict = records
            .try_for_each(|(offset, stamp)| ledger.partitions[self.partition as usize].commit(offset, stamp));
        ledger.judge(self.partition, verdict);
    }

    async fn consume(mut self) {
        let mut next = 0;
        self.rack = (*self.random.pick(&["", "a", "b"])).into();
        while !self.is_draining() {
            let records = self.fetch(&mut next).await;
            self.count("consumed", records.len());
            self.commit_all(records.into_iter());
            pause(&self.random, 60_000).await;
        }
    }

    /// Records from `next` on, which is moved behind them, or to a start that has passed it.
    async fn fetch(&mut self, next: &mut i64) -> Vec<(i64, Stamp)> {
        let Some(current_leader_epoch) = self.route().await else { return Vec::new() };
        let (partition, fetch_offset) = (self.partition, *next);
        let partitions = vec![FetchPartition {
            partition,
            current_leader_epoch,
            fetch_offset,
            partition_max_bytes: 1 << 20,
            ..Default::default()
        }];
        let topics = vec![FetchTopic { topic: TOPIC.into(), partitions, ..Default::default() }];
        let ask = FetchRequest {
            max_wait_ms: 300,
            min_bytes: 1,
            max_bytes: 1 << 20,
            topics,
            rack_id: self.rack.clone(),
            ..Default::default()
        };
        let is_outside = Cell::new(false);
        let code =
            |answer: &wire::kafka::fetch::FetchResponse| match answer.responses[0].partitions[0].error_code {
                code if code == ErrorCode::OffsetOutOfRange.code() => i16::from(is_outside.replace(true)),
                code => code,
            };
        let Some(answer) = self.ask(12, &ask, code).await else { return Vec::new() };
        if is_outside.get() && self.shared.ledger.borrow().has_retention {
            self.route = None;
            *next = self.list(EARLIEST).await.map_or(fetch_offset, |start| start.max(fetch_offset));
            self.count("outrun by retention", 1);
            return Vec::new();
        }
        if is_outside.get() {
            let start_asked = self.shared.ledger.borrow().partitions[partition as usize].start_asked;
            if fetch_offset >= start_asked {
                self.fail(format!("offset {fetch_offset} is out of range"));
            }
            (*next, self.route) = (start_asked.max(fetch_offset), None);
            return Vec::new();
        }
        if let Some(nearer) = self.brokers.get(&answer.responses[0].partitions[0].preferred_read_replica) {
            self.route = Some((Client::new(*nearer, "near"), current_leader_epoch));
            self.count("sent to followers", 1);
        }
        let mut records = Vec::new();
        for batch in Batches::new(joined(&answer.responses[0].partitions[0].records)).map_while(Result::ok) {
            for record in Records::new(&batch, usize::MAX)
                .unwrap()
                .map(Result::unwrap)
                .filter(|record| record.offset >= fetch_offset)
            {
                let bytes = record.value.unwrap();
                let [writer, number] =
                    [0, 4].map(|at| u32::from_be_bytes(*bytes[at..].first_chunk().unwrap()));
                if record.offset != *next || bytes != value((writer, number)) {
                    self.fail(format!("the record at {} comes for {next}, or was not sent", record.offset));
                }
                records.push((record.offset, (writer, number)));
                *next += 1;
            }
        }
        records
    }

    /// The start or the end, which is no less than was promised when this leader's epoch began.
    async fn list(&mut self, timestamp: i64) -> Option<i64> {
        let current_leader_epoch = self.route().await?;
        let (start, end) =
            self.shared.ledger.borrow().partitions[self.partition as usize].promised(current_leader_epoch);
        let partitions =
            vec![ListOffsetsPartition { partition_index: self.partition, current_leader_epoch, timestamp }];
        let ask = ListOffsetsRequest {
            replica_id: -1,
            topics: vec![ListOffsetsTopic { name: TOPIC.into(), partitions }],
            ..Default::default()
        };
        let found = self.ask(7, &ask, |answer| answer.topics[0].partitions[0].error_code).await?.topics[0]
            .partitions[0]
            .offset;
        let least = if timestamp == EARLIEST { start } else { end };
        if found < least {
            self.fail(format!("the leader of epoch {current_leader_epoch} answers {found} for {timestamp}, and {least} was promised"));
        }
        Some(found)
    }

    /// Asks for both ends, and moves the start now and then.
    async fn watch_bounds(mut self) {
        let deletes = self.random.one_in(2);
        while !self.is_draining() {
            pause(&self.random, 200_000).await;
            let (Some(start), Some(end)) = (self.list(EARLIEST).await, self.list(LATEST).await) else {
                continue;
            };
            self.promise((0, end));
            if !deletes || start >= end || self.random.one_in(2) {
                continue;
            }
            let offset = self.random.range(start as u64..end as u64 + 1) as i64;
            {
                let known = &mut self.shared.ledger.borrow_mut().partitions[self.partition as usize];
                known.start_asked = known.start_asked.max(offset);
            }
            let partitions = vec![DeleteRecordsPartition { partition_index: self.partition, offset }];
            let ask = DeleteRecordsRequest {
                topics: vec![DeleteRecordsTopic { name: TOPIC.into(), partitions }],
                timeout_ms: 1_000,
            };
            if let Some(answer) = self.ask(2, &ask, |answer| answer.topics[0].partitions[0].error_code).await
            {
                self.promise((answer.topics[0].partitions[0].low_watermark, 0));
                self.count("records deleted", 1);
            }
        }
    }

    async fn find_coordinator(&mut self) -> Option<()> {
        self.find(0, GROUP).await
    }

    async fn find(&mut self, key_type: i8, key: &str) -> Option<()> {
        if self.route.is_none() {
            self.connections += 1;
            pause(&self.random, 60_000).await;
            let found = self
                .ask_any(3, &FindCoordinatorRequest { key: key.into(), key_type, ..Default::default() })
                .await?;
            self.route =
                Some((Client::new(SocketAddr::new(found.host.parse().ok()?, found.port as u16), "group"), 0));
        }
        Some(())
    }

    /// Commits positions that grow. At the end the last one that was acknowledged is there, or one that had no answer.
    async fn commit(mut self) {
        let (mut position, mut acknowledged, mut least, mut unanswered) = (0, -1, -1, Vec::new());
        while !self.is_draining() {
            if self.route.is_none() && !self.random.one_in(8) {
                self.check_position(&mut least, &unanswered).await;
                continue;
            }
            pause(&self.random, 200_000).await;
            let Some(()) = self.find_coordinator().await else { continue };
            position += 1;
            if self
                .ask(8, &commit_request(position), |answer| answer.topics[0].partitions[0].error_code)
                .await
                .is_some()
            {
                (acknowledged, least) = (position, position);
                self.count("positions", 1);
            } else {
                unanswered.push(position);
            }
        }
        // Whoever was cut off has heard of its end by then.
        reactor::sleep(3 * PATIENCE).await;
        let found = loop {
            if let Some(found) = self.position().await {
                break found;
            }
        };
        if found != acknowledged && !unanswered.contains(&found) {
            self.fail(format!("the group is at {found}, and {acknowledged} was acknowledged"));
        }
    }

    async fn position(&mut self) -> Option<i64> {
        let ask = position_request();
        self.find_coordinator().await;
        Some(self.ask(7, &ask, |answer| answer.error_code).await?.topics[0].partitions[0].committed_offset)
    }

    /// Of whoever takes himself for the coordinator. A request that had no answer may have come late.
    async fn check_position(&mut self, least: &mut i64, unanswered: &[i64]) -> Option<()> {
        let found = self.position().await?;
        if found < *least && !unanswered.contains(&found) {
            self.fail(format!("the group has gone back from {least} to {found}"));
        }
        *least = found;
        Some(())
    }

    fn plain_configs(&self) -> &'static Configs {
        let all = &[("segment.ms", "1500"), ("retention.bytes", "20000")];
        if self.shared.ledger.borrow().has_retention { all } else { &all[..1] }
    }

    async fn create_surely(&self, name: &str, shape: (i32, i16), configs: &Configs) {
        while !matches!(
            self.create(name, shape, configs).await,
            Some(ErrorCode::None | ErrorCode::TopicAlreadyExists)
        ) {
            pause(&self.random, 100_000).await;
        }
    }

    async fn create(
        &self,
        name: &str,
        (num_partitions, replication_factor): (i32, i16),
        configs: &Configs,
    ) -> Option<ErrorCode> {
        let configs = configs
            .iter()
            .map(|(name, value)| CreatableTopicConfig { name: (*name).into(), value: Some((*value).into()) })
            .collect();
        let topic = CreatableTopic {
            name: Str::from(name.to_owned()),
            num_partitions,
            replication_factor,
            configs,
            ..Default::default()
        };
        let answer = self
            .ask_any(7, &CreateTopicsRequest { topics: vec![topic], timeout_ms: 1_000, ..Default::default() })
            .await?;
        ErrorCode::from_code(answer.topics[0].error_code)
    }

    /// Makes topics, each name once, at any node, and deletes most of them again.
    async fn administer(self) {
        for number in (0..).take_while(|_| !self.is_draining()) {
            pause(&self.random, 1_500_000).await;
            let name = format!("other-{number}");
            let shape = (self.random.range(1..4) as i32, *self.random.pick(&[-1, 1, 2]));
            if self.create(&name, shape, self.plain_configs()).await != Some(ErrorCode::None) {
                continue;
            }
            self.count("topics made", 1);
            let mut is_there = Some(true);
            if !self.random.one_in(5) {
                pause(&self.random, 300_000).await;
                let ask = DeleteTopicsRequest {
                    topic_names: vec![Str::from(name.clone())],
                    timeout_ms: 1_000,
                    ..Default::default()
                };
                is_there = match self
                    .ask_any(5, &ask)
                    .await
                    .and_then(|answer| ErrorCode::from_code(answer.responses[0].error_code))
                {
                    Some(ErrorCode::None) => Some(false),
                    Some(ErrorCode::NotController | ErrorCode::UnknownTopicOrPartition) => Some(true),
                    _ => None,
                };
            }
            self.shared.ledger.borrow_mut().topics.extend(is_there.map(|is_there| (name, is_there)));
        }
    }
}
