//! Assembles a broker from the crates under `broker/`: [`start`] brings up the shards and the control plane, and
//! [`serve`] runs them as a process. The simulator starts its brokers through this library.
#![forbid(unsafe_code)]

pub mod limits;
mod log_level;
mod machine;
pub mod serve;
pub mod start;
