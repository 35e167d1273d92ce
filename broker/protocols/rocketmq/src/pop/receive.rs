//! The gateway's side of `POP_MESSAGE`.
//!
//! A pop proceeds in *rounds*. Each has a new receipt, and calls the leaders of a few ready queues at once. The first
//! round that finds messages ends the pop. Between rounds it holds no locks, and waits on the gateway.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_metadata::client_quotas::Quota;
use broker_metadata::view::{Access, Operation};
use broker_metrics::protocols::ClientProtocol;
use bytes::Bytes;
use futures_util::future::{join_all, select};
use reactor::{Instant, Priority};
use siphasher::sip::SipHasher13;
use wire_rocketmq::{Fields, names, pop, response_code};

use super::gateway::{Pops, invisible_ms, new_receipt};
use super::schedule::{Portion, Schedule, Scope};
use crate::access;
use crate::calls::{self, Acquire, Acquired, Cancel, Locks, Queue, Selector};
use crate::client::Client;
use crate::limits::{
    CALL_BACKOFF_MIN, COMMIT_RETRY_TIMEOUT, POP_MESSAGES_MAX, POP_RETRY_TIMEOUT, PULL_BYTES_MAX,
    PULL_RETRY_BACKOFF, PULL_WAIT_MAX,
};
use crate::pull::{allowed_bytes, is_sql, pause};
use crate::request::{Failure, Outcome, Request, Response};

/// The `initMode` with which a new group starts at the first message.
const INIT_MODE_MIN: i32 = 0;

/// One request in progress.
struct Pop<'a> {
    pops: &'a Pops,
    client: &'a Client,
    fields: &'a Fields,
    schedule: Rc<Schedule>,
    topic: [u8; 16],
    group: String,
    scope: Scope,
    count_max: u32,
    invisible_ms: i64,
    selector: Selector,
    starts_at_first: bool,
    /// The receipt of all rounds, if the pop is orderly and has an `attemptId`.
    attempt: Option<u64>,
}

impl Pops {
    /// Serves `POP_MESSAGE`. Without `may_wait`, a long poll that finds no message ends with `POLLING_FULL`.
    pub(crate) async fn pop(&self, request: &Request, may_wait: bool) -> Outcome<Response> {
        request.client.metrics.pops.add(1);
        let wait_ms = request.command.fields.required::<i64>("pollTime")?.max(0);
        let pop = Pop::new(self, request)?;
        let wait =
            if may_wait { PULL_WAIT_MAX.min(Duration::from_millis(wait_ms as u64)) } else { Duration::ZERO };
        let found = pop.long_poll(reactor::now() + wait).await;
        pop.schedule.wake_next(pop.scope);
        Ok(found?.unwrap_or_else(|| {
            let is_cut_short = wait_ms > 0 && !may_wait;
            let code =
                if is_cut_short { response_code::POLLING_FULL } else { response_code::POLLING_TIMEOUT };
            let now_ms = reactor::wall_clock_ms();
            Response {
                code,
                fields: pop.response_fields(pop::receipt(now_ms, 0), now_ms),
                body: Bytes::new(),
            }
        }))
    }
}

impl<'a> Pop<'a> {
    fn new(pops: &'a Pops, request: &'a Request) -> Outcome<Self> {
        let (client, fields) = (&*request.client, &request.command.fields);
        let invalid = |remark: String| Failure::new(response_code::INVALID_PARAMETER, remark);
        let (group, topic, queue_count) = authorize(client, fields)?;
        if names::retry_group(fields.required_text("topic")?).is_some() {
            // Clients would send their acknowledgements to another topic.
            let remark = "POP consumers cannot read a retry topic; pull from it";
            return Err(Failure::new(response_code::REQUEST_CODE_NOT_SUPPORTED, remark));
        }
        let scope = usize::try_from(fields.required::<i32>("queueId")?).ok();
        if let Some(index) = scope.filter(|index| *index >= queue_count) {
            return Err(invalid(format!("the topic has no queue {index}; its queue count is {queue_count}")));
        }
        let count: i64 = fields.required("maxMsgNums")?;
        if !(1..=POP_MESSAGES_MAX).contains(&count) {
            return Err(invalid(format!(
                "invalid value {count} for maxMsgNums: expected 1 to {POP_MESSAGES_MAX}"
            )));
        }
        let selector = Selector::new(fields.text("exp").unwrap_or_default(), is_sql(fields, "expType")?);
        selector.parse()?;
        let attempt_id = fields.text("attemptId").filter(|id| fields.is_true("order") && !id.is_empty());
        client.peer().read_topics.insert(wire::kafka::Uuid(topic));
        Ok(Self {
            invisible_ms: invisible_ms(fields)?,
            starts_at_first: fields.required::<i32>("initMode")? == INIT_MODE_MIN,
            schedule: pops.schedules.open(client, (topic, group.clone()), queue_count)?,
            attempt: attempt_id.map(|id| SipHasher13::new().hash(id.as_bytes())),
            count_max: count as u32,
            pops,
            client,
            fields,
            topic,
            group,
            scope,
            selector,
        })
    }

    /// Runs rounds until one finds messages, or until `deadline` has passed and every ready queue has been read.
    async fn long_poll(&self, deadline: Instant) -> Outcome<Option<Response>> {
        let (client, schedule) = (self.client, &*self.schedule);
        // Even a pop that does not wait for messages waits for its quota, and for an election.
        let work_deadline = deadline.max(calls::deadline());
        let mut is_first = true;
        loop {
            let throttle = client.charge_quota(Quota::ConsumerByteRate, self.queue(0), 0).await;
            if !throttle.is_zero() {
                schedule.wake_next(self.scope);
                if !pause(client, throttle, work_deadline).await {
                    return Err(Failure::system("the consumer_byte_rate quota is exceeded"));
                }
            }
            self.check_connection()?;
            if !is_first && authorize(client, self.fields)?.1 != self.topic {
                return Err(Failure::system("the topic was deleted and created again"));
            }
            let repeated =
                self.attempt.map(|receipt| schedule.take_attempt(receipt, self.scope, self.count_max));
            let portions = repeated
                .filter(|portions| !portions.is_empty())
                .unwrap_or_else(|| schedule.plan(self.scope, self.count_max, is_first));
            is_first = false;
            if portions.is_empty() {
                let failure = schedule.failure(self.scope);
                let until = if failure.is_some() { work_deadline } else { deadline };
                if reactor::now() >= until {
                    return failure.map_or(Ok(None), Err);
                }
                let (woken, closed) =
                    (pin!(schedule.woken(self.scope)), pin!(client.peer().liveness.closed()));
                let _ = reactor::timeout(until.since(reactor::now()), select(woken, closed)).await;
                continue;
            }
            // Boxed to keep a waiting pop small.
            let found = Box::pin(self.round(portions)).await?;
            if found.is_some() {
                return Ok(found);
            }
            if reactor::now() >= work_deadline {
                return schedule.failure(self.scope).map_or(Ok(None), Err);
            }
        }
    }

    /// Calls the queues of `portions`, and returns the response if any of them has messages.
    async fn round(&self, portions: Vec<Portion>) -> Outcome<Option<Response>> {
        let (client, schedule) = (self.client, &*self.schedule);
        let reserving = client.reserve_output(portions.iter().map(reserved_bytes).sum());
        let _permit = reserving.await.inspect_err(|_| {
            for portion in &portions {
                schedule.mark_ready(portion.index);
            }
        })?;
        // The locks start later, so a client never believes that it holds one that has expired.
        let now_ms = reactor::wall_clock_ms();
        let receipt = self.attempt.unwrap_or_else(|| new_receipt(now_ms));
        let bytes_max = allowed_bytes(client, self.queue(0)) / portions.len();
        let results =
            join_all(portions.iter().map(|portion| self.acquire(*portion, receipt, bytes_max))).await;

        let (mut found, mut failure, mut is_stalled) = (Vec::new(), None::<Failure>, false);
        for (portion, result) in portions.into_iter().zip(results) {
            match result {
                Ok(acquired) if acquired.count > 0 => found.push((portion, acquired)),
                Ok(acquired) => is_stalled |= acquired.backlog > 0 && acquired.required_bytes == 0,
                Err(Failure {
                    code: response_code::SYSTEM_ERROR | response_code::SERVICE_NOT_AVAILABLE,
                    ..
                }) => {}
                Err(other) => failure = Some(other),
            }
        }
        // An oversized message would otherwise go unnoticed while other queues have messages.
        let failure = failure.filter(|it| found.is_empty() || it.code == response_code::MESSAGE_ILLEGAL);
        let denial = found.iter().find_map(|(portion, acquired)| {
            access::copied_messages(client, self.queue(portion.index), &acquired.body).err()
        });
        if let Some(failure) = failure.or(denial).or_else(|| self.check_connection().err()) {
            let cancel = |(portion, _): &(Portion, Acquired)| {
                let locks = self.locks(portion.index, receipt);
                self.pops.calls.leader(locks.queue, client.key(), Cancel(locks), calls::deadline())
            };
            // If this fails too, the locks expire.
            join_all(found.iter().map(cancel)).await;
            return Err(failure);
        }
        if found.is_empty() {
            if is_stalled {
                // The leader is skipping records or downloading them.
                reactor::sleep(CALL_BACKOFF_MIN).await;
            }
            return Ok(None);
        }
        if self.attempt.is_some() {
            let portions =
                found.iter().map(|(portion, acquired)| Portion { count: acquired.count, ..*portion });
            schedule.remember_attempt(receipt, portions.collect());
        }
        let body = match &found[..] {
            [(_, only)] => only.body.clone(),
            all => all.iter().map(|(_, acquired)| &acquired.body[..]).collect::<Vec<_>>().concat().into(),
        };
        let traffic = client.context().shard.metrics.traffic(ClientProtocol::RocketMq);
        traffic.messages_out.add(found.iter().map(|(_, acquired)| u64::from(acquired.count)).sum());
        traffic.bytes_out.add(body.len() as u64);
        client.charge_quota(Quota::ConsumerByteRate, self.queue(0), body.len()).await;
        Ok(Some(Response {
            code: response_code::SUCCESS,
            fields: self.response_fields(receipt, now_ms),
            body,
        }))
    }

    /// Calls one queue, and reports the result to the schedule.
    async fn acquire(&self, portion: Portion, receipt: u64, bytes_max: usize) -> Outcome<Acquired> {
        let (client, index) = (self.client, portion.index);
        let call = Acquire {
            locks: self.locks(index, receipt),
            client: client.peer().describe(),
            invisible_ms: self.invisible_ms,
            starts_at_first: self.starts_at_first,
            is_ordered: self.fields.is_true("order"),
            selector: self.selector.clone(),
            count_max: portion.count,
            bytes_max: bytes_max as u32,
            reserved_bytes: reserved_bytes(&portion) as u32,
            rendering: client.rendering(self.fields.text("topic").unwrap_or_default()),
            wake: client.context().address(),
        };
        let deadline = reactor::now() + POP_RETRY_TIMEOUT;
        let result = self.pops.calls.leader(self.queue(index), client.key(), call, deadline).await;
        match &result {
            Ok(acquired) => self.schedule.update(index, acquired.backlog, acquired.required_bytes),
            // The oversized message stays locked, so that the following ones are delivered.
            Err(Failure { code: response_code::MESSAGE_ILLEGAL, .. }) => self.schedule.update(index, 1, 0),
            Err(failure) => self.recover(index, receipt, failure.clone()),
        }
        result
    }

    /// Cancels any locks of a failed call in the background. Pops avoid the queue until its leader responds again.
    fn recover(&self, index: usize, receipt: u64, failure: Failure) {
        let (schedule, calls) = (Rc::clone(&self.schedule), Rc::clone(&self.pops.calls));
        let (locks, key) = (self.locks(index, receipt), self.client.key());
        schedule.suspend(index, failure);
        let task = async move {
            let _ =
                calls.leader(locks.queue, key, Cancel(locks), reactor::now() + COMMIT_RETRY_TIMEOUT).await;
            reactor::sleep(PULL_RETRY_BACKOFF).await;
            schedule.resume(index);
        };
        reactor::spawn(Priority::Latency, "rocketmq-pop-cancel", task).detach();
    }

    fn check_connection(&self) -> Outcome<()> {
        let is_closing = self.client.peer().liveness.is_closed() || self.client.output.was_held();
        if is_closing { Err(Failure::system("the connection is closing")) } else { Ok(()) }
    }

    /// Without `startOffsetInfo`, clients make each handle from the message's own queue and offset. With it, they would
    /// prefer a property `POP_CK` that a producer has set.
    fn response_fields(&self, receipt: u64, now_ms: i64) -> Fields {
        pop::lock_fields(receipt, now_ms, self.invisible_ms)
            .with("restNum", self.schedule.backlog(self.scope))
    }

    fn queue(&self, index: usize) -> Queue {
        Queue { topic: self.topic, index: index as i32 }
    }

    fn locks(&self, index: usize, receipt: u64) -> Locks {
        Locks {
            group: self.group.clone(),
            queue: self.queue(index),
            receipt,
            key: self.client.key().to_bits(),
        }
    }
}

/// Returns the stored name of a pop's group, and the ID and queue count of its topic.
fn authorize(client: &Client, fields: &Fields) -> Outcome<(String, [u8; 16], usize)> {
    let group = access::group(client, fields.required_text("consumerGroup")?, Access::Read)?;
    access::may_consume(client, &group)?;
    let topic = access::topic(client, fields.required_text("topic")?, Operation::Fetch)?;
    let queue_count = client.context().shard.image().source_of(&topic).partitions.len();
    Ok((group, topic.id.0, queue_count))
}

fn reserved_bytes(portion: &Portion) -> usize {
    PULL_BYTES_MAX.max(portion.required_bytes as usize)
}
