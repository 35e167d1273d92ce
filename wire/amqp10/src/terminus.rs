//! The two ends of a link (AMQP 1.0, sections 3.5.3, 3.5.4 and 4.5.1).

use bytes::Bytes;
use wire::kafka::Str;

use crate::composite::{Field, Fields, Map, WRONG_TYPE, composites};
use crate::error::Result;
use crate::state::Outcome;
use crate::value::Value;
use crate::writer::Writer;

const TARGET: u64 = 0x29;
const COORDINATOR: u64 = 0x30;

composites! {
    /// The node from which a link takes messages.
    Source(0x28, "source") {
        address: Option<Str>,
        /// The state that is kept: 0 for none, 1 for the configuration, 2 for unsettled deliveries too.
        durable: u32 = 0,
        /// `None` means `session-end`.
        expiry_policy: Option<Str> as symbol,
        /// In seconds.
        timeout: u32 = 0,
        dynamic: bool = false,
        dynamic_node_properties: Map,
        distribution_mode: Option<Str> as symbol,
        filter: Map,
        default_outcome: Option<Outcome>,
        outcomes: Vec<Str>,
        capabilities: Vec<Str>,
    }
}

/// The node to which a link delivers messages. The fields have the same meaning as in [`Source`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the specification defines the fields")]
pub struct Target {
    /// Whether this is a transaction coordinator, which has only `capabilities`.
    pub is_coordinator: bool,
    pub address: Option<Str>,
    pub durable: u32,
    pub expiry_policy: Option<Str>,
    pub timeout: u32,
    pub dynamic: bool,
    pub dynamic_node_properties: Map,
    pub capabilities: Vec<Str>,
}

impl Field for Target {
    fn read(value: Value<'_>, frame: &Bytes) -> Result<Self> {
        let mut fields = Fields::of(value, frame)?;
        if fields.descriptor.is(COORDINATOR, "amqp:coordinator:list") {
            let capabilities = fields.take("coordinator.capabilities")?;
            return Ok(Self { is_coordinator: true, capabilities, ..Self::default() });
        }
        if !fields.descriptor.is(TARGET, "amqp:target:list") {
            return Err(WRONG_TYPE);
        }
        Ok(Self {
            is_coordinator: false,
            address: fields.take("target.address")?,
            durable: fields.take_or("target.durable", 0)?,
            expiry_policy: fields.take("target.expiry_policy")?,
            timeout: fields.take_or("target.timeout", 0)?,
            dynamic: fields.take_or("target.dynamic", false)?,
            dynamic_node_properties: fields.take("target.dynamic_node_properties")?,
            capabilities: fields.take("target.capabilities")?,
        })
    }

    fn write(&self, list: &mut Writer<'_>) {
        list.descriptor(if self.is_coordinator { COORDINATOR } else { TARGET }).list(&mut |fields| {
            if !self.is_coordinator {
                self.address.write(fields);
                self.durable.write(fields);
                self.expiry_policy.symbol(fields);
                self.timeout.write(fields);
                self.dynamic.write(fields);
                self.dynamic_node_properties.write(fields);
            }
            self.capabilities.write(fields);
        });
    }
}
