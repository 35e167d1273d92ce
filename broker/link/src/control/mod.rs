//! The control loops of links, which synchronize topics, settings, offsets and ACLs. They run on the cluster's
//! [`coordinator`] shard, and start from scratch when another node takes over.

pub(crate) mod acls;
pub(crate) mod groups;
mod report;
mod share_groups;
mod synchronizer;
pub(crate) mod timers;
pub(crate) mod topics;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_metadata::links::Link;
use broker_metadata::records::link::{LinkDefinition, LinkState};
use broker_operations::link::{self as api, Promotion, Summary};
use broker_server::context::Context;
use broker_server::operations::{Reply, coordinator};
use futures_util::lock::Mutex;
use reactor::sync::Notify;
use reactor::{Priority, Task};
use tracing::warn;

use crate::changes::find;
use crate::limits::{RECONCILE_DELAY, STATUS_WAIT, sync_interval};
use crate::metrics::LinkMetrics;
use crate::selector::Selector;
pub(crate) use report::state_of;
use report::{Report, Totals};
use synchronizer::Synchronizer;

/// The control loops that run on this shard, by link.
#[derive(Default)]
pub(crate) struct Controllers(RefCell<BTreeMap<String, Running>>);

type Running = (Rc<Controller>, Task<()>);

struct Controller {
    context: Rc<Context>,
    metrics: Rc<LinkMetrics>,
    name: String,
    definition: LinkDefinition,
    /// The lock keeps a round from committing older offsets during a promotion.
    synchronizer: Mutex<Synchronizer>,
    report: Rc<RefCell<Report>>,
    /// Starts the next round early.
    wake: Notify,
    /// The link's current contribution to the shard's metrics.
    published: Cell<Totals>,
}

impl Controllers {
    /// Starts and cancels control loops to match the shard's metadata.
    pub(crate) fn reconcile(&self, context: &Rc<Context>, metrics: &Rc<LinkMetrics>) {
        let image = context.shard.image();
        let is_here = coordinator(context) == context.address();
        let mut previous = self.0.take();
        for link in image.links().all().filter(|_| is_here) {
            // A link with another definition was deleted and created again.
            let is_same = previous.get(&link.name).is_some_and(|(controller, _)| {
                LinkDefinition { state: link.definition.state, ..controller.definition.clone() }
                    == link.definition
            });
            let kept = if is_same { previous.remove(&link.name) } else { None };
            self.0
                .borrow_mut()
                .insert(link.name.clone(), kept.unwrap_or_else(|| Controller::start(context, metrics, link)));
        }
        for (_, task) in previous.into_values() {
            task.cancel();
        }
    }

    pub(crate) fn stop(&self) {
        self.0.take().into_values().for_each(|(_, task)| task.cancel());
    }

    /// Returns the summaries of all links.
    pub(crate) fn list(&self, context: &Context) -> Vec<Summary> {
        let image = context.shard.image();
        image.links().all().map(|link| self.report(&link.name).borrow().summary(&image, link)).collect()
    }

    /// Waits a limited time for a round that begins after this call.
    pub(crate) async fn refresh(&self, name: &str) {
        let asked_at = Some(reactor::now());
        let refreshed = async {
            if let Some(controller) = self.get(name) {
                controller.wake.notify_one();
            }
            while self.report(name).borrow().attempted_at < asked_at {
                reactor::sleep(RECONCILE_DELAY / 4).await;
            }
        };
        let _ = reactor::timeout(STATUS_WAIT, refreshed).await;
    }

    /// Returns the last known status of a link.
    pub(crate) fn status(&self, context: &Context, name: &str, selector: &Selector) -> Reply<api::Link> {
        let (image, report) = (context.shard.image(), self.report(name));
        Ok(report.borrow().status(&image, find(&image, name)?, |topic| selector.matches(topic)))
    }

    /// Makes one attempt at a promotion.
    pub(crate) async fn promote(&self, name: &str, selector: Selector) -> Reply<Promotion> {
        let blocked = |reason: &str| Ok(Promotion::Blocked { blockers: vec![reason.to_owned()] });
        let Some(controller) = self.get(name) else { return blocked("the link is starting") };
        // The attempt has its own task, so that a client that disconnects leaves no mirror paused.
        let attempt = async move {
            match reactor::timeout(5 * STATUS_WAIT, controller.synchronizer.lock()).await {
                Ok(mut synchronizer) => synchronizer.promote(selector).await,
                Err(_) => blocked("the source is slow to respond"),
            }
        };
        reactor::spawn(Priority::Background, "link-promotion", attempt).await
    }

    fn get(&self, name: &str) -> Option<Rc<Controller>> {
        self.0.borrow().get(name).map(|(controller, _)| Rc::clone(controller))
    }

    fn report(&self, name: &str) -> Rc<RefCell<Report>> {
        self.get(name).map(|controller| Rc::clone(&controller.report)).unwrap_or_default()
    }
}

impl Controller {
    fn start(context: &Rc<Context>, metrics: &Rc<LinkMetrics>, link: &Link) -> Running {
        let report = Rc::<RefCell<Report>>::default();
        let controller = Rc::new(Self {
            context: Rc::clone(context),
            metrics: Rc::clone(metrics),
            name: link.name.clone(),
            definition: link.definition.clone(),
            synchronizer: Mutex::new(Synchronizer::new(context, link, Rc::clone(&report))),
            report,
            wake: Notify::new(),
            published: Cell::default(),
        });
        (Rc::clone(&controller), reactor::spawn(Priority::Background, "link-control", controller.run()))
    }

    async fn run(self: Rc<Self>) {
        loop {
            if !self.context.is_isolated() {
                let had_error = self.report.borrow().error.is_some();
                self.synchronizer.lock().await.run_round().await;
                self.observe(had_error);
            }
            reactor::sleep(RECONCILE_DELAY).await;
            let pause = sync_interval(&self.context).saturating_sub(RECONCILE_DELAY);
            let _ = reactor::timeout(pause, self.wake.notified()).await;
        }
    }

    /// Updates the metrics after a round, and logs what has become worse.
    fn observe(&self, had_error: bool) {
        let (image, report) = (self.context.shard.image(), self.report.borrow());
        let Some(link) = image.links().get(&self.name) else { return };
        if let Some(error) =
            report.error.as_ref().filter(|_| !had_error && link.definition.state == LinkState::Active)
        {
            warn!(link = %self.name, %error, "link failed to synchronize; retrying");
        }
        let totals = report.totals(&image, link);
        let topics = totals.written_after_promotion;
        if topics > self.published.get().written_after_promotion {
            warn!(link = %self.name, topics, "source was written to after the promotion");
        }
        self.publish(totals);
    }

    fn publish(&self, new: Totals) {
        let (old, metrics) = (self.published.replace(new), &self.metrics);
        metrics.lag.change(old.lag, new.lag);
        metrics.stopped_partitions.change(old.stopped_partitions, new.stopped_partitions);
        metrics.failing.change(old.is_failing.into(), new.is_failing.into());
        self.context.monitor.stalled_links.change(old.is_stalled.into(), new.is_stalled.into());
        metrics.written_topics.change(old.written_after_promotion, new.written_after_promotion);
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        self.publish(Totals::default());
    }
}
