//! Applies the [size rule](broker_server::backlog) to the groups that keep records from being deleted, and reports
//! those that are near their bound.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use broker_metrics::attention::{Finding, Report, Subject, SubjectKind, Symptom};
use broker_metrics::protocols::ClientProtocol;
use broker_server::backlog::{Bounds, NEAR_LIMIT_PERCENT, Space};
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::partition::{Partition, Role};
use storage::types::Offset;
use tracing::warn;
use wire::kafka::Str;

use super::journal::now_ms;
use super::owner::spawn;
use crate::Features;

/// The interval at which the groups near their bound are published, while there are any.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a measurement is reported after the next one was due.
const REPORT_GRACE_MS: i64 = 30_000;
/// How long it may take until the measurement of a disk or a quota shows a deletion.
const SPACE_DELAY_MS: i64 = 10_000;

/// A group whose backlog is bounded, like that of a subscriber.
pub(super) struct Subscriber {
    pub(super) kind: SubjectKind,
    pub(super) protocol: ClientProtocol,
    pub(super) group: Str,
    /// The first offset that the group needs.
    pub(super) offset: i64,
}

/// The reason why records would be deleted if no subscriber needed them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// They are older than the default retention.
    Expired,
    /// They are finished, and so are all earlier ones.
    Consumed,
    /// They are finished, and follow an unfinished one.
    Reclaimed,
}

/// The groups that are near their bound on the partitions that one shard leads.
#[derive(Default)]
pub(super) struct NearlyFull {
    measurements: RefCell<BTreeMap<(PartitionId, Cause), Measurement>>,
    is_reporting: Cell<bool>,
    overtaken: RefCell<BTreeMap<(PartitionId, Cause), Overtaken>>,
}

/// A result of [`apply_bound`] that stands until the space that it frees can be measured.
#[derive(Clone, Copy)]
struct Overtaken {
    floor: i64,
    until_ms: i64,
}

struct Measurement {
    findings: Vec<Finding>,
    /// The monotonic time at which the findings are dropped, unless they are measured again.
    until_ms: i64,
}

/// Returns the first offset that any of the subscribers needs.
pub(super) fn first_needed(subscribers: &[Subscriber]) -> i64 {
    subscribers.iter().map(|subscriber| subscriber.offset).min().unwrap_or(i64::MAX)
}

/// Returns the offset below which no subscriber may keep records, because the rest of `kept` has the size of its bound.
/// Reports the subscribers that are near it.
pub(super) fn apply_bound(
    features: &Rc<Features>,
    partition: &Partition,
    cause: Cause,
    subscribers: &[Subscriber],
    kept: Range<i64>,
) -> i64 {
    let (log, Range { start: first, end }) = (&partition.log, kept);
    if first >= end {
        forget(features, partition.id, cause);
        return 0;
    }
    let (state, key, later_bytes) =
        (&features.queues.nearly_full, (partition.id, cause), log.bytes_from(Offset(end)));
    let kept_bytes = |from| log.bytes_from(Offset(from)).saturating_sub(later_bytes);
    let bytes_max = bound_of(&features.context, partition, kept_bytes(first));
    let near_bytes = bytes_max / 100 * NEAR_LIMIT_PERCENT as u64;
    let near = subscribers.iter().filter(|subscriber| kept_bytes(subscriber.offset) > near_bytes);
    report(features, partition, cause, near);
    let overtaken = state.overtaken.borrow().get(&key).copied();
    if let Some(Overtaken { floor, .. }) = overtaken.filter(|it| now_ms() < it.until_ms) {
        return floor.min(end);
    }
    if kept_bytes(first) <= bytes_max {
        return 0;
    }
    let (mut excessive, mut allowed) = (first.max(0), end);
    while allowed - excessive > 1 {
        let middle = excessive + (allowed - excessive) / 2;
        if kept_bytes(middle) > bytes_max {
            excessive = middle;
        } else {
            allowed = middle;
        }
    }
    let mut overtaken = state.overtaken.borrow_mut();
    overtaken.retain(|_, earlier| now_ms() < earlier.until_ms);
    overtaken.insert(key, Overtaken { floor: allowed, until_ms: now_ms() + SPACE_DELAY_MS });
    allowed
}

/// Stops reporting the subscribers of a partition.
pub(super) fn forget(features: &Features, partition: PartitionId, cause: Cause) {
    features.queues.nearly_full.measurements.borrow_mut().remove(&(partition, cause));
}

/// Returns the bytes that a group may keep in one partition, which is an equal part of the bound of a subscriber.
/// If `kept_bytes` exceed that, the result includes the space that the deletion of the excess frees.
fn bound_of(context: &Context, partition: &Partition, kept_bytes: u64) -> u64 {
    let image = context.shard.image();
    let Some(topic) = image.topic_by_id(&partition.id.topic) else { return u64::MAX };
    let data_dir = context.config.data_dirs().swap_remove(context.config.disk_of(context.shard.index));
    let (disk, quota) =
        (Space::of_disk(context, &data_dir).ok(), Space::of_quota(context, &topic.name, |_| 0));
    let partitions = topic.partitions.len().max(1) as u64;
    let spaces =
        disk.into_iter().chain(quota).map(|space| space.balanced_with(kept_bytes.saturating_mul(partitions)));
    Bounds::within(spaces).active / partitions
}

fn report<'a>(
    features: &Rc<Features>,
    partition: &Partition,
    cause: Cause,
    near: impl Iterator<Item = &'a Subscriber>,
) {
    let (context, state, key) = (&features.context, &features.queues.nearly_full, (partition.id, cause));
    let earlier = state.measurements.borrow_mut().remove(&key).map(|it| it.findings).unwrap_or_default();
    let finding = |Subscriber { kind, protocol, group, offset }: &Subscriber| {
        let (subject, name) = (Subject::new(*kind, None, group), partition.log.name());
        let since_ms = earlier.iter().find(|it| it.subject == subject).map(|it| it.since_ms);
        if since_ms.is_none() && context.shard.log_limiter.allows() {
            warn!(%group, partition = %name, "the backlog of a group is near its limit");
        }
        let since_ms = since_ms.unwrap_or_else(reactor::wall_clock_ms);
        let messages = (partition.high_watermark() - partition.log_start_offset().max(*offset)).max(0) as u64;
        Finding {
            detail: format!(
                "its backlog in {name} has reached {NEAR_LIMIT_PERCENT}% of the space that it may use"
            ),
            ..Finding::new(Symptom::NearlyFull, subject, protocol.name(), since_ms, messages)
        }
    };
    let findings: Vec<_> = near.map(finding).collect();
    if findings.is_empty() {
        return;
    }
    let interval_ms =
        if cause == Cause::Expired { context.config.log.retention_check_interval_ms } else { 0 };
    let until_ms = (now_ms() + REPORT_GRACE_MS).saturating_add(interval_ms);
    state.measurements.borrow_mut().insert(key, Measurement { findings, until_ms });
    if !state.is_reporting.replace(true) {
        spawn("queue-backlogs", publish(Rc::clone(features)));
    }
}

/// Publishes the groups that are near their bound, until there are none.
async fn publish(features: Rc<Features>) {
    let (context, state) = (&features.context, &features.queues.nearly_full);
    while state.is_reporting.get() {
        reactor::tick(REPORT_INTERVAL).await;
        let (mut measurements, mut report, mut count) =
            (state.measurements.borrow_mut(), Report::default(), 0);
        measurements.retain(|(id, _), measurement| {
            let leads = context.shard.partition(*id).is_some_and(|it| it.leadership().role == Role::Leader);
            leads && now_ms() < measurement.until_ms && !context.stopping.has_begun()
        });
        for finding in measurements.values().flat_map(|measurement| &measurement.findings) {
            report.add_finding(finding.clone());
            count += 1;
        }
        context.monitor.attention.publish("group-backlogs", report);
        let gauge = &context.shard.metrics.nearly_full_groups;
        gauge.change(gauge.get(), count);
        state.is_reporting.set(count > 0);
    }
}
