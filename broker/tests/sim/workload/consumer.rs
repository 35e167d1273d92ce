//! Consumers without a group. They start at the beginning or the end, with or without fetch sessions and long
//! polling.

use std::collections::BTreeMap;

use bytes::Bytes;
use reactor::sim::Random;
use wire::kafka::ErrorCode;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::{Records, Str, Uuid};

use super::{pause, pick_partition};
use crate::checkers::bytes::Stamp;
use crate::checkers::{log_start, order, visible};
use crate::client::{Client, Disconnected};
use crate::history::Shared;

pub(crate) const FETCH_VERSION: i16 = 15;
pub(super) const EARLIEST: i64 = -2;
pub(super) const LATEST: i64 = -1;

pub(crate) async fn run(shared: Shared, index: u64) {
    let name = format!("consumer-{index}");
    let random = shared.random(&name);
    let mut client = Client::new(shared.address, &name);
    while shared.is_busy() {
        pause(&random, 3_000).await;
        let mut positions = BTreeMap::new();
        let from = *random.pick(&[EARLIEST, LATEST]);
        for _ in 0..random.range(1..6) {
            let Some((topic, partition)) = pick_partition(&shared, &random) else { continue };
            if let Ok(Some(offset)) = list_offset(&shared, &mut client, (topic, partition), from).await {
                positions.insert((topic, partition), offset);
            }
        }
        if !positions.is_empty() {
            let mut consumer =
                Consumer { shared: &shared, positions, session: random.one_in(2).then(Session::default) };
            for _ in 0..random.range(5..60) {
                if !shared.is_busy() || consumer.positions.is_empty() {
                    break;
                }
                if consumer.fetch(&random, &mut client).await.is_err() {
                    consumer.session = consumer.session.map(|_| Session::default());
                    pause(&random, 10_000).await;
                }
            }
        }
    }
}

/// The client's view of a fetch session (KIP-227).
#[derive(Default)]
struct Session {
    id: i32,
    epoch: i32,
    /// The fetch offsets that the broker has cached for the session.
    known: BTreeMap<(usize, i32), i64>,
}

struct Consumer<'a> {
    shared: &'a Shared,
    positions: BTreeMap<(usize, i32), i64>,
    session: Option<Session>,
}

impl Consumer<'_> {
    async fn fetch(&mut self, random: &Random, client: &mut Client) -> Result<(), Disconnected> {
        if !client.is_connected() {
            self.session = self.session.take().map(|_| Session::default());
        }
        let request = self.request(random);
        let response = client.call(FETCH_VERSION, &request).await?;
        if response.error_code != 0 {
            // The session was evicted or lost in a restart, so start a new one.
            self.session = self.session.take().map(|_| Session::default());
            return Ok(());
        }
        if let Some(session) = &mut self.session {
            session.id = response.session_id;
            session.epoch += 1;
            if session.id == 0 {
                self.session = None;
            }
        }
        for topic in response.responses {
            for data in topic.partitions {
                self.process_partition(client, topic.topic_id, data).await?;
            }
        }
        Ok(())
    }

    fn request(&mut self, random: &Random) -> FetchRequest {
        let partition_max_bytes = *random.pick(&[1, 5_000, 100_000, 1 << 20]);
        let mut topics: BTreeMap<Uuid, Vec<FetchPartition>> = BTreeMap::new();
        for ((topic, partition), offset) in &self.positions {
            let unchanged =
                self.session.as_ref().and_then(|session| session.known.get(&(*topic, *partition)));
            if unchanged == Some(offset) {
                continue;
            }
            let fetch_partition = FetchPartition {
                partition: *partition,
                fetch_offset: *offset,
                partition_max_bytes,
                ..Default::default()
            };
            topics.entry(self.shared.history().topics[*topic].id).or_default().push(fetch_partition);
        }
        if let Some(session) = &mut self.session {
            session.known = self.positions.clone();
        }
        let (session_id, session_epoch) =
            self.session.as_ref().map_or((0, -1), |session| (session.id, session.epoch));
        let topics = topics.into_iter().map(|(topic_id, partitions)| FetchTopic {
            topic_id,
            partitions,
            ..Default::default()
        });
        FetchRequest {
            max_wait_ms: *random.pick(&[0, 5, 50]),
            min_bytes: 1,
            max_bytes: *random.pick(&[20_000, 1 << 20]),
            session_id,
            session_epoch,
            topics: topics.collect(),
            ..Default::default()
        }
    }

    async fn process_partition(
        &mut self,
        client: &mut Client,
        topic: Uuid,
        data: PartitionData,
    ) -> Result<(), Disconnected> {
        let find = |(index, _): &&(usize, i32)| self.shared.history().topics[*index].id == topic;
        let found =
            self.positions.keys().filter(|(_, partition)| *partition == data.partition_index).find(find);
        let Some(&key) = found else { return Ok(()) };
        let from = self.positions[&key];
        if data.error_code == ErrorCode::OffsetOutOfRange.code() {
            // The position should be below the log start offset.
            match reset_offset(self.shared, client, key, from).await? {
                Some(start) => self.positions.insert(key, start),
                None => self.positions.remove(&key),
            };
            return Ok(());
        }
        // No plan injects segment failures, so every stored record must be readable.
        let (code, at_offset) = (data.error_code, from);
        assert_ne!(
            code,
            ErrorCode::KafkaStorageError.code(),
            "healthy partition {key:?} cannot be read at offset {at_offset}"
        );
        if data.error_code != 0 {
            if !self.shared.history().is_live(key.0) {
                self.positions.remove(&key);
            }
            return Ok(());
        }
        let records = verify_records(self.shared, key, from, &data);
        self.positions.insert(key, records.last().map_or(from, |(offset, _)| offset + 1));
        Ok(())
    }
}

/// Returns the log start offset at which to resume after `from` was out of range, or `None` if the topic is
/// gone. Reports a violation if `from` is beyond the log end.
async fn reset_offset(
    shared: &Shared,
    client: &mut Client,
    key: (usize, i32),
    from: i64,
) -> Result<Option<i64>, Disconnected> {
    let Some(start) = list_offset(shared, client, key, EARLIEST).await? else { return Ok(None) };
    let Some(end) = list_offset(shared, client, key, LATEST).await? else { return Ok(None) };
    let mut history = shared.history_mut();
    if history.is_live(key.0) && start <= from && from > end {
        let label = history.partition_label(key.0, key.1);
        history.record_verdict(Err(format!(
            "{label}: consumed up to {from}, but the log now spans {start} to {end}"
        )));
    }
    Ok(Some(start.max(0)))
}

/// Verifies the data fetched from offset `from` and returns its records. Returns no records if an invariant
/// is violated.
pub(super) fn verify_records(
    shared: &Shared,
    key: (usize, i32),
    from: i64,
    data: &PartitionData,
) -> Vec<(i64, Stamp)> {
    let fetched = concat_records(&data.records);
    let mut history = shared.history_mut();
    let (label, id, has_retention, batch_bytes_max) = {
        let topic = &history.topics[key.0];
        (history.partition_label(key.0, key.1), topic.id, topic.has_retention, topic.batch_bytes_max)
    };
    let partition = history.partition(key.0, key.1);
    let checked =
        order::check_fetched(id, key.1, partition, from, fetched, batch_bytes_max).and_then(|records| {
            let next = records.last().map_or(from, |(offset, _)| offset + 1);
            log_start::check_reported(has_retention, partition, data.log_start_offset)?;
            if next > data.high_watermark {
                return Err(format!(
                    "the fetch returned records up to {next}, beyond the high watermark {}",
                    data.high_watermark
                ));
            }
            for (offset, stamp) in &records {
                visible::record_consumed(partition, *offset, *stamp)?;
            }
            Ok(records)
        });
    match checked {
        Ok(records) => {
            history.counts.add("consumed", records.len() as u64);
            records
        }
        Err(reason) => {
            history.record_verdict(Err(format!("{label}: {reason}")));
            Vec::new()
        }
    }
}

/// Concatenates the record batches of a response.
pub(crate) fn concat_records(records: &Records) -> Bytes {
    match records {
        Records::Bytes(parts) => Bytes::from(parts.concat()),
        Records::Null | Records::External { .. } => Bytes::new(),
    }
}

/// Returns the earliest or latest offset of a partition, or `None` if the topic is deleted or temporarily
/// unavailable.
pub(super) async fn list_offset(
    shared: &Shared,
    client: &mut Client,
    key: (usize, i32),
    timestamp: i64,
) -> Result<Option<i64>, Disconnected> {
    let name = Str::from(shared.history().topics[key.0].name.clone());
    let last_consumed =
        shared.history_mut().partition(key.0, key.1).consumed.last_key_value().map(|(last, _)| *last);
    let partition = ListOffsetsPartition { partition_index: key.1, timestamp, ..Default::default() };
    let topic = ListOffsetsTopic { name, partitions: vec![partition] };
    let request = ListOffsetsRequest { replica_id: -1, topics: vec![topic], ..Default::default() };
    let response = client.call(7, &request).await?;
    let response = &response.topics[0].partitions[0];
    // The name may refer to another topic by now.
    if response.error_code != 0 || !shared.history().is_live(key.0) {
        return Ok(None);
    }
    if timestamp == LATEST {
        let mut history = shared.history_mut();
        let label = history.partition_label(key.0, key.1);
        let verdict = visible::end(last_consumed, response.offset);
        history.record_verdict(verdict.map_err(|reason| format!("{label}: {reason}")));
    }
    Ok(Some(response.offset))
}
