//! The gateway's side of acknowledgements and of changes of the invisible time.
//!
//! A handle grants nothing by itself: each request is authorized for the group and the topic that it names, and the
//! leader honors a receipt only for the messages that it holds there.

use std::rc::Rc;

use broker_metadata::view::{Access, Operation};
use futures_util::{StreamExt as _, stream};
use wire_rocketmq::pop::{self, Acknowledgement, Handle};
use wire_rocketmq::{Command, Fields, request_code, response_code};

use super::schedules::Schedules;
use crate::access;
use crate::calls::{self, Acknowledge, Calls, ChangeLock, Locks, Wake};
use crate::client::Client;
use crate::limits::{INVISIBLE_MS_MAX, POP_ACK_CALLS_MAX};
use crate::request::{Failure, Outcome, Request, Response};

/// Serves the POP consumers that are connected to this shard.
pub(crate) struct Pops {
    pub(super) calls: Rc<Calls>,
    pub(super) schedules: Rc<Schedules>,
}

impl Pops {
    pub(crate) fn new(data_calls: &Rc<Calls>) -> Self {
        Self { calls: Rc::clone(data_calls), schedules: Rc::default() }
    }

    /// Makes one waiting pop read each of these queues.
    pub(crate) fn wake(&self, wake: &Wake) {
        for watched in &wake.0 {
            let group = watched.pop_group.as_deref();
            if let Some(schedule) = group.and_then(|group| self.schedules.find(watched.queue.topic, group)) {
                schedule.mark_ready(watched.queue.index as usize);
            }
        }
    }

    /// Serves `ACK_MESSAGE` and `BATCH_ACK_MESSAGE`. A batch with a stale handle fails, but its other handles apply.
    pub(crate) async fn acknowledge(&self, request: &Request) -> Outcome<Response> {
        let (client, Command { code, fields, body, .. }) = (&*request.client, &request.command);
        let mut calls = Vec::new();
        if *code == request_code::BATCH_ACK_MESSAGE {
            for Acknowledgement { group, topic, queue_id, receipt, offsets } in
                Acknowledgement::decode_batch(body)?
            {
                calls.push(Acknowledge {
                    locks: authorize(client, &group, &topic, queue_id, receipt)?,
                    offsets,
                });
                reactor::yield_if_needed().await;
            }
        } else {
            let (locks, offset) = authorize_handle(client, fields)?;
            calls.push(Acknowledge { locks, offsets: vec![offset] });
        }
        let deadline = calls::deadline();
        let acknowledge = async |call: Acknowledge| {
            let (Locks { group, queue, receipt, .. }, count) = (&call.locks, call.offsets.len());
            if let Some(schedule) = self.schedules.find(queue.topic, group) {
                // The response of this attempt has arrived, so it will not be repeated.
                schedule.take_attempt(*receipt, None, 0);
            }
            let queue = *queue;
            let result = self.calls.leader(queue, client.key(), call, deadline).await;
            result.inspect(|()| client.metrics.pop_acks.add(count as u64))
        };
        let results: Vec<_> =
            stream::iter(calls).map(acknowledge).buffered(POP_ACK_CALLS_MAX).collect().await;
        count_stale(client, results.into_iter().collect())?;
        Ok(Response::default())
    }

    /// Serves `CHANGE_MESSAGE_INVISIBLETIME`, with which clients renew a lock or delay a retry. The old handle is stale
    /// afterwards. With `suspend`, the running delivery does not count.
    pub(crate) async fn change_invisible_time(&self, request: &Request) -> Outcome<Response> {
        let (client, fields) = (&*request.client, &request.command.fields);
        let (locks, offset) = authorize_handle(client, fields)?;
        let (queue, invisible_ms, now_ms) = (locks.queue, invisible_ms(fields)?, reactor::wall_clock_ms());
        let new_receipt = new_receipt(now_ms);
        let call =
            ChangeLock { locks, offset, new_receipt, invisible_ms, counts: !fields.is_true("suspend") };
        count_stale(client, self.calls.leader(queue, client.key(), call, calls::deadline()).await)?;
        client.metrics.pop_changes.add(1);
        Ok(Response::with_fields(pop::lock_fields(new_receipt, now_ms, invisible_ms)))
    }
}

/// Returns an unused receipt for a lock that starts at `now_ms`.
pub(super) fn new_receipt(now_ms: i64) -> u64 {
    pop::receipt(now_ms, reactor::random_u64() as i32)
}

/// Returns the field `invisibleTime`.
pub(super) fn invisible_ms(fields: &Fields) -> Outcome<i64> {
    let invisible_ms = fields.required("invisibleTime")?;
    if (0..=INVISIBLE_MS_MAX).contains(&invisible_ms) {
        return Ok(invisible_ms);
    }
    let remark = format!("invalid value {invisible_ms} for invisibleTime: expected 0 to {INVISIBLE_MS_MAX}");
    Err(Failure::new(response_code::INVALID_PARAMETER, remark))
}

/// Returns the locks and the offset that a request with a single handle names.
fn authorize_handle(client: &Client, fields: &Fields) -> Outcome<(Locks, i64)> {
    if fields.text("liteTopic").is_some_and(|name| !name.is_empty()) {
        let remark = "lite topics are not supported by Corelane";
        return Err(Failure::new(response_code::REQUEST_CODE_NOT_SUPPORTED, remark));
    }
    let (group, topic) = (fields.required_text("consumerGroup")?, fields.required_text("topic")?);
    let Handle { receipt, queue_id, offset } = Handle::decode(fields)?;
    Ok((authorize(client, group, topic, queue_id, receipt)?, offset))
}

fn authorize(client: &Client, group: &str, topic: &str, queue_id: i32, receipt: u64) -> Outcome<Locks> {
    let group = access::group(client, group, Access::Read)?;
    let queue = access::queue(client, topic, queue_id, Operation::Fetch)?;
    Ok(Locks { group, queue, receipt, key: client.key().to_bits() })
}

fn count_stale(client: &Client, result: Outcome<()>) -> Outcome<()> {
    let is_stale = result.as_ref().is_err_and(|failure| failure.code == response_code::NO_MESSAGE);
    client.metrics.pop_stale_handles.add(is_stale.into());
    result
}
