//! The definitions of the AMQP model: virtual hosts with their exchanges, queues, bindings, policies and
//! permissions (decision 0057).
//!
//! Temporary queues use the same types, but are not part of the metadata image.

pub mod bindings;
pub mod exchange;
pub mod policy;
pub mod queue;
pub mod vhost;
