//! Computes the target assignment of a streams group: prepares the assignor's input and converts its output.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use wire::kafka::message::Pacer;
use wire::kafka::streams_group_heartbeat::Topology;
use wire::kafka::{Str, Uuid};

use super::assignor::{self, TaskSpec};
use super::task_offsets::TaskOffsetsByMember;
use super::tasks::{Role, Task, find_subtopology, subtopology_index};
use super::topology::{ConfiguredTopology, topic_names};
use crate::group::assignor::consume_budget;
use crate::group::consumer::assignment_builder::{AssignmentBuilder, Outcome, TargetAssignment, hash_topic};
use crate::group::consumer::entry::{TARGET_PARTITION_BYTES, max_owned_bytes};
use crate::group::consumer::member::Member;
use crate::group::consumer::state::Members;
use crate::group::consumer::step::Step;

/// What an [`AssignmentBuilder`] additionally needs for a streams group.
pub(in crate::group::consumer) struct TaskInputs {
    topology: Arc<Topology>,
    standby_replicas: usize,
    task_offsets: TaskOffsetsByMember,
}

/// The members that may run tasks, in the order that the assignor expects.
struct Candidates<'a> {
    members: Vec<(&'a Str, &'a Member)>,
    process_of: Vec<usize>,
}

/// All tasks, ordered by subtopology and partition.
struct TaskTable {
    tasks: Vec<TaskSpec>,
    /// The indexes of each subtopology's tasks.
    ranges: Vec<Range<usize>>,
}

impl<T> Step<'_, T> {
    /// Returns the inputs of the task assignor, or `None` if this is not a streams group.
    pub(in crate::group::consumer) fn task_inputs(&self) -> Option<TaskInputs> {
        Some(TaskInputs {
            topology: self.group.state.topology.clone()?,
            standby_replicas: self.effective_ms(self.fx.policy.streams.standby_replicas) as usize,
            task_offsets: self.group.streams.task_offsets.clone(),
        })
    }
}

impl TaskInputs {
    /// Computes the target assignment. It is empty unless all topics of the topology are ready.
    pub(in crate::group::consumer) async fn compute(
        &self,
        builder: &AssignmentBuilder,
        budget: &mut impl Pacer,
    ) -> Outcome {
        let topology = &*self.topology;
        consume_budget(budget, 4 * topic_names(topology).count()).await;
        let configured = ConfiguredTopology::new(topology, &*builder.catalog);
        let (mut hash, mut copies, mut bytes) =
            (hash_topic(1, &Uuid::default(), self.standby_replicas), 0, 0);
        for (index, subtopology) in topology.subtopologies.iter().enumerate() {
            let tasks = configured.task_count(subtopology) as usize;
            let standbys =
                if subtopology.state_changelog_topics.is_empty() { 0 } else { tasks * self.standby_replicas };
            (hash, copies) = (hash_topic(hash, &Role::Active.of(index), tasks), copies + tasks + standbys);
            for count in [tasks, standbys] {
                bytes += count * TARGET_PARTITION_BYTES + max_owned_bytes(count, builder.members.size());
            }
        }
        if builder.hash == Some(hash) {
            return Outcome::Unchanged(bytes);
        }
        if copies > builder.partitions_max {
            return Outcome::TooLarge;
        }
        let candidates = Candidates::new(&builder.members, topology.epoch, budget).await;
        let mut table = TaskTable::new(topology, &configured, budget).await;
        table.add_previous_targets(&candidates, budget).await;
        self.add_local_state(&mut table, &candidates, budget).await;
        assignor::assign(&mut table.tasks, &candidates.process_of, self.standby_replicas, budget).await;
        let mut targets = table.into_targets(&candidates, budget).await;
        let mut changed = Vec::new();
        for (id, member) in &builder.members {
            let mut target = targets.remove(id).unwrap_or_default();
            consume_budget(budget, 1 + target.len()).await;
            target.sort_unstable();
            if member.target.as_deref() != Some(&target) {
                changed.push((id.clone(), target.into()));
            }
        }
        Outcome::Changed(TargetAssignment { epoch: builder.epoch, hash, bytes, changed })
    }

    /// Adds the members that report state for a task on disk, starting with the one that is furthest ahead.
    async fn add_local_state(
        &self,
        table: &mut TaskTable,
        candidates: &Candidates<'_>,
        budget: &mut impl Pacer,
    ) {
        let mut ranked = BTreeSet::new();
        for (member, (id, _)) in candidates.members.iter().enumerate() {
            let Some(report) = self.task_offsets.get(*id) else { continue };
            for task in &report.offsets {
                consume_budget(budget, 2).await;
                if let Some(subtopology) = find_subtopology(&self.topology, &task.subtopology_id) {
                    ranked.insert((Reverse(task.offset), subtopology, task.partition, member));
                }
            }
        }
        for (_, subtopology, partition, member) in ranked {
            consume_budget(budget, 1).await;
            if let Some(task) = table.get_mut((Role::Active.of(subtopology), partition)) {
                task.with_state.push(member);
            }
        }
    }
}

impl<'a> Candidates<'a> {
    /// Takes one member from each process in turn, and omits members with a stale topology.
    ///
    /// Process IDs survive a restart whereas member IDs do not, so ordering by process also gives a restarted
    /// application the tasks whose state it has.
    async fn new(all: &'a Members, topology_epoch: i32, budget: &mut impl Pacer) -> Self {
        let mut by_process = BTreeMap::<_, Vec<_>>::new();
        for (id, member) in all {
            consume_budget(budget, 2).await;
            if let Some(info) =
                member.info.streams.as_ref().filter(|info| info.topology_epoch == topology_epoch)
            {
                by_process.entry(&info.process_id).or_default().push((id, member));
            }
        }
        let mut order = BTreeMap::new();
        for (process, threads) in by_process.into_values().enumerate() {
            consume_budget(budget, threads.len()).await;
            order.extend(threads.into_iter().enumerate().map(|(rank, member)| ((rank, process), member)));
        }
        Self {
            process_of: order.keys().map(|(_, process)| *process).collect(),
            members: order.into_values().collect(),
        }
    }
}

impl TaskTable {
    async fn new(topology: &Topology, configured: &ConfiguredTopology, budget: &mut impl Pacer) -> Self {
        let (mut tasks, mut ranges) = (Vec::new(), Vec::new());
        for subtopology in &topology.subtopologies {
            let (start, count) = (tasks.len(), configured.task_count(subtopology));
            let is_stateful = !subtopology.state_changelog_topics.is_empty();
            consume_budget(budget, count as usize).await;
            tasks.extend((0..count).map(|partition| TaskSpec {
                partition,
                is_stateful,
                ..TaskSpec::default()
            }));
            ranges.push(start..tasks.len());
        }
        Self { tasks, ranges }
    }

    fn get_mut(&mut self, (id, partition): Task) -> Option<&mut TaskSpec> {
        let range = self.ranges.get(subtopology_index(id))?.clone();
        self.tasks[range].get_mut(usize::try_from(partition).ok()?)
    }

    async fn add_previous_targets(&mut self, candidates: &Candidates<'_>, budget: &mut impl Pacer) {
        for (index, (_, member)) in candidates.members.iter().enumerate() {
            consume_budget(budget, 1 + member.target().len()).await;
            for &task in member.target() {
                match self.get_mut(task) {
                    Some(spec) if Role::Active.matches(task) => spec.previous_active = Some(index),
                    Some(spec) => spec.with_state.push(index),
                    None => {}
                }
            }
        }
    }

    async fn into_targets<'a>(
        self,
        candidates: &Candidates<'a>,
        budget: &mut impl Pacer,
    ) -> BTreeMap<&'a Str, Vec<Task>> {
        let mut targets = BTreeMap::<_, Vec<_>>::new();
        for (subtopology, range) in self.ranges.into_iter().enumerate() {
            for task in &self.tasks[range] {
                consume_budget(budget, task.owners.len()).await;
                for (copy, owner) in task.owners.iter().enumerate() {
                    let role = if copy == 0 { Role::Active } else { Role::Standby };
                    let target = targets.entry(candidates.members[*owner].0).or_default();
                    target.push((role.of(subtopology), task.partition));
                }
            }
        }
        targets
    }
}
