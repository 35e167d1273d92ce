//! Determines the position of a group in each of its partitions, and asks the leaders for the records that follow.
//!
//! The position is the committed offset. Without one, it is the offset at which the consumer started to fetch, or its
//! current fetch offset if the group never commits. If the consumer has not fetched at all, it is the start of the log.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use broker_config::ids::ShardAddress;
use broker_shard::rpc::{LagQuery, LagRequest, Unconsumed};

use super::fetchers::{self, Query};
use super::snapshot::{Group, OffsetOwner, Partition};
use super::watch::PartitionWatch;
use crate::context::Context;
use crate::limits::{LAG_BATCH_PARTITIONS, LAG_CALL_TIMEOUT, LAG_SCAN_TIME};
use crate::rpc;

/// Measures batches of groups. A leader that does not respond is not asked again.
pub(super) struct Measurer<'a> {
    context: &'a Rc<Context>,
    unresponsive: BTreeSet<ShardAddress>,
}

/// A partition whose position is known.
struct Probe<'a> {
    partition: &'a mut Partition,
    position: i64,
    is_consumed: bool,
}

impl<'a> Measurer<'a> {
    pub(super) fn new(context: &'a Rc<Context>) -> Self {
        Self { context, unresponsive: BTreeSet::new() }
    }

    /// Sets [`Partition::current`] in the partitions of `groups`.
    pub(super) async fn measure(&mut self, groups: &mut [Group]) {
        let has_all_fetchers = self.find_fetchers(groups).await;
        let (image, mut by_leader) = (self.context.shard.image(), BTreeMap::<_, Vec<Probe<'_>>>::new());
        for group in groups {
            // A running pull consumer of RocketMQ may read only some queues of its topics.
            let is_pulled =
                group.membership.is_rocketmq && !group.membership.members.is_empty() && !group.is_push();
            let unfetched = if is_pulled { i64::MAX } else { 0 };
            let (is_standalone, is_judged) = (group.is_standalone, group.owner == OffsetOwner::Consumers);
            for partition in group.partitions.values_mut() {
                let position = partition.committed.map(|(offset, _)| offset).or(partition.fetched);
                if let Some(position) = position.or(has_all_fetchers.then_some(unfetched))
                    && let Some(topic) = image.topic_by_id(&partition.id.topic)
                    && let Some(described) = image.source_of(topic).partition(partition.id.index)
                    && let Some(leader) = self.context.shard.leader_address(&image, described)
                {
                    let is_consumed = is_judged && (partition.is_subscribed || is_standalone);
                    by_leader.entry(leader).or_default().push(Probe { partition, position, is_consumed });
                }
                reactor::yield_if_needed().await;
            }
        }
        for (leader, mut probes) in by_leader {
            for probes in probes.chunks_mut(LAG_BATCH_PARTITIONS) {
                if !self.unresponsive.contains(&leader) && self.probe(leader, probes).await.is_none() {
                    self.unresponsive.insert(leader);
                }
            }
        }
    }

    /// Sets [`Partition::fetched`] where there is no committed offset. Returns whether all shards have responded.
    async fn find_fetchers(&self, groups: &mut [Group]) -> bool {
        let (mut queries, mut slots) = (Vec::new(), Vec::new());
        for (slot, group) in groups.iter().enumerate() {
            for (key, partition) in group.partitions.iter().filter(|(_, it)| it.committed.is_none()) {
                // The start of a consumer matters again only once a record follows it.
                let is_idle = partition.previous.is_some_and(|it| it.is_start && it.messages() == 0);
                let query = Query::new(group, partition).filter(|_| !is_idle);
                slots.push((slot, key.clone(), query.is_some()));
                queries.extend(query);
                reactor::yield_if_needed().await;
            }
        }
        let (found, is_complete) = fetchers::find(self.context, &queries).await;
        let mut found = found.into_iter();
        for (slot, key, is_queried) in slots {
            let fetcher = if is_queried { found.next().flatten() } else { None };
            let commits = groups[slot].commits();
            if let Some(partition) = groups[slot].partitions.get_mut(&key) {
                let remembered = partition.previous.filter(|it| it.is_fetched).map(|it| it.position);
                partition.is_start = if fetcher.is_some() {
                    commits
                } else {
                    partition.previous.is_some_and(|it| it.is_start)
                };
                partition.received_from = fetcher.as_ref().and_then(|fetcher| fetcher.received_from);
                partition.fetched = fetcher.map(|fetcher| fetcher.offset).or(remembered);
            }
            reactor::yield_if_needed().await;
        }
        is_complete
    }

    async fn probe(&self, leader: ShardAddress, probes: &mut [Probe<'_>]) -> Option<()> {
        let queries = probes.iter().map(|Probe { partition, position, .. }| {
            let (offset, has_timestamp) = PartitionWatch::resume(partition.previous.as_ref(), *position);
            LagQuery { topic: partition.id.topic.0, index: partition.id.index, offset, has_timestamp }
        });
        let call = rpc::call(self.context, leader, LagRequest(queries.collect()));
        let results = reactor::timeout(LAG_CALL_TIMEOUT, call).await.ok()??;
        let now_ms = reactor::wall_clock_ms();
        for (Probe { partition, position, is_consumed }, found) in probes.iter_mut().zip(results) {
            let Some(found) = found else { continue };
            let mut watch =
                PartitionWatch::observe(partition.previous.as_ref(), *position, found, *is_consumed, now_ms);
            (watch.is_fetched, watch.is_start) = (partition.fetched.is_some(), partition.is_start);
            if let Some(previous) = &partition.previous {
                watch.note_progress(previous, self.context.attention_after_ms());
            }
            partition.current = Some(watch);
        }
        Some(())
    }
}

/// Serves a [`LagRequest`] on a partition leader.
pub(crate) async fn serve_lag(context: &Context, queries: Vec<LagQuery>) -> Vec<Option<Unconsumed>> {
    let (mut results, deadline) = (Vec::with_capacity(queries.len()), reactor::now() + LAG_SCAN_TIME);
    for query in queries {
        results.push(context.shard.unconsumed(query, deadline).await);
        reactor::yield_if_needed().await;
    }
    results
}
