//! `OffsetCommit` and `OffsetFetch`.
//!
//! The caller knows the topics: it answers for partitions that do not exist and names topics that come by id (version 10),
//! filling in both name and id; the coordinator keeps both and copies both into the answer.

use reactor::Pace;
use storage::Origin;
use wire::kafka::consumer_offsets::OffsetCommitValue;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use wire::kafka::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponse,
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use wire::kafka::{ErrorCode, Str};

use super::appends::{After, AppendResult, client_error};
use super::classic::GroupState;
use super::effects::{Caller, Now, Outputs, Reply};
use super::group_coordinator::GroupCoordinator;
use super::offsets::GroupOffsets;
use super::records::{OffsetKey, Record};
use crate::coordinator::limits;
use crate::limits::PARTITIONS_STEP;

/// The first version of `OffsetCommit` that says when there is no such group (KIP-848).
const COMMIT_NOT_FOUND_FROM: i16 = 9;
/// The first version of `OffsetFetch` with several groups (KIP-709).
const FETCH_GROUPS_FROM: i16 = 8;

impl<T> GroupCoordinator<T> {
    /// `OffsetCommit`; answered when the positions are durable, and not visible before.
    pub fn commit(
        &mut self,
        caller: &Caller,
        request: &OffsetCommitRequest,
        token: T,
        now: Now,
    ) -> Outputs<T> {
        self.fx.now = now;
        if let Err(error) = self.check_commit(caller, request) {
            self.fx.reply(token, Reply::OffsetCommit(commit_error(request, error)));
            return self.fx.take_outputs();
        }
        let group_id = request.group_id.detached();
        let group = self.groups.get_or_make(&group_id, caller.origin, now.wall_ms);
        group.note_commit(&request.member_id, &mut self.fx);
        let (response, records) = self.accept_positions(caller.origin, &group_id, request);
        if records.is_empty() {
            self.fx.reply(token, Reply::OffsetCommit(response));
            self.drop_if_void(&group_id);
        } else {
            self.fx.append(caller.origin, records, After::OffsetCommit { token, response });
        }
        self.fx.take_outputs()
    }

    /// A commit of this group was decided on that had come then, by the monotonic clock.
    pub fn note_commit_arrived(&mut self, group_id: &str, arrived_ns: u64) {
        if let Some(group) = self.groups.get_mut(group_id) {
            group.newest_commit_ns = group.newest_commit_ns.max(arrived_ns);
        }
    }

    /// Whether one was that had come later.
    pub fn has_newer_commit(&self, group_id: &str, arrived_ns: u64) -> bool {
        self.groups.get(group_id).is_some_and(|group| group.newest_commit_ns > arrived_ns)
    }

    pub(super) fn check_commit(
        &mut self,
        caller: &Caller,
        request: &OffsetCommitRequest,
    ) -> Result<(), ErrorCode> {
        self.check_appends(caller.origin, pending_bytes(request))?;
        match self.groups.get(&request.group_id) {
            Some(group) => match self.consumers.get(group.id()).filter(|_| group.state() != GroupState::Dead)
            {
                Some(consumers) => consumers.check_commit(request, caller.api_version),
                None => group.check_commit(request),
            },
            None if request.generation_id_or_member_epoch >= 0 => {
                let not_found = caller.api_version >= COMMIT_NOT_FOUND_FROM;
                Err(if not_found { ErrorCode::GroupIdNotFound } else { ErrorCode::IllegalGeneration })
            }
            // A consumer that assigns its own partitions, or an operator: a group that only keeps positions.
            None => self.check_new_group(caller, &request.group_id, ErrorCode::InvalidCommitOffsetSize),
        }
    }

    pub(super) fn accept_positions(
        &mut self,
        origin: Origin,
        group: &Str,
        request: &OffsetCommitRequest,
    ) -> (OffsetCommitResponse, Vec<Record>) {
        let now_ms = self.fx.now.wall_ms;
        let retention_ms = request.retention_time_ms;
        let expire_timestamp = if retention_ms == -1 { -1 } else { now_ms.saturating_add(retention_ms) };
        let mut response = OffsetCommitResponse::default();
        let mut records = Vec::new();
        for topic in &request.topics {
            let name = topic.name.detached();
            let mut partitions = Vec::with_capacity(topic.partitions.len());
            for partition in &topic.partitions {
                let key = OffsetKey {
                    group: group.clone(),
                    topic: name.clone(),
                    partition: partition.partition_index,
                };
                let outcome = self.check_position(origin, &key, partition);
                if outcome.is_ok() {
                    let text = partition.committed_metadata.as_deref().unwrap_or("");
                    self.offsets.begin(&key, text, origin);
                    let value = OffsetCommitValue {
                        offset: partition.committed_offset,
                        leader_epoch: partition.committed_leader_epoch,
                        metadata: partition
                            .committed_metadata
                            .as_ref()
                            .map(Str::detached)
                            .unwrap_or_default(),
                        commit_timestamp: now_ms,
                        expire_timestamp,
                        rank: self.unstable.rank_beside(&key),
                        topic_id: topic.topic_id,
                        ..OffsetCommitValue::default()
                    };
                    records.push(Record::Offset(key, Some(value)));
                }
                partitions.push(OffsetCommitResponsePartition {
                    partition_index: partition.partition_index,
                    error_code: outcome.err().unwrap_or(ErrorCode::None).code(),
                });
            }
            let topic_id = topic.topic_id;
            response.topics.push(OffsetCommitResponseTopic {
                name: topic.name.clone(),
                topic_id,
                partitions,
            });
        }
        (response, records)
    }

    fn check_position(
        &self,
        origin: Origin,
        key: &OffsetKey,
        partition: &OffsetCommitRequestPartition,
    ) -> Result<(), ErrorCode> {
        let metadata = partition.committed_metadata.as_deref().unwrap_or("");
        let metadata_max = self.fx.policy.offset_metadata_max;
        if metadata.len() > metadata_max && metadata.encode_utf16().count() > metadata_max {
            return Err(ErrorCode::OffsetMetadataTooLarge);
        }
        let offsets = self.offsets.group(&key.group);
        let is_full = offsets.is_some_and(|offsets| offsets.count() >= limits::OFFSETS_PER_GROUP_MAX);
        let (memory, more) = (self.fx.members.memory(), self.offsets.growth(key, metadata));
        let has_room = if let Some(charge) = self.offsets.charge(key) {
            memory.lets_grow_for(charge, origin, more)
        } else {
            !is_full && memory.takes_more(origin, more)
        };
        if has_room { Ok(()) } else { Err(ErrorCode::InvalidCommitOffsetSize) }
    }

    /// Positions are durable and visible, or could not be written.
    pub(super) fn offsets_written(
        &mut self,
        records: &[Record],
        token: T,
        mut response: OffsetCommitResponse,
        result: AppendResult,
    ) {
        for record in records {
            if let Record::Offset(key, _) = record {
                self.offsets.end(key);
            }
        }
        if let Some(group) = records.first().map(Record::group) {
            match result {
                // A reload would make the group for its positions; so the group is here too.
                Ok(()) if !self.groups.contains_key(group) => {
                    self.groups.get_or_make(group, Origin::UNKNOWN, self.fx.now.wall_ms);
                }
                Ok(()) => {}
                Err(_) => self.drop_if_void(group),
            }
        }
        if let Err(error) = result {
            let code = client_error(error).code();
            for partition in response.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
                if partition.error_code == ErrorCode::None.code() {
                    partition.error_code = code;
                }
            }
        }
        self.fx.reply(token, Reply::OffsetCommit(response));
    }

    /// `OffsetFetch` of one topic for one group, from what is durable. Of a topic that was deleted and made again under the same
    /// name, positions with the old id are not given to who asks with the new one.
    pub fn positions(&self, group_id: &str, topic: &OffsetFetchRequestTopics) -> OffsetFetchResponseTopics {
        positions_in(self.durable(group_id), topic)
    }

    /// The partitions in which a group has durable positions.
    pub fn partitions_of(&self, group_id: &str) -> Vec<OffsetFetchRequestTopics> {
        let topics = self.durable(group_id).into_iter().flat_map(GroupOffsets::topics);
        let topics = topics.map(|(name, partitions)| {
            let mut topic = OffsetFetchRequestTopics { name: name.clone(), ..Default::default() };
            for (partition, value) in partitions {
                topic.topic_id = value.topic_id;
                topic.partition_indexes.push(partition);
            }
            topic
        });
        topics.filter(|topic| !topic.partition_indexes.is_empty()).collect()
    }

    fn durable(&self, group_id: &str) -> Option<&GroupOffsets> {
        self.groups.get(group_id).filter(|group| group.state() != GroupState::Dead)?;
        self.offsets.group(group_id)
    }
}

/// What the records of all its positions take on their way to the log.
pub(super) fn pending_bytes(request: &OffsetCommitRequest) -> usize {
    records_bytes(request, limits::PENDING_RECORD_BYTES)
}

/// What the records of all its positions take in the log, about.
pub fn log_bytes(request: &OffsetCommitRequest) -> usize {
    records_bytes(request, limits::LOG_RECORD_BYTES)
}

/// What its records take, when each takes so much without its texts.
fn records_bytes(request: &OffsetCommitRequest, each: usize) -> usize {
    let topic_bytes = |topic: &OffsetCommitRequestTopic| {
        let record_bytes = each + request.group_id.len() + topic.name.len();
        let texts = topic.partitions.iter().filter_map(|partition| partition.committed_metadata.as_ref());
        topic.partitions.len() * record_bytes + texts.map(|text| text.len()).sum::<usize>()
    };
    request.topics.iter().map(topic_bytes).sum()
}

fn commit_error(request: &OffsetCommitRequest, error: ErrorCode) -> OffsetCommitResponse {
    let topics = request.topics.iter().map(|topic| OffsetCommitResponseTopic {
        name: topic.name.clone(),
        topic_id: topic.topic_id,
        partitions: topic
            .partitions
            .iter()
            .map(|partition| OffsetCommitResponsePartition {
                partition_index: partition.partition_index,
                error_code: error.code(),
            })
            .collect(),
    });
    OffsetCommitResponse { topics: topics.collect(), ..OffsetCommitResponse::default() }
}

fn positions_in(
    offsets: Option<&GroupOffsets>,
    topic: &OffsetFetchRequestTopics,
) -> OffsetFetchResponseTopics {
    let position = |partition: &i32| {
        let known = offsets.and_then(|offsets| offsets.get(&topic.name, *partition));
        let same_topic = |value: &&OffsetCommitValue| {
            value.topic_id.is_zero() || topic.topic_id.is_zero() || value.topic_id == topic.topic_id
        };
        position(*partition, known.filter(same_topic))
    };
    OffsetFetchResponseTopics {
        name: topic.name.clone(),
        topic_id: topic.topic_id,
        partitions: topic.partition_indexes.iter().map(position).collect(),
    }
}

fn position(partition_index: i32, value: Option<&OffsetCommitValue>) -> OffsetFetchResponsePartitions {
    OffsetFetchResponsePartitions {
        partition_index,
        committed_offset: value.map_or(-1, |value| value.offset),
        committed_leader_epoch: value.map_or(-1, |value| value.leader_epoch),
        metadata: Some(value.map(|value| value.metadata.clone()).unwrap_or_default()),
        error_code: ErrorCode::None.code(),
    }
}

/// The groups a request of any version asks for.
pub fn fetch_groups(api_version: i16, request: OffsetFetchRequest) -> Vec<OffsetFetchRequestGroup> {
    if api_version >= FETCH_GROUPS_FROM {
        return request.groups;
    }
    let topics = request.topics.map(|topics| {
        let topics = topics.into_iter().map(|topic| OffsetFetchRequestTopics {
            name: topic.name,
            partition_indexes: topic.partition_indexes,
            ..OffsetFetchRequestTopics::default()
        });
        topics.collect()
    });
    vec![OffsetFetchRequestGroup { group_id: request.group_id, topics, ..OffsetFetchRequestGroup::default() }]
}

/// The answer in any version from the answers of its groups, in their order. Made with rests: there may be very many positions.
pub async fn fetch_response(api_version: i16, groups: Vec<OffsetFetchResponseGroup>) -> OffsetFetchResponse {
    if api_version >= FETCH_GROUPS_FROM {
        return OffsetFetchResponse { groups, ..OffsetFetchResponse::default() };
    }
    let Some(group) = groups.into_iter().next() else { return OffsetFetchResponse::default() };
    let partition = |partition: OffsetFetchResponsePartitions| OffsetFetchResponsePartition {
        partition_index: partition.partition_index,
        committed_offset: partition.committed_offset,
        committed_leader_epoch: partition.committed_leader_epoch,
        metadata: partition.metadata,
        error_code: partition.error_code,
    };
    let mut pace = Pace::every(PARTITIONS_STEP);
    let mut topics = Vec::with_capacity(group.topics.len());
    for topic in group.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for one in topic.partitions {
            partitions.push(partition(one));
            pace.step().await;
        }
        topics.push(OffsetFetchResponseTopic { name: topic.name, partitions });
        pace.step().await;
    }
    OffsetFetchResponse { topics, error_code: group.error_code, ..OffsetFetchResponse::default() }
}
