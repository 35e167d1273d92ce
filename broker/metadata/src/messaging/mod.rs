//! The definitions of the AMQP model: virtual hosts with their exchanges, queues, bindings, policies and
//! permissions.
//!
//! Temporary queues use the same types, but are not part of the metadata image.

mod apply;
pub mod arguments;
pub mod bindings;
pub mod declaration;
pub mod exchange;
pub mod footprint;
pub mod jms;
mod owners;
mod pattern;
pub mod policy;
pub mod queue;
pub mod rule;
pub mod settings;
#[cfg(test)]
mod tests;
pub mod topic_permissions;
pub mod vhost;
