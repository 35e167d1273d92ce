//! Tests of the group coordinator. Most run the state machine in virtual time against an in-memory log.

mod admin;
mod client_limits;
mod consumers;
mod external;
mod failures;
mod fairness;
mod fake_runtime;
mod join;
mod members;
mod offsets;
mod random;
mod reload;
pub(crate) mod runtime;
mod static_members;
mod sync;
mod trimming;
mod txn_offsets;
mod world;
