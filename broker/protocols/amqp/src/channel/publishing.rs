//! Publishing on a channel, with confirms or in transactions.
//!
//! A transaction buffers publishes and acknowledgements until it is committed. As in RabbitMQ, a commit is not
//! atomic: if it fails, some messages may have been stored. Acknowledgements are applied only after all messages.

use broker_messaging::Message;
use broker_messaging::consume::{Receipt, Settlement};
use broker_messaging::publish::Routes;
use broker_messaging::stats::Event;
use broker_messaging::temporary::reply::PSEUDO_QUEUE;
use broker_metrics::protocols::ClientProtocol;
use reactor::YieldBudget;
use wire::amqp::frame::FrameKind;
use wire::amqp::method::{ConfirmSelectOk, TxCommitOk, TxRollbackOk, TxSelectOk};
use wire::amqp::properties::Properties;
use wire::amqp::{Exception, ReplyCode};

use super::content::Content;
use super::open::{OpenChannel, Work};
use crate::failure::{Failure, PUBLISH};
use crate::input::Frame;
use crate::limits;

/// The uncommitted work of a channel.
#[derive(Default)]
pub(super) struct Transaction {
    messages: Vec<(Routes, Content)>,
    /// The memory that `messages` need.
    bytes: usize,
    /// The settled deliveries, with their tags.
    pub(super) settlements: Vec<(u64, Receipt, Settlement)>,
}

impl OpenChannel {
    /// Adds a frame to an incomplete message, and publishes the message if that completes it.
    pub(super) fn continue_content(
        &self,
        mut content: Content,
        frame: Frame,
    ) -> Result<Option<Work>, Failure> {
        let is_header = frame.kind == FrameKind::Header;
        content.push(frame)?;
        let failure = |exception| Failure { exception, method: PUBLISH };
        if is_header && !self.try_reserve(&mut content).map_err(failure)? {
            content.detach();
            return Ok(Some(Work::Reserve(Box::new(content))));
        }
        if !content.is_complete() {
            self.content.replace(Some(content));
        } else if self.may_publish() {
            self.publish(content).map_err(failure)?;
        } else {
            return Ok(Some(Work::Publish(Box::new(content))));
        }
        Ok(None)
    }

    /// Waits until there is memory for a message whose header has arrived.
    pub(super) async fn reserve_and_continue(&self, mut content: Content) -> Result<(), Exception> {
        let started = reactor::now();
        while !self.try_reserve(&mut content)? {
            // The memory may be held by messages that the same client never completes.
            if started.elapsed() >= limits::CONTENT_MEMORY_TIMEOUT {
                let reason = "too much memory is held by incomplete messages and open transactions";
                return Err(ReplyCode::ResourceError.because(reason));
            }
            reactor::sleep(limits::POLL_INTERVAL).await;
        }
        if content.is_complete() {
            return self.publish_when_ready(content).await;
        }
        self.content.replace(Some(content));
        Ok(())
    }

    pub(super) async fn publish_when_ready(&self, content: Content) -> Result<(), Exception> {
        if !self.may_publish() {
            self.publisher().ready().await;
        }
        self.publish(content)
    }

    pub(super) fn select_confirms(&self, no_wait: bool) -> Result<(), Exception> {
        if self.is_transactional() {
            return Err(ReplyCode::PreconditionFailed.because("cannot switch from tx to confirm mode"));
        }
        self.outlet.enable_confirms();
        self.respond_unless(no_wait, ConfirmSelectOk {});
        Ok(())
    }

    pub(super) fn select_transactions(&self) -> Result<(), Exception> {
        if self.outlet.info.has_confirms.get() {
            return Err(ReplyCode::PreconditionFailed.because("cannot switch from confirm to tx mode"));
        }
        self.transaction.borrow_mut().get_or_insert_default();
        self.outlet.info.is_transactional.set(true);
        self.respond(TxSelectOk {});
        Ok(())
    }

    pub(super) async fn commit(&self) -> Result<(), Exception> {
        let Transaction { messages, settlements, .. } = self.take_transaction()?;
        let partial = || ReplyCode::PreconditionFailed.because("partial tx completion");
        // Messages from before `tx.select` are not part of the transaction.
        self.flush().await;
        self.outlet.has_failed_publish.set(false);
        for (routes, content) in messages {
            if !self.publisher().is_ready() {
                self.publisher().ready().await;
            }
            self.send(&routes, &content);
            reactor::yield_if_needed().await;
        }
        self.flush().await;
        if self.outlet.has_failed_publish.get() {
            return Err(partial());
        }
        if !settlements.is_empty() {
            let mut yield_budget = YieldBudget::every(limits::STEPS_PER_YIELD);
            for (_, receipt, settlement) in settlements {
                self.apply_settlement(receipt, settlement);
                yield_budget.step().await;
            }
            if !self.inbox().commit().await {
                return Err(partial());
            }
        }
        self.respond(TxCommitOk {});
        Ok(())
    }

    /// Discards the transaction's messages. The deliveries that it settled become unsettled again.
    pub(super) fn roll_back(&self) -> Result<(), Exception> {
        for (tag, receipt, _) in self.take_transaction()?.settlements {
            self.outlet.add_unsettled(tag, receipt);
        }
        self.respond(TxRollbackOk {});
        Ok(())
    }

    fn is_transactional(&self) -> bool {
        self.transaction.borrow().is_some()
    }

    /// Ends the current transaction and starts the next.
    fn take_transaction(&self) -> Result<Transaction, Exception> {
        let transaction = self.transaction.borrow_mut().as_mut().map(std::mem::take);
        transaction.ok_or_else(|| ReplyCode::PreconditionFailed.because("channel is not transactional"))
    }

    /// Reserves the memory for a whole message, and returns whether that was possible.
    fn try_reserve(&self, content: &mut Content) -> Result<bool, Exception> {
        let bytes = content.memory_bytes();
        let pool = &self.session.content_pool;
        let bytes_max = limits::transaction_bytes_max(pool);
        match &*self.transaction.borrow() {
            None if bytes <= limits::UNCHARGED_CONTENT_BYTES_MAX => return Ok(true),
            Some(transaction) if transaction.bytes + bytes > bytes_max => {
                let reason = format!("transaction is larger than the maximum of {bytes_max} bytes");
                return Err(ReplyCode::PreconditionFailed.because(reason));
            }
            _ => {}
        }
        content.memory = pool.try_charge_message(&self.session.client.owner, bytes);
        Ok(content.memory.is_some())
    }

    fn may_publish(&self) -> bool {
        if self.is_transactional() { self.publisher().may_route() } else { self.publisher().is_ready() }
    }

    /// Routes a complete message, and sends it or adds it to the transaction.
    fn publish(&self, mut content: Content) -> Result<(), Exception> {
        self.check_properties(&mut content.message)?;
        let routes = self.publisher().route(&mut content.message)?;
        match self.transaction.borrow_mut().as_mut() {
            None => self.send(&routes, &content),
            Some(transaction) => {
                content.detach();
                transaction.bytes += content.memory_bytes();
                transaction.messages.push((routes, content));
            }
        }
        Ok(())
    }

    /// Validates the encoding of the properties, and replaces a request for a direct reply by the channel's address.
    fn check_properties(&self, message: &mut Message) -> Result<(), Exception> {
        let properties = Properties::parse_and_validate(&message.properties)
            .map_err(|error| ReplyCode::FrameError.because(format!("invalid message properties: {error}")))?;
        if properties.reply_to == Some(PSEUDO_QUEUE.as_bytes()) {
            let Some((_, address)) = &*self.reply_consumer.borrow() else {
                return Err(ReplyCode::PreconditionFailed.because("fast reply consumer does not exist"));
            };
            let mut encoded = Vec::new();
            Properties { reply_to: Some(address.name().as_bytes()), ..properties }.encode(&mut encoded);
            message.properties = encoded.into();
        }
        Ok(())
    }

    fn send(&self, routes: &Routes, content: &Content) {
        // A return must precede the confirm of its message.
        if routes.is_empty() && content.is_mandatory {
            self.outlet.put_return(&content.message);
            routes.count_return();
        } else if routes.is_empty() {
            self.outlet.record(Event::DropUnroutable, 1);
            self.publisher().count_if_dropped(ClientProtocol::Amqp, routes, &content.message);
        }
        self.outlet.count_publish(&content.message);
        self.publisher().allow_early_confirms(!self.outlet.info.is_transactional.get());
        self.publisher().send(routes, &content.message);
    }
}
