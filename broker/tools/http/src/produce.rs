//! `POST /topics/TOPIC`: appends the records of a request with `acks=all`.
//!
//! The whole body is parsed before anything is written. The batches come from an idempotent producer, so the
//! proxy's own retries never duplicate a record. A request is not atomic: when a batch fails, the rest of its
//! partition is not sent, and the response says which records were acknowledged.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;
use std::time::Duration;

use broker_client::cluster::IfMissing;
use broker_client::error::CliError;
use broker_client::position::now_ms;
use broker_client::producing::{Idempotence, reject_commands_by_offset};
use broker_command_line::CommandLine;
use bytes::Bytes;
use futures_util::future::join_all;
use hyper::body::Incoming;
use hyper::{Request, StatusCode};
use serde_json::json;
use tokio::time::Instant;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::partitioner::partition_of;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, ProduceResponse, TopicProduceData};
use wire::kafka::reserved_headers::MESSAGE_ID;
use wire::kafka::{Str, Uuid};

use crate::Proxy;
use crate::access::Caller;
use crate::body::{self, Encoding, Submitted};
use crate::client::{Backoff, Client, Topic, rotated, with_retries};
use crate::error::{HttpError, check_partition};
use crate::limits::{BATCH_BYTES_MAX, BODY_BYTES_MAX, PRODUCER_IDLE_TIMEOUT};
use crate::memory::Reservation;
use crate::pool::Pool;
use crate::query::Query;
use crate::response::{self, Response};

/// How long a leader waits for its followers before it reports a timeout.
const REPLICATION_WAIT: Duration = Duration::from_secs(5);
/// How long to wait for automatic topic creation. The broker does not say whether it is enabled.
const AUTO_CREATE_WAIT: Duration = Duration::from_secs(3);

/// The idle producers, by caller, topic name and topic ID.
pub(crate) type Producers = Pool<(Caller, Str, Uuid), Idempotence>;

struct Batch {
    bytes: Bytes,
    /// The position of each record in the request.
    positions: Vec<usize>,
}

/// The progress of one request.
struct Delivery {
    /// The unacknowledged batches of each partition. No queue is empty.
    pending: BTreeMap<i32, VecDeque<Batch>>,
    /// The partition of each record, and its offset once it is acknowledged.
    results: Vec<(i32, Option<i64>)>,
    /// The error of each partition that was given up.
    failures: BTreeMap<i32, HttpError>,
}

/// Produces to a topic, or to one of its partitions.
pub(crate) async fn handle(
    proxy: &Proxy,
    client: &Client,
    name: &str,
    partition: Option<i32>,
    request: &mut Request<Incoming>,
) -> Result<Response, HttpError> {
    let query = Query::parse(request.uri().query().unwrap_or_default(), &["format", "key", "header"])?;
    let encoding = Encoding::of(request.headers(), &query)?;
    let existing = match with_retries(async || client.topic(name, IfMissing::Fail).await).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => None,
        found => Some(found?),
    };
    let records = body::parse(&body::read(request.body_mut(), BODY_BYTES_MAX).await?, encoding, &query)?;
    // At most two copies exist at once: the batches, and either the parsed records or the encoded requests.
    let mut reservation = Reservation::default();
    reservation
        .resize(records.iter().map(|record| 2 * record.size_bytes() + size_of::<Submitted>()).sum())?;
    let mut topic = match existing {
        Some(topic) => topic,
        None => create_topic(client, name).await?,
    };
    let partitions = choose_partitions(&topic, partition, &records)?;
    let key = (client.caller.clone(), topic.name.clone(), topic.id);
    let mut producer = match proxy.producers.take(&key) {
        Some(producer) => producer,
        None => with_retries(async || new_producer(client, name).await).await?,
    };
    let mut delivery = Delivery::new(records, &partitions, &mut producer)?;
    if let Err(error) = delivery.send(client, &mut topic).await {
        delivery.failures.extend(delivery.pending.keys().map(|partition| (*partition, error.clone())));
    }
    // After a failure, the producer's sequence numbers no longer match those of the brokers.
    if delivery.failures.is_empty() {
        proxy.producers.put(key, producer, Instant::now() + PRODUCER_IDLE_TIMEOUT);
    }
    proxy
        .metrics
        .produced
        .inc_by(delivery.results.iter().filter(|(_, offset)| offset.is_some()).count() as u64);
    Ok(delivery.response(encoding))
}

async fn create_topic(client: &Client, name: &str) -> Result<Topic, HttpError> {
    let start = Instant::now();
    with_retries(async || match client.topic(name, IfMissing::Create).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => {
            let status = if start.elapsed() < AUTO_CREATE_WAIT {
                StatusCode::SERVICE_UNAVAILABLE
            } else {
                error.status
            };
            let advice = format!(
                "the broker has not created it; run `{}`",
                CommandLine::new("corelane topic create").name(name)
            );
            Err(HttpError::new(status, format!("{}, and {advice}", error.message)))
        }
        outcome => outcome,
    })
    .await
}

async fn new_producer(client: &Client, topic: &str) -> Result<Idempotence, HttpError> {
    let response = client.call_any(&InitProducerIdRequest::default()).await?;
    CliError::check(|| format!("cannot start a producer for topic {topic}"), response.error_code, None)?;
    Ok(Idempotence::new(response.producer_id, response.producer_epoch))
}

/// Returns the partition of each record. A key selects it as in the Java client. A message ID stands in for a missing
/// key, because deduplication works per partition. All other records share one partition, which keeps their order.
fn choose_partitions(
    topic: &Topic,
    in_path: Option<i32>,
    records: &[Submitted],
) -> Result<Vec<i32>, HttpError> {
    let available =
        topic.leaders.iter().filter(|(_, leader)| leader.is_some()).map(|(partition, _)| *partition);
    let (shared, count) = (rotated(available).first().copied().unwrap_or(0), topic.leaders.len());
    let choose = |submitted: &Submitted| {
        if let Some(partition) = in_path.or(submitted.partition) {
            return topic.require(partition).map(|()| partition);
        }
        let headers = borrowed_headers(submitted);
        if count > 1 && reject_commands_by_offset(&headers).is_err() {
            return Err(HttpError::bad_request(
                "a header names a record by its offset, so the path must name its partition",
            ));
        }
        let message_id = || headers.iter().rfind(|(name, _)| *name == MESSAGE_ID)?.1;
        Ok(submitted
            .record
            .key
            .as_deref()
            .or_else(message_id)
            .map_or(shared, |key| partition_of(key, count) as i32))
    };
    records.iter().map(choose).collect()
}

fn borrowed_headers(submitted: &Submitted) -> Vec<(&str, Option<&[u8]>)> {
    submitted.record.headers.iter().map(|(name, value)| (name.as_str(), value.as_deref())).collect()
}

impl Delivery {
    fn new(
        records: Vec<Submitted>,
        partitions: &[i32],
        producer: &mut Idempotence,
    ) -> Result<Self, HttpError> {
        let (mut builders, now) = (BTreeMap::<i32, Vec<(BatchBuilder, Vec<usize>)>>::new(), now_ms());
        for (position, (submitted, partition)) in records.iter().zip(partitions).enumerate() {
            let (batches, record) = (builders.entry(*partition).or_default(), &submitted.record);
            let (mut builder, mut positions) = batches
                .pop_if(|(last, _)| last.size() + submitted.size_bytes() <= BATCH_BYTES_MAX)
                .unwrap_or_else(|| (BatchBuilder::new(Codec::None), Vec::new()));
            builder.push(&NewRecord {
                timestamp: record.timestamp.unwrap_or(now),
                key: record.key.as_deref(),
                value: record.value.as_deref(),
                headers: &borrowed_headers(submitted),
            });
            positions.push(position);
            batches.push((builder, positions));
        }
        let mut pending = BTreeMap::<i32, VecDeque<Batch>>::new();
        for (partition, batches) in builders {
            for (builder, positions) in batches {
                let bytes = builder.producer(producer.for_partition(partition)).build();
                let bytes = bytes.map_err(|error| HttpError::bad_request(error.to_string()))?;
                producer.advance(partition, positions.len());
                pending.entry(partition).or_default().push_back(Batch { bytes, positions });
            }
        }
        let results = partitions.iter().map(|partition| (*partition, None)).collect();
        Ok(Self { pending, results, failures: BTreeMap::new() })
    }

    /// Sends the batches in rounds of one per partition. An error applies to all batches that are still pending.
    async fn send(&mut self, client: &Client, topic: &mut Topic) -> Result<(), HttpError> {
        let mut backoff = Backoff::default();
        while !self.pending.is_empty() {
            let calls = topic.by_leader(self.pending.keys().copied()).into_iter().map(|(leader, led)| {
                let request = self.request(topic, &led);
                async move {
                    let throttle = |response: &ProduceResponse| response.throttle_time_ms;
                    (led, client.call(leader.as_deref(), &request, REPLICATION_WAIT, throttle).await)
                }
            });
            let (responses, mut transient) = (join_all(calls).await, None);
            for (led, response) in responses {
                for partition in led {
                    let response = response.as_ref().map_err(HttpError::clone);
                    match response.and_then(|response| base_offset(response, partition)) {
                        Ok(offset) => self.acknowledge(partition, offset),
                        Err(error) if error.is_transient() => transient = Some(error),
                        Err(error) => {
                            self.pending.remove(&partition);
                            self.failures.insert(partition, error);
                        }
                    }
                }
            }
            self.pending.retain(|_, batches| !batches.is_empty());
            if let Some(error) = transient {
                backoff.wait(error).await?;
                client.refresh(topic).await?;
            }
        }
        Ok(())
    }

    fn request(&self, topic: &Topic, partitions: &[i32]) -> ProduceRequest {
        let first_batch = |&index: &i32| PartitionProduceData {
            index,
            records: Some(self.pending[&index][0].bytes.clone()),
        };
        let partition_data = partitions.iter().map(first_batch).collect();
        ProduceRequest {
            acks: -1,
            timeout_ms: REPLICATION_WAIT.as_millis() as i32,
            topic_data: vec![TopicProduceData {
                name: topic.name.clone(),
                partition_data,
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    fn acknowledge(&mut self, partition: i32, base_offset: i64) {
        let batch = self.pending.get_mut(&partition).and_then(VecDeque::pop_front);
        for (position, offset) in batch.into_iter().flat_map(|batch| batch.positions).zip(base_offset..) {
            self.results[position].1 = Some(if base_offset < 0 { -1 } else { offset });
        }
    }

    /// Lists the result of each record. As in the REST Proxy, its `error_code` is 2 if a retry may succeed, or else 1.
    fn response(&self, encoding: Encoding) -> Response {
        let (content_type, no_schemas, no_error) = match encoding {
            Encoding::Native(_) => (response::JSON, "", ""),
            Encoding::RestJson | Encoding::RestBinary => (
                "application/vnd.kafka.v2+json",
                r#""key_schema_id":null,"value_schema_id":null,"#,
                r#","error_code":null,"error":null"#,
            ),
        };
        let failure = self.failures.values().min_by_key(|error| error.status);
        let summary = failure.map_or_else(String::new, |error| {
            format!(r#""error_code":{},"message":{},"#, error.status.as_u16(), json!(error.message))
        });
        let mut text = format!(r#"{{{summary}{no_schemas}"offsets":["#);
        for (partition, offset) in &self.results {
            // Writing to a string cannot fail.
            let _ = if let Some(offset) = offset {
                write!(text, r#"{{"partition":{partition},"offset":{offset}{no_error}}},"#)
            } else {
                let error = &self.failures[partition];
                let (code, status) = (if error.is_transient() { 2 } else { 1 }, error.status);
                write!(
                    text,
                    r#"{{"partition":{partition},"offset":null,"error_code":{code},"error":"{status}"}},"#
                )
            };
        }
        text.pop();
        response::new(failure.map_or(StatusCode::OK, |error| error.status), content_type, text + "]}\n")
    }
}

fn base_offset(response: &ProduceResponse, partition: i32) -> Result<i64, HttpError> {
    let mut results = response.responses.iter().flat_map(|topic| &topic.partition_responses);
    let result = results.find(|result| result.index == partition);
    let result = result.ok_or_else(|| HttpError::bad_gateway("the broker's response lacks a partition"))?;
    check_partition(partition, result.error_code, result.error_message.as_deref())?;
    Ok(result.base_offset)
}
