//! Publishing on a channel, with confirms or in transactions.

use broker_messaging::Message;
use broker_messaging::consume::{Receipt, Settlement};
use broker_messaging::publish::Routes;
use broker_messaging::stats::Event;
use broker_messaging::temporary::reply::PSEUDO_QUEUE;
use broker_messaging::transaction::{self, CommitError};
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

/// The uncommitted work of a channel. Each settlement has its delivery tag.
pub(super) type Transaction = broker_gateway::Transaction<(Routes, Content), (u64, Receipt, Settlement)>;

impl OpenChannel {
    /// Adds a frame to an incomplete message, and publishes the message if that completes it.
    pub(super) fn continue_content(
        &self,
        mut content: Content,
        frame: Frame,
    ) -> Result<Option<Work>, Failure> {
        let is_header = frame.kind == FrameKind::Header;
        content.push(frame, self.session.messaging.context.config.amqp.message_bytes_max)?;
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
        self.transaction.borrow_mut().get_or_insert_with(|| self.new_transaction());
        self.outlet.info.is_transactional.set(true);
        self.respond(TxSelectOk {});
        Ok(())
    }

    pub(super) async fn commit(&self) -> Result<(), Exception> {
        let (work, publisher) = (self.take_transaction()?, self.publisher());
        let mut yield_budget = YieldBudget::every(limits::STEPS_PER_YIELD);
        for (routes, Content { message, is_mandatory, .. }) in &work.messages {
            // The message goes to the queues that it was routed to, if the client may still publish it.
            let is_returned = *is_mandatory && routes.is_empty();
            let exists = |_| if is_returned { Ok(()) } else { publisher.check_queues(routes, message) };
            let checked = publisher.route(&mut message.clone()).and_then(exists);
            if let Err(cause) = checked {
                self.session.messaging.stats.count_rollback();
                return Err(CommitError::from(cause).to_exception());
            }
            yield_budget.step().await;
        }
        let sends: Vec<_> =
            work.messages.iter().map(|(routes, content)| (routes, &content.message)).collect();
        let settlements = work.settlements.iter().map(|(_, receipt, settlement)| (*receipt, *settlement));
        let settlements = (!work.settlements.is_empty()).then(|| (self.inbox(), settlements.collect()));
        transaction::commit(publisher, &sends, settlements.as_slice())
            .await
            .map_err(|it| it.to_exception())?;
        for (routes, content) in &work.messages {
            self.report_if_unroutable(routes, content);
            self.outlet.count_committed(&content.message);
            yield_budget.step().await;
        }
        let acknowledged = work.settlements.iter().filter(|(.., it)| *it == Settlement::Acknowledge);
        self.outlet.record(Event::Acknowledge, acknowledged.count() as u64);
        self.respond(TxCommitOk {});
        Ok(())
    }

    /// Discards the transaction's messages. The deliveries that it settled become unsettled again.
    pub(super) fn roll_back(&self) -> Result<(), Exception> {
        for (tag, receipt, _) in self.take_transaction()?.settlements {
            self.outlet.add_unsettled(tag, receipt);
        }
        self.session.messaging.stats.count_rollback();
        self.respond(TxRollbackOk {});
        Ok(())
    }

    fn is_transactional(&self) -> bool {
        self.transaction.borrow().is_some()
    }

    fn new_transaction(&self) -> Transaction {
        Transaction::new(&self.session.content_pool, &self.session.client.owner)
    }

    /// Ends the current transaction and starts the next.
    fn take_transaction(&self) -> Result<Transaction, Exception> {
        let transaction = self
            .transaction
            .borrow_mut()
            .as_mut()
            .map(|open| std::mem::replace(open, self.new_transaction()));
        transaction.ok_or_else(|| ReplyCode::PreconditionFailed.because("channel is not transactional"))
    }

    /// Reserves the memory for a whole message, and returns whether that was possible.
    fn try_reserve(&self, content: &mut Content) -> Result<bool, Exception> {
        let bytes = content.memory_bytes();
        let pool = &self.session.content_pool;
        match &*self.transaction.borrow() {
            None if bytes <= limits::UNCHARGED_CONTENT_BYTES_MAX => return Ok(true),
            Some(transaction) => transaction.check_growth(bytes)?,
            None => {}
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
                let bytes = content.memory_bytes();
                transaction.push_charged((routes, content), bytes);
            }
        }
        Ok(())
    }

    /// Validates the encoding of the properties, and replaces a request for a direct reply by the channel's address.
    fn check_properties(&self, message: &mut Message) -> Result<(), Exception> {
        let properties = Properties::parse_from_client(&message.properties)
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

    fn report_if_unroutable(&self, routes: &Routes, content: &Content) {
        if routes.is_empty() && content.is_mandatory {
            self.outlet.put_return(&content.message);
            routes.count_return();
        } else if routes.is_empty() {
            self.outlet.record(Event::DropUnroutable, 1);
            self.publisher().count_if_dropped(ClientProtocol::Amqp, routes, &content.message);
        }
    }

    fn send(&self, routes: &Routes, content: &Content) {
        // A return must precede the confirm of its message.
        self.report_if_unroutable(routes, content);
        self.outlet.count_publish(&content.message);
        let (publisher, info, message) = (self.publisher(), &self.outlet.info, &content.message);
        let is_unconfirmed = !info.has_confirms.get();
        publisher.allow_early_confirms(true);
        publisher.wait_for_queues(is_unconfirmed);
        if is_unconfirmed && routes.check_size(message).is_err() {
            publisher.send(&routes.without_failing(&self.session.messaging, message, false), message);
        } else {
            publisher.send(routes, message);
        }
    }
}
