//! The coordinator's part in describing, resetting and deleting the queues of a share group.
//!
//! A change only records an intent. The runtime then watches the [`GroupQueues`] until it has taken effect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_config::group::POP_METADATA_PREFIX;
use broker_shard::PartitionId;
use wire::kafka::consumer_group_records::QueuesValue;
use wire::kafka::{ErrorCode, Str, Uuid};

use super::queues::{QueueState, is_ready};
use crate::group::consumer::GroupType;
use crate::group::consumer::heartbeat::GroupError;
use crate::group::consumer::state::FIRST_EPOCH;
use crate::group::consumer::step::Step;
use crate::group::effects::{Caller, Now, Outputs, Reply};
use crate::group::group_coordinator::GroupCoordinator;
use crate::group::offsets::GroupOffsets;

/// A snapshot of the queues that a share group has, by topic name.
#[derive(Clone, Debug, Default)]
pub struct GroupQueues(BTreeMap<Str, Arc<QueuesValue>>);

impl GroupQueues {
    /// Returns the name, the ID and the number of partitions of each topic. A topic may have been deleted.
    pub fn by_topic(&self) -> impl Iterator<Item = (&Str, Uuid, usize)> {
        self.0.iter().map(|(name, queues)| (name, queues.topic_id, queues.states.len()))
    }

    /// Returns whether the queue on a partition of `topic` has been created and is not being deleted.
    pub fn is_ready(&self, topic: &str, partition: PartitionId) -> bool {
        self.0.get(topic).is_some_and(|queues| is_ready(queues, (partition.topic, partition.index)))
    }
}

impl<T> GroupCoordinator<T> {
    /// Returns the queues of a share group.
    ///
    /// # Errors
    ///
    /// Returns `GROUP_ID_NOT_FOUND` if there is no such share group.
    pub fn group_queues(&self, id: &str) -> Result<GroupQueues, GroupError> {
        self.check_group_type(id, GroupType::Share)?;
        Ok(GroupQueues(
            self.consumer_groups.get(id).map(|group| group.state.queues.clone()).unwrap_or_default(),
        ))
    }

    /// Returns the POP queues that have registered with a consumer group.
    pub fn pop_queues(&self, id: &str) -> GroupQueues {
        let mut queues = BTreeMap::new();
        for (topic, partitions) in self.visible_offsets(id).into_iter().flat_map(GroupOffsets::topics) {
            let mut value = QueuesValue::default();
            for (index, offset) in
                partitions.filter(|(_, offset)| offset.metadata.starts_with(POP_METADATA_PREFIX))
            {
                value.topic_id = offset.topic_id;
                value.states.resize(index as usize, QueueState::Deleted as i8);
                value.states.push(QueueState::Ready as i8);
            }
            queues.extend((!value.states.is_empty()).then(|| (topic.clone(), Arc::new(value))));
        }
        GroupQueues(queues)
    }

    /// Returns whether a member has ever joined a share group. Only members advance its epoch.
    pub fn has_had_members(&self, id: &str) -> bool {
        let state = self.consumer_groups.get(id).map(|group| &group.state);
        state.is_some_and(|state| {
            state.group_type() == GroupType::Share
                && (state.group.epoch != FIRST_EPOCH || !state.members.is_empty())
        })
    }

    /// Returns whether the group has no members and the records of its queues on these topics are durable, so
    /// that a stamp may be issued for a reset.
    pub fn may_stamp_reset<'a>(&self, id: &str, mut topics: impl Iterator<Item = &'a Str>) -> bool {
        self.consumer_groups.get(id).is_some_and(|group| {
            group.state.members.is_empty() && topics.all(|topic| group.are_queues_durable(topic))
        })
    }

    /// Returns whether the deletion of any queue on a topic has not durably completed.
    pub fn is_deleting_queues(&self, id: &str, topic: &Str) -> bool {
        self.consumer_groups.get(id).is_some_and(|group| {
            let is_deleting =
                |queues: &Arc<QueuesValue>| queues.states.contains(&(QueueState::Deleting as i8));
            !group.are_queues_durable(topic) || group.state.queues.get(topic).is_some_and(is_deleting)
        })
    }

    /// Prepares a reset of these partitions, given by topic name, and responds once that is durable.
    ///
    /// The group must be empty, and is created if necessary, as are its queues on the topics. Each topic gets a
    /// new record in any case, which entitles the reset to a new stamp.
    pub fn prepare_reset(
        &mut self,
        caller: &Caller,
        id: &Str,
        partitions: &BTreeMap<Str, BTreeSet<i32>>,
        token: T,
        now: Now,
    ) -> Outputs<T> {
        self.fx.now = now;
        let created = if self.groups.contains_key(id) || partitions.is_empty() {
            Ok(())
        } else {
            self.create_group(caller, id, GroupType::Share)
        };
        if created.is_err() || (partitions.is_empty() && !self.groups.contains_key(id)) {
            self.fx.reply(token, Reply::Queues(created));
            return self.fx.take_outputs();
        }
        self.change_queues(caller, id, token, |step| {
            for (topic, indexes) in partitions {
                // Until the reset, such a queue must not let `retention.consumed` delete any record.
                step.add_queues(topic, |index| {
                    if indexes.contains(&index) {
                        QueueState::InitializingEarliest
                    } else {
                        QueueState::Initializing
                    }
                })?;
                if let Some(queues) = step.group.state.queues.get(topic).cloned() {
                    step.set_queues(topic, QueuesValue::clone(&queues));
                }
            }
            Ok(())
        })
    }

    /// Starts to delete the queues of an empty share group on these topics. Responds once the intent is durable.
    pub fn delete_queues(
        &mut self,
        caller: &Caller,
        id: &str,
        topics: &[Str],
        token: T,
        now: Now,
    ) -> Outputs<T> {
        self.fx.now = now;
        self.change_queues(caller, id, token, |step| {
            for topic in topics {
                let Some(queues) = step.group.state.queues.get(topic) else { continue };
                let exists = step.catalog.topic_name(&queues.topic_id).is_some();
                let state = if exists { QueueState::Deleting } else { QueueState::Deleted };
                let deleting =
                    QueuesValue { topic_id: queues.topic_id, states: vec![state as i8; queues.states.len()] };
                step.set_queues(topic, deleting);
            }
            Ok(())
        })
    }

    /// Applies `change` to an empty share group, and responds once it is durable.
    fn change_queues(
        &mut self,
        caller: &Caller,
        id: &str,
        token: T,
        change: impl FnOnce(&mut Step<'_, T>) -> Result<(), GroupError>,
    ) -> Outputs<T> {
        if let Err(error) = self.check_group_type(id, GroupType::Share) {
            self.fx.reply(token, Reply::Queues(Err(error)));
        } else {
            let mut step = self.step(id, caller.client_key);
            let outcome = if step.group.state.members.is_empty() {
                step.check_writable().map_err(GroupError::from).and_then(|()| change(&mut step))
            } else {
                Err(GroupError::new(ErrorCode::NonEmptyGroup, "The group is not empty."))
            };
            match outcome {
                Ok(()) => step.reply_when_durable(token, Reply::Queues(Ok(()))),
                Err(error) => step.fx.reply(token, Reply::Queues(Err(error))),
            }
        }
        self.fx.take_outputs()
    }
}
