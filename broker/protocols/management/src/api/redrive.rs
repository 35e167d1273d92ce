//! `POST /api/queues/VHOST/NAME/redrive`: moves dead letters back to their queues. RabbitMQ lacks this
//! endpoint. `redrive/RECORD` moves one message. Its name is in the path, because an older node would ignore it in the
//! body and move all messages.
//!
//! One request is one bounded step with the caller's permissions. It takes messages, publishes them, and acknowledges
//! each only after its confirm, so a failure can duplicate a message but not lose it. All other messages return to
//! their places without a delivery being counted, and the next step examines them again. A browser finds the messages
//! that are selected by name or ID, so that no others are taken.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use broker_messaging::auth::Client;
use broker_messaging::consume::{Delivery, Inbox, Receipt, Settlement, Wanted};
use broker_messaging::host::{Browser, StoredMessage};
use broker_messaging::publish::{ConfirmSink, Publisher, Routes};
use broker_messaging::redrive::Redriven;
use broker_messaging::{Message, Messaging, host};
use broker_metadata::access::audit;
use broker_metadata::messaging::queue::{QueueDefinition, QueueType};
use broker_metadata::version::SINGLE_REDRIVES;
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
    client: &'a Rc<Client>,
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
    search: Option<Search>,
    /// The messages that were taken, and are yet to be examined.
    batch: VecDeque<Delivery>,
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

/// The search for the messages with a name or a message ID.
struct Search {
    browser: Browser,
    page: std::vec::IntoIter<StoredMessage>,
    is_last_page: bool,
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
    let (message_id, is_dry_run) = (body.text("message_id")?, body.flag("dry_run")?);
    let is_named = message_id.or(record).is_some();
    let search = (is_named && (is_dry_run || SINGLE_REDRIVES.is_open(&call.topology.image))).then(|| {
        let offset = record.and_then(|name| name.split('@').next()?.parse().ok()).unwrap_or(0_i64).max(0);
        let browser = Browser::starting_at(Arc::clone(&source), offset);
        Search { browser, page: Vec::new().into_iter(), is_last_page: false }
    });
    let confirms = Rc::new(Confirms::default());
    let mut step = Step {
        messaging,
        client: &client,
        source: &source,
        to,
        message_id,
        record,
        origin: body.text("origin")?,
        skips_failed: body.flag("skip_failed")?,
        includes_expired: body.flag("include_expired")? || is_named,
        count: body.integer("count")?.unwrap_or(u64::MAX),
        remaining: depth,
        search,
        batch: VecDeque::new(),
        publisher: Publisher::new(messaging, &client, confirms.clone()).ordered(),
        confirms,
        targets: BTreeMap::new(),
        unmatched: 0,
        expired: 0,
        failed: 0,
        failures: Vec::new(),
        error: None,
    };
    if is_dry_run {
        step.preview().await?;
    } else if namespaces::is_full(&messaging.context, Subject::Vhost(vhost)) {
        return Err(Failure::bad_request("the namespace exceeds its storage quota"));
    } else {
        step.run().await;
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
    /// Examines the first messages, or the named ones, without taking them.
    async fn preview(&mut self) -> Result<()> {
        let mut messages = Vec::new().into_iter();
        if self.search.is_none() {
            let count = self.remaining.min(MESSAGES_MAX) as u32;
            messages = host::peek(self.messaging, self.source, count).await?.into_iter();
        }
        while self.count > 0 && self.remaining > 0 {
            let Some(stored) = self.find().await?.or_else(|| messages.next()) else { break };
            if let Some((redriven, _)) = self.examine(stored.offset, &stored.message) {
                *self.targets.entry(redriven.target.to_string()).or_default() += 1;
            }
            reactor::yield_if_needed().await;
        }
        Ok(())
    }

    /// Browses up to the next selected message, if there is a search. Counts the others as examined.
    async fn find(&mut self) -> Result<Option<StoredMessage>> {
        while self.remaining > 0
            && let Some(search) = &mut self.search
        {
            if let Some(stored) = search.page.next() {
                if self.selects(stored.offset, &stored.message) {
                    return Ok(Some(stored));
                }
                self.remaining -= 1;
                self.unmatched += 1;
            } else if search.is_last_page {
                self.remaining = 0;
            } else {
                let page = search.browser.next_page(self.messaging, self.client, MESSAGES_MAX as u32).await?;
                (search.page, search.is_last_page) = (page.0.into_iter(), page.1);
            }
            reactor::yield_if_needed().await;
        }
        Ok(None)
    }

    async fn run(&mut self) {
        let inbox = Inbox::new(self.messaging, self.client, 0, Rc::new(NoConsumers));
        let (mut sent, mut kept) = (Vec::new(), Vec::new());
        self.error = self.publish(&inbox, &mut sent, &mut kept).await.err().map(|failure| failure.reason);
        kept.extend(self.batch.drain(..).filter_map(|delivery| delivery.receipt));
        if !sent.is_empty() {
            let name = audit::qualified(&self.source.vhost, &self.source.name);
            audit::done(&self.client.user.session, "redrive messages", audit::Subject::Queue, &name);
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

    /// Takes and publishes messages until a limit is reached. Every receipt ends up in `sent`, `kept` or the batch.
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
            && (self.failed == 0 || self.skips_failed)
        {
            if !self.publisher.is_ready() {
                let ready = reactor::timeout(REDRIVE_TIMEOUT, self.publisher.ready()).await;
                ready.map_err(|_| {
                    Failure::unavailable("publishing is blocked by a quota or an unavailable queue")
                })?;
            }
            if kept.len() as u64 >= MESSAGES_MAX {
                return Err(Failure::bad_request(format!("a redrive skips at most {MESSAGES_MAX} messages")));
            }
            let Some(Delivery { receipt: Some(receipt), message: letter, .. }) = self.batch.pop_front()
            else {
                if deadline.is_some_and(|deadline| reactor::now() >= deadline) {
                    break;
                } else if self.search.is_some() {
                    self.take_selected(inbox, kept).await?;
                } else {
                    // The batches grow with the number of skipped messages.
                    let room = self.remaining.min((REDRIVE_STEP_MESSAGES_MAX - sent.len()) as u64);
                    let wanted = Wanted::Next(self.count.max(kept.len() as u64).min(room) as u32);
                    self.batch = inbox.take(&self.source.name, wanted).await?.0.into();
                    if self.batch.is_empty() {
                        self.remaining = 0;
                    }
                }
                continue;
            };
            if let Some((Redriven { target, message }, routes)) = self.examine(receipt.offset(), &letter) {
                self.publisher.send(&routes, &message);
                sent.push((receipt, target));
                deadline.get_or_insert_with(|| reactor::now() + REDRIVE_STEP_TIME);
            } else {
                kept.push(receipt);
            }
            reactor::yield_if_needed().await;
        }
        Ok(())
    }

    /// Makes the next selected message the batch. Other partitions may have messages at its offset, which are kept.
    async fn take_selected(&mut self, inbox: &Inbox, kept: &mut Vec<Receipt>) -> Result<()> {
        let Some(StoredMessage { offset, message, .. }) = self.find().await? else { return Ok(()) };
        while let Some(delivery) = inbox.take(&self.source.name, Wanted::At(offset)).await?.0.pop() {
            if self.selects(offset, &delivery.message) {
                self.batch.push_back(delivery);
                return Ok(());
            }
            kept.extend(delivery.receipt);
        }
        self.remaining -= 1;
        self.fail(&message, "a consumer has taken it, or it waits for an earlier message of its group");
        Ok(())
    }

    fn selects(&self, offset: i64, letter: &Message) -> bool {
        self.message_id.is_none_or(|wanted| Some(wanted.as_bytes()) == letter.properties().message_id)
            && self.record.is_none_or(|wanted| has_name(offset, letter, wanted))
            && self.origin.is_none_or(|origin| Redriven::has_died_in(letter, origin))
    }

    fn fail(&mut self, letter: &Message, reason: &str) {
        self.failed += 1;
        if self.failures.len() < REDRIVE_FAILURES_MAX {
            let id = letter.properties().message_id.map(String::from_utf8_lossy);
            self.failures.push(json!({ "message_id": id, "reason": reason }));
        }
    }

    /// Counts a message, and returns it with its routes unless it must stay in the source.
    fn examine(&mut self, offset: i64, letter: &Message) -> Option<(Redriven, Routes)> {
        if !self.includes_expired && Redriven::is_expired(self.source, letter) {
            // All remaining messages have expired too.
            self.expired = std::mem::take(&mut self.remaining);
            return None;
        }
        self.remaining -= 1;
        if !self.selects(offset, letter) {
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
                self.fail(letter, &reason);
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
