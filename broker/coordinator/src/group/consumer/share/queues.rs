//! The lifecycle of a share group's queues, which live on the leaders of their partitions.
//!
//! The group has one record per topic with the [`QueueState`] of each partition. To create or delete queues,
//! the coordinator first commits that intent. A job then sends the command until the partition's leader confirms
//! it, and the coordinator records the completion. A new coordinator restarts the jobs from the records.
//!
//! Commands can be delayed and duplicated, so each carries a stamp: the position of the coordinator's log. A
//! stamp is issued only while the newest record of the topic is durable. A different command needs another
//! record, and therefore gets a higher stamp.

use std::sync::Arc;

use broker_shard::PartitionId;
use broker_shard::queues::{QueueCommand, QueueStamp, QueueStart};
use reactor::resource::ClientKey;
use wire::kafka::consumer_group_records::{GroupRecordKey, QueuesValue};
use wire::kafka::{Str, Uuid};

use crate::group::consumer::GroupType;
use crate::group::consumer::entry::{Entry, EntryKind};
use crate::group::consumer::heartbeat::GroupError;
use crate::group::consumer::member::{ReconcileState, TopicIdPartition};
use crate::group::consumer::step::{ConsumerGroup, Job, JobKind, Step};
use crate::group::effects::{Now, Outputs};
use crate::group::group_coordinator::GroupCoordinator;
use crate::limits;

/// The lifecycle state of one queue. The discriminants are stored in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueState {
    /// The queue has been deleted, but some others of its topic have not.
    Deleted = 0,
    /// The queue is to be created where `share.auto.offset.reset` says.
    Initializing = 1,
    /// The queue is to be created at the log start offset.
    InitializingEarliest = 2,
    Ready = 3,
    Deleting = 4,
}

/// What a [`JobKind::UpdateQueues`] job must do next.
#[derive(Debug, PartialEq, Eq)]
pub enum QueueWork {
    /// Ask again once the group's records are durable.
    Wait,
    /// Run these commands, report those that succeed, and ask again.
    Run(Vec<(PartitionId, QueueCommand)>),
    /// The job has ended.
    Done,
}

impl QueueState {
    /// Returns the state of the queue on a partition.
    pub(super) fn of(queues: &QueuesValue, index: i32) -> Self {
        let code = usize::try_from(index).ok().and_then(|index| queues.states.get(index));
        [Self::Initializing, Self::InitializingEarliest, Self::Ready, Self::Deleting]
            .into_iter()
            .find(|state| Some(&(*state as i8)) == code)
            .unwrap_or(Self::Deleted)
    }

    /// Returns the states of all queues of a topic, by partition index.
    pub(super) fn all(queues: &QueuesValue) -> impl Iterator<Item = Self> {
        (0..queues.states.len() as i32).map(|index| Self::of(queues, index))
    }

    /// Returns the command that ends this state, if it is not final.
    fn command(self, stamp: QueueStamp) -> Option<QueueCommand> {
        match self {
            Self::Initializing => Some(QueueCommand::Initialize(stamp, QueueStart::Configured)),
            Self::InitializingEarliest => Some(QueueCommand::Initialize(stamp, QueueStart::Earliest)),
            Self::Deleting => Some(QueueCommand::Delete(stamp)),
            Self::Ready | Self::Deleted => None,
        }
    }

    fn is_pending(self) -> bool {
        !matches!(self, Self::Ready | Self::Deleted)
    }
}

impl<T> ConsumerGroup<T> {
    /// Returns whether the newest record of the queues on `topic`, which may be a tombstone, is durable.
    pub(super) fn are_queues_durable(&self, topic: &Str) -> bool {
        let durable = self.journal.durable.get(&GroupRecordKey::Queues(topic.clone()));
        match (self.state.queues.get(topic), durable) {
            (Some(newest), Some(Entry(EntryKind::Queues(_, Some(durable))))) => Arc::ptr_eq(newest, durable),
            (newest, durable) => newest.is_none() && durable.is_none(),
        }
    }
}

impl<T> GroupCoordinator<T> {
    /// Returns the next work of a [`JobKind::UpdateQueues`] job. `stamp` must be the current position of the log.
    pub fn queue_work(&mut self, job: &Job, stamp: QueueStamp) -> QueueWork {
        let (JobKind::UpdateQueues(topic), Some(step)) = (&job.kind, self.step_for_job(job)) else {
            return QueueWork::Done;
        };
        // The queues of a deleted topic need no commands. The sweep removes their record.
        let queues = step
            .group
            .state
            .queues
            .get(topic)
            .filter(|queues| step.catalog.topic_name(&queues.topic_id).is_some());
        let Some(queues) = queues.filter(|queues| QueueState::all(queues).any(QueueState::is_pending)) else {
            step.group.queue_jobs.remove(topic);
            return QueueWork::Done;
        };
        if !step.group.are_queues_durable(topic) {
            return QueueWork::Wait;
        }
        let command = |(index, state): (i32, QueueState)| {
            Some((PartitionId { topic: queues.topic_id, index }, state.command(stamp)?))
        };
        QueueWork::Run((0..).zip(QueueState::all(queues)).filter_map(command).collect())
    }

    /// Records that commands of the job's latest [`QueueWork::Run`] have succeeded.
    pub fn on_queues_updated(
        &mut self,
        job: &Job,
        succeeded: &[(PartitionId, QueueCommand)],
        now: Now,
    ) -> Outputs<T> {
        self.fx.now = now;
        if let (JobKind::UpdateQueues(topic), Some(mut step)) = (&job.kind, self.step_for_job(job)) {
            step.complete_commands(topic, succeeded);
        }
        self.fx.take_outputs()
    }

    /// Returns whether a group with members has a ready queue on a partition, and a stamp may be issued for it.
    pub fn expects_queue(&self, id: &str, partition: PartitionId) -> bool {
        let catalog = self.catalog();
        let (Some(group), Some(topic)) = (self.consumer_groups.get(id), catalog.topic_name(&partition.topic))
        else {
            return false;
        };
        !group.state.members.is_empty()
            && group.are_queues_durable(topic)
            && group
                .state
                .queues
                .get(topic)
                .is_some_and(|queues| is_ready(queues, (partition.topic, partition.index)))
    }

    /// Adapts the queues of a share group to deleted topics and added partitions, whether or not it has members.
    /// Returns the number of topics examined.
    pub(crate) fn follow_topic_changes(&mut self, id: &str) -> usize {
        if self.group_type(id) != Some(GroupType::Share) {
            return 0;
        }
        let mut step = self.step(id, ClientKey::UNKNOWN);
        let topics = step.group.state.queues.clone();
        for (topic, queues) in &topics {
            let is_deleting = || {
                QueueState::all(queues)
                    .any(|state| matches!(state, QueueState::Deleting | QueueState::Deleted))
            };
            match step.catalog.find_topic(topic).filter(|(topic_id, _)| *topic_id == queues.topic_id) {
                None => step.emit(EntryKind::Queues(topic.clone(), None)),
                Some((_, count)) if count > queues.states.len() && !is_deleting() => {
                    // Without memory, the next member that needs the queues tries again.
                    let _ = step.add_queues(topic, |_| QueueState::Initializing);
                }
                Some(_) => {}
            }
        }
        topics.len()
    }
}

impl<T> Step<'_, T> {
    /// Returns whether the group's queue on a partition is ready.
    pub(in crate::group::consumer) fn is_queue_ready(&self, partition: TopicIdPartition) -> bool {
        let queues =
            self.catalog.topic_name(&partition.0).and_then(|topic| self.group.state.queues.get(topic));
        queues.is_some_and(|queues| is_ready(queues, partition))
    }

    /// Starts to create the queues that a member of a share group is waiting for.
    pub(in crate::group::consumer) fn create_queues_for(&mut self, id: &Str) -> Result<(), GroupError> {
        let member = self.group.state.member(id);
        if self.group.state.group_type() != GroupType::Share
            || member.current.progress == ReconcileState::Stable
        {
            return Ok(());
        }
        let catalog = self.catalog.clone();
        let topics =
            member.target().chunk_by(|a, b| a.0 == b.0).filter_map(|run| catalog.topic_name(&run[0].0));
        for topic in topics.filter(|topic| member.info.topics.contains(topic)) {
            self.add_queues(topic, |_| QueueState::Initializing)?;
        }
        Ok(())
    }

    /// Returns whether this is a member of a share group that should receive partitions at any moment.
    pub(in crate::group::consumer) fn is_starting_share_member(&self, id: &Str) -> bool {
        let state = &self.group.state;
        let is_recent = self.fx.now.wall_ms - state.target.timestamp < limits::STARTING_PERIOD_MS;
        state.group_type() == GroupType::Share
            && state.members.get(id).is_some_and(|member| {
                member.target.is_none()
                    || (is_recent && member.current.progress == ReconcileState::Unreleased)
            })
    }

    /// Restarts the jobs of unfinished creations and deletions after a load.
    pub(in crate::group::consumer) fn resume_queue_jobs(&mut self) {
        for (topic, queues) in self.group.state.queues.clone() {
            self.start_queue_job(&topic, &queues);
        }
    }

    /// Records the intent to create the missing queues of a topic. `initial_state` gives the state by partition
    /// index, except that a partition that was added to a topic of the group starts at the log start offset.
    pub(super) fn add_queues(
        &mut self,
        topic: &Str,
        initial_state: impl Fn(i32) -> QueueState,
    ) -> Result<(), GroupError> {
        let Some((topic_id, count)) = self.catalog.find_topic(topic) else { return Ok(()) };
        let stored = self.group.state.queues.get(topic);
        let before = stored.filter(|queues| queues.topic_id == topic_id);
        let has = |state: QueueState| before.is_some_and(|queues| queues.states.contains(&(state as i8)));
        if before.is_some_and(|queues| queues.states.len() >= count) && !has(QueueState::Deleted) {
            return Ok(());
        }
        let is_reading = before.is_some() && !has(QueueState::Deleting) && !has(QueueState::Deleted);
        let state = |index| match before.map_or(QueueState::Deleted, |queues| QueueState::of(queues, index)) {
            QueueState::Deleted if is_reading => QueueState::InitializingEarliest,
            QueueState::Deleted => initial_state(index),
            existing => existing,
        };
        let queues =
            QueuesValue { topic_id, states: (0..count as i32).map(|index| state(index) as i8).collect() };
        let bytes = Entry(EntryKind::Queues(topic.clone(), Some(Arc::new(queues.clone())))).memory_bytes();
        if !self.fx.member_memory.memory().allows_background_growth(self.client_key, bytes) {
            return Err(GroupError::out_of_memory());
        }
        self.set_queues(topic, queues);
        Ok(())
    }

    /// Emits the record of a topic's queues, or a tombstone if all are deleted, and starts any work that it needs.
    pub(super) fn set_queues(&mut self, topic: &Str, queues: QueuesValue) {
        let topic = topic.detached();
        self.start_queue_job(&topic, &queues);
        let exists = QueueState::all(&queues).any(|state| state != QueueState::Deleted);
        self.emit(EntryKind::Queues(topic, exists.then(|| Arc::new(queues))));
    }

    /// Starts a job for the topic unless it has one. A single job keeps the commands of a queue in order.
    fn start_queue_job(&mut self, topic: &Str, queues: &QueuesValue) {
        if QueueState::all(queues).any(QueueState::is_pending) && self.group.queue_jobs.insert(topic.clone())
        {
            self.submit_job(JobKind::UpdateQueues(topic.clone()));
        }
    }

    fn complete_commands(&mut self, topic: &Str, succeeded: &[(PartitionId, QueueCommand)]) {
        let Some(before) = self.group.state.queues.get(topic).cloned() else { return };
        let mut queues = QueuesValue::clone(&before);
        for (partition, command) in
            succeeded.iter().filter(|(partition, _)| partition.topic == before.topic_id)
        {
            let state = match (QueueState::of(&before, partition.index), command) {
                (
                    QueueState::Initializing | QueueState::InitializingEarliest,
                    QueueCommand::Initialize(..),
                ) => QueueState::Ready,
                (QueueState::Deleting, QueueCommand::Delete(_)) => QueueState::Deleted,
                // A deletion has superseded the command.
                _ => continue,
            };
            queues.states[partition.index as usize] = state as i8;
        }
        if queues != *before {
            self.set_queues(topic, queues);
        }
    }
}

pub(super) fn is_ready(queues: &QueuesValue, (topic_id, index): (Uuid, i32)) -> bool {
    queues.topic_id == topic_id && QueueState::of(queues, index) == QueueState::Ready
}
