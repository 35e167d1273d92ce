//! `POST /api/queues/VHOST/NAME/redrive`: moves dead letters back to their queues. RabbitMQ lacks this
//! endpoint. `redrive/RECORD` moves one message. Its name is in the path, because an older node would ignore it in the
//! body and move all messages.
//!
//! One request is one bounded step with the caller's permissions. It takes messages, publishes them, and acknowledges
//! each only after its confirm, so a failure can duplicate a message but not lose it. All other messages return to
//! their places without a delivery being counted, and the next step examines them again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_messaging::auth::Client;
use broker_messaging::consume::{Inbox, Receipt, Settlement};
use broker_messaging::publish::{ConfirmSink, Publisher, Routes};
use broker_messaging::redrive::Redriven;
use broker_messaging::{Message, Messaging, host};
use broker_metadata::access::audit;
use broker_metadata::messaging::queue::{QueueDefinition, QueueType};
use broker_server::namespaces::{self, Subject};
use serde_json::{Value, json};
use wire::kafka::Str;

use super::Call;
use super::messages::{NoConsumers, record_name};
use crate::limits::{
    MESSAGES_MAX, REDRIVE_FAILURES_MAX, REDRIVE_STEP_MESSAGES_MAX, REDRIVE_STEP_TIME, REDRIVE_TIMEOUT,
};
use crate::response::{Failure, Response, Result};

/// The state of one request.
struct Step<'a> {
    messaging: &'a Rc<Messaging>,
    source: &'a QueueDefinition,
    to: Option<&'a str>,
    message_id: Option<&'a str>,
    /// Selects one message, by its offset or its [`record_name`].
    record: Option<&'a str>,
    /// Selects the messages that have died in this queue.
    origin: Option<&'a str>,
    skips_failed: bool,
    includes_expired: bool,
    /// The number of messages to move at most.
    count: u64,
    /// The number of messages that are yet to be examined.
    remaining: u64,
    publisher: Publisher,
    confirms: Rc<Confirms>,
    /// The number of stored messages in each target.
    targets: BTreeMap<String, u64>,
    unmatched: u64,
    /// The number of messages that stay because they have expired.
    expired: u64,
    failed: u64,
    failures: Vec<Value>,
    /// The reason why another step would make no progress.
    error: Option<String>,
}

/// Whether each message was stored, in the order of publishing.
#[derive(Default)]
struct Confirms(RefCell<Vec<bool>>);

impl ConfirmSink for Confirms {
    fn confirm(&self, last: u64, is_stored: bool) {
        self.0.borrow_mut().resize(last as usize, is_stored);
    }
}

pub(super) async fn redrive(call: &Call<'_>, vhost: &str, queue: &str, record: Option<&str>) -> Result {
    let (messaging, client, body) = (call.messaging, call.client(vhost)?, call.body()?);
    let (source, to) = (client.readable_queue(messaging, queue)?, body.text("to")?);
    if source.kind == QueueType::Stream {
        return Err(Failure::bad_request("messages cannot be moved out of a stream"));
    }
    if let Some(to) = to.filter(|to| call.topology.queue(vhost, to).is_none()) {
        return Err(Failure::bad_request(format!("the target queue '{to:.255}' does not exist")));
    }
    if record.is_some_and(|record| !record.contains('@')) && call.topology.parts_of(&source).len() > 1 {
        return Err(Failure::bad_request(
            "the queue has several partitions, so an offset does not name a message",
        ));
    }
    // Messages that die again during the redrive are beyond this depth, so it ends.
    let depth = match body.integer::<u64>("depth")? {
        Some(depth) => depth,
        None => host::status(messaging, &source, false).await?.depth.ready,
    };
    let confirms = Rc::new(Confirms::default());
    let mut step = Step {
        messaging,
        source: &source,
        to,
        message_id: body.text("message_id")?,
        record,
        origin: body.text("origin")?,
        skips_failed: body.flag("skip_failed")?,
        includes_expired: body.flag("include_expired")? || body.text("message_id")?.or(record).is_some(),
        count: body.integer("count")?.unwrap_or(u64::MAX),
        remaining: depth,
        publisher: Publisher::new(messaging, &client, confirms.clone()),
        confirms,
        targets: BTreeMap::new(),
        unmatched: 0,
        expired: 0,
        failed: 0,
        failures: Vec::new(),
        error: None,
    };
    if body.flag("dry_run")? {
        step.preview().await?;
    } else if namespaces::is_full(&messaging.context, Subject::Vhost(vhost)) {
        return Err(Failure::bad_request("the namespace exceeds its storage quota"));
    } else {
        step.run(&client).await;
    }
    let redriven: u64 = step.targets.values().sum();
    Ok(Response::json(&json!({
        "redriven": redriven, "targets": step.targets, "unmatched": step.unmatched, "failed": step.failed,
        "failures": step.failures, "remaining": step.remaining, "depth": depth - redriven, "error": step.error,
        "expired": step.expired,
    })))
}

fn has_name(offset: i64, message: &Message, name: &str) -> bool {
    match name.split_once('@') {
        None => name.parse() == Ok(offset),
        Some((number, _)) => number.parse() == Ok(offset) && record_name(offset, message) == name,
    }
}

impl Step<'_> {
    /// Examines the first messages without taking them.
    async fn preview(&mut self) -> Result<()> {
        let messages =
            host::peek(self.messaging, self.source, self.remaining.min(MESSAGES_MAX) as u32).await?;
        for stored in messages {
            if self.count == 0 || self.remaining == 0 {
                break;
            }
            if let Some((redriven, _)) = self.examine(stored.offset, &stored.message) {
                *self.targets.entry(redriven.target.to_string()).or_default() += 1;
            }
            reactor::yield_if_needed().await;
        }
        Ok(())
    }

    async fn run(&mut self, client: &Rc<Client>) {
        let inbox = Inbox::new(self.messaging, client, 0, Rc::new(NoConsumers));
        let (mut sent, mut kept) = (Vec::new(), Vec::new());
        self.error = self.publish(&inbox, &mut sent, &mut kept).await.err().map(|failure| failure.reason);
        if !sent.is_empty() {
            let name = audit::qualified(&self.source.vhost, &self.source.name);
            audit::done(&client.user.session, "redrive messages", audit::Subject::Queue, &name);
        }
        let _ = reactor::timeout(REDRIVE_TIMEOUT, self.publisher.flush()).await;
        let results = self.confirms.0.borrow().clone();
        for (index, (receipt, target)) in sent.into_iter().enumerate() {
            let problem = match results.get(index) {
                Some(true) => {
                    inbox.settle(receipt, Settlement::Acknowledge);
                    *self.targets.entry(target.to_string()).or_default() += 1;
                    continue;
                }
                Some(false) => "rejected messages; check its length limit and the disks",
                None => "did not confirm messages in time, but may still store them",
            };
            self.error.get_or_insert_with(|| format!("queue '{target}' {problem}"));
            self.remaining += 1;
            kept.push(receipt);
        }
        for receipt in kept {
            inbox.settle(receipt, Settlement::Undelivered);
        }
        if !inbox.commit().await {
            self.error =
                Some("the source became unavailable, and may still have redriven messages".to_owned());
        }
        inbox.close().await;
    }

    /// Takes and publishes messages until a limit is reached. Every receipt ends up in `sent` or in `kept`.
    async fn publish(
        &mut self,
        inbox: &Inbox,
        sent: &mut Vec<(Receipt, Str)>,
        kept: &mut Vec<Receipt>,
    ) -> Result<()> {
        // The time starts with the first publish, so that a step makes progress behind many skipped messages.
        let mut deadline = None;
        while self.remaining > 0
            && self.count > 0
            && sent.len() < REDRIVE_STEP_MESSAGES_MAX
            && deadline.is_none_or(|deadline| reactor::now() < deadline)
        {
            if kept.len() as u64 >= MESSAGES_MAX {
                return Err(Failure::bad_request(format!("a redrive skips at most {MESSAGES_MAX} messages")));
            }
            if !self.publisher.is_ready() {
                let ready = reactor::timeout(REDRIVE_TIMEOUT, self.publisher.ready()).await;
                ready.map_err(|_| {
                    Failure::unavailable("publishing is blocked by a quota or an unavailable queue")
                })?;
            }
            let taken = inbox.get(&self.source.name, false).await?;
            let Some((receipt, letter)) = taken.and_then(|(it, _)| Some((it.receipt?, it.message))) else {
                self.remaining = 0;
                break;
            };
            if let Some((Redriven { target, message }, routes)) = self.examine(receipt.offset(), &letter) {
                self.publisher.send(&routes, &message);
                sent.push((receipt, target));
                deadline.get_or_insert(reactor::now() + REDRIVE_STEP_TIME);
            } else {
                kept.push(receipt);
            }
            if self.failed > 0 && !self.skips_failed {
                break;
            }
            reactor::yield_if_needed().await;
        }
        Ok(())
    }

    /// Counts a message, and returns it with its routes unless it must stay in the source.
    fn examine(&mut self, offset: i64, letter: &Message) -> Option<(Redriven, Routes)> {
        if !self.includes_expired && Redriven::is_expired(self.source, letter) {
            // All remaining messages have expired too.
            self.expired = std::mem::take(&mut self.remaining);
            return None;
        }
        self.remaining -= 1;
        let id = letter.properties().message_id;
        if self.message_id.is_some_and(|wanted| Some(wanted.as_bytes()) != id)
            || self.record.is_some_and(|wanted| !has_name(offset, letter, wanted))
            || self.origin.is_some_and(|origin| !Redriven::has_died_in(letter, origin))
        {
            self.unmatched += 1;
            return None;
        }
        if self.record.is_some() {
            self.remaining = 0;
        }
        match self.route(letter) {
            Ok(routed) => {
                self.count -= 1;
                Some(routed)
            }
            Err(Failure { reason, .. }) => {
                self.failed += 1;
                if self.failures.len() < REDRIVE_FAILURES_MAX {
                    self.failures
                        .push(json!({ "message_id": id.map(String::from_utf8_lossy), "reason": reason }));
                }
                None
            }
        }
    }

    fn route(&self, letter: &Message) -> Result<(Redriven, Routes)> {
        let redriven = Redriven::prepare(&self.messaging.topology(), self.source, letter, self.to)
            .map_err(|error| Failure::bad_request(error.to_string()))?;
        let routes = self.publisher.route(&mut redriven.envelope())?;
        // An unroutable message would be confirmed.
        if routes.is_empty() {
            return Err(Failure::bad_request(format!("queue '{}' cannot be reached", redriven.target)));
        }
        routes.check_size(&redriven.message)?;
        Ok((redriven, routes))
    }
}
