//! Serves the frames of an open connection.

mod sending;
mod subscriptions;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use broker_gateway::Gateway;
use broker_ledger::Pool;
use broker_messaging::consume::{Inbox, Settlement};
use broker_messaging::publish::Publisher;
use broker_messaging::stats::Event;
use broker_messaging::temporary;
use reactor::YieldBudget;
use wire::amqp::ReplyCode;
use wire::kafka::Str;

use self::subscriptions::Subscription;
use self::transactions::Transaction;
use crate::failure::{Failure, Result};
use crate::frame::{Command, Frame};
use crate::limits;
use crate::outlet::{DeliveryId, Outlet};

/// The number under which the management API lists the connection's only channel.
const CHANNEL: u16 = 1;

/// The state of a connection that only its reader uses.
pub(crate) struct Session {
    outlet: Rc<Outlet>,
    content_pool: Pool,
    publisher: Publisher,
    inbox: Rc<Inbox>,
    /// The subscriptions by ID, including those of temporary queues. The shard's memory for consumers limits them.
    subscriptions: BTreeMap<Str, Subscription>,
    transactions: BTreeMap<Str, Transaction>,
    /// The queues that this connection has recently declared.
    declared_queues: BTreeSet<Str>,
    /// The receipts of the `ACK` and `NACK` frames since the last [`Self::confirm_settlements`].
    settlement_receipts: Vec<Str>,
    /// Whether the client has sent `DISCONNECT`.
    pub(crate) has_disconnected: bool,
}

impl Session {
    /// Creates a session, and lists it in the shard's statistics until [`Self::close`].
    pub(crate) fn open(gateway: &Gateway, outlet: &Rc<Outlet>) -> Self {
        let Outlet { messaging, client, info, channel, .. } = &**outlet;
        let inbox = Rc::new(Inbox::new(messaging, client, CHANNEL, outlet.clone()));
        outlet.inbox.replace(Rc::downgrade(&inbox));
        channel.has_confirms.set(true);
        info.channels.borrow_mut().insert(CHANNEL, Rc::clone(channel));
        messaging.stats.add_connection(Rc::clone(info));
        Self {
            outlet: Rc::clone(outlet),
            content_pool: gateway.content_pool.clone(),
            publisher: Publisher::new(messaging, client, outlet.clone()),
            inbox,
            subscriptions: BTreeMap::new(),
            transactions: BTreeMap::new(),
            declared_queues: BTreeSet::new(),
            settlement_receipts: Vec::new(),
            has_disconnected: false,
        }
    }

    /// Serves any frame but `DISCONNECT`. Rare commands are boxed to keep the future of a connection small.
    pub(crate) async fn handle(&mut self, frame: &Frame) -> Result {
        let receipt = frame.short_header("receipt")?;
        if self.outlet.pending_receipts() >= limits::PENDING_RECEIPTS_MAX {
            self.flush().await?;
        }
        match frame.command {
            Command::Ack | Command::Nack => {
                self.acknowledge(frame).await?;
                self.settlement_receipts.extend(receipt.cloned());
                return Ok(());
            }
            Command::Send => return self.send(frame, receipt).await,
            Command::Subscribe => Box::pin(self.subscribe(frame)).await?,
            Command::Unsubscribe => Box::pin(self.unsubscribe(frame)).await?,
            Command::Begin => self.begin(frame)?,
            Command::Commit => Box::pin(self.commit(frame)).await?,
            Command::Abort => self.abort(frame)?,
            Command::Connect | Command::Stomp | Command::Disconnect => {
                return Err(Failure::new("Illegal command", "the client is already connected"));
            }
        }
        if let Some(receipt) = receipt {
            self.outlet.put_receipt(receipt);
        }
        Ok(())
    }

    /// Sends the receipts for a run of `ACK` and `NACK` frames, after one commit for all of them.
    pub(crate) async fn confirm_settlements(&mut self) -> Result {
        let receipts = std::mem::take(&mut self.settlement_receipts);
        if !receipts.is_empty() {
            Box::pin(self.commit_settlements())
                .await
                .map_err(|failure| failure.with_receipt(receipts.first()))?;
        }
        for receipt in &receipts {
            self.outlet.put_receipt(receipt);
        }
        Ok(())
    }

    /// Aborts the open transactions, requeues the unacknowledged deliveries, and waits for the outcome of pending
    /// acknowledgements and published messages. Then deletes the connection's exclusive queues.
    pub(crate) async fn close(mut self) {
        self.transactions.clear();
        let (messaging, id) = (&self.outlet.messaging, self.outlet.info.peer.connection);
        if !self.has_disconnected {
            self.inbox.note_client_lost();
        }
        self.inbox.close().await;
        self.publisher.flush().await;
        temporary::connection_closed(messaging, id).await;
        messaging.stats.remove_connection(id);
    }

    /// Serves `ACK` and `NACK`. STOMP 1.2 renamed their `message-id` header to `id`. Both names are accepted in every
    /// version, because clients mix them up.
    async fn acknowledge(&mut self, frame: &Frame) -> Result {
        let header =
            frame.header("id").or(frame.header("message-id")).map_or_else(|| frame.required("id"), Ok)?;
        let id = self.outlet.find_unsettled(header).ok_or_else(|| {
            let reason =
                format!("message '{header:.100}' does not await an acknowledgement on this connection");
            ReplyCode::PreconditionFailed.because(reason)
        })?;
        let settlement = match frame.command {
            Command::Ack => Settlement::Acknowledge,
            _ if frame.flag("requeue")? == Some(false) => Settlement::Reject,
            _ => Settlement::Requeue,
        };
        match self.grow_transaction(frame, size_of::<(DeliveryId, Settlement)>())? {
            Some(transaction) => transaction.settlements.push((id, settlement)),
            None => self.settle(id, settlement).await,
        }
        Ok(())
    }

    async fn settle(&self, id: DeliveryId, settlement: Settlement) {
        let mut yield_budget = YieldBudget::every(limits::STEPS_PER_YIELD);
        while let Some(receipt) = self.outlet.take_unsettled(id) {
            self.outlet.record(Event::Acknowledge, (settlement == Settlement::Acknowledge).into());
            self.inbox.settle(receipt, settlement);
            yield_budget.step().await;
        }
    }

    async fn commit_settlements(&self) -> Result {
        if self.inbox.commit().await {
            return Ok(());
        }
        let detail = "a queue has moved or is unavailable, so acknowledged messages may be delivered again";
        Err(Failure::forced("Acknowledgement not stored", detail))
    }
}
