//! Consumer groups, their offsets and queue locks, and producer groups.
//!
//! Clients assign queues themselves, so a group is only a list of client IDs. Each gateway reports its members to the
//! group's coordinator, which returns the members of all gateways.
//!
//! | module | runs on | purpose |
//! |---|---|---|
//! | `gateway` | gateway | handles the requests |
//! | `local_group` | gateway | holds one group's connections and buffered commits, and reports them |
//! | `assignment` | gateway | assigns queues to the consumers that ask for it |
//! | `resets` | gateway | moves running consumers to their reset offsets |
//! | `table` | coordinator | serves the calls |
//! | `members`, `locks` | coordinator | decide who is a member and who holds a queue |
//! | `offsets` | coordinator | reads and writes `__consumer_offsets` |

mod assignment;
mod gateway;
mod local_group;
mod locks;
mod members;
mod offsets;
mod requesters;
mod resets;
mod table;
#[cfg(test)]
mod testing;

pub(crate) use gateway::{Groups, holds_only_backlog};
pub(crate) use resets::Resets;
pub(crate) use table::GroupTable;
