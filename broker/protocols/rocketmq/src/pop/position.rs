//! Ties the POP queues that a shard owns to the committed offsets of their groups.
//!
//! A queue is *registered* by an ID in the metadata of its group's committed offset. It starts at that offset, and
//! publishes its oldest unacknowledged offset there. Any other commit removes the ID, and so does the deletion of the
//! offset. The queue is then replaced by one at the committed offset, unless the group has none or has other consumers.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use broker_features::Features;
use broker_features::queue::pop::PopQueue;
use futures_util::{StreamExt as _, stream};
use reactor::resource::ClientKey;
use reactor::{Instant, Priority};
use wire::kafka::{ErrorCode, Str};
use wire_rocketmq::response_code;

use crate::calls::{self, Calls, Inspect, Offsets, PublishPositions, Queue, RegisterPop, Seek};
use crate::groups::holds_only_backlog;
use crate::limits::PULL_WAIT_MAX;
use crate::outcome::{Failure, Outcome};

/// The interval at which a queue that is in use publishes its position, and so notices a reset.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
/// The time without a request after which a queue is idle, and the interval at which it then publishes its position.
const IDLE_TIME: Duration = Duration::from_secs(60);
/// The age of a queue's last confirmation at which a pop asks for a new one, and how long it then waits. A consumer
/// that starts after a reset or after a pull consumer therefore does not use the previous queue.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The age of a queue's last confirmation at which a pop fails without a new one.
const CONFIRMATION_LIFETIME: Duration = Duration::from_secs(10);
/// The maximum number of concurrent calls of one task.
const CONCURRENT_CALLS_MAX: usize = 64;

/// Where a group without a committed offset starts (`initMode`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    /// At the first message.
    Earliest,
    /// At the first message of a young queue, and otherwise at the last message, as in RocketMQ.
    Latest,
}

/// Opens the POP queues of one shard, and publishes their positions.
pub(crate) struct Positions {
    features: Rc<Features>,
    group_calls: Rc<Calls>,
}

impl Positions {
    /// Starts the task that publishes positions. It sleeps while the shard has no POP queue.
    pub(crate) fn start(features: &Rc<Features>, group_calls: &Rc<Calls>) -> Rc<Self> {
        let positions = Rc::new(Self { features: Rc::clone(features), group_calls: Rc::clone(group_calls) });
        reactor::spawn(Priority::Latency, "rocketmq-pop-positions", Rc::clone(&positions).run()).detach();
        positions
    }

    /// Returns a group's queue on a partition that this shard leads. With a `start`, a missing one is created.
    ///
    /// # Errors
    /// Fails with `NO_MESSAGE` if the queue is missing and there is no `start`, with `REQUEST_CODE_NOT_SUPPORTED` for a
    /// view, and like a commit if the group cannot store an offset.
    pub(crate) async fn open(
        &self,
        group: &str,
        queue: Queue,
        start: Option<Start>,
        key: ClientKey,
    ) -> Outcome<PopQueue> {
        let (context, id) = (&self.features.context, queue.id());
        let (partition, _) = context.shard.partition_or_source(id).ok_or(ErrorCode::NotLeaderOrFollower)?;
        if partition.id != id {
            let remark = "POP consumers cannot read a view; subscribe to its source topic with a filter";
            return Err(Failure::new(response_code::REQUEST_CODE_NOT_SUPPORTED, remark));
        }
        let found = PopQueue::find(&self.features, id, group).await?;
        let mut is_stale = false;
        if let Some(open) = found.as_ref().filter(|_| start.is_some())
            && is_older(open.activity().confirmed_at.get(), CHECK_INTERVAL)
        {
            let confirm =
                Box::pin(self.publish(group, std::slice::from_ref(open), |_| None, calls::deadline()));
            let stale = if is_older(open.activity().confirmed_at.get(), CONFIRMATION_LIFETIME) {
                confirm.await?
            } else {
                reactor::timeout(CHECK_INTERVAL, confirm).await.ok().and_then(Result::ok).unwrap_or_default()
            };
            is_stale = !stale.is_empty() || open.is_closed();
        }
        let open = match (found, start) {
            (stale, Some(start)) if is_stale || stale.is_none() => {
                let initial_offsets = Box::pin(self.initial_offsets(group, queue, start, key)).await?;
                Box::pin(self.create(group, queue, Some(initial_offsets), stale.as_ref(), key)).await?
            }
            (Some(open), _) => open,
            (None, _) => {
                let remark = "the receipt handle is stale: its group was reset or deleted";
                return Err(Failure::new(response_code::NO_MESSAGE, remark));
            }
        };
        open.activity().used_at.set(Some(reactor::now()));
        Ok(open)
    }

    /// Registers a queue and creates it. The `stale` one keeps the log from being deleted until then.
    async fn create(
        &self,
        group: &str,
        queue: Queue,
        initial_offsets: Option<Vec<(Queue, i64)>>,
        stale: Option<&PopQueue>,
        key: ClientKey,
    ) -> Outcome<PopQueue> {
        let register = RegisterPop { group: group.to_owned(), queue, initial_offsets, key: key.to_bits() };
        let (registration, offset) =
            self.group_calls.coordinator(group, key, register, calls::deadline()).await?;
        stale.inspect(|stale| stale.delete(&self.features, Some(offset)));
        let open = PopQueue::create(&self.features, queue.id(), group, registration, offset).await?;
        if open.registration() == registration {
            open.activity().confirmed_at.set(Some(reactor::now()));
        }
        Ok(open)
    }

    /// Returns where a group starts in `queue` if it has no offset there. A group that is new to the topic starts in all
    /// queues at once, because it would otherwise skip the messages that arrive until a pop reaches their queue.
    async fn initial_offsets(
        &self,
        group: &str,
        queue: Queue,
        start: Start,
        key: ClientKey,
    ) -> Outcome<Vec<(Queue, i64)>> {
        let (calls, offsets) = (&self.group_calls, Offsets { group: group.to_owned(), queue: None });
        let stored = calls.coordinator(group, key, offsets, calls::deadline()).await?;
        if stored.iter().any(|(other, _)| *other == queue) {
            return Ok(Vec::new());
        }
        let is_new = stored.iter().all(|(other, _)| other.topic != queue.topic);
        let topic = self.features.context.shard.image().topic_by_id(&queue.id().topic).cloned();
        let topic = topic.ok_or(ErrorCode::UnknownTopicId)?;
        // Starting at the end of a topic with `retention.consumed` would delete its backlog.
        let reads_all = start == Start::Earliest
            || topic.config.retention_consumed
            || (!is_new && holds_only_backlog(calls, group, queue, key).await?);
        let (indexes, deadline) = (
            if is_new { 0..topic.partitions.len() as i32 } else { queue.index..queue.index + 1 },
            calls::deadline(),
        );
        let start_of = async |index| {
            let queue = Queue { index, ..queue };
            let inspect = calls.leader(queue, key, Inspect { queue, seek: Seek::Start }, deadline);
            let offset = match reactor::timeout(deadline.since(reactor::now()), inspect).await {
                Ok(Ok(range)) if reads_all || range.is_young() => range.min,
                Ok(Ok(range)) => range.min.max(range.max - 1),
                // Without a leader, only the start of a queue is sure to precede its new messages.
                _ => 0,
            };
            (queue, offset)
        };
        Ok(stream::iter(indexes).map(start_of).buffer_unordered(CONCURRENT_CALLS_MAX).collect().await)
    }

    async fn run(self: Rc<Self>) {
        loop {
            let mut due = BTreeMap::<_, Vec<_>>::new();
            for queue in PopQueue::all(&self.features).await {
                let activity = queue.activity();
                // With `retention.consumed`, a reset must take effect before other groups have moved on.
                if queue.partition().config().retention_consumed
                    || !is_older(activity.used_at.get(), IDLE_TIME)
                    || is_older(activity.confirmed_at.get(), IDLE_TIME)
                {
                    due.entry(queue.group().clone()).or_default().push(queue);
                }
                reactor::yield_if_needed().await;
            }
            // After a failure, the next round or the next pop tries again.
            let publish = async |(group, queues): (Str, Vec<_>)| {
                let deadline = reactor::now() + PUBLISH_INTERVAL;
                let stale = self.publish(&group, &queues, PopQueue::committed_start_offset, deadline).await;
                for queue in stale.unwrap_or_default() {
                    self.retire(&queue).await;
                }
            };
            stream::iter(due).for_each_concurrent(CONCURRENT_CALLS_MAX, publish).await;
            reactor::sleep(broker_features::queue::coalesced(PUBLISH_INTERVAL)).await;
        }
    }

    /// Deletes a queue that is no longer registered. Retention waits only for groups with queues, so a group that was reset
    /// gets another one at once.
    async fn retire(&self, stale: &PopQueue) {
        let queue = stale.partition().id.into();
        let replaced = self.create(stale.group(), queue, None, Some(stale), ClientKey::UNKNOWN).await;
        if matches!(replaced, Err(Failure { code, .. }) if code != response_code::SYSTEM_ERROR) {
            stale.delete(&self.features, None);
        }
    }

    /// Commits the `offset` of each of a group's queues, if any, and returns the queues that are no longer registered.
    async fn publish(
        &self,
        group: &str,
        queues: &[PopQueue],
        offset: fn(&PopQueue) -> Option<i64>,
        deadline: Instant,
    ) -> Outcome<Vec<PopQueue>> {
        let position = |queue: &PopQueue| (queue.partition().id.into(), queue.registration(), offset(queue));
        // A consumer starts another pop at least this often.
        let has_consumers =
            queues.iter().any(|queue| !is_older(queue.activity().used_at.get(), PULL_WAIT_MAX));
        let positions = queues.iter().map(position).collect();
        let call = PublishPositions { group: group.to_owned(), positions, has_consumers };
        let registered = self.group_calls.coordinator(group, ClientKey::UNKNOWN, call, deadline).await?;
        let mut stale = Vec::new();
        for (queue, is_registered) in queues.iter().zip(registered) {
            if is_registered {
                queue.activity().confirmed_at.set(Some(reactor::now()));
            } else {
                stale.push(queue.clone());
            }
        }
        Ok(stale)
    }
}

fn is_older(time: Option<Instant>, age: Duration) -> bool {
    time.is_none_or(|time| time.elapsed() >= age)
}
