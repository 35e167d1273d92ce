//! Applies records about nodes. A single such record can change any number of the node's partitions.

use std::collections::BTreeSet;
use std::sync::Arc;

use broker_config::ids::{DiskSet, NodeId};
use broker_config::topic_config;
use reactor::injected_bugs::{InjectedBug, is_injected};
use wire::kafka::Uuid;

use super::{ImageBuilder, inconsistent};
use crate::disks::NodeDisks;
use crate::image::{InconsistentMetadata, Node, Topic};
use crate::partition::{Partition, Reassignment, Replica};
use crate::version::{self, NodeRoles};

impl ImageBuilder<'_> {
    /// Returns the node with this id, inserting it if it is new.
    pub(super) fn node_or_insert(&mut self, id: NodeId, is_fenced: bool) -> &mut Node {
        let new = || Node {
            id,
            rack: None,
            endpoints: Vec::new(),
            shards: 0,
            is_fenced,
            registration: None,
            roles: NodeRoles::default(),
            disks: NodeDisks::SINGLE,
        };
        self.image.nodes.entry(id).or_insert_with(new)
    }

    pub(super) fn set_cluster_version(&mut self, version: u8) -> Result<(), InconsistentMetadata> {
        if version > version::HIGHEST {
            return Err(InconsistentMetadata(version::unsupported_version_message(
                version,
                version::HIGHEST,
            )));
        }
        let rejected_delays = version::REJECTED_DELAYS.is_open(self.image);
        if version < std::mem::replace(&mut self.image.cluster_version, version) {
            return Err(inconsistent("the cluster version decreases"));
        }
        if !rejected_delays && version::REJECTED_DELAYS.is_open(self.image) {
            self.keep_ignoring_delay_headers()?;
        }
        Ok(())
    }

    /// Stores `delay.headers.ignore=true` on the topics that have ignored those headers so far. A snapshot begins with
    /// its version, so it changes no topic.
    fn keep_ignoring_delay_headers(&mut self) -> Result<(), InconsistentMetadata> {
        let stored =
            self.image.topics().map(|topic| &**topic).filter(|topic| !self.touched.contains_key(&topic.id));
        let touched = self.order.iter().filter_map(|id| self.touched.get(id));
        let ignores = |topic: &&Topic| {
            !topic.internal
                && !topic.is_view()
                && !topic.overrides.contains_key(topic_config::IGNORE_DELAY_HEADERS)
                && topic.overrides.get("delay.enable").is_none_or(|value| !value.eq_ignore_ascii_case("true"))
        };
        let ids: Vec<Uuid> = stored.chain(touched).filter(ignores).map(|topic| topic.id).collect();
        ids.into_iter()
            .try_for_each(|id| self.apply_topic_config(id, topic_config::IGNORE_DELAY_HEADERS, Some("true")))
    }

    pub(super) fn set_roles(&mut self, node: NodeId, roles: NodeRoles) -> Result<(), InconsistentMetadata> {
        self.image.nodes.get_mut(&node).ok_or_else(|| inconsistent("roles for an unknown node"))?.roles =
            roles;
        Ok(())
    }

    pub(super) fn set_liveness(&mut self, node: NodeId, is_live: bool) -> Result<(), InconsistentMetadata> {
        let entry = self
            .image
            .nodes
            .get_mut(&node)
            .ok_or_else(|| inconsistent("liveness record for an unknown node"))?;
        entry.is_fenced = !is_live;
        self.image.terms.insert(node, self.image.version);
        if is_live {
            self.bump_memory_epochs(node)?;
        }
        if is_live && is_injected(InjectedBug::SameEpochAfterRestart) {
            return Ok(());
        }
        self.bump_epochs(|partition| partition.leader_replica().is_some_and(|leader| leader.node == node));
        Ok(())
    }

    /// Bumps the leader epoch of the memory partitions on `node`. If the node has restarted, they are empty,
    /// and need a new range of offsets.
    fn bump_memory_epochs(&mut self, node: NodeId) -> Result<(), InconsistentMetadata> {
        // The configuration of a touched topic is not resolved yet.
        let is_in_memory = |topic: &&Topic| topic_config::is_in_memory(&topic.overrides);
        let topics = self.image.topics.unordered().map(Arc::as_ref).chain(self.touched.values());
        let ids: BTreeSet<Uuid> = topics.filter(is_in_memory).map(|topic| topic.id).collect();
        let version = self.image.version;
        for id in ids {
            for partition in &mut self.touch(id)?.partitions {
                if partition.replica_on(node).is_some() {
                    *partition = partition.in_next_epoch(version);
                }
            }
        }
        Ok(())
    }

    /// Bumps the leader epoch of every replicated partition that matches `predicate`, leaving it without a
    /// leader.
    pub(super) fn bump_epochs(&mut self, predicate: impl Fn(&Partition) -> bool) {
        let (needs_bump, version) = (
            |partition: &Partition| !partition.is_unreplicated() && predicate(partition),
            self.image.version,
        );
        self.touch_all(needs_bump);
        for partition in self
            .touched
            .values_mut()
            .flat_map(|topic| &mut topic.partitions)
            .filter(|candidate| needs_bump(candidate))
        {
            *partition = partition.with_epoch_bump(version);
        }
    }

    pub(super) fn lose_disk(&mut self, node: NodeId) -> Result<(), InconsistentMetadata> {
        let registration = self
            .image
            .nodes
            .get_mut(&node)
            .filter(|entry| entry.is_fenced)
            .and_then(|entry| entry.registration.as_mut());
        registration
            .ok_or_else(|| inconsistent("lost-disk record for a node that is live or not registered"))?
            .disk = None;
        self.rebuild_replicas(node, |_| true)
    }

    pub(super) fn set_disks(
        &mut self,
        node: i32,
        count: u32,
        offline: u64,
        lost: u64,
    ) -> Result<(), InconsistentMetadata> {
        let (node, disks) = (NodeId(node), NodeDisks { count, offline: DiskSet(offline) });
        let entry = self.image.nodes.get_mut(&node).filter(|_| (1..=u64::BITS).contains(&count));
        entry.ok_or_else(|| inconsistent("disks of an unknown node, or an invalid number of disks"))?.disks =
            disks;
        self.bump_epochs(|partition| {
            partition
                .leader_replica()
                .is_some_and(|leader| leader.node == node && !disks.is_online(leader.slot))
        });
        if lost == 0 {
            return Ok(());
        }
        self.rebuild_replicas(node, |replica| DiskSet(lost).contains(disks.disk_of(replica.slot)))
    }

    /// Replaces each lost replica on `node` with a new, empty log.
    fn rebuild_replicas(
        &mut self,
        node: NodeId,
        is_lost: impl Fn(&Replica) -> bool,
    ) -> Result<(), InconsistentMetadata> {
        self.touch_all(|partition| partition.replica_on(node).is_some_and(&is_lost));
        // Sort by name so that every node allocates the same log ids, no matter how it batched the earlier
        // records.
        let mut topics: Vec<_> = self
            .touched
            .values()
            .map(|topic| (topic.name.clone(), topic.id, topic.partitions.len()))
            .collect();
        topics.sort_by(|one, other| one.0.cmp(&other.0));
        for (_, id, count) in topics {
            for index in 0..count as i32 {
                let before = self.partition_mut(id, index)?.clone();
                if before.replica_on(node).is_some_and(&is_lost) {
                    let image = &self.image;
                    let after = before.with_rebuilt_replica(node, image.next_log, image.version, |other| {
                        image.has_disk(other)
                    });
                    self.replace_partition(id, &after)?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn remove_node(&mut self, node: NodeId) -> Result<(), InconsistentMetadata> {
        let has_replica = |partition: &Partition| partition.replica_on(node).is_some();
        self.touch_all(has_replica);
        if self.touched.values().flat_map(|topic| &topic.partitions).any(has_replica) {
            return Err(inconsistent("cannot remove a node that still has replicas"));
        }
        self.image.node_overrides.remove(&node);
        self.image.next_slots.remove(&node);
        self.image.shard_loads.remove(&node);
        self.image.terms.remove(&node);
        self.image.nodes.remove(&node).map(drop).ok_or_else(|| inconsistent("cannot remove an unknown node"))
    }

    pub(super) fn set_reassignment(
        &mut self,
        topic: Uuid,
        index: i32,
        from: &[i32],
        to: &[i32],
    ) -> Result<(), InconsistentMetadata> {
        if (1..to.len()).any(|at| to[..at].contains(&to[at])) || from.is_empty() != to.is_empty() {
            return Err(inconsistent("reassignment has an empty source or target, or lists a node twice"));
        }
        let [from, to]: [Vec<NodeId>; 2] =
            [from, to].map(|nodes| nodes.iter().copied().map(NodeId).collect());
        self.partition_mut(topic, index)?.reassignment =
            (!to.is_empty()).then(|| Arc::new(Reassignment { from, to }));
        Ok(())
    }

    /// Returns a partition for a change that does not affect its set of logs.
    pub(super) fn partition_mut(
        &mut self,
        topic: Uuid,
        index: i32,
    ) -> Result<&mut Partition, InconsistentMetadata> {
        let partitions = &mut self.touch(topic)?.partitions;
        let partition = usize::try_from(index).ok().and_then(|index| partitions.get_mut(index));
        partition.ok_or_else(|| inconsistent("record for an unknown partition"))
    }

    /// Creates working copies of all topics that had a partition matching `predicate` before this batch.
    fn touch_all(&mut self, predicate: impl Fn(&Partition) -> bool) {
        for topic in self.image.topics.unordered().filter(|topic| topic.partitions.iter().any(&predicate)) {
            self.touched.entry(topic.id).or_insert_with(|| {
                self.order.push(topic.id);
                topic.as_ref().clone()
            });
        }
    }
}
