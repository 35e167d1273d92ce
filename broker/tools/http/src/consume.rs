//! `GET /topics/TOPIC/records`: returns the next records of a topic, waiting for them if asked to.
//!
//! A poll fetches from all leaders at once, in rounds. The first round does not wait. A later one ends as soon as one
//! leader has records. The other fetches then finish in the background, because canceling one would close its
//! connection. A round waits no longer than the poll has lasted, so such fetches do not pile up behind a busy consumer.
//!
//! The first round fetches about as much as `limit` small records take, and each later one more.

use std::collections::BTreeMap;
use std::time::Duration;

use broker_client::cluster::IfMissing;
use broker_client::error::CliError;
use broker_client::fetch::{Fetch, PARTITION_BYTES};
use broker_client::offsets::{EARLIEST, LATEST};
use broker_client::position::Position;
use broker_client::units::parse_duration_ms;
use futures_util::future::select_all;
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::Instant;
use wire::kafka::ErrorCode;
use wire::kafka::fetch::{FetchRequest, FetchResponse, PartitionData};

use crate::client::{Backoff, Client, Topic, rotated, with_retries};
use crate::cursor::{self, Cursor};
use crate::error::{HttpError, check_partition};
use crate::limits::{CURSOR_PARTITIONS_MAX, PAGE_BYTES, POLL_TIMEOUT_MAX, RECORDS_MAX};
use crate::page::Page;
use crate::query::{Format, Query, check_name};
use crate::remainder::{NextPage, Remainder};
use crate::response::{self, Response, set_header};
use crate::{Proxy, groups};

const PARAMETERS: [&str; 8] =
    ["from", "offset", "cursor", "group", "timeout", "limit", "format", "isolation"];
const DEFAULT_LIMIT: usize = 1000;
/// The size of the first round's fetches for each record of the page.
const FETCH_BYTES_PER_RECORD: usize = 256;
const FETCH_BYTES_MIN: usize = 16 << 10;
/// The factor by which the fetches grow with each round, up to [`PAGE_BYTES`].
const FETCH_GROWTH: usize = 4;
const ROUND_WAIT_MIN: Duration = Duration::from_millis(20);
/// The longest wait of one round, and therefore the time in which a poll notices a shutdown.
const ROUND_WAIT_MAX: Duration = Duration::from_secs(2);
/// How long even a poll without a timeout continues while it has neither records nor reached the end. This happens
/// with tiered records and after aborted transactions.
const CATCH_UP_WAIT: Duration = Duration::from_secs(5);

/// The parameters that select where a poll starts.
struct Start<'a> {
    partition: Option<i32>,
    cursor: Cursor,
    group: Option<&'a str>,
    from: Position,
    read_committed: bool,
}

struct Poll<'a> {
    client: &'a Client,
    topic: Topic,
    read_committed: bool,
    cursor: Cursor,
    /// The end offset of each partition whose leader has responded.
    ends: BTreeMap<i32, i64>,
    /// The number of offsets after the client's position that were deleted before it read them.
    skipped: i64,
    page: Page,
}

/// Reads a topic, or one of its partitions.
pub(crate) async fn handle(
    proxy: &Proxy,
    client: &Client,
    name: &str,
    partition: Option<i32>,
    query: &str,
) -> Result<Response, HttpError> {
    let query = Query::parse(query, &PARAMETERS)?;
    let start = Start::parse(&query, partition)?;
    let timeout = query.parsed("timeout", "milliseconds or a duration such as 30s, up to 60s", |text| {
        let ms = text.parse().ok().or_else(|| parse_duration_ms(text))?;
        Some(Duration::from_millis(ms)).filter(|timeout| *timeout <= POLL_TIMEOUT_MAX)
    })?;
    let limit = query.parsed("limit", &format!("a number from 1 to {RECORDS_MAX}"), |text| {
        text.parse::<usize>().ok().filter(|limit| (1..=RECORDS_MAX).contains(limit))
    })?;
    let format = query.format()?.unwrap_or(Format::Json);
    let begin = async |topic: Topic| {
        let (cursor, read_committed) = (start.resolve(client, &topic).await?, start.read_committed);
        let page = Page::new(format, limit.unwrap_or(DEFAULT_LIMIT));
        let mut poll =
            Poll { client, topic, read_committed, cursor, ends: BTreeMap::new(), skipped: 0, page };
        if let Some(remainder) = proxy.remainders.batches.take(&poll.next_page()) {
            poll.resume(remainder).await;
        }
        Ok::<_, HttpError>(poll)
    };
    // Recent metadata suffices only if the leaders confirm a remainder, and with it the topic's ID.
    let resumed = match proxy.remainders.topics.take(&(client.caller.clone(), name.into())) {
        Some(topic) => begin(topic).await.ok().filter(|poll| poll.lag().is_some()),
        None => None,
    };
    let mut poll = match resumed {
        Some(poll) => poll,
        None => with_retries(async || begin(client.topic(name, IfMissing::Fail).await?).await).await?,
    };
    if !poll.page.is_full() {
        poll.run(proxy, timeout.unwrap_or_default()).await?;
    }
    if let Some(batch) = poll.page.unread.take().filter(|_| poll.topic.is_append_only && poll.lag().is_some())
    {
        Remainder { batch, ends: poll.ends.clone() }.keep(&proxy.remainders, poll.next_page(), &poll.topic);
    }
    proxy.metrics.consumed.inc_by(poll.page.record_count as u64);
    Ok(poll.into_response())
}

/// Responds with the start and end offsets of a topic's partitions.
pub(crate) async fn describe(client: &Client, name: &str) -> Result<Response, HttpError> {
    let topic = client.topic(name, IfMissing::Fail).await?;
    let partitions: Vec<_> = topic.leaders.keys().copied().collect();
    let starts = client.list_offsets(&topic, &partitions, EARLIEST, false).await?;
    let ends = client.list_offsets(&topic, &partitions, LATEST, false).await?;
    let describe = |index: &i32| json!({ "partition": index, "beginning_offset": starts[index], "end_offset": ends[index] });
    Ok(response::json(
        &json!({ "name": name, "partitions": partitions.iter().map(describe).collect::<Value>() }),
    ))
}

impl<'a> Start<'a> {
    fn parse(query: &'a Query, partition: Option<i32>) -> Result<Self, HttpError> {
        let from = match (query.get("from"), query.get("offset")) {
            (Some(_), Some(_)) => {
                return Err(HttpError::bad_request("offset is another name for from; use only one"));
            }
            (from, offset) => Position::parse(from.or(offset).unwrap_or("beginning"))?,
        };
        let read_committed =
            query.parsed("isolation", "read_committed or read_uncommitted", |text| match text {
                "read_committed" => Some(true),
                "read_uncommitted" => Some(false),
                _ => None,
            })?;
        Ok(Self {
            partition,
            cursor: cursor::from_query(query)?,
            group: query.get("group").map(check_name).transpose()?,
            from,
            read_committed: read_committed.unwrap_or(true),
        })
    }

    /// Returns the first offset to fetch from each partition. Offset 0 stands for the log start offset.
    async fn resolve(&self, client: &Client, topic: &Topic) -> Result<Cursor, HttpError> {
        self.cursor.keys().chain(&self.partition).try_for_each(|partition| topic.require(*partition))?;
        let is_selected = |partition: &i32| self.partition.is_none_or(|selected| selected == *partition);
        let mut missing: Vec<_> = topic.leaders.keys().copied().filter(is_selected).collect();
        if missing.len() > CURSOR_PARTITIONS_MAX {
            return Err(HttpError::bad_request(format!(
                "the topic has more than {CURSOR_PARTITIONS_MAX} partitions; read them one at a time"
            )));
        }
        let mut cursor = match self.group {
            Some(group) if self.cursor.is_empty() => groups::position(client, group, topic, &missing).await?,
            _ => self.cursor.clone(),
        };
        cursor.retain(|partition, _| is_selected(partition));
        missing.retain(|partition| !cursor.contains_key(partition));
        // A partition that the position lacks was added later, so all of its records are new.
        let from = if cursor.is_empty() { self.from } else { Position::Beginning };
        let list = |timestamp| client.list_offsets(topic, &missing, timestamp, self.read_committed);
        match (from, self.partition) {
            (Position::Beginning, _) => cursor.extend(missing.iter().map(|partition| (*partition, 0))),
            (Position::Offset(offset), Some(partition)) => cursor.extend([(partition, offset)]),
            _ => {
                let (starts, ends) = (list(EARLIEST).await?, list(LATEST).await?);
                let at_time = if let Position::Time(ms) = from { list(ms).await? } else { BTreeMap::new() };
                cursor.extend(missing.iter().map(|partition| {
                    (
                        *partition,
                        from.offset_within(
                            starts[partition],
                            ends[partition],
                            at_time.get(partition).copied(),
                        ),
                    )
                }));
            }
        }
        Ok(cursor)
    }
}

impl Poll<'_> {
    fn next_page(&self) -> NextPage {
        let (caller, cursor) = (self.client.caller.clone(), self.cursor.clone());
        NextPage {
            caller,
            topic: self.topic.id,
            elections: self.topic.elections,
            read_committed: self.read_committed,
            cursor,
        }
    }

    /// Adds the records of a remainder, if the leaders confirm that they would return them. Fetching at the former end
    /// offsets checks the caller's permission and reports the log start offsets, but returns only new records.
    ///
    /// A failure is left for an ordinary round to repeat and to report.
    async fn resume(&mut self, Remainder { batch, ends }: Remainder) {
        if !self.topic.is_append_only {
            return;
        }
        let mut confirmed = BTreeMap::new();
        for fetch in self.start_fetches(&ends, Duration::ZERO, 1) {
            let Ok(Ok(response)) = fetch.await else { return };
            for data in response.responses.iter().flat_map(|topic| &topic.partitions) {
                let position = self.cursor.get(&data.partition_index);
                if data.error_code == 0 && position.is_some_and(|position| *position >= data.log_start_offset)
                {
                    confirmed.insert(data.partition_index, end_offset(data, self.read_committed));
                }
            }
        }
        if confirmed.len() == self.cursor.len()
            && let Some(position) = self.cursor.get_mut(&batch.records.partition)
        {
            self.ends = confirmed;
            let _ = self.page.add_batch(&self.topic.name, batch, position);
        }
    }

    async fn run(&mut self, proxy: &Proxy, timeout: Duration) -> Result<(), HttpError> {
        let (start, mut wait, mut backoff) = (Instant::now(), Duration::ZERO, Backoff::default());
        let mut bytes = (self.page.records_max * FETCH_BYTES_PER_RECORD).clamp(FETCH_BYTES_MIN, PAGE_BYTES);
        loop {
            let before = self.cursor.clone();
            let outcome = self.fetch_round(wait, bytes).await;
            let may_be_cut =
                bytes < PAGE_BYTES && self.cursor != before && self.lag().is_some_and(|lag| lag > 0);
            bytes = PAGE_BYTES.min(bytes * FETCH_GROWTH);
            if may_be_cut && outcome.is_ok() && !self.page.is_full() {
                wait = Duration::ZERO;
                continue;
            }
            // A failed partition does not hold back the records of the others. Its position stays unchanged.
            if self.page.record_count > 0 {
                return Ok(());
            }
            if *proxy.stopping.borrow() {
                return outcome;
            }
            if let Err(error) = outcome {
                backoff.wait(error).await?;
                self.client.refresh(&mut self.topic).await?;
                wait = Duration::ZERO;
                continue;
            }
            backoff = Backoff::default();
            let limit = if self.lag() == Some(0) { timeout } else { timeout.max(CATCH_UP_WAIT) };
            let Some(remaining) = limit.checked_sub(start.elapsed()) else { return Ok(()) };
            wait = start.elapsed().min(remaining).clamp(ROUND_WAIT_MIN, ROUND_WAIT_MAX);
        }
    }

    /// Fetches about `bytes` in total from all leaders, and returns the first error.
    async fn fetch_round(&mut self, wait: Duration, bytes: usize) -> Result<(), HttpError> {
        let (mut fetches, mut outcome) = (self.start_fetches(&self.cursor, wait, bytes), Ok(()));
        while !fetches.is_empty() && (wait.is_zero() || self.page.record_count == 0) {
            // Without a wait, the order is fixed, so that the fastest leader does not fill every page.
            let candidates = if wait.is_zero() { 1 } else { fetches.len() };
            let (joined, index, _) = select_all(&mut fetches[..candidates]).await;
            fetches.remove(index);
            match joined.unwrap_or_else(|error| Err(HttpError::unavailable(error.to_string()))) {
                Ok(response) => {
                    for data in response.responses.into_iter().flat_map(|topic| topic.partitions) {
                        outcome = outcome.and(self.add_partition(data).await);
                    }
                }
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        outcome
    }

    fn start_fetches(
        &self,
        offsets: &Cursor,
        wait: Duration,
        bytes: usize,
    ) -> Vec<JoinHandle<Result<FetchResponse, HttpError>>> {
        let by_leader = self.topic.by_leader(rotated(offsets.keys().copied()).into_iter());
        let max_bytes = bytes.div_ceil(by_leader.len()) as i32;
        let fetches = by_leader.into_iter().map(|(leader, led)| {
            let fetch = Fetch {
                topic: &self.topic.name,
                positions: led.into_iter().map(|partition| (partition, offsets[&partition])).collect(),
                wait,
                partition_bytes: PARTITION_BYTES,
                read_committed: self.read_committed,
            };
            let (client, mut request) = (self.client.clone(), FetchRequest { max_bytes, ..fetch.request() });
            request.topics[0].topic_id = self.topic.id;
            spawn_local(async move {
                let throttle = |response: &FetchResponse| response.throttle_time_ms;
                let response = client.call(leader.as_deref(), &request, wait, throttle).await?;
                CliError::check(|| "fetch failed".to_owned(), response.error_code, None)?;
                Ok(response)
            })
        });
        fetches.collect()
    }

    async fn add_partition(&mut self, data: PartitionData) -> Result<(), HttpError> {
        let partition = data.partition_index;
        let Some(position) = self.cursor.get_mut(&partition) else { return Ok(()) };
        let is_out_of_range = data.error_code == ErrorCode::OffsetOutOfRange.code();
        let start = if is_out_of_range {
            self.ends.remove(&partition);
            self.client.list_offsets(&self.topic, &[partition], EARLIEST, false).await?[&partition]
        } else {
            check_partition(partition, data.error_code, None)?;
            self.ends.insert(partition, end_offset(&data, self.read_committed));
            // A memory topic that has lost its records continues after them without an error.
            data.log_start_offset
        };
        if *position < start {
            self.skipped += if *position > 0 { start - *position } else { 0 };
            *position = start;
        } else if is_out_of_range {
            return Err(HttpError::new(
                StatusCode::RANGE_NOT_SATISFIABLE,
                format!(
                    "offset {position} is past the end of partition {partition}; was the topic recreated?"
                ),
            ));
        }
        self.page.fill(&self.topic.name, data, position)
    }

    /// Returns the number of offsets after the cursor, or `None` if the end of a partition is unknown.
    fn lag(&self) -> Option<i64> {
        self.cursor
            .iter()
            .map(|(partition, position)| Some((self.ends.get(partition)? - position).max(0)))
            .sum()
    }

    fn into_response(self) -> Response {
        let (lag, mut response) = (self.lag(), self.page.into_response());
        set_header(&mut response, "corelane-cursor", &cursor::to_text(&self.cursor));
        if let Some(lag) = lag {
            set_header(&mut response, "corelane-lag", &lag.to_string());
        }
        if self.skipped > 0 {
            set_header(&mut response, "corelane-skipped", &self.skipped.to_string());
        }
        response
    }
}

fn end_offset(data: &PartitionData, read_committed: bool) -> i64 {
    if read_committed { data.last_stable_offset } else { data.high_watermark }
}
