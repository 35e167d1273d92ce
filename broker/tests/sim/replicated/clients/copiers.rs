//! Exactly-once processors ("copiers") of numbered inputs.
//!
//! Each transaction writes one input to two partitions of a journal topic and to a compacted table, and
//! commits a group offset. Copiers use both transaction protocols, and they abort, stall, send late requests
//! and crash between any two steps.
//!
//! The checks are that `read_committed` consumers, during and after the run, see each input exactly once, in
//! order, and from the attempt that committed; that the group offset and the table agree with this; and that
//! no transaction stays open.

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
use wire::kafka::marker::TransactionResult;
use wire::kafka::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use wire::kafka::produce::ProduceRequest;
use wire::kafka::record::Records;
use wire::kafka::record_batch::Batches;
use wire::kafka::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use wire::kafka::{ErrorCode, Request, Str};

use super::{RoutingClient, Shared, commit_request, produce_request};
use crate::workload::consumer::concat_records;
use crate::workload::pause;

pub(super) const JOURNAL: &str = "journal";
pub(super) const TOTALS: &str = "totals";
/// The output partitions: those of the journal, followed by the table.
const OUTPUTS: [(&str, i32); 4] = [(JOURNAL, 0), (JOURNAL, 1), (JOURNAL, 2), (TOTALS, 0)];
const TABLE_OUTPUT: usize = 3;
const COPIERS: u32 = 3;
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(6);

/// One attempt to process an input, as `[copier, input, attempt]`.
type Attempt = [u32; 3];

struct Copier {
    name: Str,
    coordinator: RoutingClient,
    group: RoutingClient,
    outputs: [RoutingClient; 4],
    next: Attempt,
    /// The attempt whose commit was requested but not acknowledged.
    in_doubt: Option<Attempt>,
    committed: Vec<Attempt>,
    uses_txn_v2: bool,
    producer: (i64, i16),
    sequences: [i32; 4],
}

/// Why a producer's incarnation ended.
pub(in super::super) enum Exit {
    Crashed,
    Rejected(ErrorCode),
}

/// Runs the copiers until all faults are healed and each has committed once more, and then verifies their
/// output.
pub(in super::super) async fn run(shared: Shared) {
    let (admin, factor) = (RoutingClient::new(&shared, 0, "copiers"), shared.data_nodes.min(3) as i16);
    shared.ledger.borrow_mut().transactions_active = true;
    admin.create_with_retry(JOURNAL, 3, factor, &[("segment.ms", "1500")]).await;
    let compacted =
        [("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0"), ("max.compaction.lag.ms", "500")];
    admin.create_with_retry(TOTALS, 1, factor, &compacted).await;
    let copiers = join_all((0..COPIERS).map(|number| Copier::new(&shared, number).run()));
    let (committed, readers) =
        join(copiers, join_all((0..OUTPUTS.len()).map(|output| Reader::new(&shared, output).follow()))).await;
    let (committed, fresh) =
        (committed.concat(), (0..OUTPUTS.len()).map(|output| Reader::new(&shared, output)));
    join_all(readers.into_iter().chain(fresh).map(|reader| reader.verify(&committed))).await;
    shared.ledger.borrow_mut().transactions_active = false;
}

/// Commits many non-transactional offsets for another partition in the copiers' groups.
pub(in super::super) async fn commit_plain_offsets(shared: Shared) {
    let (mut client, mut request) = (client(&shared, 0, "beside"), commit_request(1));
    (request.topics[0].name, request.topics[0].partitions[0].partition_index) = (JOURNAL.into(), 1);
    while !client.is_draining() {
        request.group_id = format!("copier-{}", client.random.below(COPIERS.into())).into();
        let _ = client
            .call_with_retry(Some((0, &request.group_id)), 8, &request, |response| {
                response.topics[0].partitions[0].error_code
            })
            .await;
        pause(&client.random, 10_000).await;
    }
}

fn client(shared: &Shared, output: usize, name: &str) -> RoutingClient {
    RoutingClient { topic: OUTPUTS[output].0, ..RoutingClient::new(shared, OUTPUTS[output].1, name) }
}

fn outputs_for([_, input, _]: Attempt) -> [usize; 3] {
    [input as usize % 3, (input as usize + 1) % 3, TABLE_OUTPUT]
}

/// Returns the table key of an attempt. Keys keep advancing, so the last write to many keys is an aborted
/// one.
fn table_key([copier, _, attempt]: Attempt) -> u32 {
    attempt / 3 * COPIERS + copier
}

impl RoutingClient {
    /// Retries `request` until it succeeds or fails permanently. It goes to the coordinator for the given key
    /// type and key, or to the partition leader if `coordinator` is `None`.
    pub(in super::super) async fn call_with_retry<R: Request>(
        &mut self,
        coordinator: Option<(i8, &Str)>,
        version: i16,
        request: &R,
        code: fn(&R::Response) -> i16,
    ) -> Result<R::Response, Exit> {
        loop {
            match coordinator {
                Some((key_type, key)) => _ = self.route_to_coordinator(key_type, key).await,
                None => _ = self.route().await,
            }
            let Some((mut client, epoch)) = self.route.take() else { continue };
            let Some(response) = self.exchange(&mut client, version, request).await else { continue };
            let code = ErrorCode::from_code(code(&response)).unwrap();
            if code.is_retriable()
                && ![ErrorCode::ConcurrentTransactions, ErrorCode::UnstableOffsetCommit].contains(&code)
            {
                // Coordinators are created on demand, and never move.
                if coordinator.is_none() {
                    self.shared.notice_error(R::API_KEY, code.code());
                }
                self.idle_connection = Some(client);
                continue;
            }
            self.route = Some((client, epoch));
            if !code.is_retriable() {
                return if code.is_error() { Err(Exit::Rejected(code)) } else { Ok(response) };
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
            outputs: std::array::from_fn(|output| client(shared, output, &name)),
            name: name.into(),
            next: [number, 0, 0],
            in_doubt: None,
            committed: Vec::new(),
            uses_txn_v2: false,
            producer: (-1, -1),
            sequences: [0; 4],
        }
    }

    async fn run(mut self) -> Vec<Attempt> {
        let mut started = reactor::now();
        while let Err(exit) = self.run_incarnation(&mut started).await {
            match exit {
                Exit::Crashed => {
                    pause(&self.group.random, if self.one_in(8) { 8_000_000 } else { 20_000 }).await;
                }
                // The copier was fenced by its transaction timeout, by a coordinator whose clock is ahead, or
                // by its own late request.
                Exit::Rejected(
                    ErrorCode::ProducerFenced
                    | ErrorCode::InvalidProducerEpoch
                    | ErrorCode::InvalidTxnState
                    | ErrorCode::InvalidProducerIdMapping,
                ) => {
                    self.group.count(
                        if started.elapsed() < TRANSACTION_TIMEOUT { "fenced early" } else { "timed out" },
                        1,
                    );
                }
                Exit::Rejected(code) => self.group.fail(format!("{:?} failed with {code:?}", self.next)),
            }
        }
        self.committed
    }

    /// Runs one incarnation of the copier.
    async fn run_incarnation(&mut self, started: &mut reactor::Instant) -> Result<(), Exit> {
        let request = InitProducerIdRequest {
            transactional_id: Some(self.name.clone()),
            transaction_timeout_ms: TRANSACTION_TIMEOUT.as_millis() as i32,
            ..Default::default()
        };
        let assigned = self
            .coordinator
            .call_with_retry(Some((1, &self.name)), 4, &request, |response| response.error_code)
            .await?;
        if self.producer.0 >= 0 && self.one_in(2) {
            self.write_as_zombie().await;
        }
        self.group.count(
            "new producer ids",
            (self.producer.0 >= 0 && self.producer.0 != assigned.producer_id).into(),
        );
        (self.producer, self.sequences, self.uses_txn_v2) =
            ((assigned.producer_id, assigned.producer_epoch), [0; 4], self.group.random.one_in(2));
        self.check_committed_offset().await?;
        loop {
            let is_last = self.group.is_draining();
            *started = reactor::now();
            self.run_transaction().await?;
            if is_last {
                return self.check_committed_offset().await;
            }
            pause(&self.group.random, *self.group.random.pick(&[10, 20_000, 300_000])).await;
        }
    }

    fn one_in(&self, times: u64) -> bool {
        !self.group.is_draining() && self.group.random.one_in(times)
    }

    async fn maybe_stall_or_crash(&self) -> Result<(), Exit> {
        if self.one_in(25) {
            pause(&self.group.random, 3_000_000).await;
        }
        if self.one_in(40) { Err(Exit::Crashed) } else { Ok(()) }
    }

    async fn run_transaction(&mut self) -> Result<(), Exit> {
        self.next[2] += 1;
        self.commit_offset().await?;
        for output in outputs_for(self.next) {
            self.maybe_stall_or_crash().await?;
            if !self.uses_txn_v2 {
                let request = AddPartitionsToTxnRequest {
                    v3_and_below_transactional_id: self.name.clone(),
                    v3_and_below_producer_id: self.producer.0,
                    v3_and_below_producer_epoch: self.producer.1,
                    v3_and_below_topics: vec![AddPartitionsToTxnTopic {
                        name: OUTPUTS[output].0.into(),
                        partitions: vec![OUTPUTS[output].1],
                    }],
                    ..Default::default()
                };
                self.coordinator
                    .call_with_retry(Some((1, &self.name)), 3, &request, |response| {
                        response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
                    })
                    .await?;
                self.maybe_stall_or_crash().await?;
            }
            self.write(output).await?;
        }
        self.maybe_stall_or_crash().await?;
        // Sometimes crash instead of retrying, because a retry would mask a lost decision.
        let timeout =
            Duration::from_millis(if self.one_in(2) { self.group.random.range(1..300) } else { 1_000_000 });
        reactor::timeout(timeout, self.end_transaction(!self.one_in(3))).await.unwrap_or(Err(Exit::Crashed))
    }

    async fn end_transaction(&mut self, committed: bool) -> Result<(), Exit> {
        let before = self.producer;
        self.in_doubt = committed.then_some(self.next);
        let request = EndTxnRequest {
            transactional_id: self.name.clone(),
            producer_id: before.0,
            producer_epoch: before.1,
            committed,
        };
        let connections = self.coordinator.connections;
        let response = self
            .coordinator
            .call_with_retry(Some((1, &self.name)), if self.uses_txn_v2 { 5 } else { 3 }, &request, |reply| {
                reply.error_code
            })
            .await?;
        self.group.count(if committed { "transactions committed" } else { "transactions aborted" }, 1);
        self.resolve_in_doubt(committed);
        if self.uses_txn_v2 {
            (self.producer, self.sequences) = ((response.producer_id, response.producer_epoch), [0; 4]);
        } else if self.coordinator.connections != connections {
            // An abandoned request may still arrive and end the next transaction. The original protocol
            // cannot detect this (KAFKA-17754).
            return Err(Exit::Crashed);
        }
        self.maybe_stall_or_crash().await
    }

    fn resolve_in_doubt(&mut self, committed: bool) {
        if let Some(attempt) = self.in_doubt.take().filter(|_| committed) {
            self.committed.push(attempt);
            self.next[1] += 1;
        }
    }

    async fn write(&mut self, output: usize) -> Result<(), Exit> {
        let producer =
            Producer { id: self.producer.0, epoch: self.producer.1, base_sequence: self.sequences[output] };
        let (mut batch, value) = (
            BatchBuilder::new(Codec::None).producer(producer).transactional(),
            self.next.map(u32::to_be_bytes).concat(),
        );
        batch.push(&NewRecord {
            timestamp: reactor::wall_clock_ms(),
            key: Some(&table_key(self.next).to_be_bytes()),
            value: Some(&value),
            headers: &[],
        });
        let (topic, index) = OUTPUTS[output];
        let request = ProduceRequest {
            transactional_id: Some(self.name.clone()),
            ..produce_request(topic, index, batch, -1)
        };
        self.outputs[output]
            .call_with_retry(None, if self.uses_txn_v2 { 12 } else { 10 }, &request, |response| {
                response.responses[0].partition_responses[0].error_code
            })
            .await?;
        self.sequences[output] += 1;
        Ok(())
    }

    /// Writes as the previous incarnation, which must have been fenced.
    async fn write_as_zombie(&mut self) {
        self.next[2] += 1;
        if self.write(self.group.random.below(4) as usize).await.is_ok() {
            self.group.fail(format!("{:?} was accepted from a fenced producer", self.next));
        }
    }

    async fn commit_offset(&mut self) -> Result<(), Exit> {
        let (name, (producer_id, producer_epoch)) = (self.name.clone(), self.producer);
        if !self.uses_txn_v2 {
            let request = AddOffsetsToTxnRequest {
                transactional_id: name.clone(),
                producer_id,
                producer_epoch,
                group_id: name.clone(),
            };
            self.coordinator
                .call_with_retry(Some((1, &name)), 3, &request, |response| response.error_code)
                .await?;
            self.maybe_stall_or_crash().await?;
        }
        let partitions = vec![TxnOffsetCommitRequestPartition {
            committed_offset: i64::from(self.next[1]) + 1,
            ..Default::default()
        }];
        let topics = vec![TxnOffsetCommitRequestTopic { name: JOURNAL.into(), partitions }];
        let request = TxnOffsetCommitRequest {
            transactional_id: name.clone(),
            group_id: name.clone(),
            producer_id,
            producer_epoch,
            topics,
            ..Default::default()
        };
        let connections = self.group.connections;
        self.group
            .call_with_retry(Some((0, &name)), if self.uses_txn_v2 { 5 } else { 3 }, &request, |response| {
                response.topics[0].partitions[0].error_code
            })
            .await?;
        // As in `end_transaction`, an abandoned request could affect the next transaction.
        if self.uses_txn_v2 || self.group.connections == connections { Ok(()) } else { Err(Exit::Crashed) }
    }

    async fn check_committed_offset(&mut self) -> Result<(), Exit> {
        let topics = Some(vec![OffsetFetchRequestTopic { name: JOURNAL.into(), partition_indexes: vec![0] }]);
        let request = OffsetFetchRequest {
            group_id: self.name.clone(),
            topics,
            require_stable: true,
            ..Default::default()
        };
        let response = self
            .group
            .call_with_retry(Some((0, &self.name)), 7, &request, |reply| {
                reply.topics.first().map_or(reply.error_code, |topic| topic.partitions[0].error_code)
            })
            .await?;
        let offset = response.topics[0].partitions[0].committed_offset.max(0) as u32;
        self.resolve_in_doubt(offset > self.next[1]);
        if offset != self.next[1] {
            self.group.fail(format!(
                "{} has committed offset {offset}, but has committed {} inputs",
                self.name, self.next[1]
            ));
        }
        Ok(())
    }
}

/// A `read_committed` consumer that filters aborted records as Kafka's clients do.
struct Reader {
    client: RoutingClient,
    output: usize,
    next: i64,
    seen: Vec<Attempt>,
}

impl Reader {
    fn new(shared: &Shared, output: usize) -> Self {
        Self { client: client(shared, output, "committed"), output, next: 0, seen: Vec::new() }
    }

    async fn follow(mut self) -> Self {
        while !self.client.is_draining() {
            self.fetch().await;
            pause(&self.client.random, 30_000).await;
        }
        self
    }

    /// Fetches once. Returns whether the reader has reached the high watermark, which implies that no
    /// transaction is open.
    async fn fetch(&mut self) -> bool {
        let (topic, partition) = OUTPUTS[self.output];
        let partition_max_bytes = *self.client.random.pick(&[300, 5_000, 1 << 20]);
        let partitions = vec![FetchPartition {
            partition,
            fetch_offset: self.next,
            partition_max_bytes,
            ..Default::default()
        }];
        let topics = vec![FetchTopic { topic: topic.into(), partitions, ..Default::default() }];
        let request = FetchRequest {
            max_wait_ms: 300,
            min_bytes: 1,
            max_bytes: 1 << 20,
            isolation_level: 1,
            topics,
            ..Default::default()
        };
        let Ok(response) = self
            .client
            .call_with_retry(None, 12, &request, |response| response.responses[0].partitions[0].error_code)
            .await
        else {
            self.client.fail(format!("failed to read {topic} at offset {}", self.next));
            return true;
        };
        let response = &response.responses[0].partitions[0];
        let (mut listed, mut aborting) = (response.aborted_transactions.clone().unwrap(), BTreeSet::new());
        for batch in Batches::new(concat_records(&response.records)).map_while(Result::ok) {
            let header = batch.header;
            header.verify_crc(&batch.bytes).unwrap();
            aborting.extend(
                listed
                    .extract_if(.., |txn| txn.first_offset <= header.last_offset())
                    .map(|txn| txn.producer_id),
            );
            match TransactionResult::from_marker(&header, &batch.bytes) {
                Some(TransactionResult::Abort) => _ = aborting.remove(&header.producer_id),
                Some(TransactionResult::Commit) => {}
                None if header.attributes.is_transactional() && aborting.contains(&header.producer_id) => {
                    self.client.count("aborted records skipped", 1);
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
        self.next >= response.high_watermark
    }

    /// Reads to the end, and checks that exactly the `committed` attempts for this output were seen.
    async fn verify(mut self, committed: &[Attempt]) {
        // A leader that was just replaced may not have the last records yet.
        let last = |copier| {
            committed
                .iter()
                .rfind(|attempt| attempt[0] == copier && outputs_for(**attempt).contains(&self.output))
        };
        let (last, started): (Vec<_>, _) = ((0..COPIERS).filter_map(last).collect(), reactor::now());
        while !self.fetch().await
            || (!last.iter().all(|attempt| self.seen.contains(attempt))
                && started.elapsed() < TRANSACTION_TIMEOUT)
        {}
        self.seen.sort_by_key(|[copier, ..]| *copier);
        let expected: Vec<Attempt> = committed
            .iter()
            .copied()
            .filter(|attempt| outputs_for(*attempt).contains(&self.output))
            .collect();
        let table = |all: &[Attempt]| {
            all.iter().map(|attempt| (table_key(*attempt), *attempt)).collect::<BTreeMap<_, _>>()
        };
        let aborted = self.seen.iter().find(|attempt| !expected.contains(attempt));
        if aborted.is_some()
            || if self.output == TABLE_OUTPUT {
                table(&self.seen) != table(&expected)
            } else {
                self.seen != expected
            }
        {
            let lost = expected.iter().rfind(|attempt| !self.seen.contains(attempt));
            self.client.fail(format!(
                "{} has {} of {} records; visible but not committed: {aborted:?}, missing: {lost:?}",
                self.client.topic,
                self.seen.len(),
                expected.len()
            ));
        }
    }
}
