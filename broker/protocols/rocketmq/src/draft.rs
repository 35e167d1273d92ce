//! Validates the messages of one request, and converts them to records.
//!
//! The requests of many clients share a batch, and one invalid record fails all of it. The gateway therefore applies
//! every rule of the leader beforehand.

use std::sync::Arc;

use broker_command_line::CommandLine;
use broker_features::record_features::timers::check_header;
use broker_ledger::{Budget, Charge};
use broker_metadata::image::Topic;
use reactor::sync::Permit;
use wire::kafka::batch_builder::BatchBuilder;
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::HEADER_LEN;
use wire::kafka::reserved_headers::{DELAY, DELIVER_AT};
use wire_rocketmq::limits::BODY_BYTES_MAX;
use wire_rocketmq::property::KEYS;
use wire_rocketmq::response_code::{MESSAGE_ILLEGAL, NO_PERMISSION};
use wire_rocketmq::{Message, Schedule};

use crate::calls::Queue;
use crate::client::Client;
use crate::limits::{RETRY_TIMEOUT, SEND_OVERHEAD_BYTES, SEND_WINDOW_BYTES};
use crate::outbox::{Entry, Outboxes};
use crate::outcome::{Failure, Outcome};

/// The records of one request, on their way to an outbox.
pub(crate) struct Draft {
    pub(crate) topic: Arc<Topic>,
    pub(crate) queue: Queue,
    pub(crate) records: BatchBuilder,
    /// Whether `durability=async` applies.
    pub(crate) may_ack_early: bool,
    needs_timers: bool,
    memory: Charge,
    /// The timestamp of the records.
    pub(crate) now_ms: i64,
}

/// Waits for `bytes` of the memory for unfinished sends, and fails before the client would time out.
pub(crate) async fn reserve(client: &Client, bytes: usize) -> Outcome<Charge> {
    let pool = client.context().shard.ledger.pool(Budget::MessagingUnconfirmed);
    if let Some(memory) = pool.try_charge(client.owner(), bytes) {
        return Ok(memory);
    }
    // Boxed to keep the future of every connection small.
    let charged = Box::pin(reactor::timeout(RETRY_TIMEOUT, pool.charge(client.owner(), bytes))).await;
    charged.map_err(|_| Failure::system("too many messages are waiting to be stored"))
}

/// Returns the largest size of the records of one request.
pub(crate) fn bytes_max(topic: &Topic) -> usize {
    BODY_BYTES_MAX.min(topic.config.max_message_bytes as usize)
}

/// Returns a `MESSAGE_ILLEGAL`, which clients do not retry.
pub(crate) fn illegal(reason: impl std::fmt::Display) -> Failure {
    Failure::new(MESSAGE_ILLEGAL, reason.to_string())
}

/// Returns the failure of a request that exceeds [`bytes_max`].
pub(crate) fn too_large(topic: &Topic) -> Failure {
    let (limit, name) = (bytes_max(topic), &topic.name);
    illegal(format!(
        "the message or batch exceeds the limit of {limit} bytes; see max.message.bytes of topic {name}"
    ))
}

impl Draft {
    /// Starts about `bytes` of records for a topic to which the client may write. A negative `index` selects any queue.
    pub(crate) fn new(topic: Arc<Topic>, index: i32, bytes: usize, memory: Charge) -> Outcome<Self> {
        let (name, count) = (&topic.name, topic.partitions.len() as i32);
        if index >= count {
            return Err(Failure::system(format!(
                "queue {index} does not exist; topic {name} has {count} queues"
            )));
        }
        if topic.config.is_mirror() {
            return Err(Failure::new(NO_PERMISSION, format!("topic {name} is a read-only mirror")));
        }
        let index = if index < 0 { (reactor::random_u64() % count as u64) as i32 } else { index };
        Ok(Self {
            queue: Queue { topic: topic.id.0, index },
            topic,
            records: BatchBuilder::new_in(Vec::with_capacity(HEADER_LEN + bytes), Codec::None),
            may_ack_early: false,
            needs_timers: false,
            memory,
            now_ms: reactor::wall_clock_ms(),
        })
    }

    /// Returns whether `message` is certain to fit the topic's limit.
    pub(crate) fn has_room_for(&self, message: &Message) -> bool {
        self.records.size() + message.record_bytes_max() <= bytes_max(&self.topic)
    }

    /// Adds a message with its [`schedule`](Message::schedule), unless the topic's settings forbid it.
    pub(crate) fn push(&mut self, message: &Message, schedule: Schedule) -> Outcome<()> {
        self.check_schedule(schedule)?;
        self.needs_timers |= schedule != Schedule::Now;
        let is_compacted = self.topic.config.is_compacted();
        if is_compacted && message.properties.get(KEYS).is_none() {
            return Err(illegal(format!(
                "the message needs a key, because topic {} is compacted",
                self.topic.name
            )));
        }
        message.push_to(&mut self.records, schedule, self.now_ms, is_compacted);
        self.memory.resize(self.memory.bytes().max(self.records.size()));
        if self.records.size() > bytes_max(&self.topic) { Err(too_large(&self.topic)) } else { Ok(()) }
    }

    /// Waits for room in the client's window, and queues the records. `complete` receives the offset of the first.
    pub(crate) async fn submit(
        mut self,
        client: &Client,
        outboxes: &Outboxes,
        complete: impl FnOnce(Outcome<i64>) + 'static,
    ) {
        self.memory.resize(self.records.size() + SEND_OVERHEAD_BYTES);
        let window = enter_window(client, &self.memory).await;
        client.peer().written_topics.insert(self.topic.id);
        let entry = Entry {
            client: client.key(),
            batch_bytes_max: bytes_max(&self.topic),
            needs_timers: self.needs_timers,
            may_ack_early: self.may_ack_early,
            record_count: self.records.record_count(),
            created: reactor::now(),
            resources: (self.memory, window),
            complete: Box::new(complete),
        };
        outboxes.push(self.queue, self.records, entry);
    }

    fn check_schedule(&self, schedule: Schedule) -> Outcome<()> {
        let (name, config) = (&self.topic.name, &self.topic.config);
        let (header, value) = match schedule {
            Schedule::Now => return Ok(()),
            _ if !config.delay_enable => {
                return Err(illegal(format!(
                    "the topic accepts no delayed or transactional messages; run `{}`",
                    CommandLine::new("corelane topic alter").name(name).flags("--config delay.enable=true")
                )));
            }
            Schedule::Half => return Ok(()),
            Schedule::Level(delay_ms) | Schedule::After(delay_ms) => (DELAY, delay_ms),
            Schedule::At(time_ms) => (DELIVER_AT, time_ms),
        };
        let checked = check_header(header, value.to_string().as_bytes(), config, self.now_ms);
        checked.map_err(|reason| illegal(format!("invalid delay or delivery time {value}: {reason}")))
    }
}

/// Waits until the connection's unfinished sends leave room for one that holds `memory`.
async fn enter_window(client: &Client, memory: &Charge) -> Permit {
    // In a small pool, bytes count several times, so that a connection never holds more than a quarter of it.
    let weight = (4 * SEND_WINDOW_BYTES).div_ceil(memory.pool().limit());
    client.send_window.acquire(SEND_WINDOW_BYTES.min(weight * memory.bytes()) as u64).await
}
