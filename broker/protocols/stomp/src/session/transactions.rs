//! Serves `BEGIN`, `COMMIT` and `ABORT`.

use broker_messaging::Message;
use broker_messaging::consume::{Receipt, Settlement};
use broker_messaging::publish::Routes;
use broker_messaging::stats::Event;
use broker_messaging::transaction::{self, CommitError};
use wire::amqp::ReplyCode;
use wire::kafka::Str;

use super::Session;
use crate::failure::{Failure, Result};
use crate::frame::Frame;
use crate::limits::TRANSACTIONS_MAX;
use crate::outlet::DeliveryId;

const HEADER: &str = "transaction";

/// A message of an open transaction.
pub(super) struct Pending {
    pub(super) message: Message,
    pub(super) routes: Routes,
    pub(super) receipt: Option<Str>,
    /// The delivery time, in milliseconds since the Unix epoch.
    pub(super) due_ms: Option<i64>,
}

/// The uncommitted work of a transaction. The receipt of a message is sent only once the message is stored.
pub(super) type Transaction = broker_gateway::Transaction<Pending, (DeliveryId, Settlement)>;

impl Session {
    pub(super) fn begin(&mut self, frame: &Frame) -> Result {
        let id = frame.short_header(HEADER).and(frame.required(HEADER))?;
        if self.transactions.len() >= TRANSACTIONS_MAX {
            return Err(bad_transaction(
                id,
                &format!("exceeds the limit of {TRANSACTIONS_MAX} open transactions"),
            ));
        }
        let transaction = Transaction::new(&self.content_pool, &self.outlet.client.owner);
        match self.transactions.insert(id.detached(), transaction) {
            Some(_) => Err(bad_transaction(id, "has already begun")),
            None => Ok(()),
        }
    }

    pub(super) async fn commit(&mut self, frame: &Frame) -> Result {
        let mut work = self.take_transaction(frame)?;
        let checked =
            self.check(&mut work).await.inspect_err(|_| self.outlet.messaging.stats.count_rollback());
        let settlements = [(&*self.inbox, checked?)];
        let sends: Vec<_> = work.messages.iter().map(|it| (&it.routes, &it.message)).collect();
        transaction::commit(&self.publisher, &sends, &settlements).await?;
        for Pending { message, routes, receipt, .. } in &work.messages {
            self.count_if_unroutable(routes, message);
            self.outlet.count_committed(message.bytes());
            if let Some(receipt) = receipt {
                self.outlet.put_receipt(receipt);
            }
            reactor::yield_if_needed().await;
        }
        let acknowledged = settlements[0].1.iter().filter(|(_, it)| *it == Settlement::Acknowledge);
        self.outlet.record(Event::Acknowledge, acknowledged.count() as u64);
        Ok(())
    }

    pub(super) fn abort(&mut self, frame: &Frame) -> Result {
        self.take_transaction(frame)?;
        self.outlet.messaging.stats.count_rollback();
        Ok(())
    }

    /// Routes the messages of a transaction again, and returns its settlements.
    async fn check(&mut self, work: &mut Transaction) -> Result<Vec<(Receipt, Settlement)>> {
        self.flush().await?;
        for Pending { message, routes, due_ms, .. } in &mut work.messages {
            self.publisher.check_queues(routes, message).map_err(CommitError::from)?;
            // The bindings and permissions may have changed since `SEND`.
            *routes = self.route(message, *due_ms).await.map_err(Failure::rolled_back)?;
            reactor::yield_if_needed().await;
        }
        self.take_deliveries(&work.settlements).await
    }

    /// Removes the deliveries that the `ACK` and `NACK` frames of a transaction cover.
    async fn take_deliveries(
        &self,
        frames: &[(DeliveryId, Settlement)],
    ) -> Result<Vec<(Receipt, Settlement)>> {
        if !frames.iter().all(|(id, _)| self.outlet.is_unsettled(*id)) {
            let cause = ReplyCode::PreconditionFailed.because("a message was acknowledged outside of it");
            return Err(CommitError::from(cause).into());
        }
        let mut settlements = Vec::new();
        for &(id, settlement) in frames {
            while let Some(receipt) = self.outlet.take_unsettled(id) {
                settlements.push((receipt, settlement));
                reactor::yield_if_needed().await;
            }
        }
        Ok(settlements)
    }

    /// Ends the transaction that a frame names.
    fn take_transaction(&mut self, frame: &Frame) -> Result<Transaction> {
        let id = frame.required(HEADER)?;
        self.transactions.remove(id).ok_or_else(|| bad_transaction(id, "is not open"))
    }

    /// Returns the transaction that a frame is part of, if any, after reserving `bytes` more memory for it.
    pub(super) fn grow_transaction(
        &mut self,
        frame: &Frame,
        bytes: usize,
    ) -> Result<Option<&mut Transaction>> {
        let Some(id) = frame.header(HEADER) else { return Ok(None) };
        let transaction = self.transactions.get_mut(id).ok_or_else(|| bad_transaction(id, "is not open"))?;
        transaction.check_growth(bytes).map_err(|error| Failure::new("Bad transaction", error.reason))?;
        transaction.reserve(bytes)?;
        Ok(Some(transaction))
    }
}

fn bad_transaction(id: &str, reason: &str) -> Failure {
    Failure::new("Bad transaction", format!("transaction '{id:.100}' {reason}"))
}
