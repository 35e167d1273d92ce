//! A link on which the client declares and discharges local transactions (section 4.2).
//!
//! Clients take any `rejected` commit for a rollback. If the outcome is unknown, the link is therefore detached without a
//! disposition.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use broker_messaging::transaction::{self, CommitError};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use reactor::YieldBudget;
use reactor::sync::Notify;
use wire::kafka::Str;
use wire_amqp10::{Attach, Outcome, Target, TransactionRequest, condition};

use crate::failure::{Failure, Result};
use crate::limits::{COORDINATOR_CREDIT, STEPS_PER_YIELD, TRANSACTIONS_MAX};
use crate::link::{Handler, Incoming, Link};
use crate::publication::{Outlet, Publication, share_duplicate_id};
use crate::scope::Scope;
use crate::transactions::{self, Transaction, Transactions, Work};

const CAPABILITIES: [&str; 3] =
    ["amqp:local-transactions", "amqp:multi-txns-per-ssn", "amqp:multi-ssns-per-txn"];

struct Coordinator {
    link: Rc<Link>,
    outlet: Outlet,
    transactions: Rc<Transactions>,
    /// The IDs of the link's open transactions.
    declared: RefCell<BTreeSet<Bytes>>,
    /// The requests to serve in order, with their delivery IDs. The link's credit limits them.
    requests: RefCell<VecDeque<(u32, Request)>>,
    has_request: Notify,
}

enum Request {
    /// A request whose outcome was decided on its arrival.
    Respond(Outcome),
    Commit(Transaction),
    RollBack(Transaction),
}

/// Attaches a link whose target is the transaction coordinator.
pub(crate) fn attach(scope: &Scope, link: Rc<Link>, attach: Attach) -> Rc<dyn Handler> {
    let capabilities = CAPABILITIES.map(Str::from_static).into();
    link.accept(attach.source, Some(Target { is_coordinator: true, capabilities, ..Target::default() }));
    link.transport().info.is_transactional.set(true);
    Rc::new(Coordinator {
        outlet: Outlet::new(&link),
        link,
        transactions: Rc::clone(&scope.transactions),
        declared: RefCell::default(),
        requests: RefCell::default(),
        has_request: Notify::new(),
    })
}

impl Handler for Coordinator {
    fn on_message(&self, message: Incoming) -> Result {
        if message.is_settled {
            return Err(Failure::link(
                condition::ILLEGAL_STATE,
                "a declare or discharge must not be presettled",
            ));
        }
        let rejection = |failure: Failure| Request::Respond(Outcome::Rejected(Some(failure.error)));
        let request = self.admit(&message.payload).unwrap_or_else(rejection);
        self.requests.borrow_mut().push_back((message.id, request));
        self.has_request.notify_one_waiting();
        Ok(())
    }

    fn run(self: Rc<Self>) -> LocalBoxFuture<'static, Result> {
        Box::pin(async move {
            if let Err(failure) = self.serve().await {
                self.link.fail(failure);
            }
            for (_, request) in self.requests.take() {
                if let Request::Commit(transaction) | Request::RollBack(transaction) = request {
                    self.roll_back(transaction.work).await;
                }
            }
            for transaction in self.declared.take().iter().filter_map(|id| self.transactions.take(id)) {
                self.roll_back(transaction.work).await;
            }
            Ok(())
        })
    }
}

impl Coordinator {
    /// Opens or closes a transaction. No work that arrives after a discharge can join its transaction.
    fn admit(&self, payload: &Bytes) -> Result<Request> {
        let mut declared = self.declared.borrow_mut();
        match TransactionRequest::decode(payload)? {
            TransactionRequest::Declare { is_global: true } => {
                Err(Failure::link(condition::NOT_IMPLEMENTED, "distributed transactions are not supported"))
            }
            TransactionRequest::Declare { .. } if declared.len() >= TRANSACTIONS_MAX => {
                let reason = format!("a coordinator link can have {TRANSACTIONS_MAX} open transactions");
                Err(Failure::link(condition::RESOURCE_LIMIT_EXCEEDED, reason))
            }
            TransactionRequest::Declare { .. } => {
                let id = self.transactions.declare();
                declared.insert(id.clone());
                Ok(Request::Respond(Outcome::Declared(id)))
            }
            TransactionRequest::Discharge { id, fail } => {
                let transaction = declared.take(&id).and_then(|id| self.transactions.take(&id));
                let transaction = transaction.ok_or_else(transactions::unknown_id)?;
                Ok(if fail { Request::RollBack(transaction) } else { Request::Commit(transaction) })
            }
        }
    }

    /// Serves all requests that arrive before the link ends. Fails if the outcome of a commit is unknown.
    async fn serve(&self) -> Result {
        let next = || self.requests.borrow_mut().pop_front();
        loop {
            while let Some((id, request)) = next() {
                let outcome = match request {
                    Request::Respond(outcome) => outcome,
                    Request::Commit(transaction) => Box::pin(self.commit(transaction)).await?,
                    Request::RollBack(transaction) => {
                        let (work, peer) = (&transaction.work, self.link.peer());
                        // A JMS session rolls back an empty transaction when it closes.
                        if !(peer.is_qpid_jms && work.messages.is_empty() && work.settlements.is_empty()) {
                            peer.messaging.stats.count_rollback();
                        }
                        self.roll_back(transaction.work).await;
                        Outcome::Accepted
                    }
                };
                self.link.dispose(id, outcome.into());
            }
            if self.link.ending().is_some() {
                return Ok(());
            }
            if self.link.credit() <= COORDINATOR_CREDIT / 2 {
                self.link.grant(COORDINATOR_CREDIT);
            }
            self.link.unless_ended(self.has_request.notified()).await;
        }
    }

    async fn commit(&self, mut transaction: Transaction) -> Result<Outcome> {
        let checked = self.check(&mut transaction).await;
        let work = transaction.work;
        if let Err(cause) = checked {
            self.link.peer().messaging.stats.count_rollback();
            self.roll_back(work).await;
            return Ok(self.rejection(format!("the transaction was rolled back: {cause}")));
        }
        let mut settlements = Vec::new();
        for (deliveries, retired) in &work.settlements {
            settlements.push(deliveries.prepare_commit(retired).await);
        }
        let sends: Vec<_> = work.messages.iter().map(Publication::routed).collect();
        let result = transaction::commit(&self.outlet.publisher, &sends, &settlements).await;
        if let Err(error @ CommitError::RolledBack { has_requeued: false, .. }) = result {
            self.roll_back(work).await;
            return Ok(self.rejection(error.to_string()));
        }
        for (deliveries, retired) in work.settlements {
            deliveries.finish_all(retired, result.is_ok());
        }
        match result {
            Ok(()) => {
                for publication in &work.messages {
                    self.outlet.count_sent(publication);
                    reactor::yield_if_needed().await;
                }
                Ok(Outcome::Accepted)
            }
            Err(error @ CommitError::RolledBack { .. }) => Ok(self.rejection(error.to_string())),
            Err(error @ CommitError::Unknown(_)) => {
                Err(Failure::link(condition::INTERNAL_ERROR, error.to_string()))
            }
        }
    }

    /// Returns the outcome of a commit that was rolled back.
    fn rejection(&self, description: String) -> Outcome {
        // Qpid JMS reports the standard condition as an unknown outcome, and any other as a rollback.
        let is_qpid_jms = self.link.peer().is_qpid_jms;
        let condition =
            if is_qpid_jms { condition::PRECONDITION_FAILED } else { condition::TRANSACTION_ROLLBACK };
        Outcome::Rejected(Some(Failure::link(condition, description).error))
    }

    /// Routes the messages of a transaction, and checks that the client still holds its deliveries.
    async fn check(&self, transaction: &mut Transaction) -> Result {
        transaction.check_complete()?;
        share_duplicate_id(&mut transaction.work.messages).await;
        let (peer, mut yield_budget) = (self.link.peer(), YieldBudget::every(STEPS_PER_YIELD));
        for publication in &mut transaction.work.messages {
            if publication.needs_preparation(peer) {
                Box::pin(publication.prepare(peer)).await?;
            }
            self.outlet.expect(publication);
            self.ready().await?;
            publication.route_or_fail(&self.outlet.publisher)?;
            yield_budget.step().await;
        }
        for (deliveries, retired) in &transaction.work.settlements {
            for retired in retired {
                if !deliveries.is_held(retired) {
                    return Err(transactions::delivery_returned());
                }
                yield_budget.step().await;
            }
        }
        Ok(())
    }

    async fn ready(&self) -> Result {
        if self.outlet.is_ready() || self.outlet.ready_unless_ended().await {
            return Ok(());
        }
        Err(Failure::link(
            condition::ILLEGAL_STATE,
            "the coordinator link ended while publishing was blocked",
        ))
    }

    /// Returns the deliveries of a transaction to their queues, or to their links if the client has not settled them.
    async fn roll_back(&self, work: Work) {
        for (deliveries, retired) in work.settlements {
            Box::pin(deliveries.roll_back(retired)).await;
        }
    }
}
