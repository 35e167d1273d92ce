//! Commits and rolls back half messages (`END_TRANSACTION`).
//!
//! Clients send their decisions one-way, so they never repeat one. A [check-back](crate::checks) repairs its loss.

use std::rc::Rc;

use broker_metadata::view::Operation;
use broker_server::append::local::{self, LocalAppendError, LocalOptions};
use broker_server::context::Context;
use reactor::resource::ClientKey;
use storage::Purpose;
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::reserved_headers::{HALF, HALF_COMMIT, HALF_ROLLBACK, MESSAGE_ID};
use wire_rocketmq::{Locator, response_code};

use crate::access;
use crate::calls::{Calls, Decide};
use crate::find::Finder;
use crate::limits::COMMIT_RETRY_TIMEOUT;
use crate::request::{Failure, Outcome, Request, Response};

// The values of `commitOrRollback`, from RocketMQ's `MessageSysFlag`.
const UNKNOWN: i32 = 0;
const COMMIT: i32 = 8;
const ROLLBACK: i32 = 12;

/// Handles `END_TRANSACTION`. The field `transactionId` is ignored, because several clients lose it.
pub(crate) async fn end(calls: &Calls, request: &Request) -> Outcome<Response> {
    let (client, fields) = (&request.client, &request.command.fields);
    let is_commit = match fields.required::<i32>("commitOrRollback")? {
        UNKNOWN => return Ok(Response::default()),
        COMMIT => true,
        ROLLBACK => false,
        other => {
            return Err(Failure::system(format!("invalid commitOrRollback {other}: expected 0, 8 or 12")));
        }
    };
    let locator = Locator(fields.required("commitLogOffset")?);
    let offset: i64 = fields.required("tranStateTableOffset")?;
    let (group, message_id) = (fields.required_text("producerGroup")?, fields.required_text("msgId")?);
    if offset % Locator::OFFSET_PERIOD == i64::from(locator.low_offset()) {
        for queue in access::locate(client, locator, Operation::Write)? {
            let (group, message_id) = (group.to_owned(), message_id.to_owned());
            let decide = Decide { queue, offset, group, message_id, is_commit };
            if calls.leader(queue, client.key(), decide, reactor::now() + COMMIT_RETRY_TIMEOUT).await? {
                return Ok(Response::default());
            }
        }
    }
    let reason = format!("producer group {group} has no half message {message_id} at queue offset {offset}");
    Err(Failure::new(response_code::MESSAGE_ILLEGAL, reason))
}

/// Serves a [`Decide`]. Returns `false` if the queue has no such half message.
///
/// # Errors
/// Fails with `MESSAGE_ILLEGAL` if the message has another outcome already.
pub(crate) async fn decide(context: &Rc<Context>, decide: Decide) -> Outcome<bool> {
    let finder = Finder::open(context, decide.queue).await?;
    let Some(stored) = finder.read(decide.offset).await? else { return Ok(false) };
    let half = stored.view();
    if half.header(HALF) != Some(decide.group.as_bytes())
        || half.header(MESSAGE_ID) != Some(decide.message_id.as_bytes())
    {
        return Ok(false);
    }
    // The command is alone in its batch, because its rejection would fail the other records too.
    let mut batch = BatchBuilder::new(Codec::None);
    let target = format!("{}@{}", half.offset, half.timestamp);
    let headers = [(if decide.is_commit { HALF_COMMIT } else { HALF_ROLLBACK }, Some(target.as_bytes()))];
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
    match local::append_and_wait(context, &finder.partition, batch, options, || ()).await {
        Ok(_) => Ok(true),
        Err(LocalAppendError::Other(ErrorCode::InvalidRecord)) => {
            let other = if decide.is_commit { "rolled back" } else { "committed" };
            let reason = format!("half message {} was already {other} or parked", decide.message_id);
            Err(Failure::new(response_code::MESSAGE_ILLEGAL, reason))
        }
        Err(error) => Err(Failure::system(error.to_string())),
    }
}
