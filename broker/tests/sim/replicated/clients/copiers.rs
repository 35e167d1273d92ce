//! Clients that process numbered inputs exactly once. One transaction writes an input to two partitions of a journal and to a compacted
//! table, and moves the position of a group. They speak either protocol, abort, dawdle, send late, and die between any two steps.
//!
//! Judged: who reads what is committed, meanwhile or afterwards, has each input once and in order, of the attempt that committed; position
//! and table agree with that; nothing stays open.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::{join, join_all};
use wire::kafka::add_offsets_to_txn::AddOffsetsToTxnRequest;
use wire::kafka::add_partitions_to_txn::{AddPartitionsToTxnRequest, AddPartitionsToTxnTopic};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::end_txn::EndTxnRequest;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::marker::Outcome;
use wire::kafka::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use wire::kafka::produce::ProduceRequest;
use wire::kafka::record::Records;
use wire::kafka::record_batch::Batches;
use wire::kafka::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use wire::kafka::{ErrorCode, Request, Str};

use super::{PATIENCE, Routed, Shared, commit_request, inside, produce_request};
use crate::workload::consumer::joined;
use crate::workload::pause;

pub(super) const JOURNAL: &str = "journal";
pub(super) const TOTALS: &str = "totals";
/// Where they write: the partitions of the journal, then the table.
const PLACES: [(&str, i32); 4] = [(JOURNAL, 0), (JOURNAL, 1), (JOURNAL, 2), (TOTALS, 0)];
const TABLE: usize = 3;
const COPIERS: u32 = 3;
const TIMEOUT: Duration = Duration::from_secs(6);

/// Copier, input, attempt.
type Copy = [u32; 3];

struct Copier {
    name: Str,
    coordinator: Routed,
    group: Routed,
    places: [Routed; 4],
    next: Copy,
    /// The one whose commit was asked for and not answered.
    in_doubt: Option<Copy>,
    committed: Vec<Copy>,
    is_second: bool,
    writer: (i64, i16),
    sequences: [i32; 4],
}

/// Why an incarnation is over.
enum End {
    Died,
    Refused(ErrorCode),
}

/// Until all has healed, and each has committed once more.
pub(in super::super) async fn run(shared: Shared) {
    let (admin, factor) = (Routed::new(&shared, 0, "copiers"), shared.holders.min(3) as i16);
    shared.ledger.borrow_mut().is_copying = true;
    admin.create_surely(JOURNAL, (3, factor), &[("segment.ms", "1500")]).await;
    let compacted =
        [("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0"), ("max.compaction.lag.ms", "500")];
    admin.create_surely(TOTALS, (1, factor), &compacted).await;
    let has_transactions = || inside::newest().is_some_and(|image| image.has_transactions());
    while !has_transactions() && !admin.is_draining() {
        pause(&admin.random, 500_000).await;
    }
    if has_transactions() {
        let copiers = join_all((0..COPIERS).map(|number| Copier::new(&shared, number).run()));
        let (committed, readers) =
            join(copiers, join_all((0..PLACES.len()).map(|place| Reader::new(&shared, place).follow())))
                .await;
        let (committed, fresh) =
            (committed.concat(), (0..PLACES.len()).map(|place| Reader::new(&shared, place)));
        join_all(readers.into_iter().chain(fresh).map(|reader| reader.judge(&committed))).await;
    }
    shared.ledger.borrow_mut().is_copying = false;
}

/// Plain positions of another partition in the copiers' groups, many.
pub(in super::super) async fn commit_beside(shared: Shared) {
    let (mut client, mut ask) = (client(&shared, 0, "beside"), commit_request(1));
    (ask.topics[0].name, ask.topics[0].partitions[0].partition_index) = (JOURNAL.into(), 1);
    while !client.is_draining() {
        ask.group_id = format!("copier-{}", client.random.below(COPIERS.into())).into();
        let _ = client
            .insist(Some((0, &ask.group_id)), 8, &ask, |told| told.topics[0].partitions[0].error_code)
            .await;
        pause(&client.random, 10_000).await;
    }
}

fn client(shared: &Shared, place: usize, name: &str) -> Routed {
    Routed { topic: PLACES[place].0, ..Routed::new(shared, PLACES[place].1, name) }
}

fn places_of([_, input, _]: Copy) -> [usize; 3] {
    [input as usize % 3, (input as usize + 1) % 3, TABLE]
}

/// Of the table. They move on, so the last attempt at many is an aborted one.
fn key_of([copier, _, attempt]: Copy) -> u32 {
    attempt / 3 * COPIERS + copier
}

impl Routed {
    /// Until the answer is final: of the leader, or of a coordinator of some type.
    async fn insist<R: Request>(
        &mut self,
        of: Option<(i8, &Str)>,
        version: i16,
        request: &R,
        code: fn(&R::Response) -> i16,
    ) -> Result<R::Response, End> {
        loop {
            match of {
                Some((key_type, key)) => _ = self.find(key_type, key).await,
                None => _ = self.route().await,
            }
            let Some((mut client, epoch)) = self.route.take() else { continue };
            let Ok(Ok(answer)) = reactor::timeout(PATIENCE, client.ask(version, request)).await else {
                continue;
            };
            let code = ErrorCode::from_code(code(&answer)).unwrap();
            if code.is_retriable()
                && ![ErrorCode::ConcurrentTransactions, ErrorCode::UnstableOffsetCommit].contains(&code)
            {
                self.open = Some(client);
                continue;
            }
            self.route = Some((client, epoch));
            if !code.is_retriable() {
                return if code.is_error() { Err(End::Refused(code)) } else { Ok(answer) };
            }
            pause(&self.random, 40_000).await;
        }
    }
}

impl Copier {
    fn new(shared: &Shared, number: u32) -> Self {
        let name = format!("copier-{number}");
        Self {
            coordinator: client(shared, 0, &format!("{name}-coordinator")),
            group: client(shared, 0, &format!("{name}-group")),
            places: std::array::from_fn(|place| client(shared, place, &name)),
            name: name.into(),
            next: [number, 0, 0],
            in_doubt: None,
            committed: Vec::new(),
            is_second: false,
            writer: (-1, -1),
            sequences: [0; 4],
        }
    }

    async fn run(mut self) -> Vec<Copy> {
        let mut began = reactor::now();
        while let Err(end) = self.live(&mut began).await {
            match end {
                End::Died => pause(&self.group.random, if self.one_in(8) { 8_000_000 } else { 20_000 }).await,
                // By its time-out, by a coordinator whose clock is ahead, or by a late request of its own.
                End::Refused(
                    ErrorCode::ProducerFenced
                    | ErrorCode::InvalidProducerEpoch
                    | ErrorCode::InvalidTxnState
                    | ErrorCode::InvalidProducerIdMapping,
                ) => {
                    self.group.count(if began.elapsed() < TIMEOUT { "fenced early" } else { "timed out" }, 1);
                }
                End::Refused(code) => self.group.fail(format!("{:?} is refused: {code:?}", self.next)),
            }
        }
        self.committed
    }

    /// One incarnation.
    async fn live(&mut self, began: &mut reactor::Instant) -> Result<(), End> {
        let ask = InitProducerIdRequest {
            transactional_id: Some(self.name.clone()),
            transaction_timeout_ms: TIMEOUT.as_millis() as i32,
            ..Default::default()
        };
        let given =
            self.coordinator.insist(Some((1, &self.name)), 4, &ask, |answer| answer.error_code).await?;
        if self.writer.0 >= 0 && self.one_in(2) {
            self.send_late().await;
        }
        self.group
            .count("new producer ids", (self.writer.0 >= 0 && self.writer.0 != given.producer_id).into());
        (self.writer, self.sequences, self.is_second) =
            ((given.producer_id, given.producer_epoch), [0; 4], self.group.random.one_in(2));
        self.check_position().await?;
        loop {
            let is_last = self.group.is_draining();
            *began = reactor::now();
            self.copy().await?;
            if is_last {
                return self.check_position().await;
            }
            pause(&self.group.random, *self.group.random.pick(&[10, 20_000, 300_000])).await;
        }
    }

    fn one_in(&self, times: u64) -> bool {
        !self.group.is_draining() && self.group.random.one_in(times)
    }

    async fn between(&self) -> Result<(), End> {
        if self.one_in(25) {
            pause(&self.group.random, 3_000_000).await;
        }
        if self.one_in(40) { Err(End::Died) } else { Ok(()) }
    }

    async fn copy(&mut self) -> Result<(), End> {
        self.next[2] += 1;
        self.move_position().await?;
        for place in places_of(self.next) {
            self.between().await?;
            if !self.is_second {
                let ask = AddPartitionsToTxnRequest {
                    v3_and_below_transactional_id: self.name.clone(),
                    v3_and_below_producer_id: self.writer.0,
                    v3_and_below_producer_epoch: self.writer.1,
                    v3_and_below_topics: vec![AddPartitionsToTxnTopic {
                        name: PLACES[place].0.into(),
                        partitions: vec![PLACES[place].1],
                    }],
                    ..Default::default()
                };
                self.coordinator
                    .insist(Some((1, &self.name)), 3, &ask, |answer| {
                        answer.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
                    })
                    .await?;
                self.between().await?;
            }
            self.write(place).await?;
        }
        self.between().await?;
        // Who asks again would make good a decision that was lost.
        let patience =
            Duration::from_millis(if self.one_in(2) { self.group.random.range(1..300) } else { 1_000_000 });
        reactor::timeout(patience, self.end(!self.one_in(3))).await.unwrap_or(Err(End::Died))
    }

    async fn end(&mut self, committed: bool) -> Result<(), End> {
        let before = self.writer;
        self.in_doubt = committed.then_some(self.next);
        let ask = EndTxnRequest {
            transactional_id: self.name.clone(),
            producer_id: before.0,
            producer_epoch: before.1,
            committed,
        };
        let connections = self.coordinator.connections;
        let told = self
            .coordinator
            .insist(Some((1, &self.name)), if self.is_second { 5 } else { 3 }, &ask, |answer| {
                answer.error_code
            })
            .await?;
        self.group.count(if committed { "transactions committed" } else { "transactions aborted" }, 1);
        self.settle(committed);
        if self.is_second {
            (self.writer, self.sequences) = ((told.producer_id, told.producer_epoch), [0; 4]);
        } else if self.coordinator.connections != connections {
            // A request that it has given up may come yet, and would end the next transaction: the first protocol cannot tell (KAFKA-17754).
            return Err(End::Died);
        }
        self.between().await
    }

    fn settle(&mut self, committed: bool) {
        if let Some(copy) = self.in_doubt.take().filter(|_| committed) {
            self.committed.push(copy);
            self.next[1] += 1;
        }
    }

    async fn write(&mut self, place: usize) -> Result<(), End> {
        let producer =
            Producer { id: self.writer.0, epoch: self.writer.1, base_sequence: self.sequences[place] };
        let (mut batch, value) = (
            BatchBuilder::new(Codec::None).producer(producer).transactional(),
            self.next.map(u32::to_be_bytes).concat(),
        );
        batch.push(&NewRecord {
            timestamp: reactor::wall_clock_ms(),
            key: Some(&key_of(self.next).to_be_bytes()),
            value: Some(&value),
            headers: &[],
        });
        let ask = ProduceRequest {
            transactional_id: Some(self.name.clone()),
            ..produce_request(PLACES[place], batch, -1)
        };
        self.places[place]
            .insist(None, if self.is_second { 12 } else { 10 }, &ask, |answer| {
                answer.responses[0].partition_responses[0].error_code
            })
            .await?;
        self.sequences[place] += 1;
        Ok(())
    }

    /// As the incarnation before.
    async fn send_late(&mut self) {
        self.next[2] += 1;
        if self.write(self.group.random.below(4) as usize).await.is_ok() {
            self.group.fail(format!("{:?} is taken of a producer that is fenced", self.next));
        }
    }

    async fn move_position(&mut self) -> Result<(), End> {
        let (name, (producer_id, producer_epoch)) = (self.name.clone(), self.writer);
        if !self.is_second {
            let ask = AddOffsetsToTxnRequest {
                transactional_id: name.clone(),
                producer_id,
                producer_epoch,
                group_id: name.clone(),
            };
            self.coordinator.insist(Some((1, &name)), 3, &ask, |answer| answer.error_code).await?;
            self.between().await?;
        }
        let partitions = vec![TxnOffsetCommitRequestPartition {
            committed_offset: i64::from(self.next[1]) + 1,
            ..Default::default()
        }];
        let topics = vec![TxnOffsetCommitRequestTopic { name: JOURNAL.into(), partitions }];
        let ask = TxnOffsetCommitRequest {
            transactional_id: name.clone(),
            group_id: name.clone(),
            producer_id,
            producer_epoch,
            topics,
            ..Default::default()
        };
        let connections = self.group.connections;
        self.group
            .insist(Some((0, &name)), if self.is_second { 5 } else { 3 }, &ask, |answer| {
                answer.topics[0].partitions[0].error_code
            })
            .await?;
        // As with its end.
        if self.is_second || self.group.connections == connections { Ok(()) } else { Err(End::Died) }
    }

    async fn check_position(&mut self) -> Result<(), End> {
        let topics = Some(vec![OffsetFetchRequestTopic { name: JOURNAL.into(), partition_indexes: vec![0] }]);
        let ask = OffsetFetchRequest {
            group_id: self.name.clone(),
            topics,
            require_stable: true,
            ..Default::default()
        };
        let told = self
            .group
            .insist(Some((0, &self.name)), 7, &ask, |answer| {
                answer.topics.first().map_or(answer.error_code, |topic| topic.partitions[0].error_code)
            })
            .await?;
        let position = told.topics[0].partitions[0].committed_offset.max(0) as u32;
        self.settle(position > self.next[1]);
        if position != self.next[1] {
            self.group.fail(format!("{} is at {position}, and has committed {}", self.name, self.next[1]));
        }
        Ok(())
    }
}

/// Reads what is committed, as Kafka's clients do.
struct Reader {
    client: Routed,
    place: usize,
    next: i64,
    seen: Vec<Copy>,
}

impl Reader {
    fn new(shared: &Shared, place: usize) -> Self {
        Self { client: client(shared, place, "committed"), place, next: 0, seen: Vec::new() }
    }

    async fn follow(mut self) -> Self {
        while !self.client.is_draining() {
            self.fetch().await;
            pause(&self.client.random, 30_000).await;
        }
        self
    }

    /// Whether it is at the end, and so nothing is open.
    async fn fetch(&mut self) -> bool {
        let (topic, partition) = PLACES[self.place];
        let partition_max_bytes = *self.client.random.pick(&[300, 5_000, 1 << 20]);
        let partitions = vec![FetchPartition {
            partition,
            fetch_offset: self.next,
            partition_max_bytes,
            ..Default::default()
        }];
        let topics = vec![FetchTopic { topic: topic.into(), partitions, ..Default::default() }];
        let ask = FetchRequest {
            max_wait_ms: 300,
            min_bytes: 1,
            max_bytes: 1 << 20,
            isolation_level: 1,
            topics,
            ..Default::default()
        };
        let Ok(answer) =
            self.client.insist(None, 12, &ask, |answer| answer.responses[0].partitions[0].error_code).await
        else {
            self.client.fail(format!("{topic} is not read at {}", self.next));
            return true;
        };
        let answer = &answer.responses[0].partitions[0];
        let (mut listed, mut aborting) = (answer.aborted_transactions.clone().unwrap(), BTreeSet::new());
        for batch in Batches::new(joined(&answer.records)).map_while(Result::ok) {
            let header = batch.header;
            header.verify_crc(&batch.bytes).unwrap();
            aborting.extend(
                listed
                    .extract_if(.., |one| one.first_offset <= header.last_offset())
                    .map(|one| one.producer_id),
            );
            match Outcome::of(&header, &batch.bytes) {
                Some(Outcome::Abort) => _ = aborting.remove(&header.producer_id),
                Some(Outcome::Commit) => {}
                None if header.attributes.is_transactional() && aborting.contains(&header.producer_id) => {
                    self.client.count("aborted records passed", 1);
                }
                None => {
                    let values = Records::new(&batch, usize::MAX)
                        .unwrap()
                        .map(|record| record.unwrap().value.unwrap());
                    self.seen.extend(values.map(|value| {
                        [0, 4, 8].map(|at| u32::from_be_bytes(*value[at..].first_chunk().unwrap()))
                    }));
                }
            }
            self.next = header.next_offset();
        }
        self.next >= answer.high_watermark
    }

    async fn judge(mut self, committed: &[Copy]) {
        // A leader that has just been replaced may not have the last.
        let last = |copier| {
            committed.iter().rfind(|copy| copy[0] == copier && places_of(**copy).contains(&self.place))
        };
        let (last, began): (Vec<_>, _) = ((0..COPIERS).filter_map(last).collect(), reactor::now());
        while !self.fetch().await
            || (!last.iter().all(|copy| self.seen.contains(copy)) && began.elapsed() < TIMEOUT)
        {}
        self.seen.sort_by_key(|[copier, ..]| *copier);
        let expected: Vec<Copy> =
            committed.iter().copied().filter(|copy| places_of(*copy).contains(&self.place)).collect();
        let table = |all: &[Copy]| all.iter().map(|copy| (key_of(*copy), *copy)).collect::<BTreeMap<_, _>>();
        let aborted = self.seen.iter().find(|copy| !expected.contains(copy));
        if aborted.is_some()
            || if self.place == TABLE { table(&self.seen) != table(&expected) } else { self.seen != expected }
        {
            let lost = expected.iter().rfind(|copy| !self.seen.contains(copy));
            self.client.fail(format!(
                "{} shows {} of {}; not committed: {aborted:?}, not there: {lost:?}",
                self.client.topic,
                self.seen.len(),
                expected.len()
            ));
        }
    }
}
