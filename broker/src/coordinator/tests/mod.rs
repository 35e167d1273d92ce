//! The coordinator by scenario, in virtual time, against a log that is a vector.

mod admin;
mod consumers;
mod failures;
pub(crate) mod host;
mod join;
mod members;
mod offsets;
mod random;
mod reload;
mod settling;
mod shares;
mod shell;
mod shortening;
mod static_members;
mod strays;
mod sync;
mod turns;
mod world;
