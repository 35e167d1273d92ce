//! Finds single messages by locator, offset, key or message ID.
//!
//! [`by_locator`] runs on a gateway, and [`serve`] and [`search`] run on the leader of a queue.

use std::ops::Range;
use std::rc::Rc;

use broker_features::Features;
use broker_features::limits::{QUERY_RESULT_BYTES_MAX, QUERY_WORK_BYTES_MAX};
use broker_features::record_features::key_index::{self, Key, Lookup};
use broker_features::record_features::query;
use broker_features::record_features::timers::records::{StoredRecord, read_record};
use broker_filter::Filter;
use broker_metadata::view::Operation;
use broker_shard::partition::Partition;
use wire::kafka::ErrorCode;
use wire::kafka::hidden::{Mark, is_hidden};
use wire::kafka::query_records::RecordState;
use wire::kafka::record_view::{RecordView, write_record};
use wire_rocketmq::limits::BODY_BYTES_MAX;
use wire_rocketmq::{Locator, decode_stored, encode_stored, names, property, response_code};

use crate::access;
use crate::calls::{self, By, Calls, Find, Found, Match, Queue, Search};
use crate::client::Client;
use crate::limits::{LOCATOR_CANDIDATES_MAX, QUERY_TIMEOUT};
use crate::remainders::Remainders;
use crate::request::{Failure, Outcome};

/// The property in which a check-back has its number, counted from 1.
const CHECK_TIMES: &str = "TRANSACTION_CHECK_TIMES";

/// The fields of a request that choose among several messages with the same locator.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Hints<'a> {
    /// The wire name of the message's topic, or of its original topic if it is a retry.
    pub(crate) topic: Option<&'a str>,
    pub(crate) message_id: Option<&'a str>,
}

/// Reads single committed records of a queue that this shard leads.
pub(crate) struct Finder<'a> {
    features: &'a Features,
    pub(crate) partition: Rc<Partition>,
    view_filter: Option<Filter>,
    /// The store for the batches that were read, if further lookups are likely to need them.
    remainders: Option<&'a Rc<Remainders>>,
}

/// Returns the message that a locator names, among the queues that the client may read.
///
/// A delayed or half message stands for its delivered copy. Without one, it is found only with `includes_hidden`.
///
/// # Errors
/// Fails with `QUERY_NOT_FOUND` if there is no such message, or if `hints` leave more than one.
pub(crate) async fn by_locator(
    calls: &Calls,
    client: &Client,
    locator: Locator,
    hints: Hints<'_>,
    includes_hidden: bool,
) -> Outcome<(Queue, Found)> {
    let (mut candidates, deadline) = (Vec::new(), calls::deadline());
    for queue in access::locate(client, locator, Operation::Fetch)? {
        let topic = names::wire_topic(&access::recheck(client, queue, Operation::Fetch)?.name);
        let by = By::LowOffset { bits: locator.low_offset(), includes_hidden };
        let find = Find { queue, by, rendering: client.rendering(&topic) };
        let found = calls.leader(queue, client.key(), find, deadline).await?;
        // The C++ client sends no hints, but it retries only messages that it has pulled.
        let was_pulled = client.peer().read_topics.contains(queue.id().topic);
        candidates
            .extend(found.into_iter().map(|found| ((hints.score(&topic, &found), was_pulled), queue, found)));
    }
    candidates.sort_by_key(|(score, ..)| *score);
    let not_found = |subject: &str| {
        Failure::new(response_code::QUERY_NOT_FOUND, format!("{subject} has commit log offset {}", locator.0))
    };
    let (best, queue, found) = candidates.pop().ok_or_else(|| not_found("no message"))?;
    if candidates.last().is_some_and(|(score, ..)| *score == best) {
        return Err(not_found("more than one message"));
    }
    access::copied_messages(client, queue, &found.encoded)?;
    Ok((queue, found))
}

/// Serves a [`Find`].
pub(crate) async fn serve(
    features: &Features,
    remainders: &Rc<Remainders>,
    find: Find,
) -> Outcome<Vec<Found>> {
    let finding = async {
        let finder = Finder { remainders: Some(remainders), ..Finder::open(features, find.queue).await? };
        let mut found = Vec::new();
        match find.by {
            By::Offset(offset) => {
                if let Some(record) = finder.resolve(offset, false).await? {
                    found.push(render(&find, &view_as_sent(&record))?);
                }
            }
            By::LowOffset { bits, includes_hidden } => {
                let start = query::lowest_first_offset(features, &finder.partition).await?;
                for offset in offsets_ending_in(bits, start..finder.offsets().end) {
                    if let Some(record) = finder.resolve(offset, includes_hidden).await? {
                        found.push(render(&find, &view_as_sent(&record))?);
                    }
                }
            }
            By::Undecided { offset, attempt } => {
                if let Some(record) = finder.read(offset).await?
                    && finder.state(&record).await? == RecordState::Undecided
                {
                    found.push(render_check(&find, &record, attempt)?);
                }
            }
        }
        Ok(found)
    };
    with_timeout(finding).await
}

/// Serves a [`Search`]. The matches are in descending order of offsets.
pub(crate) async fn search(features: &Features, search: Search) -> Outcome<Vec<Match>> {
    let searching = async {
        let finder = Finder::open(features, search.queue).await?;
        let key = search.key.as_bytes();
        let key = if search.is_message_id { Key::MessageId(key) } else { Key::Record(key) };
        finder.look_up(key, finder.offsets(), search.times_ms, search.count_max as usize).await
    };
    with_timeout(searching).await
}

impl Hints<'_> {
    /// Returns whether a message has the hinted ID, and whether it has the hinted topic.
    fn score(self, topic: &str, found: &Found) -> (bool, bool) {
        let Ok(message) = decode_stored(found.encoded.clone()) else { return (false, false) };
        let has = |name: &str, hint: Option<&str>| hint.is_some() && message.properties.get(name) == hint;
        (
            has(property::UNIQ_KEY, self.message_id),
            self.topic == Some(topic) || has(property::RETRY_TOPIC, self.topic),
        )
    }
}

impl<'a> Finder<'a> {
    pub(crate) async fn open(features: &'a Features, queue: Queue) -> Outcome<Self> {
        let (partition, view_filter) = query::open(&features.context, queue.id()).await?;
        Ok(Self { features, partition, view_filter, remainders: None })
    }

    /// Returns the record that was appended at `offset`, even if consumers do not see it or it was relocated.
    pub(crate) async fn read(&self, offset: i64) -> Outcome<Option<StoredRecord>> {
        let offset = query::locate(self.features, &self.partition, offset).await?;
        if !self.offsets().contains(&offset) {
            return Ok(None);
        }
        Ok(match self.remainders {
            Some(remainders) => {
                remainders.batch_at(&self.features.context, &self.partition, offset).await?.record(offset)
            }
            None => read_record(&self.partition, offset).await?,
        })
    }

    fn offsets(&self) -> Range<i64> {
        self.partition.log_start_offset()..self.partition.high_watermark()
    }

    async fn state(&self, record: &StoredRecord) -> Result<RecordState, ErrorCode> {
        // Finding the outcome of a Kafka transaction reads the batch again.
        let is_transactional = record.header.attributes.is_transactional() && record.mark().is_none();
        let remainders = self.remainders.filter(|_| is_transactional);
        let batch = remainders.and_then(|remainders| remainders.find_whole(&self.partition, record.offset));
        if batch.as_ref().is_some_and(|batch| batch.is_committed.get()) {
            return Ok(RecordState::Visible);
        }
        let state = query::state_of(self.features, &self.partition, record).await?;
        if let Some(batch) = batch {
            batch.is_committed.set(state == RecordState::Visible);
        }
        Ok(state)
    }

    fn is_in_view(&self, record: &RecordView<'_>) -> bool {
        self.view_filter.as_ref().is_none_or(|filter| filter.matches(record))
    }

    /// Returns the message that was sent to `offset`, which for a duplicate or a delayed message is another record.
    async fn resolve(&self, offset: i64, includes_hidden: bool) -> Outcome<Option<StoredRecord>> {
        let mut record = self.read(offset).await?;
        if let Some(Mark::Duplicate { original }) = record.as_ref().and_then(StoredRecord::mark) {
            record = self.read(original).await?;
        }
        let Some(record) = record else { return Ok(None) };
        let is_shown = match self.state(&record).await? {
            RecordState::Visible => self.is_in_view(&record.view()),
            RecordState::Delivered => {
                let (key, later) = (Key::OutcomeOf(record.first_offset), record.offset..i64::MAX);
                let copy = self.look_up(key, later, (i64::MIN, i64::MAX), 1).await?.pop();
                let Some(copy) = copy else { return Ok(None) };
                return self.read(copy.offset).await;
            }
            _ => {
                let is_original = matches!(record.mark(), Some(Mark::Delayed { .. } | Mark::Half { .. }));
                is_original && includes_hidden && self.view_filter.is_none()
            }
        };
        Ok(is_shown.then_some(record))
    }

    /// Returns the last `count_max` visible records with `key` whose timestamps are in the inclusive range `times_ms`.
    async fn look_up(
        &self,
        key: Key<'_>,
        mut offsets: Range<i64>,
        times_ms: (i64, i64),
        count_max: usize,
    ) -> Outcome<Vec<Match>> {
        let mut matches = Vec::new();
        while matches.len() < count_max && !offsets.is_empty() {
            let lookup = Lookup {
                key,
                offsets: offsets.clone(),
                accept: &|header, record| {
                    (times_ms.0..=times_ms.1).contains(&record.timestamp)
                        && !is_hidden(header, record)
                        && self.is_in_view(record)
                },
                limit: count_max - matches.len(),
                bytes_max: QUERY_RESULT_BYTES_MAX,
                work_bytes_max: QUERY_WORK_BYTES_MAX as u64,
            };
            let page = key_index::find(self.features, &self.partition, &lookup).await?;
            for record in &page.records {
                if self.state(record).await? == RecordState::Visible {
                    let (timestamp_ms, bytes) = (record.view().timestamp, record.size() as u32);
                    matches.push(Match { offset: record.offset, timestamp_ms, bytes });
                }
            }
            offsets.end = page.continue_before.unwrap_or(offsets.start);
        }
        Ok(matches)
    }
}

/// Bounds the work of a leader, which does not notice that its caller has given up.
async fn with_timeout<T>(work: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    let result = reactor::timeout(QUERY_TIMEOUT, work).await;
    result.map_err(|_| Failure::system("the lookup timed out; check that the topic has index.keys=true"))?
}

/// Returns the last of `offsets` whose low bits are `bits`, in descending order.
fn offsets_ending_in(bits: u32, offsets: Range<i64>) -> impl Iterator<Item = i64> {
    let last = offsets.end - 1;
    let newest = last - (last - i64::from(bits)).rem_euclid(Locator::OFFSET_PERIOD);
    let candidates = (0..LOCATOR_CANDIDATES_MAX).map(move |wraps| newest - wraps * Locator::OFFSET_PERIOD);
    candidates.take_while(move |offset| *offset >= offsets.start)
}

/// Returns the fields of a record with its first offset, from which its locator was made.
fn view_as_sent(record: &StoredRecord) -> RecordView<'_> {
    let mut view = record.view();
    view.offset = record.first_offset;
    view
}

fn render(find: &Find, record: &RecordView<'_>) -> Outcome<Found> {
    if record.value.is_some_and(|value| value.len() > BODY_BYTES_MAX) {
        let reason = format!("the record at offset {} is too large for RocketMQ clients", record.offset);
        return Err(Failure::new(response_code::MESSAGE_ILLEGAL, reason));
    }
    let mut encoded = Vec::new();
    encode_stored(record, &find.rendering.placement(find.queue), &mut encoded);
    let sender = wire_rocketmq::sender(record).map(str::to_owned);
    Ok(Found { sender, encoded: encoded.into() })
}

/// Like [`render`], for a half message in check-back number `attempt`.
fn render_check(find: &Find, stored: &StoredRecord, attempt: u32) -> Outcome<Found> {
    let (attempt, mut bytes) = (attempt.to_string(), Vec::new());
    let half = stored.view();
    let headers = half.headers().chain([(CHECK_TIMES.as_bytes(), Some(attempt.as_bytes()))]);
    write_record(&mut bytes, half.head, half.key, half.value, headers);
    render(find, &RecordView::parse(&stored.header, &bytes).map_err(|_| ErrorCode::CorruptMessage)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locator_matches_every_retained_offset_with_its_low_bits() {
        const WRAP: i64 = Locator::OFFSET_PERIOD;
        let cases = [
            (0, 0..0, vec![]),
            (WRAP as u32 - 1, 0..0, vec![]),
            (5, 0..5, vec![]),
            (5, 5..6, vec![5]),
            (5, 6..WRAP + 5, vec![]),
            (WRAP as u32 - 1, WRAP - 9..WRAP + 9, vec![WRAP - 1]),
            (5, 6..2 * WRAP + 6, vec![2 * WRAP + 5, WRAP + 5]),
        ];
        for (bits, offsets, expected) in cases {
            assert_eq!(offsets_ending_in(bits, offsets).collect::<Vec<_>>(), expected);
        }
    }
}
