//! Fetches the partitions that one broker of the source leads, as a `read_committed` consumer.
//!
//! Three stages overlap: the source sends one response, the shard stages the one before, and the commit log and the
//! followers write the one before that. Batches are never decompressed.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use wire::kafka::fetch::{FetchRequest, FetchResponse, FetchTopic};
use wire::kafka::{Str, Uuid};

use super::copier::Copier;
use super::cursor::{Cursor, Interruption, Scanned};
use crate::error::{LinkError, check};
use crate::limits::{
    FETCH_WAIT_MS, FETCHED_BYTES_MAX, IDLE_WAIT_MS_MAX, IDLE_WAIT_MS_PER_PARTITION, SMALL_RESPONSE_BYTES_MAX,
};
use crate::source::{Boundary, Connection, PartitionKey, list_offsets};

/// The first version of `Fetch` with which the source detects truncation (KIP-595).
const EPOCH_CHECK_VERSION: i16 = 12;
/// The first version of `Fetch` that identifies topics by ID.
const TOPIC_ID_VERSION: i16 = 13;

struct Fetcher<'a> {
    copier: &'a Copier,
    address: &'a str,
    cursors: BTreeMap<PartitionKey, Cursor>,
    names: BTreeMap<Uuid, Str>,
    /// Whether the last response had no records, and no partition has joined since.
    is_idle: bool,
}

/// Fetches until the connection fails or no partition is left, and then returns all partitions to the router.
pub(super) async fn run(copier: &Copier, address: String) {
    let mut fetcher = Fetcher {
        copier,
        address: &address,
        cursors: BTreeMap::new(),
        names: BTreeMap::new(),
        is_idle: false,
    };
    let result = Box::pin(fetcher.fetch()).await;
    let waiting = copier.routed.borrow_mut().remove(&address).unwrap_or_default();
    let reason = result.err().map_or_else(|| "reconnecting".to_owned(), |error| error.to_string());
    for cursor in fetcher.cursors.into_values().chain(waiting) {
        copier.interrupt(cursor, Interruption::Retry(reason.clone()));
    }
}

impl Fetcher<'_> {
    async fn fetch(&mut self) -> Result<(), LinkError> {
        let Copier { context, link, memory, throttle, .. } = self.copier;
        let mut connection = Connection::open(context, link, self.address).await?;
        let mut in_flight = self.send(&mut connection).await?;
        while let Some(version) = in_flight {
            let length = connection.receive_length().await?;
            let charged = length.min(FETCHED_BYTES_MAX);
            let permit = if length > SMALL_RESPONSE_BYTES_MAX {
                Some(memory.acquire(charged as u64).await)
            } else {
                None
            };
            let reservation = context.shard.memory.parked.force_reserve(charged);
            let response = connection.receive_body::<FetchRequest>(version, length).await?;
            check(response.error_code, || "fetch".to_owned())?;
            let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
            let record_bytes: usize = partitions.map(|partition| partition.records.len()).sum();
            self.copier.metrics.fetched_bytes.add(record_bytes as u64);
            self.is_idle = record_bytes == 0;
            // A source that throttles the link does not read its next request for that long (KIP-219).
            let mut pause = Duration::from_millis(response.throttle_time_ms.max(0) as u64);
            if let Some(bucket) = throttle {
                bucket.charge(record_bytes as f64, reactor::now());
                pause = pause.max(bucket.time_to_repay(reactor::now()));
            }
            let scanned = self.scan(response).await;
            if pause.is_zero() {
                let sent = self.send(&mut connection).await;
                self.store(scanned).await;
                in_flight = sent?;
            } else {
                let due = reactor::now() + pause;
                self.store(scanned).await;
                drop((permit, reservation));
                reactor::sleep_until(due).await;
                in_flight = self.send(&mut connection).await?;
            }
        }
        Ok(())
    }

    /// Sends the next fetch and returns its version, or `None` if there is no partition left.
    async fn send(&mut self, connection: &mut Connection) -> Result<Option<i16>, LinkError> {
        connection.renew_session().await?;
        self.admit(connection).await?;
        if self.cursors.is_empty() {
            return Ok(None);
        }
        let newest =
            if self.names.contains_key(&Uuid::ZERO) { EPOCH_CHECK_VERSION } else { TOPIC_ID_VERSION };
        let (version, max_bytes) =
            (connection.version::<FetchRequest>(5, newest)?, self.copier.fetch_bytes as i32);
        let mut cursors: Vec<_> = self.cursors.values().collect();
        cursors.sort_by_key(|cursor| cursor.served_at);
        let partition = |cursor: &&Cursor| {
            let mut partition = cursor.request(max_bytes);
            if version < EPOCH_CHECK_VERSION {
                partition.last_fetched_epoch = -1;
            }
            partition
        };
        let topics =
            cursors.chunk_by(|left, right| left.assignment.key.0 == right.assignment.key.0).map(|run| {
                FetchTopic {
                    topic: run[0].assignment.key.0.clone(),
                    topic_id: Uuid(run[0].assignment.mirror.source_id),
                    partitions: run.iter().map(partition).collect(),
                }
            });
        let may_wait = self.is_idle && self.copier.unrouted.borrow().is_empty();
        let idle_wait_ms = (cursors.len() as i32).saturating_mul(IDLE_WAIT_MS_PER_PARTITION);
        let request = FetchRequest {
            max_wait_ms: if may_wait {
                idle_wait_ms.clamp(FETCH_WAIT_MS, IDLE_WAIT_MS_MAX)
            } else {
                FETCH_WAIT_MS
            },
            min_bytes: 1,
            max_bytes,
            isolation_level: 1,
            include_hidden: true,
            topics: topics.collect(),
            ..Default::default()
        };
        connection.send(&request, version).await.map(|()| Some(version))
    }

    /// Takes over the partitions that the router has assigned. No fetch is in flight, so a response to an earlier
    /// position cannot reach them.
    async fn admit(&mut self, connection: &mut Connection) -> Result<(), LinkError> {
        let routed = self.copier.routed.borrow_mut().get_mut(self.address).map(std::mem::take);
        let mut keys = Vec::new();
        for cursor in routed.unwrap_or_default() {
            let key = cursor.assignment.key.clone();
            self.names.insert(Uuid(cursor.assignment.mirror.source_id), key.0.clone());
            let replaced = self.cursors.insert(key.clone(), cursor);
            assert!(replaced.is_none(), "a partition has one cursor");
            keys.push(key);
        }
        if keys.is_empty() {
            return Ok(());
        }
        self.is_idle = false;
        let starts = list_offsets(connection, &keys, Boundary::LogStart).await?;
        let ends = list_offsets(connection, &keys, Boundary::HighWatermark).await?;
        for ((key, start), end) in keys.iter().zip(starts).zip(ends) {
            let Some(cursor) = self.cursors.get_mut(key) else { continue };
            let positioned = async { cursor.seek(start?, end?).await }.await;
            if let Err(interruption) = positioned {
                self.remove(key, interruption);
            }
            reactor::yield_if_needed().await;
        }
        Ok(())
    }

    async fn scan(&mut self, response: FetchResponse) -> Vec<(PartitionKey, Scanned)> {
        let mut all = Vec::new();
        for topic in response.responses {
            let by_id = self.names.get(&topic.topic_id).filter(|_| topic.topic.is_empty());
            let name = by_id.cloned().unwrap_or(topic.topic);
            for data in topic.partitions {
                let (key, start) = ((name.clone(), data.partition_index), data.log_start_offset);
                let Some(cursor) = self.cursors.get_mut(&key) else { continue };
                let high_watermark = data.high_watermark;
                match cursor
                    .scan(&self.copier.context, &self.copier.name, data, response.includes_hidden)
                    .await
                {
                    Ok(scanned) => {
                        let start = cursor.safe_start(start, high_watermark);
                        let partition = &cursor.assignment.partition;
                        if cursor.is_verified() && start > partition.log_start_offset() {
                            self.copier
                                .starts
                                .borrow_mut()
                                .insert(partition.id, (Rc::clone(partition), start));
                        }
                        all.push((key, scanned));
                    }
                    Err(interruption) => self.remove(&key, interruption),
                }
            }
        }
        // A partition that has left may be admitted again, at another position, before the batches are stored.
        all.retain(|(key, _)| self.cursors.contains_key(key));
        all
    }

    async fn store(&mut self, all: Vec<(PartitionKey, Scanned)>) {
        for (key, scanned) in all {
            let Some(cursor) = self.cursors.get_mut(&key) else { continue };
            if let Err(interruption) = cursor.store(scanned).await {
                self.remove(&key, interruption);
            }
        }
    }

    fn remove(&mut self, key: &PartitionKey, interruption: Interruption) {
        if let Some(cursor) = self.cursors.remove(key) {
            self.copier.interrupt(cursor, interruption);
        }
    }
}
