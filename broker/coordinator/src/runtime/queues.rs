//! The runtime's part in the lifecycle of a share group's queues: it issues stamps, and waits for changes to take
//! effect. The commands themselves are sent by whoever receives a [`QueueJob`].

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use broker_metadata::view::AccessError;
use broker_shard::PartitionId;
use broker_shard::queues::{QueueCommand, QueueStamp};
use wire::kafka::{ErrorCode, Str};

use super::{GroupRuntime, Token};
use crate::group::consumer::{GroupError, GroupQueues, GroupType, Job, QueueWork};
use crate::{Caller, GroupCoordinator, Now, Outputs, Reply, limits};

/// The first and the longest interval at which a wait checks its condition.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(100)];

/// The job of creating or deleting the queues of one share group on one topic.
pub struct QueueJob {
    pub(super) runtime: Rc<GroupRuntime>,
    pub(super) job: Job,
}

impl QueueJob {
    /// Returns the group ID.
    pub fn group(&self) -> &Str {
        self.job.group()
    }

    /// Returns the commands that have not succeeded yet, or `None` once the job has ended.
    pub async fn next_commands(&self) -> Option<Vec<(PartitionId, QueueCommand)>> {
        let runtime = &self.runtime;
        poll(|| match runtime.coordinator.borrow_mut().queue_work(&self.job, runtime.queue_stamp()) {
            QueueWork::Wait => None,
            QueueWork::Run(commands) => Some(Some(commands)),
            QueueWork::Done => Some(None),
        })
        .await
    }

    /// Reports that some of the latest commands have succeeded.
    pub fn report(&self, succeeded: &[(PartitionId, QueueCommand)]) {
        let runtime = &self.runtime;
        let outputs = runtime.coordinator.borrow_mut().on_queues_updated(&self.job, succeeded, runtime.now());
        runtime.process_outputs(outputs);
    }
}

impl GroupRuntime {
    /// Returns a stamp with which a partition's leader may recreate a queue that it has lost, or `None` if the
    /// group does not expect it to have one.
    pub fn stamp_for_lost_queue(
        &self,
        group: &str,
        partition: PartitionId,
    ) -> Result<Option<QueueStamp>, ErrorCode> {
        self.check_serving()?;
        Ok(self.coordinator.borrow().expects_queue(group, partition).then(|| self.queue_stamp()))
    }

    /// Prepares a reset of the queues of an empty share group, and creates the group and the queues if necessary.
    ///
    /// Returns the stamp for the reset and the group's queues. Only those that are ready may be reset; the others
    /// could not be created in time.
    pub async fn prepare_reset(
        self: &Rc<Self>,
        caller: &Caller,
        group: &Str,
        partitions: &BTreeMap<Str, BTreeSet<i32>>,
    ) -> Result<(QueueStamp, GroupQueues), GroupError> {
        let prepare = || {
            self.change_queues(|groups, token, now| {
                groups.prepare_reset(caller, group, partitions, token, now)
            })
        };
        prepare().await?;
        if partitions.is_empty() {
            return Ok(Default::default());
        }
        let are_ready = |groups: &GroupCoordinator<Token>| {
            let Ok(queues) = groups.group_queues(group) else { return true };
            queues.by_topic().all(|(name, topic, _)| {
                let mut indexes = partitions.get(name).into_iter().flatten();
                indexes.all(|&index| queues.is_ready(name, PartitionId { topic, index }))
            })
        };
        self.wait_until(are_ready).await?;
        // The first records were for the creation, and this one is for the reset.
        prepare().await?;
        if !self.wait_until(|groups| groups.may_stamp_reset(group, partitions.keys())).await? {
            return Err(ErrorCode::CoordinatorLoadInProgress.into());
        }
        Ok((self.queue_stamp(), self.coordinator.borrow().group_queues(group)?))
    }

    /// Deletes the queues of an empty share group on `topics`, or on all its topics. Returns the queues that the
    /// group had before.
    ///
    /// # Errors
    ///
    /// After `COORDINATOR_NOT_AVAILABLE`, which clients retry, the deletion may continue in the background.
    pub async fn delete_queues(
        self: &Rc<Self>,
        caller: &Caller,
        group: &str,
        topics: Option<Vec<Str>>,
    ) -> Result<GroupQueues, GroupError> {
        let before = self.with_coordinator(|groups, _| groups.group_queues(group))??;
        let topics = topics.unwrap_or_else(|| before.by_topic().map(|(name, ..)| name.clone()).collect());
        if self.is_any_protected(group, topics.iter()) {
            return Err(GroupError::new(ErrorCode::PolicyViolation, AccessError::PROTECTED_GROUP.message));
        }
        self.change_queues(|groups, token, now| groups.delete_queues(caller, group, &topics, token, now))
            .await?;
        if self
            .wait_until(|groups| !topics.iter().any(|topic| groups.is_deleting_queues(group, topic)))
            .await?
        {
            return Ok(before);
        }
        let reason = "Some queues could not be deleted yet. The deletion continues in the background.";
        Err(GroupError::new(ErrorCode::CoordinatorNotAvailable, reason))
    }

    /// Handles `DeleteGroups` for one group. The queues of a share group are deleted first.
    pub async fn delete_group(self: &Rc<Self>, caller: &Caller, group: Str) -> Result<Reply, ErrorCode> {
        if self.with_coordinator(|groups, _| groups.group_type(&group))? == Some(GroupType::Share) {
            Box::pin(self.delete_queues(caller, &group, None)).await.map_err(|error| error.code)?;
        }
        self.check_offsets_deletable(&group)?;
        self.call(|groups, token, now| groups.delete_groups(caller, &[group], token, now)).await
    }

    /// Fails with `POLICY_VIOLATION` if a group has offsets in a topic that protects its backlog.
    pub fn check_offsets_deletable(self: &Rc<Self>, group: &str) -> Result<(), ErrorCode> {
        let topics = self.with_coordinator(|groups, _| groups.committed_partitions(group))?;
        let is_protected = self.is_any_protected(group, topics.iter().map(|topic| &topic.name));
        if is_protected { Err(ErrorCode::PolicyViolation) } else { Ok(()) }
    }

    /// Returns whether the backlog of a group is protected on one of these topics.
    pub fn is_any_protected<'a>(&self, group: &str, topics: impl Iterator<Item = &'a Str>) -> bool {
        self.shared.shard.as_ref().is_some_and(|shard| {
            shard.with_image(|image| {
                topics
                    .filter_map(|name| image.topic(name))
                    .any(|it| image.is_backlog_protected(group, &it.id))
            })
        })
    }

    /// Returns the current position of the log as a stamp.
    fn queue_stamp(&self) -> QueueStamp {
        QueueStamp { epoch: self.epoch.0, offset: self.partition.high_watermark() - 1 }
    }

    /// See [`Shard::disk_timeout`](broker_shard::shard::Shard::disk_timeout).
    pub(super) fn disk_timeout(&self, timeout: std::time::Duration) -> std::time::Duration {
        self.shared.shard.as_ref().map_or(timeout, |shard| shard.disk_timeout(timeout))
    }

    async fn change_queues(
        self: &Rc<Self>,
        step: impl FnOnce(&mut GroupCoordinator<Token>, Token, Now) -> Outputs<Token>,
    ) -> Result<(), GroupError> {
        let reply = reactor::timeout(self.disk_timeout(limits::OFFSET_COMMIT_TIMEOUT), self.call(step)).await;
        match reply.map_err(|_| ErrorCode::CoordinatorNotAvailable)?? {
            Reply::Queues(outcome) => outcome,
            _ => Err(ErrorCode::UnknownServerError.into()),
        }
    }

    /// Waits until `condition` holds, and returns without yielding after that. Returns `false` after a timeout.
    async fn wait_until(
        &self,
        condition: impl Fn(&GroupCoordinator<Token>) -> bool,
    ) -> Result<bool, ErrorCode> {
        let deadline = reactor::now() + self.disk_timeout(limits::QUEUE_CHANGE_TIMEOUT);
        poll(|| match self.check_serving().map(|()| condition(&self.coordinator.borrow())) {
            Ok(false) if reactor::now() < deadline => None,
            outcome => Some(outcome),
        })
        .await
    }
}

/// Calls `check` at growing intervals until it returns a value.
async fn poll<T>(mut check: impl FnMut() -> Option<T>) -> T {
    let [mut interval, interval_max] = POLL_INTERVALS;
    loop {
        if let Some(value) = check() {
            return value;
        }
        reactor::sleep(interval).await;
        interval = (2 * interval).min(interval_max);
    }
}
