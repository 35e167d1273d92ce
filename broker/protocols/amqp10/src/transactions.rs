//! The open transactions of a connection (part 4). Any of its sessions can add work to them.
//!
//! Clients do not wait for the outcome of a transactional send. A send that fails or never completes therefore makes
//! its transaction *rollback-only*, so that no commit succeeds without it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use wire_amqp10::{Disposition, condition};

use crate::deliveries::{Deliveries, Retired};
use crate::failure::{Failure, Result};
use crate::limits::CONTENT_OVERHEAD_BYTES;
use crate::peer::Peer;
use crate::publication::Publication;

/// The messages of a transaction, and the deliveries that it retires in each session.
pub(crate) type Work = broker_gateway::Transaction<Publication, (Rc<Deliveries>, Vec<Retired>)>;

/// The open transactions of a connection, by ID. Their coordinator links limit their number.
pub(crate) struct Transactions {
    peer: Rc<Peer>,
    open: RefCell<BTreeMap<Bytes, Transaction>>,
    last_id: Cell<u64>,
}

/// A transaction that has been declared.
pub(crate) struct Transaction {
    pub(crate) work: Work,
    /// The number of messages that the client has started to send, and that have not reached the transaction.
    unfinished_sends: u64,
    /// The reason why the transaction is rollback-only.
    failure: Option<Failure>,
}

impl Transactions {
    pub(crate) fn new(peer: &Rc<Peer>) -> Self {
        Self { peer: Rc::clone(peer), open: RefCell::default(), last_id: Cell::new(0) }
    }

    /// Opens a transaction, and returns its ID.
    pub(crate) fn declare(&self) -> Bytes {
        self.last_id.update(|id| id + 1);
        let id = Bytes::copy_from_slice(&self.last_id.get().to_be_bytes());
        let transaction = Transaction { work: self.new_work(), unfinished_sends: 0, failure: None };
        self.open.borrow_mut().insert(id.clone(), transaction);
        id
    }

    /// Removes a transaction, for the caller to commit or roll back.
    pub(crate) fn take(&self, id: &[u8]) -> Option<Transaction> {
        self.open.borrow_mut().remove(id)
    }

    /// Records the first frame of a transactional message, even if its link will ignore it.
    pub(crate) fn begin_send(&self, id: &[u8]) {
        if let Some(transaction) = self.open.borrow_mut().get_mut(id) {
            transaction.unfinished_sends += 1;
        }
    }

    /// Undoes [`Self::begin_send`] for a message that the client has aborted.
    pub(crate) fn abort_send(&self, id: &[u8]) {
        if let Some(transaction) = self.open.borrow_mut().get_mut(id) {
            transaction.unfinished_sends = transaction.unfinished_sends.saturating_sub(1);
        }
    }

    /// Adds a complete message to a transaction. Any error makes the transaction rollback-only.
    pub(crate) fn finish_send(&self, id: &[u8], publication: Result<Publication>) -> Result {
        let mut open = self.open.borrow_mut();
        let transaction = open.get_mut(id).ok_or_else(unknown_id)?;
        transaction.unfinished_sends = transaction.unfinished_sends.saturating_sub(1);
        let result = publication.and_then(|mut publication| {
            transaction.reserve(CONTENT_OVERHEAD_BYTES + publication.message.bytes())?;
            publication.message = publication.message.detached();
            transaction.work.messages.push(publication);
            Ok(())
        });
        result.inspect_err(|failure| self.fail(transaction, failure))
    }

    /// Moves the deliveries of a disposition into a transaction. If that is not open, requeues them and fails.
    pub(crate) fn retire(&self, id: &[u8], from: &Rc<Deliveries>, disposition: &Disposition) -> Result {
        let (mut open, retired) = (self.open.borrow_mut(), from.retire(disposition));
        let Some(transaction) = open.get_mut(id) else {
            // A client may repeat the transactional state when it settles a delivery after the discharge.
            let Some(retired) = retired.filter(|retired| !retired.is_empty()) else { return Ok(()) };
            for retired in &retired {
                from.requeue(retired);
            }
            return Err(unknown_id());
        };
        let Some(retired) = retired else {
            self.fail(transaction, &delivery_returned());
            return Ok(());
        };
        // A rollback-only transaction keeps the delivery too, or its client would receive the message again and again.
        // The session's limit on unsettled deliveries still applies.
        if let Err(failure) = transaction.reserve(retired.len() * size_of::<Retired>()) {
            self.fail(transaction, &failure);
        }
        let sessions = &mut transaction.work.settlements;
        match sessions.iter_mut().find(|(deliveries, _)| Rc::ptr_eq(deliveries, from)) {
            Some((_, earlier)) => earlier.extend(retired),
            None => sessions.push((Rc::clone(from), retired)),
        }
        Ok(())
    }

    /// Makes a transaction rollback-only, and frees its messages.
    fn fail(&self, transaction: &mut Transaction, failure: &Failure) {
        if transaction.failure.is_none() {
            transaction.failure = Some(failure.clone());
            let failed = std::mem::replace(&mut transaction.work, self.new_work());
            transaction.work.settlements = failed.settlements;
        }
    }

    fn new_work(&self) -> Work {
        Work::new(&self.peer.gateway.content_pool, &self.peer.client.owner)
    }
}

impl Transaction {
    /// Checks that the transaction has all the work that its client has sent.
    pub(crate) fn check_complete(&self) -> Result {
        self.failure.clone().map_or(Ok(()), Err)?;
        if self.unfinished_sends > 0 {
            return Err(Failure::link(
                condition::ILLEGAL_STATE,
                "a message is incomplete, or its link has failed",
            ));
        }
        Ok(())
    }

    fn reserve(&mut self, bytes: usize) -> Result {
        self.failure.clone().map_or(Ok(()), Err)?;
        self.work
            .reserve(bytes)
            .map_err(|error| Failure::link(condition::RESOURCE_LIMIT_EXCEEDED, error.reason))
    }
}

/// Returns the error for a transaction that can no longer settle one of its deliveries.
pub(crate) fn delivery_returned() -> Failure {
    Failure::link(condition::ILLEGAL_STATE, "a received message has already returned to its queue")
}

/// Returns the error for a transaction that is not open.
pub(crate) fn unknown_id() -> Failure {
    Failure::link(condition::TRANSACTION_UNKNOWN_ID, "the transaction is not open")
}
