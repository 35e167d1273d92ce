//! The consumer's fetch loop: tracks the fetch position of each partition and returns record batches.
//!
//! The next Fetch request is sent as soon as the batch headers of a response are parsed, so the broker works
//! while this thread processes the records. After a retriable failure, the fetcher reconnects and resumes
//! from its positions until the retry timeout expires. No record is skipped or returned twice. If the
//! partitions have moved to different leaders, the responses of those leaders are processed round-robin.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use reactor::Instant;
use wire::kafka::Records;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic};
use wire::kafka::record_batch::{Batch, Batches};

use crate::batch_filter::BatchFilter;
use crate::client::IsolationLevel;
use crate::client::{ClientError, Cluster, Connection, LATEST, PartitionLeader, PendingResponse, Topic};
use crate::limits::RETRY_BACKOFF;

/// Fetch sizes, wait times and timeouts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FetchSettings {
    pub(crate) max_wait: Duration,
    pub(crate) min_bytes: i32,
    pub(crate) max_bytes: i32,
    pub(crate) partition_max_bytes: i32,
    pub(crate) isolation: IsolationLevel,
    /// How long a response may take in addition to `max_wait`.
    pub(crate) timeout: Duration,
    /// How long to keep retrying after a retriable failure.
    pub(crate) retry_timeout: Duration,
}

/// The new batches of one partition.
pub(crate) struct FetchedPartition {
    pub(crate) partition: i32,
    pub(crate) batches: Vec<Batch>,
    /// Offset ranges that were filtered out: control batches and batches of aborted transactions.
    pub(crate) filtered: Vec<Range<i64>>,
}

struct Position {
    leader: PartitionLeader,
    connection: Option<Rc<Connection>>,
    next_offset: i64,
    /// The most recently reported high watermark.
    high_watermark: i64,
    /// The offset at which to stop (exclusive), or `i64::MAX` to never stop.
    end: i64,
}

/// Fetches a set of partitions that initially have the same leader.
pub(crate) struct Fetcher {
    cluster: Rc<Cluster>,
    topic: Topic,
    settings: FetchSettings,
    /// The fetch positions, sorted by partition.
    positions: Vec<Position>,
    /// The in-flight request to each leader. Empty while disconnected.
    pending: VecDeque<(Rc<Connection>, PendingResponse<FetchRequest>)>,
    failing_since: Option<Instant>,
    failures: u64,
}

impl Fetcher {
    /// Creates a fetcher for `partitions`, each given with its start and end offset. An end of `i64::MAX`
    /// means unbounded.
    pub(crate) fn new(
        cluster: Rc<Cluster>,
        topic: Topic,
        settings: FetchSettings,
        partitions: impl IntoIterator<Item = (PartitionLeader, i64, i64)>,
    ) -> Self {
        let position = |(leader, next_offset, end)| Position {
            leader,
            connection: None,
            next_offset,
            high_watermark: next_offset,
            end,
        };
        let positions =
            partitions.into_iter().map(position).filter(|position| position.next_offset < position.end);
        let mut positions: Vec<Position> = positions.collect();
        positions.sort_unstable_by_key(|position| position.leader.partition);
        Self {
            cluster,
            topic,
            settings,
            positions,
            pending: VecDeque::new(),
            failing_since: None,
            failures: 0,
        }
    }

    /// Sets the offsets at which to stop. Partitions that are not in `ends` are unchanged.
    pub(crate) fn set_ends(&mut self, ends: &HashMap<i32, i64>) {
        for position in &mut self.positions {
            if let Some(end) = ends.get(&position.leader.partition) {
                position.end = *end;
            }
        }
        self.positions.retain(|position| position.next_offset < position.end);
    }

    /// Returns whether every partition has reached its end offset.
    pub(crate) fn is_done(&self) -> bool {
        self.positions.is_empty()
    }

    /// Returns the number of failed requests that were retried.
    pub(crate) fn failures(&self) -> u64 {
        self.failures
    }

    /// Returns the total consumer lag in records, as of the latest responses.
    pub(crate) fn lag(&self) -> i64 {
        let behind = |position: &Position| position.high_watermark.min(position.end) - position.next_offset;
        self.positions.iter().map(|position| behind(position).max(0)).sum()
    }

    /// Refreshes the high watermarks with `ListOffsets`. A slow consumer needs this because its Fetch
    /// responses are stale.
    pub(crate) async fn refresh_lag(&mut self) -> Result<(), ClientError> {
        let partitions: Vec<PartitionLeader> =
            self.positions.iter().map(|position| position.leader).collect();
        let ends = self.cluster.offsets(&self.topic.name, &partitions, LATEST).await?;
        for position in &mut self.positions {
            if let Some(end) = ends.get(&position.leader.partition) {
                position.high_watermark = *end;
            }
        }
        Ok(())
    }

    /// Returns the next batches. The result is empty if no new records arrived within `max_wait`.
    pub(crate) async fn next(&mut self) -> Result<Vec<FetchedPartition>, ClientError> {
        loop {
            let error = match self.fetch_once().await {
                Ok(fetched) => {
                    self.failing_since = None;
                    return Ok(fetched);
                }
                Err(error) => error,
            };
            let since = *self.failing_since.get_or_insert_with(reactor::now);
            if !error.is_retriable() || since.elapsed() >= self.settings.retry_timeout {
                return Err(error);
            }
            self.failures += 1;
            self.pending.clear();
            self.cluster.reset_connection();
            reactor::sleep(RETRY_BACKOFF).await;
        }
    }

    async fn fetch_once(&mut self) -> Result<Vec<FetchedPartition>, ClientError> {
        if self.pending.is_empty() {
            self.connect().await?;
        }
        let Some((connection, pending_response)) = self.pending.pop_front() else { return Ok(Vec::new()) };
        let timeout = self.settings.max_wait + self.settings.timeout;
        let response = reactor::timeout(timeout, pending_response.wait()).await.unwrap_or_else(|_| {
            let address = connection.address().to_owned();
            Err(ClientError::Timeout { address, context: "Fetch".to_owned() })
        })?;
        let fetched = self.process_response(response)?;
        self.positions.retain(|position| position.next_offset < position.end);
        if self.send(connection).await.is_err() {
            // The next call reconnects and reports the error if it persists.
            self.pending.clear();
        }
        Ok(fetched)
    }

    async fn send(&mut self, connection: Rc<Connection>) -> Result<(), ClientError> {
        let uses_connection = |position: &&Position| {
            position.connection.as_ref().is_some_and(|route| Rc::ptr_eq(route, &connection))
        };
        let partition = |position: &Position| FetchPartition {
            partition: position.leader.partition,
            fetch_offset: position.next_offset,
            partition_max_bytes: self.settings.partition_max_bytes,
            ..FetchPartition::default()
        };
        let request = FetchRequest {
            max_wait_ms: self.settings.max_wait.as_millis() as i32,
            min_bytes: self.settings.min_bytes,
            max_bytes: self.settings.max_bytes,
            isolation_level: self.settings.isolation.level(),
            topics: vec![FetchTopic {
                topic: self.topic.name.clone(),
                topic_id: self.topic.id,
                partitions: self.positions.iter().filter(uses_connection).map(partition).collect(),
            }],
            ..FetchRequest::default()
        };
        if !request.topics[0].partitions.is_empty() {
            let pending_response = connection.send(&request).await?;
            self.pending.push_back((connection, pending_response));
        }
        Ok(())
    }

    async fn connect(&mut self) -> Result<(), ClientError> {
        let partitions: Vec<PartitionLeader> =
            self.positions.iter().map(|position| position.leader).collect();
        let connections = self.cluster.connect_to_leaders(&self.topic.name, &partitions).await?;
        for (position, route) in self.positions.iter_mut().zip(&connections) {
            position.connection = Some(route.clone());
        }
        for route in connections {
            if !self.pending.iter().any(|(busy, _)| Rc::ptr_eq(busy, &route)) {
                self.send(route).await?;
            }
        }
        Ok(())
    }

    /// Extracts the new batches from a response and advances the fetch positions past them.
    fn process_response(&mut self, response: FetchResponse) -> Result<Vec<FetchedPartition>, ClientError> {
        if response.error_code != 0 {
            return Err(ClientError::broker("cannot fetch", response.error_code, None));
        }
        let mut partitions: Vec<_> =
            response.responses.into_iter().flat_map(|topic| topic.partitions).collect();
        // Handle errors first. An error discards the whole response, so no position may have advanced by
        // then.
        partitions.sort_by_key(|data| data.error_code == 0);
        let mut all = Vec::new();
        for data in partitions {
            let index = self
                .positions
                .binary_search_by_key(&data.partition_index, |position| position.leader.partition);
            // The partition reached its end offset after the request was sent.
            let Ok(index) = index else { continue };
            let position = &mut self.positions[index];
            if data.error_code != 0 {
                let name = self.topic.name.as_str();
                let context = format!(
                    "cannot fetch {name}-{} at offset {}",
                    data.partition_index, position.next_offset
                );
                return Err(ClientError::broker(context, data.error_code, None));
            }
            // A response that waited for a slow consumer is older than the last refresh of the lag.
            position.high_watermark = position.high_watermark.max(data.high_watermark);
            let Records::Bytes(parts) = data.records else { continue };
            let mut fetched = FetchedPartition {
                partition: data.partition_index,
                batches: Vec::new(),
                filtered: Vec::new(),
            };
            let mut filter = BatchFilter::new(data.aborted_transactions.unwrap_or_default());
            for part in parts {
                position.advance(part, &mut filter, &mut fetched).map_err(|reason| {
                    ClientError::Corrupt(format!(
                        "{}-{}: {reason}",
                        self.topic.name.as_str(),
                        data.partition_index
                    ))
                })?;
            }
            if !(fetched.batches.is_empty() && fetched.filtered.is_empty()) {
                all.push(fetched);
            }
        }
        Ok(all)
    }
}

impl Position {
    /// Collects the batches that end after the fetch position, and advances it. A truncated last batch is
    /// left for the next fetch.
    fn advance(
        &mut self,
        bytes: Bytes,
        filter: &mut BatchFilter,
        out: &mut FetchedPartition,
    ) -> Result<(), String> {
        for batch in Batches::new(bytes) {
            let batch = batch.map_err(|error| error.to_string())?;
            let is_visible = filter.accept(&batch)?;
            let (first, next) = (batch.header.base_offset, batch.header.next_offset());
            if next <= self.next_offset {
                continue;
            }
            self.next_offset = next;
            if is_visible {
                out.batches.push(batch);
            } else {
                out.filtered.push(first..next);
            }
        }
        Ok(())
    }
}
