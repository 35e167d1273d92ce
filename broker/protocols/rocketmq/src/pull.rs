//! The gateway's side of pulls, offset lookups and filter checks.
//!
//! A client pulls again at once after `PULL_NOT_FOUND` or `PULL_RETRY_IMMEDIATELY`. A pull that cannot be served
//! therefore waits, and finally fails with `SYSTEM_ERROR`, after which the client backs off.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_config::group_config::rocketmq::{BROADCAST_ENABLE, GroupSettings};
use broker_metadata::client_quotas::Quota;
use broker_metadata::view::{Access, Operation, TopicRef};
use broker_metrics::protocols::ClientProtocol;
use broker_server::context::Context;
use broker_server::namespaces::{self, Subject};
use broker_server::route::Leader;
use broker_server::rpc::HasLeader;
use broker_server::throttle;
use bytes::Bytes;
use futures_util::future::{Either, select};
use reactor::Instant;
use wire_rocketmq::body::Subscription;
use wire_rocketmq::limits::BODY_BYTES_MAX;
use wire_rocketmq::{Command, Fields, LANGUAGE_JAVA, request_code, response_code};

use crate::access;
use crate::calls::{
    self, Calls, GroupName, Inspect, Members, Offsets, Pull, Pulled, Queue, Seek, Selector, Wake,
};
use crate::client::Client;
use crate::groups::{Groups, Resets};
use crate::limits::{
    CALL_BACKOFF_MIN, PULL_BYTES_MAX, PULL_MESSAGES_MAX, PULL_POLL_INTERVAL, PULL_RETRY_BACKOFF,
    PULL_WAIT_MAX,
};
use crate::request::{Failure, Outcome, Request, Response};
use crate::wake::Waiters;

/// The bit of a pull's `sysFlag` that allows it to wait for `suspendTimeoutMillis`.
const FLAG_SUSPEND: i32 = 2;
/// The bit of a pull's `sysFlag` that says that it carries its own filter.
const FLAG_SUBSCRIPTION: i32 = 4;

/// Serves the consumers that are connected to this shard.
pub(crate) struct Pulls {
    data_calls: Rc<Calls>,
    group_calls: Rc<Calls>,
    groups: Rc<Groups>,
    waiters: Waiters,
}

impl Pulls {
    pub(crate) fn new(data_calls: &Rc<Calls>, group_calls: &Rc<Calls>, groups: &Rc<Groups>) -> Self {
        let (data_calls, group_calls) = (Rc::clone(data_calls), Rc::clone(group_calls));
        Self { data_calls, group_calls, groups: Rc::clone(groups), waiters: Waiters::default() }
    }

    /// Serves `PULL_MESSAGE` and `LITE_PULL_MESSAGE`. The connection has already passed their commits to the group.
    ///
    /// Without `may_wait`, a long poll that finds no new message fails, so that its client polls at intervals.
    pub(crate) async fn pull(&self, request: &Request, may_wait: bool) -> Outcome<Response> {
        let (client, fields) = (&*request.client, &request.command.fields);
        let (group, topic) = (fields.required_text("consumerGroup")?, fields.required_text("topic")?);
        let acl_edition = client.context().shard.acl_edition();
        let stored_group = access::group(client, group, Access::Read)?;
        access::may_consume(client, &stored_group)?;
        let queue = access::queue(client, topic, fields.required("queueId")?, Operation::Fetch)?;
        client.peer().read_topics.insert(queue.id().topic);
        let flags: i32 = fields.required("sysFlag")?;
        let wait_ms: i64 =
            if flags & FLAG_SUSPEND == 0 { 0 } else { fields.required("suspendTimeoutMillis")? };
        let is_cut_short = wait_ms > 0 && !may_wait;
        let wait_ms = if is_cut_short { 0 } else { wait_ms };
        let deadline = reactor::now() + PULL_WAIT_MAX.min(Duration::from_millis(wait_ms.max(0) as u64));
        let selector = if flags & FLAG_SUBSCRIPTION == 0 {
            self.registered_selector(request, stored_group.clone()).await?
        } else {
            Selector::new(fields.text("subscription").unwrap_or_default(), is_sql(fields, "expressionType")?)
        };
        let requested_bytes = fields.optional::<i64>("maxMsgBytes")?.filter(|bytes| *bytes > 0);
        let mut pull = Pull {
            queue,
            offset: fields.required("queueOffset")?,
            count_max: fields.required::<i64>("maxMsgNums")?.clamp(1, PULL_MESSAGES_MAX) as u32,
            bytes_max: requested_bytes.unwrap_or(i64::MAX).min(allowed_bytes(client, queue) as i64) as u32,
            reserved_bytes: PULL_BYTES_MAX as u32,
            selector,
            rendering: client.rendering(topic),
            wake: (wait_ms > 0).then(|| client.context().address()),
            key: client.key().to_bits(),
        };
        let position = (pull.offset >= 0).then(|| (queue.id(), pull.offset, true));
        client.peer().fetch_positions.record(
            client.key(),
            &stored_group,
            position.into_iter(),
            deadline.since(reactor::now()),
        );
        let Pulled { code, mut next, min, max, count, body, .. } =
            self.long_poll(client, &mut pull, &self.groups.resets(group), deadline).await?;
        access::may_consume(client, &stored_group)?;
        if pull.offset < 0 && code == response_code::PULL_OFFSET_MOVED {
            // An orderly consumer of Java 4.9 pulls from -1 after a failed offset query, and commits the response.
            // The log start would make it consume the whole queue again.
            let call = Offsets { group: stored_group.clone(), queue: Some(queue) };
            let committed =
                Box::pin(self.group_calls.coordinator(&stored_group, client.key(), call, calls::deadline()))
                    .await?;
            next = committed.first().map_or(next, |(_, offset)| next.max(*offset));
        }
        if is_cut_short && code == response_code::PULL_NOT_FOUND {
            return Err(Failure::system(
                "no new message, and no room in the memory budget messaging_consumers to wait for one",
            ));
        }
        if client.output.was_held() {
            // After any other response, the client could pull again before it notices the end of the connection.
            return Err(Failure::system("the connection is closing"));
        }
        if acl_edition != client.context().shard.acl_edition() {
            access::group(client, group, Access::Read)?;
            access::recheck(client, queue, Operation::Fetch)?;
        }
        if count > 0 {
            access::copied_messages(client, queue, &body)?;
        }
        let traffic = client.context().shard.metrics.traffic(ClientProtocol::RocketMq);
        traffic.messages_out.add(count.into());
        traffic.bytes_out.add(body.len() as u64);
        let fields =
            Fields::default().with("nextBeginOffset", next).with("minOffset", min).with("maxOffset", max);
        let fields = fields.with("suggestWhichBrokerId", 0).with("topicSysFlag", 0).with("groupSysFlag", 0);
        Ok(Response { code, fields, body })
    }

    /// Serves `SEARCH_OFFSET_BY_TIMESTAMP`, `GET_MAX_OFFSET`, `GET_MIN_OFFSET` and `GET_EARLIEST_MSG_STORETIME`.
    pub(crate) async fn look_up_offset(&self, request: &Request) -> Outcome<Response> {
        let (client, Command { code, fields, .. }) = (&*request.client, &request.command);
        let topic = fields.required_text("topic")?;
        let queue = access::queue(client, topic, fields.required("queueId")?, Operation::ListOffsets)?;
        // The upper boundary is the last message at or before a time, which precedes the first one after it.
        let is_upper = fields.text("boundaryType").is_some_and(|name| name.eq_ignore_ascii_case("upper"));
        let seek = match *code {
            request_code::SEARCH_OFFSET_BY_TIMESTAMP => {
                Seek::Time(fields.required::<i64>("timestamp")?.saturating_add(is_upper.into()))
            }
            request_code::GET_EARLIEST_MSG_STORETIME => Seek::Time(0),
            _ => Seek::Start,
        };
        let found =
            self.data_calls.leader(queue, client.key(), Inspect { queue, seek }, calls::deadline()).await?;
        let (name, value) = match *code {
            request_code::GET_EARLIEST_MSG_STORETIME => ("timestamp", found.timestamp_ms),
            request_code::GET_MAX_OFFSET => ("offset", found.max),
            _ => ("offset", found.min.max(found.offset - i64::from(is_upper))),
        };
        Ok(Response::with_fields(Fields::default().with(name, value)))
    }

    /// Makes the waiting pulls of these queues read again.
    pub(crate) fn wake(&self, wake: &Wake) {
        self.waiters.wake(wake.0.iter().filter(|it| it.pop_group.is_none()).map(|it| it.queue));
    }

    /// Returns the filter of a pull that carries none. A new connection can pull for 30 seconds before its heartbeat.
    async fn registered_selector(&self, request: &Request, stored_group: String) -> Outcome<Selector> {
        let (client, Command { language, fields, .. }) = (&*request.client, &request.command);
        let (group, topic) = (fields.required_text("consumerGroup")?, fields.required_text("topic")?);
        // As in RocketMQ, the setting does not affect pulls that carry their filter.
        if !GroupSettings(client.context().shard.image().group_overrides(&stored_group)).may_broadcast()
            && self.groups.is_broadcast(client, group)
        {
            let remark = format!("group {stored_group} has {BROADCAST_ENABLE}=false");
            return Err(Failure::new(response_code::NO_PERMISSION, remark));
        }
        let version = fields.optional::<i64>("subVersion")?.unwrap_or(0);
        let unknown =
            |code| Failure::new(code, "the subscription is unknown until the client's next heartbeat");
        match self.groups.subscription(client, group, topic) {
            Some((registered, selector)) if registered >= version => Ok(selector),
            // The Java client filters by tag itself. The Go client reports the type `TAG` even for SQL92.
            _ if *language == LANGUAGE_JAVA && !is_sql(fields, "expressionType")? => Ok(Selector::All),
            Some(_) => Err(unknown(response_code::SUBSCRIPTION_NOT_LATEST)),
            None if version > 0 => Err(unknown(response_code::SUBSCRIPTION_NOT_EXIST)),
            // The Go client rotates between name servers, so another gateway may have received its heartbeat.
            None => {
                let (to, call) = (GroupName(stored_group.clone()), Members(stored_group));
                let (members, _) = self.group_calls.leader(to, client.key(), call, calls::deadline()).await?;
                let subscriptions = members.into_iter().flat_map(|member| member.subscriptions);
                let mut selectors =
                    subscriptions.filter(|(name, _)| name == topic).map(|(_, selector)| selector);
                let common = selectors.next().filter(|first| selectors.all(|other| other == *first));
                common.ok_or_else(|| unknown(response_code::SUBSCRIPTION_NOT_EXIST))
            }
        }
    }

    /// Reads until there is a result for the client, `deadline` passes or the connection closes.
    async fn long_poll(
        &self,
        client: &Client,
        pull: &mut Pull,
        resets: &Resets,
        deadline: Instant,
    ) -> Outcome<Pulled> {
        let (context, liveness, queue) = (client.context(), &client.peer().liveness, pull.queue);
        let mut has_waited = false;
        loop {
            let (waiter, leader) = (self.waiters.register(queue), queue.leader(context));
            let from = pull.offset;
            // Boxed to keep a waiting pull small.
            let pulled = Box::pin(self.read(client, pull, deadline.max(calls::deadline()))).await?;
            if let Some(next) = resets.on_pulled(queue, from, pulled.next) {
                let code = response_code::PULL_OFFSET_MOVED;
                return Ok(Pulled { code, next, count: 0, body: Bytes::new(), ..pulled });
            }
            // As in RocketMQ, new messages that do not match the filter do not end the wait.
            let is_skip = pulled.code == response_code::PULL_RETRY_IMMEDIATELY && pulled.next >= pulled.max;
            let keeps_waiting = pulled.code == response_code::PULL_NOT_FOUND || (has_waited && is_skip);
            if !keeps_waiting || reactor::now() >= deadline {
                return Ok(pulled);
            }
            let replaced = pin!(replaced(context, queue, leader));
            let (woken, closed) = (pin!(waiter.woken()), pin!(liveness.closed()));
            let timeout = PULL_POLL_INTERVAL.min(deadline.since(reactor::now()));
            let _ = reactor::timeout(timeout, select(woken, select(replaced, closed))).await;
            if liveness.is_closed() || reactor::now() >= deadline {
                return Ok(pulled);
            }
            (pull.offset, has_waited) = (pulled.next, true);
        }
    }

    /// Gets one result from the leader. Waits until `deadline` for the client's quotas and for a working leader.
    async fn read(&self, client: &Client, pull: &mut Pull, deadline: Instant) -> Outcome<Pulled> {
        let queue = pull.queue;
        if !pause(client, client.charge_quota(Quota::ConsumerByteRate, queue, 0).await, deadline).await {
            return Err(Failure::system("the consumer_byte_rate quota is exceeded"));
        }
        loop {
            let permit = client.reserve_output(pull.reserved_bytes as usize).await?;
            // A single attempt, so that a queue without a leader does not keep the permit from other queues.
            let (attempt_deadline, leader) =
                (reactor::now() + CALL_BACKOFF_MIN, queue.leader(client.context()));
            let failure = match self
                .data_calls
                .leader(queue, client.key(), pull.clone(), attempt_deadline)
                .await
            {
                Ok(pulled @ Pulled { required_bytes: 0, .. }) => {
                    if pulled.count > 0 {
                        client.charge_quota(Quota::ConsumerByteRate, queue, pulled.body.len()).await;
                    }
                    return Ok(pulled);
                }
                Ok(Pulled { next, required_bytes, .. }) if required_bytes as usize > BODY_BYTES_MAX => {
                    return Err(Failure::system(format!(
                        "the message at offset {next} has {required_bytes} bytes, but RocketMQ clients can receive \
                         at most {BODY_BYTES_MAX}; reset the group's offset to skip it"
                    )));
                }
                Ok(Pulled { next, required_bytes, .. }) => {
                    (pull.offset, pull.reserved_bytes) = (next, required_bytes);
                    continue;
                }
                Err(failure) => failure,
            };
            drop(permit);
            // A deleted topic has no leader either.
            access::recheck(client, queue, Operation::Fetch)?;
            if failure.code != response_code::SYSTEM_ERROR {
                return Err(failure);
            }
            // A new leader is tried at once.
            let paused = pin!(pause(client, PULL_RETRY_BACKOFF, deadline));
            if let Either::Left((false, _)) =
                select(paused, pin!(replaced(client.context(), queue, leader))).await
            {
                return Err(failure);
            }
        }
    }
}

/// Serves `CHECK_CLIENT_CONFIG`, with which a starting consumer validates its SQL92 filter.
pub(crate) fn check_filter(request: &Request) -> Outcome<Response> {
    let Subscription { expression, is_sql, .. } = Subscription::decode_check(&request.command.body)?;
    Selector::new(&expression, is_sql).parse()?;
    Ok(Response::default())
}

/// Returns whether the field `name` has the expression type of SQL92.
pub(crate) fn is_sql(fields: &Fields, name: &str) -> Outcome<bool> {
    match fields.text(name).unwrap_or_default() {
        "" | "TAG" => Ok(false),
        "SQL92" => Ok(true),
        other => Err(Failure::new(
            response_code::SUBSCRIPTION_PARSE_FAILED,
            format!("unknown expression type '{other}': expected TAG or SQL92"),
        )),
    }
}

/// Returns the size limit of one pull. Like that of a fetch, it is at most one second of the client's quota.
pub(crate) fn allowed_bytes(client: &Client, queue: Queue) -> usize {
    let (context, session) = (client.context(), client.peer().session.borrow());
    let quota = throttle::client_quota(context, Quota::ConsumerByteRate, &client.caller(&session));
    let turn = namespaces::turn_bytes(
        context,
        Quota::ConsumerByteRate,
        Subject::Topic(TopicRef::Id(queue.id().topic)),
    );
    quota.map(|quota| quota.rate as usize).into_iter().chain(turn).fold(PULL_BYTES_MAX, usize::min)
}

/// Waits until the leader of a queue is no longer `leader`.
async fn replaced(context: &Context, queue: Queue, leader: Option<Leader>) {
    while queue.leader(context) == leader {
        queue.changed(context).await;
    }
}

/// Sleeps for `duration`. Returns `false` if `deadline` or the closing of the connection cuts that short.
pub(crate) async fn pause(client: &Client, duration: Duration, deadline: Instant) -> bool {
    let allowed = duration.min(deadline.since(reactor::now()));
    duration.is_zero()
        || (reactor::timeout(allowed, client.peer().liveness.closed()).await.is_err() && allowed == duration)
}
