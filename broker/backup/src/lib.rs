//! Cluster backup and restore, and the export and import of definitions.
//!
//! A client or the schedule requests an *operation* by writing it to the metadata (`admin`, `state`). One shard of
//! the cluster, the *driver*, takes it over and runs it (`driver`). It leaves the copying of records to the shards that
//! have the replicas, each of which runs a *job* (`job`). Every operation can be repeated, so another driver simply
//! runs it again after a failure.
//!
//! `format` describes what a backup consists of, `create` and `restore` write and read one, and `catalog` lists,
//! checks and deletes them.
//!
//! See `design/remote.md` for the design and its reasons.
#![forbid(unsafe_code)]

mod admin;
mod catalog;
mod create;
mod definitions;
mod driver;
mod error;
mod format;
mod job;
mod limits;
mod restore;
mod state;

use std::rc::Rc;

use broker_config::ids::ShardId;
use broker_server::context::Context;
use reactor::Priority;

/// Registers the backup operations on a shard. The first shard of each node also stands by to drive them.
pub fn start(context: &Rc<Context>) {
    admin::register(context);
    driver::steps::register(context);
    if context.shard.index == ShardId(0) {
        reactor::spawn(Priority::Latency, "backup-driver", driver::run(Rc::clone(context))).detach();
    }
}
