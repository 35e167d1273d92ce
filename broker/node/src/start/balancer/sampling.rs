//! Measures the load of a shard, and estimates each partition's part of it.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use broker_features::Features;
use broker_features::lifecycle::{self, Memory};
use broker_ledger::Budget;
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::partition::Partition;
use reactor::{Instant, ThreadTimes, YieldBudget};
use storage::limits::COMMIT_WINDOW_BYTES_MAX;

use super::policy::{Load, Resource, ShardSample};
use crate::limits::{
    ACTIVE_WORK_BYTES_MIN, PARTITIONS_PER_YIELD, PROFILED_PARTITIONS_MAX, RECORD_WORK_BYTES, SATURATED_LOAD,
    SPARE_CPUS_MIN,
};

/// The counters of one shard at one time.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counters {
    at: Instant,
    times: ThreadTimes,
    commits: u64,
    commit_bytes: u64,
    commit_latency_us: u64,
    /// Whether appends are waiting for space in the commit log or for writeback.
    has_waiting_appends: bool,
    can_write: bool,
    /// The used fraction of the budgets for producers, message IDs and queues.
    budgets: [f32; 3],
}

/// The load of one shard between two readings of its [`Counters`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Interval {
    load: Load,
    can_write: bool,
    /// The fraction of the CPU load that stays with the shard's connections.
    connection_share: f32,
    /// The fraction of the time in which the thread was on a CPU.
    running: f32,
}

/// How much of each resource the partitions of a shard have used during one interval, in units that are comparable only
/// within a resource.
#[derive(Debug, Default)]
pub(super) struct Activity {
    /// The heaviest partitions that may move.
    partitions: Vec<(PartitionId, Load)>,
    /// The use of the whole shard.
    total: Load,
    /// Whether the machine had hardly any idle CPU time.
    is_machine_busy: bool,
    interval: Duration,
}

/// The progress of one partition.
#[derive(Clone, Copy, Default)]
struct Progress {
    end_offset: i64,
    size_bytes: u64,
    read_bytes: u64,
}

impl Counters {
    pub(super) fn read(features: &Features) -> Self {
        let context = &features.context;
        let (store, ledger) = (context.shard.store.stats(), &context.shard.ledger);
        let budgets = [
            // These are the shard's own slices, although it may borrow. One client can use only half of the first.
            (store.producer_bytes, context.config.store.producer_state_bytes / 2),
            (ledger.used(Budget::MessageIds) as u64, ledger.limit(Budget::MessageIds) as u64),
            (features.queues.used_bytes() as u64, context.config.queue.bytes_max),
        ];
        Self {
            at: reactor::now(),
            times: reactor::thread_times(),
            commits: store.commits.commits,
            commit_bytes: store.commits.bytes,
            commit_latency_us: store.commits.latency_us_sum,
            has_waiting_appends: store.appends_waiting > 0,
            can_write: !store.poisoned && !store.no_space,
            budgets: budgets.map(|(used, limit)| fraction(used as f32, limit as f32)),
        }
    }

    pub(super) fn since(&self, before: &Self) -> Interval {
        let elapsed = self.at.since(before.at).as_secs_f32();
        let seconds = |time: fn(&ThreadTimes) -> Duration| {
            time(&self.times).saturating_sub(time(&before.times)).as_secs_f32()
        };
        let in_tasks = seconds(|times| times.in_tasks);
        // A thread that is throttled or starved has no time to spare, however little CPU time it gets.
        let busy = in_tasks.max(seconds(|times| times.running + times.runnable));
        // A shard that waits for one small sync after another has room for far more, so this counts the mean bytes in
        // flight instead of the time.
        let mean_bytes = (self.commit_bytes - before.commit_bytes) / (self.commits - before.commits).max(1);
        let byte_seconds =
            mean_bytes as f32 * (self.commit_latency_us - before.commit_latency_us) as f32 / 1e6;
        let in_flight = fraction(byte_seconds, elapsed * COMMIT_WINDOW_BYTES_MAX as f32);
        let commit = if self.has_waiting_appends { 1.0 } else { in_flight };
        let [producers, message_ids, queues] = self.budgets;
        Interval {
            load: [fraction(busy, elapsed), commit, producers, message_ids, queues],
            can_write: self.can_write,
            connection_share: fraction(seconds(|times| times.in_connection_tasks), in_tasks),
            running: fraction(seconds(|times| times.running), elapsed),
        }
    }
}

impl Interval {
    /// Returns the shard's load, or `None` if it cannot write.
    pub(super) fn sample(&self) -> Option<ShardSample> {
        self.can_write.then_some(ShardSample { load: self.load, running: self.running })
    }

    /// Divides the shard's load among its partitions.
    pub(super) fn attribute(&self, activity: &Activity) -> Vec<(PartitionId, Load)> {
        let mut movable = self.load;
        movable[Resource::Cpu as usize] *= 1.0 - self.connection_share;
        // On a busy machine, another shard would wait for a CPU just like this one.
        if activity.is_machine_busy && self.running < SATURATED_LOAD {
            movable[Resource::Cpu as usize] = 0.0;
        }
        if activity.total[Resource::Cpu as usize]
            < ACTIVE_WORK_BYTES_MIN as f32 * activity.interval.as_secs_f32()
        {
            (movable[Resource::Cpu as usize], movable[Resource::Commit as usize]) = (0.0, 0.0);
        }
        let part =
            |used: &Load| std::array::from_fn(|at| movable[at] * fraction(used[at], activity.total[at]));
        activity.partitions.iter().map(|(id, used)| (*id, part(used))).collect()
    }
}

impl Progress {
    fn of(partition: &Partition) -> Self {
        Self {
            end_offset: partition.log.end_offset().0,
            size_bytes: partition.log.size_bytes(),
            read_bytes: partition.traffic.read_bytes(),
        }
    }
}

/// Measures the open partitions of a shard for one interval. The log's growth counts, so followers are covered too.
pub(super) async fn measure_partitions(features: Rc<Features>, interval: Duration) -> Activity {
    let context = &features.context;
    let (shard, mut budget) = (&context.shard, YieldBudget::every(PARTITIONS_PER_YIELD));
    let mut baseline = Vec::with_capacity(shard.partition_count());
    while let Some(partition) = shard.partition_at(baseline.len()) {
        baseline.push((partition.id, Progress::of(&partition)));
        budget.step().await;
    }
    let (started_at, idle_before) = (reactor::now(), idle_cpu_seconds());
    reactor::sleep(interval).await;
    let is_machine_busy = idle_before
        .zip(idle_cpu_seconds())
        .is_some_and(|(before, after)| after - before < SPARE_CPUS_MIN * started_at.elapsed().as_secs_f64());
    let (mut total, mut active) = (Load::default(), Vec::new());
    for (id, before) in baseline {
        budget.step().await;
        let Some(partition) = shard.partition_if_open(id) else { continue };
        let used = usage(&features, &partition, before);
        if used.iter().any(|amount| *amount > 0.0) {
            total.iter_mut().zip(used).for_each(|(total, amount)| *total += amount);
            active.extend(may_move(context, id).then_some((id, used)));
        }
    }
    // Share coordinators use this budget too.
    total[Resource::Queues as usize] = features.queues.used_bytes() as f32;
    let mut heaviest = BTreeMap::new();
    for (id, used) in active {
        let share =
            used.iter().zip(total).map(|(amount, total)| fraction(*amount, total)).fold(0.0, f32::max);
        // The bits of positive floats are ordered like their values.
        heaviest.insert((share.to_bits(), id), used);
        if heaviest.len() > PROFILED_PARTITIONS_MAX {
            heaviest.pop_first();
        }
        budget.step().await;
    }
    Activity {
        partitions: heaviest.into_iter().map(|((_, id), used)| (id, used)).collect(),
        total,
        is_machine_busy,
        interval,
    }
}

/// Returns the time for which the machine's CPUs have been idle in total, or `None` if that is unknown.
fn idle_cpu_seconds() -> Option<f64> {
    // A simulated thread has no CPU time, and must not depend on the real machine.
    if reactor::thread_times().running.is_zero() {
        return None;
    }
    let statistics = std::fs::read_to_string("/proc/stat").ok()?;
    // These fields are `idle` and `iowait`, in hundredths of a second.
    let ticks = statistics.split_whitespace().skip(4).take(2).map(|field| field.parse::<f64>().ok());
    Some(ticks.sum::<Option<f64>>()? / 100.0)
}

fn usage(features: &Features, partition: &Partition, before: Progress) -> Load {
    let after = Progress::of(partition);
    let written = after.size_bytes.saturating_sub(before.size_bytes);
    let records = (after.end_offset - before.end_offset).max(0) as u64;
    let work = written + after.read_bytes.saturating_sub(before.read_bytes) + records * RECORD_WORK_BYTES;
    let Memory { message_id_bytes, queue_bytes } = lifecycle::memory_of(features, partition.id);
    [
        work as f32,
        written as f32,
        partition.log.producer_count() as f32,
        message_id_bytes as f32,
        queue_bytes as f32,
    ]
}

fn may_move(context: &Context, id: PartitionId) -> bool {
    context.shard.with_image(|image| {
        image.topic_by_id(&id.topic).is_some_and(|topic| {
            let is_settled =
                topic.partition(id.index).is_some_and(|partition| partition.reassignment.is_none());
            is_settled && !topic.config.is_pinned && image.is_movable(topic, image.local_node())
        })
    })
}

/// Returns `part / whole`, limited to 1. It is 0 if `whole` is.
fn fraction(part: f32, whole: f32) -> f32 {
    if whole > 0.0 { (part / whole).min(1.0) } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use wire::kafka::Uuid;

    use super::*;

    /// Returns the interval of one second that ends with these counters.
    fn second(counters: Counters) -> Interval {
        Counters { at: Instant::from_ns(1_000_000_000), ..counters }.since(&Counters::default())
    }

    fn with_times([in_tasks, in_connection_tasks, running, runnable]: [u64; 4]) -> Interval {
        let ms = Duration::from_millis;
        let times = ThreadTimes {
            in_tasks: ms(in_tasks),
            in_connection_tasks: ms(in_connection_tasks),
            running: ms(running),
            runnable: ms(runnable),
        };
        second(Counters { times, ..Counters::default() })
    }

    #[test]
    fn throttled_or_blocked_thread_is_saturated() {
        let is_saturated = |times| with_times(times).load[Resource::Cpu as usize] >= SATURATED_LOAD;
        assert!(!is_saturated([400, 0, 500, 100]));
        assert!(is_saturated([80, 0, 100, 800]) && is_saturated([900, 0, 100, 0]));
    }

    #[test]
    fn waiting_for_small_syncs_does_not_saturate_the_commit_log() {
        // Four commits are in flight all the time.
        let is_saturated = |bytes: u64, has_waiting_appends| {
            let counters = Counters {
                commits: 4_000,
                commit_bytes: 4_000 * bytes,
                commit_latency_us: 4_000_000,
                has_waiting_appends,
                ..Counters::default()
            };
            second(counters).load[Resource::Commit as usize] >= SATURATED_LOAD
        };
        assert!(!is_saturated(200 << 10, false));
        assert!(is_saturated(1 << 20, false) && is_saturated(4 << 10, true));
    }

    /// Returns the CPU load, in thousandths, of a partition that does half of its shard's work.
    fn partition_load(times: [u64; 4], work: f32, is_machine_busy: bool) -> u32 {
        let partitions = vec![(PartitionId { topic: Uuid::ZERO, index: 0 }, [work, 0.0, 0.0, 0.0, 0.0])];
        let activity = Activity {
            partitions,
            total: [2.0 * work, 0.0, 0.0, 0.0, 0.0],
            is_machine_busy,
            interval: Duration::from_secs(1),
        };
        (with_times(times).attribute(&activity)[0].1[Resource::Cpu as usize] * 1e3).round() as u32
    }

    #[test]
    fn partitions_are_charged_neither_for_connections_nor_while_they_are_idle() {
        assert_eq!([1e6, 1e3].map(|work| partition_load([800, 600, 1_000, 0], work, false)), [125, 0]);
    }

    #[test]
    fn waiting_for_a_cpu_counts_only_if_the_machine_has_an_idle_one() {
        let (starved, running) = ([400, 0, 500, 500], [800, 0, 900, 100]);
        assert_eq!([false, true].map(|is_busy| partition_load(starved, 1e6, is_busy)), [500, 0]);
        assert_eq!(partition_load(running, 1e6, true), 500);
    }
}
