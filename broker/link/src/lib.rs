//! Links, which mirror topics, settings, committed offsets and ACLs from another Corelane or Kafka cluster
//! with identical offsets.
//!
//! * `source` is a Kafka client that runs on the reactor.
//! * `copy` is the data path. Each shard fetches the mirror partitions that it leads.
//! * `control` runs on one shard of the cluster. It synchronizes everything but records, and decides on promotions.
//! * `admin` serves the `corelane link` commands, and `changes` builds the metadata records for all of the above.
//!
//! See `design/remote.md` for the design and its reasons.
#![forbid(unsafe_code)]

mod admin;
mod changes;
mod control;
mod copy;
mod error;
mod limits;
pub mod metrics;
mod selector;
mod source;

use std::pin::pin;
use std::rc::Rc;

use broker_server::context::Context;
use futures_util::future::select;
use reactor::Priority;

/// Registers the link operations on a shard, and keeps its tasks in line with the metadata until it stops.
pub fn start(context: &Rc<Context>, metrics: Rc<metrics::LinkMetrics>) {
    let (context, links) = (Rc::clone(context), Rc::new(admin::Links::default()));
    admin::register(&context, &links);
    let task = async move {
        let supervise = async {
            loop {
                let routing = || (context.shard.image_version(), context.shard.move_stamp());
                let seen = routing();
                links.copiers.reconcile(&context, &metrics).await;
                links.controllers.reconcile(&context, &metrics);
                while routing() == seen {
                    context.shard.routing_changed().await;
                }
                reactor::sleep(limits::RECONCILE_DELAY).await;
            }
        };
        select(pin!(supervise), pin!(context.stopping.wait())).await;
        links.copiers.stop();
        links.controllers.stop();
    };
    reactor::spawn(Priority::Background, "links", task).detach();
}
