//! POP consumption, in which the broker tracks each message until it is acknowledged.

mod gateway;
mod leader;
mod position;
mod receive;
mod schedule;
mod schedules;

pub(crate) use gateway::Pops;
pub(crate) use leader::PopLeader;
