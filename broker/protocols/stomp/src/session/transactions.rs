//! Serves `BEGIN`, `COMMIT` and `ABORT`.
//!
//! A transaction buffers messages and acknowledgements until it is committed. As with AMQP, a commit is not atomic: if
//! it fails, some messages may have been stored. Acknowledgements are applied only after all messages.

use broker_ledger::Charge;
use broker_messaging::Message;
use broker_messaging::consume::Settlement;
use wire::amqp::ReplyCode;
use wire::kafka::Str;

use super::Session;
use crate::failure::{Failure, Result};
use crate::frame::Frame;
use crate::limits::{self, TRANSACTIONS_MAX};
use crate::outlet::DeliveryId;

const HEADER: &str = "transaction";

/// The uncommitted work of a transaction.
#[derive(Default)]
pub(super) struct Transaction {
    /// The messages with their receipts, which are sent only once the messages are stored.
    pub(super) messages: Vec<(Message, Option<Str>)>,
    pub(super) settlements: Vec<(DeliveryId, Settlement)>,
    memory: Option<Charge>,
}

impl Session {
    pub(super) fn begin(&mut self, frame: &Frame) -> Result {
        let id = frame.short_header(HEADER).and(frame.required(HEADER))?;
        if self.transactions.len() >= TRANSACTIONS_MAX {
            return Err(bad_transaction(
                id,
                &format!("exceeds the limit of {TRANSACTIONS_MAX} open transactions"),
            ));
        }
        match self.transactions.insert(id.detached(), Transaction::default()) {
            Some(_) => Err(bad_transaction(id, "has already begun")),
            None => Ok(()),
        }
    }

    pub(super) async fn commit(&mut self, frame: &Frame) -> Result {
        let Transaction { messages, settlements, memory: _memory } = self.take_transaction(frame)?;
        self.publisher.allow_early_confirms(false);
        for (mut message, receipt) in messages {
            // The bindings and permissions may have changed since `SEND`.
            self.publish(&self.route(&mut message).await?, &message, receipt.as_ref());
            reactor::yield_if_needed().await;
        }
        if settlements.is_empty() {
            return Ok(());
        }
        self.flush().await?;
        for (id, settlement) in settlements {
            self.settle(id, settlement).await;
            reactor::yield_if_needed().await;
        }
        self.commit_settlements().await
    }

    /// Ends the transaction that a frame names.
    pub(super) fn take_transaction(&mut self, frame: &Frame) -> Result<Transaction> {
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
        let total = bytes + transaction.memory.take().map_or(0, |memory| memory.bytes());
        let bytes_max = limits::transaction_bytes_max(&self.content_pool);
        if total > bytes_max {
            return Err(bad_transaction(id, &format!("is larger than the maximum of {bytes_max} bytes")));
        }
        transaction.memory = self.content_pool.try_charge(&self.outlet.client.owner, total);
        if transaction.memory.is_none() {
            let reason = "too much memory is held by incomplete messages and open transactions";
            return Err(ReplyCode::ResourceError.because(reason).into());
        }
        Ok(Some(transaction))
    }
}

fn bad_transaction(id: &str, reason: &str) -> Failure {
    Failure::new("Bad transaction", format!("transaction '{id:.100}' {reason}"))
}
