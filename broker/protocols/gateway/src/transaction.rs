//! The local transactions of AMQP 0-9-1, AMQP 1.0 and STOMP.
//!
//! A transaction buffers messages and settlements until its protocol passes them to [`broker_messaging::transaction`].

use broker_ledger::{Charge, Owner, Pool};
use wire::amqp::{Exception, ReplyCode};

use crate::limits::{SMALL_TRANSACTION_DIVISOR, TRANSACTION_SPARE_DIVISOR, transaction_bytes_max};

/// The uncommitted messages `M` and settlements `S` of a transaction, in their protocol's form.
pub struct Transaction<M, S> {
    /// The messages, in the order of their arrival.
    pub messages: Vec<M>,
    /// The settlements, in the order of their arrival.
    pub settlements: Vec<S>,
    /// The size of the transaction, including messages that have a charge of their own.
    bytes: usize,
    memory: Charge,
}

impl<M, S> Transaction<M, S> {
    /// Creates an empty transaction, whose memory is charged to `owner`.
    pub fn new(content_pool: &Pool, owner: &Owner) -> Self {
        let memory = content_pool.empty_charge(owner);
        Self { messages: Vec::new(), settlements: Vec::new(), bytes: 0, memory }
    }

    /// Checks that the transaction may grow by `bytes`.
    ///
    /// # Errors
    /// Fails with `PRECONDITION_FAILED` above [`transaction_bytes_max`].
    pub fn check_growth(&self, bytes: usize) -> Result<(), Exception> {
        let bytes_max = transaction_bytes_max(self.memory.pool());
        if self.bytes + bytes > bytes_max {
            let reason = format!("transaction is larger than the maximum of {bytes_max} bytes");
            return Err(ReplyCode::PreconditionFailed.because(reason));
        }
        Ok(())
    }

    /// Charges the memory for another message or settlement.
    ///
    /// # Errors
    /// Fails with `RESOURCE_ERROR` if the memory is not available.
    pub fn reserve(&mut self, bytes: usize) -> Result<(), Exception> {
        let (total, limit) = (self.memory.bytes() + bytes, self.memory.pool().limit());
        let has_grown = if total <= limit / SMALL_TRANSACTION_DIVISOR {
            self.memory.try_grow_to(total)
        } else {
            self.memory.try_grow_leaving(total, limit / TRANSACTION_SPARE_DIVISOR)
        };
        if !has_grown {
            let reason = format!(
                "too much memory is held by incomplete messages and open transactions to extend this one to {total} bytes"
            );
            return Err(ReplyCode::ResourceError.because(reason));
        }
        self.bytes += bytes;
        Ok(())
    }

    /// Adds a message that has passed [`Self::check_growth`] and holds its own charge of `bytes`.
    pub fn push_charged(&mut self, message: M, bytes: usize) {
        self.bytes += bytes;
        self.messages.push(message);
    }
}
