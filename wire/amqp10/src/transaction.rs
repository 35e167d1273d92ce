//! The messages that a client sends to a transaction coordinator (AMQP 1.0, sections 4.5.2 and 4.5.3).

use bytes::Bytes;

use crate::composite::Fields;
use crate::error::{DecodeError, Result};
use crate::message::Sections;
use crate::value::Value;

/// A request to a transaction coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransactionRequest {
    /// Begins a transaction.
    Declare {
        /// Whether the request names a distributed transaction.
        is_global: bool,
    },
    /// Ends a transaction.
    Discharge {
        /// The ID of the transaction.
        id: Bytes,
        /// Whether to roll it back instead of committing it.
        fail: bool,
    },
}

impl TransactionRequest {
    /// Decodes a complete message.
    pub fn decode(payload: &Bytes) -> Result<Self> {
        let invalid = DecodeError::Invalid("declare or discharge");
        let mut fields = Fields::of(Sections::parse(payload)?.body_value()?, payload).or(Err(invalid))?;
        if fields.descriptor.is(0x31, "amqp:declare:list") {
            Ok(Self::Declare { is_global: fields.values.next().is_some_and(|id| id != Value::Null) })
        } else if fields.descriptor.is(0x32, "amqp:discharge:list") {
            Ok(Self::Discharge {
                id: fields.take("discharge.txn_id")?,
                fail: fields.take_or("discharge.fail", false)?,
            })
        } else {
            Err(invalid)
        }
    }
}
