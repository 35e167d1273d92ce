//! The data path of links: each shard copies the mirror partitions that it leads.
//!
//! A shard has one task per link, which starts over whenever its set of partitions changes. That is safe at any
//! point, because the log end offset is the only record of progress.

mod copier;
mod cursor;
mod fetcher;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_metadata::image::MetadataImage;
use broker_metadata::links::Link;
use broker_metadata::records::link::LinkState;
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::partition::{Leadership, Role};
use reactor::resource::TokenBucket;
use reactor::sync::Semaphore;
use reactor::{Priority, Task};
use serde_derive::{Deserialize, Serialize};

use crate::changes::read_only;
use crate::limits::{FETCH_BYTES_MAX, FETCH_BYTES_MIN, FETCHED_BYTES_MAX};
use crate::metrics::LinkMetrics;
use copier::Copier;
use cursor::{Assignment, Cursor};

/// The problem of a partition that has not been compared with its source yet.
pub(crate) const CONNECTING: &str = "connecting";

broker_operations::operations! {
    "link/progress": ListProgress => Vec<PartitionProgress>;
    "link/applied": ConfirmApplied => ();
}

/// Lists how far the mirror partitions that a shard leads have come.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListProgress {
    pub(crate) link: String,
}

/// Returns once a shard has the caller's metadata, and has stopped copying what it no longer should.
#[derive(Serialize, Deserialize)]
pub(crate) struct ConfirmApplied {
    pub(crate) link: String,
}

/// The source topic, index, high watermark and problem of a mirror partition.
pub(crate) type PartitionProgress = (String, i32, i64, Option<String>);

/// The copying tasks of one shard, by link.
pub(crate) struct Copiers {
    running: RefCell<BTreeMap<String, Running>>,
    memory: Rc<Semaphore>,
}

struct Running {
    plan: Plan,
    assignments: BTreeMap<PartitionId, Rc<Assignment>>,
    task: Task<()>,
}

/// Everything whose change restarts a task.
#[derive(PartialEq)]
struct Plan {
    /// The partitions, each with its mirror's generation and whether it may skip gaps.
    partitions: Vec<(PartitionId, Leadership, u32, bool)>,
    byte_rate: Option<u64>,
}

impl Running {
    /// Returns whether a partition has left the shard. If it has come back, the plan is the same as before.
    fn has_removed_partition(&self) -> bool {
        self.assignments.values().any(|assignment| assignment.partition.leadership().role == Role::Removed)
    }
}

impl Default for Copiers {
    fn default() -> Self {
        Self { running: RefCell::default(), memory: Rc::new(Semaphore::new(FETCHED_BYTES_MAX as u64)) }
    }
}

impl Copiers {
    /// Starts and cancels tasks to match the shard's metadata.
    pub(crate) async fn reconcile(&self, context: &Rc<Context>, metrics: &Rc<LinkMetrics>) {
        let image = context.shard.image();
        let names: Vec<_> = self.running.borrow().keys().cloned().collect();
        for name in names.iter().filter(|name| image.links().get(name).is_none()) {
            self.cancel(name);
        }
        for link in image.links().all() {
            let (plan, assignments) = plan(context, &image, link).await;
            let is_current = |running: &Running| running.plan == plan && !running.has_removed_partition();
            if self.running.borrow().get(&link.name).is_some_and(is_current) {
                continue;
            }
            self.cancel(&link.name);
            if assignments.is_empty() {
                continue;
            }
            let copier = Copier {
                context: Rc::clone(context),
                metrics: Rc::clone(metrics),
                name: link.name.clone(),
                link: link.definition.clone(),
                memory: Rc::clone(&self.memory),
                throttle: plan.byte_rate.map(|rate| TokenBucket::new(rate as f64, rate as f64 / 4.0)),
                fetch_bytes: plan
                    .byte_rate
                    .map_or(usize::MAX, |rate| rate as usize / 2)
                    .clamp(FETCH_BYTES_MIN, FETCH_BYTES_MAX),
                unrouted: RefCell::new(assignments.values().cloned().map(Cursor::new).collect()),
                routed: RefCell::default(),
                starts: RefCell::default(),
                stops: RefCell::default(),
            };
            let task = reactor::spawn(Priority::Background, "link-copy", copier.run());
            self.running.borrow_mut().insert(link.name.clone(), Running { plan, assignments, task });
        }
    }

    /// Cancels a link's task at once if the next [`Self::reconcile`] is going to replace it.
    pub(crate) async fn cancel_if_outdated(&self, context: &Context, name: &str) {
        let image = context.shard.image();
        let Some(link) = image.links().get(name) else { return };
        let (plan, _) = plan(context, &image, link).await;
        let is_outdated = self.running.borrow().get(name).is_some_and(|running| running.plan != plan);
        if is_outdated && image.version() == context.shard.image_version() {
            self.cancel(name);
        }
    }

    pub(crate) fn stop(&self) {
        self.running.take().into_values().for_each(|running| running.task.cancel());
    }

    /// Returns the progress of each mirror partition that this shard leads.
    pub(crate) async fn progress(&self, context: &Context, name: &str) -> Vec<PartitionProgress> {
        let (image, mut rows) = (context.shard.image(), Vec::new());
        for (source, _, topic) in image.links().get(name).into_iter().flat_map(|link| read_only(&image, link))
        {
            for described in &topic.partitions {
                let id = PartitionId { topic: topic.id, index: described.index };
                if let Some(partition) =
                    context.shard.partition(id).filter(|found| found.leadership().role == Role::Leader)
                {
                    let running = self.running.borrow();
                    let assignment = running.get(name).and_then(|running| running.assignments.get(&id));
                    let problem = assignment
                        .map_or(Some(CONNECTING.to_owned()), |found| found.problem.borrow().clone());
                    rows.push((source.to_owned(), id.index, partition.high_watermark(), problem));
                }
            }
            reactor::yield_if_needed().await;
        }
        rows
    }

    fn cancel(&self, name: &str) {
        let removed = self.running.borrow_mut().remove(name);
        if let Some(running) = removed {
            running.task.cancel();
        }
    }
}

/// Returns what this shard has to copy for a link. Its part of the rate limit is its part of the partitions.
async fn plan(
    context: &Context,
    image: &MetadataImage,
    link: &Link,
) -> (Plan, BTreeMap<PartitionId, Rc<Assignment>>) {
    let (mut partitions, mut assignments, mut total) = (Vec::new(), BTreeMap::new(), 0_u64);
    for (source, mirror, topic) in read_only(image, link).filter(|entry| entry.1.state == LinkState::Active) {
        for described in topic.partitions.iter().filter(|described| !mirror.is_stopped(described.index)) {
            total += 1;
            let id = PartitionId { topic: topic.id, index: described.index };
            if context.shard.leader_address(image, described) == Some(context.address())
                && let Some(partition) = context.shard.partition(id)
            {
                partitions.push((id, partition.leadership(), mirror.generation, mirror.skips_gaps));
                let (key, problem) = ((source.into(), id.index), RefCell::new(Some(CONNECTING.to_owned())));
                assignments
                    .insert(id, Rc::new(Assignment { key, mirror: mirror.clone(), partition, problem }));
            }
        }
        reactor::yield_if_needed().await;
    }
    let share = |rate: u64| (rate.saturating_mul(partitions.len() as u64) / total.max(1)).max(1);
    let byte_rate = link.definition.byte_rate.map(share);
    (Plan { partitions, byte_rate }, assignments)
}
