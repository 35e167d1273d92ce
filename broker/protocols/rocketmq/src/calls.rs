//! The calls between gateways, partition leaders and group coordinators. `service` pairs each with its response.
//!
//! Calls carry stored names, and are safe to repeat. The layout of these types is part of the peer format.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::rc::Rc;

use broker_config::ids::{NodeId, ShardAddress};
use broker_controller::command::Mode;
use broker_controller::commands::ensure_topic::EnsureTopic;
use broker_coordinator::partition_for;
use broker_metadata::topic_name::OFFSETS_TOPIC;
use broker_server::context::Context;
use broker_server::route::Leader;
use broker_server::rpc::{self, HasLeader};
use broker_shard::PartitionId;
use bytes::Bytes;
use reactor::Instant;
use reactor::resource::{ClientKey, FairSemaphore};
use rkyv::{Archive, Deserialize, Serialize};
use wire::kafka::Uuid;
use wire_rocketmq::{Placement, response_code};

use crate::limits::{
    CALL_ATTEMPT_TIMEOUT, CALL_BACKOFF_MAX, CALL_BACKOFF_MIN, CALLS_PER_NODE_MAX, RETRY_TIMEOUT,
    YOUNG_QUEUE_BYTES_MAX,
};
use crate::outcome::{Failure, Outcome};

/// A message queue: a topic ID and a partition index. The topic may be a view.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Queue {
    pub(crate) topic: [u8; 16],
    pub(crate) index: i32,
}

/// The filter of a subscription.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Selector {
    All,
    /// Literal tags, separated by `||`.
    Tags(String),
    /// An SQL92 expression.
    Sql(String),
}

/// The topic name, cluster name and `storeHost` with which a leader encodes messages for one client.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Rendering {
    pub(crate) wire_topic: String,
    pub(crate) cluster: String,
    pub(crate) ip: [u8; 4],
    pub(crate) port: u16,
}

/// Appends a record batch. The response is its base offset, or a Kafka error code.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Append {
    pub(crate) queue: Queue,
    pub(crate) batch: Bytes,
    /// The bits of the [`ClientKey`] to which the append is charged.
    pub(crate) client: u32,
    /// Whether the batch has a delayed or half message.
    pub(crate) needs_timers: bool,
    /// Whether `durability=async` applies.
    pub(crate) may_ack_early: bool,
}

/// Reads the matching messages from `offset` on, without waiting for new ones.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Pull {
    pub(crate) queue: Queue,
    pub(crate) offset: i64,
    pub(crate) count_max: u32,
    /// The size limit for all messages but the first.
    pub(crate) bytes_max: u32,
    /// The memory that the gateway has reserved, which limits the body of the first message.
    pub(crate) reserved_bytes: u32,
    pub(crate) selector: Selector,
    pub(crate) rendering: Rendering,
    /// The gateway that gets a [`Wake`] if the pull has reached the end and the queue grows.
    pub(crate) wake: Option<ShardAddress>,
    /// The bits of the [`ClientKey`] that is charged for the leader's reads and memory.
    pub(crate) key: u32,
}

/// The response to a [`Pull`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Pulled {
    /// The response code for the client.
    pub(crate) code: i32,
    /// The offset of the next pull.
    pub(crate) next: i64,
    pub(crate) min: i64,
    pub(crate) max: i64,
    /// The number of encoded messages in `body`.
    pub(crate) count: u32,
    /// The body size of the message at `next` if it exceeds `reserved_bytes` and would be the first. Otherwise 0.
    pub(crate) required_bytes: u32,
    pub(crate) body: Bytes,
}

/// A queue for which a gateway waits, on behalf of its pulls or of the pops of one group.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Watched {
    pub(crate) queue: Queue,
    pub(crate) pop_group: Option<String>,
}

/// Notifies a gateway that queues may have messages.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Wake(pub(crate) Vec<Watched>);

/// The messages that one receipt holds in the queue of a POP group.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Locks {
    pub(crate) group: String,
    pub(crate) queue: Queue,
    pub(crate) receipt: u64,
    /// The bits of the [`ClientKey`] that is charged for the leader's reads and memory.
    pub(crate) key: u32,
}

/// Locks and reads available messages for a pop, without waiting for new ones. It replaces the receipt's earlier locks.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Acquire {
    pub(crate) locks: Locks,
    /// The description of the consumer, for operators.
    pub(crate) client: String,
    pub(crate) invisible_ms: i64,
    /// Whether a group without a committed offset starts at the first message.
    pub(crate) starts_at_first: bool,
    pub(crate) is_ordered: bool,
    pub(crate) selector: Selector,
    pub(crate) count_max: u32,
    /// See [`Pull::bytes_max`].
    pub(crate) bytes_max: u32,
    /// See [`Pull::reserved_bytes`].
    pub(crate) reserved_bytes: u32,
    pub(crate) rendering: Rendering,
    /// The gateway that gets a [`Wake`] if no backlog remains and a message becomes available.
    pub(crate) wake: ShardAddress,
}

/// The response to an [`Acquire`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Acquired {
    /// The number of encoded messages in `body`.
    pub(crate) count: u32,
    /// An estimate of the messages that are still available. It is 0 only if there is none.
    pub(crate) backlog: u64,
    /// The body size of the next message if it exceeds `reserved_bytes` and would be the first. Otherwise 0.
    pub(crate) required_bytes: u32,
    pub(crate) body: Bytes,
}

/// Finishes popped messages.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Acknowledge {
    pub(crate) locks: Locks,
    pub(crate) offsets: Vec<i64>,
}

/// Passes the lock of a popped message to a new receipt.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct ChangeLock {
    pub(crate) locks: Locks,
    pub(crate) offset: i64,
    pub(crate) new_receipt: u64,
    pub(crate) invisible_ms: i64,
    /// Whether the running delivery counts.
    pub(crate) counts: bool,
}

/// Takes back popped messages that have not reached their consumer.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Cancel(pub(crate) Locks);

/// The record that an [`Inspect`] looks for.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy)]
pub(crate) enum Seek {
    /// The log start, without a timestamp.
    Start,
    /// The first record at or after this time, in Unix milliseconds. If there is none, the end with timestamp -1.
    Time(i64),
    /// The first visible record at or after this offset, with the timestamp of the record before this offset. The end is
    /// lowered by the number of undelivered delayed and half messages in between.
    VisibleFrom(i64),
    /// The end, with the timestamp of the last record.
    Last,
}

/// Requests a [`Position`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Inspect {
    pub(crate) queue: Queue,
    pub(crate) seek: Seek,
}

/// The offset range and size of a queue, and the record that a [`Seek`] has found.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy)]
pub(crate) struct Position {
    pub(crate) min: i64,
    pub(crate) max: i64,
    /// The size of the log, or `u64::MAX` if it starts in object storage.
    pub(crate) bytes: u64,
    pub(crate) offset: i64,
    pub(crate) timestamp_ms: i64,
}

/// The criterion of a [`Find`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) enum By {
    Offset(i64),
    /// The low bits of an offset, from a locator. Undelivered messages match only with `includes_hidden`.
    LowOffset {
        bits: u32,
        includes_hidden: bool,
    },
    /// A half message that is still undecided, and the number of its check-back.
    Undecided {
        offset: i64,
        attempt: u32,
    },
}

/// Reads single messages of one queue.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Find {
    pub(crate) queue: Queue,
    pub(crate) by: By,
    pub(crate) rendering: Rendering,
}

/// A message that matches a [`Find`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Found {
    /// The user who sent a half message.
    pub(crate) sender: Option<String>,
    pub(crate) encoded: Bytes,
}

/// Requests the positions of the newest messages of one queue that have a key or message ID.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Search {
    pub(crate) queue: Queue,
    pub(crate) key: String,
    pub(crate) is_message_id: bool,
    /// The earliest and the latest timestamp.
    pub(crate) times_ms: (i64, i64),
    pub(crate) count_max: u32,
}

/// The position and size of a record that matches a [`Search`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Match {
    pub(crate) offset: i64,
    pub(crate) timestamp_ms: i64,
    pub(crate) bytes: u32,
}

/// A half message that is due for a check-back.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Half {
    pub(crate) queue: Queue,
    pub(crate) offset: i64,
    /// The number of the check-back, counted from 1.
    pub(crate) attempt: u32,
    /// The wire name of the producer group.
    pub(crate) group: String,
    /// The user who sent the message.
    pub(crate) sender: Option<String>,
}

/// The effect of a [`Decide`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Commit,
    Rollback,
    /// A rollback in response to a check-back, which a commit can still override.
    Abandon,
    /// The cancellation of a timer.
    Recall,
}

/// Decides about a half message or a timer. The response is whether its producer group and ID have matched.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Decide {
    pub(crate) queue: Queue,
    pub(crate) offset: i64,
    /// The producer group of a half message.
    pub(crate) group: Option<String>,
    pub(crate) message_id: String,
    pub(crate) verdict: Verdict,
}

/// The reason why a connection belongs to a producer group. Check-backs go to the greatest claim, because Apache's proxy
/// ignores them on the connections with which it sends.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Claim {
    Send,
    Heartbeat,
}

/// Asks a gateway for the greatest [`Claim`] of an eligible producer for each half message.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct FindProducers(pub(crate) Vec<Half>);

/// Asks a gateway to send check-backs to its producers.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Check(pub(crate) Vec<Half>);

/// Asks any shard of a node which of its shards may have one of these reply addresses or producer groups.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Locate(pub(crate) Vec<String>);

/// Asks a gateway whether it has a connection with this client ID.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct FindRequester(pub(crate) String);

/// Asks a gateway to push a reply to its connections with a client ID. The response is whether it has any.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct PushToRequester {
    pub(crate) client_id: String,
    /// The names and values of the pushed request's fields.
    pub(crate) fields: Vec<(String, String)>,
    /// The body as the responder has sent it, which may be compressed.
    pub(crate) body: Bytes,
}

/// A member of a consumer group, as its heartbeat describes it.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) client_id: String,
    pub(crate) address: String,
    pub(crate) language: u8,
    pub(crate) version: i32,
    pub(crate) is_broadcast: bool,
    pub(crate) is_push: bool,
    /// Whether its `consumeFromWhere` is `CONSUME_FROM_TIMESTAMP`.
    pub(crate) starts_from_time: bool,
    /// The topics and their filters.
    pub(crate) subscriptions: Vec<(String, Selector)>,
}

/// Replaces the members that one gateway has in a group. The response is a [`Membership`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct SyncMembers {
    pub(crate) group: String,
    pub(crate) from: ShardAddress,
    pub(crate) members: Vec<Member>,
    /// The bits of the [`ClientKey`] that is charged for the coordinator's memory.
    pub(crate) key: u32,
}

/// The members of a group on all gateways.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default)]
pub(crate) struct Membership {
    /// Changes whenever the members must rebalance, including after a change of coordinator.
    pub(crate) generation: u64,
    /// The sorted IDs. Empty while a new coordinator is still collecting them.
    pub(crate) client_ids: Vec<String>,
    /// The resets that no consumer has followed yet, sorted by queue.
    pub(crate) resets: Vec<PendingReset>,
}

/// A committed offset to which the consumer of a queue must be moved.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy)]
pub(crate) struct PendingReset {
    pub(crate) queue: Queue,
    pub(crate) id: u64,
    pub(crate) offset: i64,
}

/// Notifies a gateway that the members of a group must rebalance.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Changed(pub(crate) String);

/// Stores a group's offsets.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Commit {
    pub(crate) group: String,
    pub(crate) offsets: Vec<(Queue, i64)>,
    /// The ID of a new reset, if the offsets come from an administrator.
    pub(crate) reset: Option<u64>,
    /// The IDs of the resets that the consumers of these queues have followed, sorted by queue.
    pub(crate) followed: Vec<(Queue, u64)>,
    /// The bits of the [`ClientKey`] that is charged for the coordinator's memory.
    pub(crate) key: u32,
}

/// Registers a POP queue with its group. The response is the registration's ID and the committed offset.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct RegisterPop {
    pub(crate) group: String,
    pub(crate) queue: Queue,
    /// The offsets to commit in those of the topic's queues in which the group has none. Without this list, no
    /// consumer has asked for the queue, and the call fails unless the group has an offset and no pull consumers.
    pub(crate) initial_offsets: Option<Vec<(Queue, i64)>>,
    /// The bits of the [`ClientKey`] that is charged for the coordinator's memory.
    pub(crate) key: u32,
}

/// Commits the positions of a group's POP queues. The response tells for each whether it is still registered.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct PublishPositions {
    pub(crate) group: String,
    /// Each queue with the ID of its registration, and its oldest unacknowledged offset if that is known.
    pub(crate) positions: Vec<(Queue, i64, Option<i64>)>,
    /// Whether consumers have used any of these queues recently.
    pub(crate) has_consumers: bool,
}

/// Acquires, renews or releases the locks of an orderly consumer. The response lists the queues that it holds.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Lock {
    pub(crate) group: String,
    pub(crate) client_id: String,
    pub(crate) queues: Vec<Queue>,
    pub(crate) is_release: bool,
    /// The bits of the [`ClientKey`] that is charged for the coordinator's memory.
    pub(crate) key: u32,
}

/// Requests a group's committed offsets, for one queue or for all.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Offsets {
    pub(crate) group: String,
    pub(crate) queue: Option<Queue>,
}

/// Requests the time of the oldest among a group's committed offsets in a topic.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct OldestCommit {
    pub(crate) group: String,
    pub(crate) topic: [u8; 16],
}

/// Requests the members of a group, and whether any of its queues is locked.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Members(pub(crate) String);

/// Deletes the offsets of an empty group.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct DeleteGroup(pub(crate) String);

/// Requests the groups on a shard that consume the topic with this ID.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct GroupsOf(pub(crate) [u8; 16]);

/// Asks a node to take over the clients of a listener. The response is its address, or `None` if it cannot.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Redirect {
    pub(crate) listener: String,
    /// The address that the caller advertises. A node with the same one is behind the same load balancer.
    pub(crate) address: String,
    /// Whether the response reaches no client.
    pub(crate) is_probe: bool,
}

/// The advertised address of a listener.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct BrokerAddress {
    /// The address as `host:port`.
    pub(crate) text: String,
    /// The host's IPv4 address, or zeros if it has none.
    pub(crate) ip: [u8; 4],
    pub(crate) port: u16,
}

/// The stored name of a consumer group. Calls to it reach its coordinator.
#[derive(Debug, Clone)]
pub(crate) struct GroupName(pub(crate) String);

/// Admits and retries a gateway's calls. Partitions and groups have one each, so that neither waits for the other.
pub(crate) struct Calls {
    context: Rc<Context>,
    /// The slots for calls to each other node. A node that does not respond exhausts only its own.
    slots: RefCell<BTreeMap<NodeId, Rc<FairSemaphore>>>,
}

impl Queue {
    pub(crate) fn id(self) -> PartitionId {
        PartitionId { topic: Uuid(self.topic), index: self.index }
    }
}

impl Position {
    /// Returns whether a new group reads the queue from its start, as RocketMQ does while that is in memory.
    pub(crate) fn is_young(&self) -> bool {
        self.min == 0 && self.bytes < YOUNG_QUEUE_BYTES_MAX
    }
}

impl From<PartitionId> for Queue {
    fn from(id: PartitionId) -> Self {
        Self { topic: id.topic.0, index: id.index }
    }
}

impl HasLeader for Queue {
    fn leader(&self, context: &Context) -> Option<Leader> {
        let image = context.shard.image();
        let partition = image.source_of(image.topic_by_id(&Uuid(self.topic))?).partition(self.index)?;
        Leader::located(&context.shard, &image, partition)
    }

    async fn settled(&self, context: &Context) {
        self.id().settled(context).await;
    }
}

impl HasLeader for GroupName {
    fn leader(&self, context: &Context) -> Option<Leader> {
        let count = context.shard.image().topic(OFFSETS_TOPIC)?.partitions.len();
        (OFFSETS_TOPIC, partition_for(&self.0, count as u32) as i32).leader(context)
    }
}

impl Rendering {
    pub(crate) fn placement(&self, queue: Queue) -> Placement<'_> {
        let store_host = SocketAddrV4::new(self.ip.into(), self.port);
        Placement {
            topic: &self.wire_topic,
            topic_id: Uuid(queue.topic),
            queue: queue.index,
            store_host,
            cluster: &self.cluster,
        }
    }
}

/// Returns the usual deadline for the calls of a request that starts now.
pub(crate) fn deadline() -> Instant {
    reactor::now() + RETRY_TIMEOUT
}

impl Calls {
    pub(crate) fn new(context: &Rc<Context>) -> Rc<Self> {
        Rc::new(Self { context: Rc::clone(context), slots: RefCell::default() })
    }

    /// Calls the leader of `to`, and repeats the call while it gets no response or a `SYSTEM_ERROR`.
    ///
    /// No repetition starts after `deadline`, but a running attempt may finish later.
    pub(crate) async fn leader<T, R: rpc::Request<Response = Outcome<T>> + Clone>(
        &self,
        to: impl HasLeader + Clone,
        key: ClientKey,
        request: R,
        deadline: Instant,
    ) -> Outcome<T> {
        let mut backoff = CALL_BACKOFF_MIN;
        loop {
            let called = to.leader(&self.context);
            // Boxed to keep the future of a waiting pull small.
            match Box::pin(self.attempt(to.clone(), key, request.clone(), deadline)).await {
                Err(Failure { code: response_code::SYSTEM_ERROR, .. })
                    if reactor::now() + backoff < deadline => {}
                outcome => return outcome,
            }
            // A leader that has only moved to another shard is called again at once.
            let leaders = called.zip(to.leader(&self.context));
            if !leaders.is_some_and(|(old, new)| old.epoch == new.epoch && old.address != new.address) {
                reactor::sleep(backoff).await;
                backoff = CALL_BACKOFF_MAX.min(2 * backoff);
            }
        }
    }

    /// Like [`Self::leader`], for the coordinator of the group with this stored name. Creates `__consumer_offsets`.
    pub(crate) async fn coordinator<T, R: rpc::Request<Response = Outcome<T>> + Clone>(
        &self,
        group: &str,
        key: ClientKey,
        request: R,
        deadline: Instant,
    ) -> Outcome<T> {
        if self.context.shard.image().offsets_topic().is_none() {
            // If this fails, the call reports that the group has no leader.
            let _ =
                Box::pin(self.context.control.propose(vec![EnsureTopic(OFFSETS_TOPIC.into())], Mode::Apply))
                    .await;
        }
        self.leader(GroupName(group.to_owned()), key, request, deadline).await
    }

    async fn attempt<T, R: rpc::Request<Response = Outcome<T>>>(
        &self,
        to: impl HasLeader,
        key: ClientKey,
        request: R,
        deadline: Instant,
    ) -> Outcome<T> {
        let context = &self.context;
        let leader = to.leader(context).ok_or_else(|| Failure::system("the queue or group has no leader"))?;
        let node = leader.address.node;
        let _slot = if node == context.address().node {
            None
        } else {
            let create = || FairSemaphore::new(CALLS_PER_NODE_MAX);
            let slots = Rc::clone(self.slots.borrow_mut().entry(node).or_insert_with(create));
            let slot = reactor::timeout(deadline.since(reactor::now()), slots.acquire_many(key, 1)).await;
            Some(slot.map_err(|_| Failure::system(format!("too many requests are waiting for node {node}")))?)
        };
        let timeout = context.shard.disk_timeout(CALL_ATTEMPT_TIMEOUT);
        let response = reactor::timeout(timeout, rpc::call_leader(context, to, request)).await.ok().flatten();
        response.unwrap_or_else(|| Err(Failure::system(format!("the leader on node {node} did not respond"))))
    }
}
