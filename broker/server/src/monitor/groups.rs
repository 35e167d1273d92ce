//! Measures the lag of consumer groups, and finds their symptoms.
//!
//! Each shard periodically visits the groups that it coordinates, in batches. It takes a [`snapshot`] of each, and has
//! [`measure`] ask the partition leaders and the [`fetchers`]. [`watch`] holds the rules, and what they remember from one
//! pass to the next. [`report`] turns the result into backlogs and findings. The operation `groups/lag` takes the same
//! measurement on demand, so all tools and metrics agree.

mod fetchers;
mod measure;
mod report;
mod snapshot;
mod watch;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::ShardAddress;
use broker_coordinator::partition_for;
use broker_metadata::session::Session;
use broker_metadata::view::{Access, Operation};
use broker_metrics::ConsumerLags;
use broker_metrics::attention::Report;
use broker_operations::groups::{DescribeLag, GroupLag, Lag};
use reactor::{Instant, Priority};
use serde_derive::{Deserialize, Serialize};
use wire::kafka::Str;

use self::measure::Measurer;
pub(crate) use self::measure::serve_lag;
use self::snapshot::{Group, OffsetOwner};
use self::watch::GroupWatch;
use crate::context::Context;
use crate::limits::{
    LAG_BATCH_PARTITIONS, LAG_INTERVAL, LAG_PAUSE_FACTOR, LAG_PAUSE_MAX, WATCHED_PARTITIONS_MAX,
};
use crate::operations::{self, Caller, Reply};
use crate::yielding;

broker_operations::operations! {
    "groups/lag-on-shard": DescribeOnShard => Vec<GroupLag>;
}

/// The results of a shard's latest pass over its groups.
#[derive(Debug, Default)]
pub(super) struct GroupMonitor {
    pub(super) lags: RefCell<Arc<ConsumerLags>>,
    watches: RefCell<BTreeMap<Str, Rc<GroupWatch>>>,
    /// When that pass started.
    started: Cell<Instant>,
}

/// Like [`DescribeLag`], for groups that one shard coordinates.
#[derive(Serialize, Deserialize)]
struct DescribeOnShard {
    groups: Vec<String>,
    by_partition: bool,
    /// Whether to list the topics without measuring them, also for share groups.
    #[serde(default)]
    topics_only: bool,
}

/// One pass over the groups of a shard.
struct Pass<'a> {
    context: &'a Rc<Context>,
    measurer: Measurer<'a>,
    /// The groups that are not measured yet.
    batch: Vec<Group>,
    /// The number of their partitions, plus one for each group.
    batch_size: usize,
    watches: BTreeMap<Str, Rc<GroupWatch>>,
    watched_partitions: usize,
    lags: ConsumerLags,
    report: Report,
}

/// Starts the periodic pass, and registers the operation `groups/lag`.
pub(super) fn spawn(context: &Rc<Context>) {
    context.operations.serve(None, describe);
    context.operations.serve_peers(describe_on_shard);
    fetchers::register(context);
    reactor::spawn(Priority::Background, "lag", watch_groups(Rc::clone(context))).detach();
}

async fn watch_groups(context: Rc<Context>) {
    let mut pause = LAG_INTERVAL;
    loop {
        reactor::tick(pause).await;
        let (started, mut pass) = (reactor::now(), Pass::new(&context));
        for runtime in context.groups.all() {
            let mut last: Option<Str> = None;
            while let Ok(ids) = runtime
                .with_coordinator(|groups, _| groups.group_ids_after(last.as_ref(), LAG_BATCH_PARTITIONS))
                && !ids.is_empty()
            {
                last = ids.last().cloned();
                for id in ids {
                    pass.add(Group::load(&context, &runtime, id).await).await;
                }
            }
        }
        pass.finish().await;
        context.monitor.groups.started.set(started);
        pause = LAG_INTERVAL + (started.elapsed() * LAG_PAUSE_FACTOR).min(LAG_PAUSE_MAX);
    }
}

impl<'a> Pass<'a> {
    fn new(context: &'a Rc<Context>) -> Self {
        Self {
            context,
            measurer: Measurer::new(context),
            batch: Vec::new(),
            batch_size: 0,
            watches: BTreeMap::new(),
            watched_partitions: 0,
            lags: ConsumerLags::default(),
            report: Report::default(),
        }
    }

    async fn add(&mut self, group: Option<Group>) {
        self.batch_size += group.as_ref().map_or(0, |group| 1 + group.partitions.len());
        self.batch.extend(group);
        if self.batch_size >= LAG_BATCH_PARTITIONS {
            self.flush().await;
        }
        reactor::yield_if_needed().await;
    }

    async fn flush(&mut self) {
        let (mut batch, series_max) =
            (std::mem::take(&mut self.batch), self.context.config.operation.lag_series_max);
        self.batch_size = 0;
        self.measurer.measure(&mut batch).await;
        report::add(self.context, &mut batch, &mut self.report).await;
        for group in batch {
            yielding::for_each(group.lags(false).await, |lag| {
                let value = lag.messages.map(|messages| (messages, lag.seconds.unwrap_or(0)));
                self.lags.add(value, group.id.clone(), lag.topic.into(), series_max as usize);
            })
            .await;
            if self.watched_partitions + group.partitions.len() <= WATCHED_PARTITIONS_MAX {
                self.watched_partitions += group.partitions.len();
                self.watches.insert(group.id.clone(), Rc::new(group.into_watch().await));
            }
        }
    }

    async fn finish(mut self) {
        self.flush().await;
        let monitor = &self.context.monitor;
        monitor.attention.publish("groups", self.report);
        monitor.groups.lags.replace(Arc::new(self.lags));
        let previous = monitor.groups.watches.replace(self.watches);
        yielding::for_each(previous, drop).await;
    }
}

async fn describe(Caller { context, session, .. }: Caller, request: DescribeLag) -> Reply<Vec<GroupLag>> {
    let (image, mut found) = (context.shard.image(), Vec::new());
    let view = image.view_for(&session).unaudited();
    for (coordinator, groups) in by_coordinator(&context, &session, request.groups).await {
        let request = DescribeOnShard {
            groups: Vec::from_iter(groups),
            by_partition: request.by_partition,
            topics_only: false,
        };
        for GroupLag { group, parts, members } in operations::call(&context, coordinator, &request).await? {
            let (mut visible, count) = (Vec::new(), parts.len());
            yielding::for_each(parts, |part| {
                visible
                    .extend(view.authorize_topic(&part.topic, Operation::Describe).is_ok().then_some(part));
            })
            .await;
            found.push(GroupLag {
                group,
                members: members.filter(|_| visible.len() == count),
                parts: visible,
            });
        }
    }
    Ok(found)
}

/// Returns those of `groups` that a client may describe together with each of their topics. A group whose coordinator does
/// not respond is left out.
pub async fn wholly_visible_groups(
    context: &Rc<Context>,
    session: &Session,
    groups: Vec<String>,
) -> BTreeSet<String> {
    let (image, mut visible) = (context.shard.image(), BTreeSet::new());
    let view = image.view_for(session).unaudited();
    for (coordinator, groups) in by_coordinator(context, session, groups).await {
        let request =
            DescribeOnShard { groups: Vec::from_iter(groups), by_partition: false, topics_only: true };
        for GroupLag { group, parts, .. } in
            operations::call(context, coordinator, &request).await.unwrap_or_default()
        {
            let mut is_visible = true;
            yielding::for_each(parts, |part| {
                is_visible &= view.authorize_topic(&part.topic, Operation::Describe).is_ok();
            })
            .await;
            visible.extend(is_visible.then_some(group));
        }
    }
    visible
}

/// Sorts the groups that a client may describe by their coordinators.
async fn by_coordinator(
    context: &Context,
    session: &Session,
    groups: Vec<String>,
) -> BTreeMap<ShardAddress, BTreeSet<String>> {
    let (image, mut sorted) = (context.shard.image(), BTreeMap::<ShardAddress, BTreeSet<String>>::new());
    let view = image.view_for(session).unaudited();
    yielding::for_each(groups, |id| {
        if view.authorize_group(&id, Access::Describe).is_ok()
            && let Some(topic) = image.offsets_topic()
            && let Some(partition) = topic.partition(partition_for(&id, topic.partitions.len() as u32) as i32)
            && let Some(coordinator) = context.shard.leader_address(&image, partition)
        {
            sorted.entry(coordinator).or_default().insert(id);
        }
    })
    .await;
    sorted
}

async fn describe_on_shard(Caller { context, .. }: Caller, request: DescribeOnShard) -> Reply<Vec<GroupLag>> {
    let count = context.shard.image().offsets_topic().map_or(0, |topic| topic.partitions.len() as u32);
    let (mut groups, mut found) = (Vec::new(), Vec::new());
    for id in request.groups {
        if let Some(runtime) = context.groups.get(partition_for(&id, count) as i32) {
            if request.topics_only
                && let Ok(Ok(queues)) = runtime.with_coordinator(|groups, _| groups.group_queues(&id))
            {
                let topics =
                    queues.by_topic().map(|(name, ..)| Lag { topic: name.to_string(), ..Lag::default() });
                found.push(GroupLag { group: id, parts: yielding::collect(topics).await, members: None });
            } else {
                groups.extend(Group::load(&context, &runtime, id.into()).await);
            }
        }
        reactor::yield_if_needed().await;
    }
    if !request.topics_only {
        Measurer::new(&context).measure(&mut groups).await;
    }
    for group in groups {
        let parts = group.lags(request.by_partition).await;
        // A group without partitions may have subscriptions that the client may not see.
        let is_whole = group.owner == OffsetOwner::Consumers && !parts.is_empty();
        let members = Some(group.membership.members.len()).filter(|count| *count > 0 && is_whole);
        found.push(GroupLag { group: group.id.to_string(), parts, members });
    }
    Ok(found)
}
