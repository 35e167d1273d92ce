//! The share consumers of the queue workload (KIP-932), and the verification of what they receive.
//!
//! Each consumer is a [`member`] of the share group, and has one [`session`] with every broker that leads one of
//! its partitions. Sessions pass their records to the [`processor`], which decides how to acknowledge each one
//! and reports every event to the [`ledger`]. A record's [`stamp`] identifies it.
//!
//! All consumers run on one thread, so that the ledger sees their events in a single order.

mod consumers;
mod ledger;
mod member;
mod processor;
mod session;
mod stamp;

pub(crate) use consumers::{ConsumerSettings, Consumers};
pub(crate) use ledger::{Findings, Ledger, Rules};
pub(crate) use processor::{Behavior, DeliveryStats, END_TO_END, Processor};
pub(crate) use stamp::{STAMP_BYTES, Stamp};
