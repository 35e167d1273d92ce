//! Moves partitions away from the shards that stay near a limit.
//!
//! One task per node reads a few counters of every shard each second, and more often under load. Only if the [`Policy`] finds a shard saturated
//! are that shard's partitions measured, so the cost of sampling does not depend on their number.

mod policy;
mod sampling;

use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_features::Features;
use broker_server::join::join_all;
use broker_server::moves::{DRIVER_SHARD, move_partitions};
use futures_util::future::join;
use reactor::Priority;

use crate::limits::{LOAD_SAMPLE_INTERVAL, LOAD_SAMPLE_TIMEOUT};
use policy::{Plan, Policy, Profile};
use sampling::{Activity, Counters, Interval};

/// The measurements of one interval.
struct Sample {
    before: Vec<Counters>,
    after: Vec<Counters>,
    activities: Vec<(ShardId, Activity)>,
}

/// Starts the node's task, if this is its shard and the node has shards between which partitions can move.
pub(super) fn spawn(features: &Rc<Features>) {
    let context = &features.context;
    if context.shard.index == DRIVER_SHARD && context.mesh.shards() > context.config.disk_count() {
        // A background task would be late exactly when its shard is saturated.
        reactor::spawn(Priority::Latency, "balancer", run(Rc::clone(features))).detach();
    }
}

async fn run(features: Rc<Features>) {
    let context = &features.context;
    let mut policy = Policy::new(context.mesh.shards(), context.config.disk_count());
    let mut previous = None;
    while !context.stopping.has_begun() {
        let sampling = sample(&features, previous.take(), policy.shards_to_profile(), policy.interval);
        let Ok(Some(Sample { before, after, activities })) =
            reactor::timeout(LOAD_SAMPLE_TIMEOUT, sampling).await
        else {
            policy.forget_samples();
            reactor::tick(LOAD_SAMPLE_INTERVAL).await;
            continue;
        };
        let intervals: Vec<_> =
            after.iter().zip(&before).map(|(after, before)| after.since(before)).collect();
        policy.observe(intervals.iter().map(Interval::sample));
        let profile = |(shard, activity): (ShardId, Activity)| Profile {
            shard,
            partitions: intervals[shard.index()].attribute(&activity),
        };
        let plans = policy.plan(activities.into_iter().map(profile).collect());
        previous = plans.is_empty().then_some(after);
        for Plan { resource, moves } in plans {
            let results = move_partitions(context, moves.clone(), resource.reason()).await;
            policy.record_attempts(moves.iter().zip(results).map(|((id, _), result)| (*id, result.is_ok())));
        }
    }
}

/// Measures all shards, and the partitions of `profiled`, for one interval. `previous` has the counters with which the
/// last interval ended, if this one follows it directly.
async fn sample(
    features: &Features,
    previous: Option<Vec<Counters>>,
    profiled: Vec<ShardId>,
    interval: Duration,
) -> Option<Sample> {
    let before = match previous {
        Some(counters) => counters,
        None => read_counters(features).await?,
    };
    // Without a profile, the sample ends at the nearest tick, at which the shards wake up anyway.
    let until_tick = reactor::until_tick(interval);
    let pause = match (profiled.is_empty(), until_tick < interval / 2) {
        (true, true) => until_tick + interval,
        (true, false) => until_tick,
        (false, _) => interval,
    };
    let measurements = profiled.into_iter().map(|shard| async move {
        let measure = move |owner| sampling::measure_partitions(owner, interval);
        Some((shard, features.on_shard_uncounted(shard, measure).await.ok()?))
    });
    let ((), activities) = join(reactor::sleep(pause), join_all(measurements)).await;
    let after = read_counters(features).await?;
    Some(Sample { before, after, activities: activities.into_iter().flatten().collect() })
}

/// Returns the counters of every shard, or `None` if automatic moves are off or a shard has stopped.
async fn read_counters(features: &Features) -> Option<Vec<Counters>> {
    let context = &features.context;
    if !context.shard.with_image(|image| image.packs_topics(image.local_node())) {
        return None;
    }
    let read =
        |shard| features.on_shard_uncounted(ShardId(shard), |owner| async move { Counters::read(&owner) });
    join_all((0..context.mesh.shards()).map(read)).await.into_iter().map(Result::ok).collect()
}
