//! Commits and rolls back half messages (`END_TRANSACTION`).
//!
//! Clients send their decisions one-way, so they never repeat one. A [check-back](crate::checks) repairs its loss.
//!
//! A producer that responds to a check-back with a rollback may only have found a transaction that is still
//! running. That rollback therefore *abandons* the half message, which a commit can still override.

pub(crate) mod recall;

use std::pin::pin;
use std::rc::Rc;

use broker_features::Features;
use broker_ledger::Budget;
use broker_metadata::view::Operation;
use broker_server::append::local::{self, LocalAppendError, LocalOptions};
use futures_util::future::select;
use reactor::resource::ClientKey;
use reactor::{Instant, Priority};
use storage::Purpose;
use tracing::warn;
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::reserved_headers::{
    HALF, HALF_ABANDON, HALF_COMMIT, HALF_ROLLBACK, MESSAGE_ID, TIMER_CANCEL,
};
use wire_rocketmq::{Locator, response_code};

use crate::access;
use crate::calls::{Calls, Decide, Verdict};
use crate::client::Client;
use crate::find::Finder;
use crate::limits::{BACKGROUND_COMMIT_TIMEOUT, COMMIT_RETRY_TIMEOUT, REQUEST_OVERHEAD_BYTES};
use crate::request::{Failure, Outcome, Request, Response};

// The values of `commitOrRollback`, from RocketMQ's `MessageSysFlag`.
const UNKNOWN: i32 = 0;
const COMMIT: i32 = 8;
const ROLLBACK: i32 = 12;
/// Marks the `tranStateTableOffset` of a check-back, which its response repeats. The gRPC SDKs for Go, C++ and C# do not
/// say that they respond to one. The number stays within the integers of JavaScript.
pub(crate) const CHECK_MARK: i64 = 1 << 52;

/// Handles `END_TRANSACTION`. The field `transactionId` is ignored, because several clients lose it.
pub(crate) async fn end(calls: &Rc<Calls>, request: &Request) -> Outcome<Response> {
    let (client, fields) = (&request.client, &request.command.fields);
    let marked_offset: i64 = fields.required("tranStateTableOffset")?;
    let is_from_check = fields.is_true("fromTransactionCheck") || marked_offset & CHECK_MARK != 0;
    let verdict = match fields.required::<i32>("commitOrRollback")? {
        UNKNOWN => return Ok(Response::default()),
        COMMIT => Verdict::Commit,
        ROLLBACK if is_from_check => Verdict::Abandon,
        ROLLBACK => Verdict::Rollback,
        other => {
            return Err(Failure::system(format!("invalid commitOrRollback {other}: expected 0, 8 or 12")));
        }
    };
    let locator = Locator(fields.required("commitLogOffset")?);
    let offset = marked_offset & !CHECK_MARK;
    let (group, message_id) = (fields.required_text("producerGroup")?, fields.required_text("msgId")?);
    if offset % Locator::OFFSET_PERIOD == i64::from(locator.low_offset()) {
        for queue in access::locate(client, locator, Operation::Write)? {
            let (group, message_id) = (Some(group.to_owned()), message_id.to_owned());
            let decide = Decide { queue, offset, group, message_id, verdict };
            let outcome = submit(calls, client, &decide, reactor::now() + COMMIT_RETRY_TIMEOUT).await;
            let is_unavailable = matches!(outcome, Err(Failure { code: response_code::SYSTEM_ERROR, .. }));
            if is_unavailable && verdict == Verdict::Commit && request.command.is_oneway() {
                repeat_in_background(calls, client, decide);
            }
            if outcome? {
                return Ok(Response::default());
            }
        }
    }
    let reason = format!("producer group {group} has no half message {message_id} at queue offset {offset}");
    Err(Failure::new(response_code::MESSAGE_ILLEGAL, reason))
}

/// Passes a decision to its leader, and reports a commit that has come too late.
async fn submit(calls: &Calls, client: &Client, decide: &Decide, deadline: Instant) -> Outcome<bool> {
    let outcome = calls.leader(decide.queue, client.key(), decide.clone(), deadline).await;
    if decide.verdict == Verdict::Commit
        && matches!(outcome, Err(Failure { code: response_code::MESSAGE_ILLEGAL, .. }))
    {
        client.metrics.late_commits.add(1);
        if client.context().shard.log_limiter.allows() {
            let topic =
                access::recheck(client, decide.queue, Operation::Write).map(|topic| topic.name.clone());
            let record = format!("{}-{}-{}", topic.unwrap_or_default(), decide.queue.index, decide.offset);
            let (group, message_id) = (decide.group.as_deref(), &decide.message_id);
            warn!(%record, group, %message_id, "the commit of a half message came too late");
        }
    }
    outcome
}

/// Keeps repeating a commit without occupying its connection. No check-back repairs the loss of a commit if its half
/// message is abandoned.
fn repeat_in_background(calls: &Rc<Calls>, client: &Rc<Client>, decide: Decide) {
    let parked = client.context().shard.ledger.pool(Budget::Parked);
    let bytes =
        REQUEST_OVERHEAD_BYTES + decide.message_id.len() + decide.group.as_deref().map_or(0, str::len);
    let Some(memory) = parked.try_charge(client.owner(), bytes) else { return };
    let (calls, client) = (Rc::clone(calls), Rc::clone(client));
    let repeat = async move {
        let submitting = pin!(submit(&calls, &client, &decide, reactor::now() + BACKGROUND_COMMIT_TIMEOUT));
        // The request has already been reported as failed.
        select(submitting, pin!(client.context().stopping.wait())).await;
        drop(memory);
    };
    reactor::spawn(Priority::Latency, "rocketmq-commit", repeat).detach();
}

/// Serves a [`Decide`]. Returns `false` if the queue has no such message.
///
/// # Errors
/// Fails with `MESSAGE_ILLEGAL`, or `ILLEGAL_OPERATION` for a timer, if the message has another outcome already.
pub(crate) async fn decide(features: &Features, decide: Decide) -> Outcome<bool> {
    let finder = Finder::open(features, decide.queue).await?;
    // The high watermark of a new leader can be below an acknowledged message.
    if (finder.partition.high_watermark()..finder.partition.bounds().end.0).contains(&decide.offset) {
        return Err(ErrorCode::OffsetNotAvailable.into());
    }
    let Some(stored) = finder.read(decide.offset).await? else { return Ok(false) };
    let half = stored.view();
    if half.header(HALF) != decide.group.as_deref().map(str::as_bytes)
        || half.header(MESSAGE_ID) != Some(decide.message_id.as_bytes())
    {
        return Ok(false);
    }
    let (command, code, conflict) = match decide.verdict {
        Verdict::Commit => (HALF_COMMIT, response_code::MESSAGE_ILLEGAL, "rolled back or parked"),
        Verdict::Rollback => (HALF_ROLLBACK, response_code::MESSAGE_ILLEGAL, "committed or parked"),
        Verdict::Abandon => (HALF_ABANDON, response_code::MESSAGE_ILLEGAL, "committed or parked"),
        Verdict::Recall => (TIMER_CANCEL, response_code::ILLEGAL_OPERATION, "delivered"),
    };
    // The command is alone in its batch, because its rejection would fail the other records too.
    let mut batch = BatchBuilder::new(Codec::None);
    let target = format!("{}@{}", stored.first_offset, half.timestamp);
    let headers = [(command, Some(target.as_bytes()))];
    batch.push(&NewRecord {
        timestamp: reactor::wall_clock_ms(),
        key: half.key,
        value: None,
        headers: &headers,
    });
    let batch = batch.build().map_err(|_| ErrorCode::CorruptMessage)?;
    drop(stored);
    let options = LocalOptions {
        client: ClientKey::current(),
        purpose: Purpose::Data,
        may_ack_early: false,
        may_ack_unreplicated: false,
        needs_timers: false,
    };
    match local::append_and_wait(&features.context, &finder.partition, batch, options, || ()).await {
        Ok(_) => Ok(true),
        Err(LocalAppendError::Other(ErrorCode::InvalidRecord)) => {
            Err(Failure::new(code, format!("message {} was already {conflict}", decide.message_id)))
        }
        Err(error) => Err(Failure::system(error.to_string())),
    }
}
