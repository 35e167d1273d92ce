//! `OffsetCommit` and `OffsetFetch`.
//!
//! The caller resolves topics. It reports errors for unknown partitions and fills in both the name and the ID
//! of each topic (version 10 sends only IDs). The coordinator stores both and copies both into the response.

use reactor::YieldBudget;
use reactor::resource::ClientKey;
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

use super::appends::{AppendResult, Completion, client_error};
use super::classic::GroupState;
use super::effects::{Caller, Now, Outputs, Reply};
use super::external::PERMANENT;
use super::group_coordinator::GroupCoordinator;
use super::offsets::GroupOffsets;
use super::records::{OffsetKey, Record};
use crate::limits;
use crate::limits::PARTITIONS_PER_YIELD;

/// The leader epoch that marks an offset as copied by a link. Clients see it as -1.
pub const MIRRORED_LEADER_EPOCH: i32 = i32::MIN;
/// The first `OffsetCommit` version that returns `GROUP_ID_NOT_FOUND` for an unknown group (KIP-848).
const COMMIT_NOT_FOUND_MIN_VERSION: i16 = 9;
/// The first `OffsetFetch` version that supports multiple groups (KIP-709).
const FETCH_MULTI_GROUP_MIN_VERSION: i16 = 8;

impl<T> GroupCoordinator<T> {
    /// Handles `OffsetCommit`. The offsets are acknowledged and become visible once they are durable.
    pub fn commit(
        &mut self,
        caller: &Caller,
        request: &OffsetCommitRequest,
        token: T,
        now: Now,
    ) -> Outputs<T> {
        self.fx.now = now;
        let checked = self.check_commit(caller, request);
        self.commit_if(checked, caller, request, token)
    }

    /// Like [`Self::commit`], on behalf of the group's [external members](Self::set_external_members).
    pub fn commit_external(
        &mut self,
        caller: &Caller,
        request: &OffsetCommitRequest,
        token: T,
        now: Now,
    ) -> Outputs<T> {
        self.fx.now = now;
        let checked = self
            .check_permanent_group(caller, &request.group_id, ErrorCode::InvalidCommitOffsetSize)
            .and_then(|()| self.check_committer(caller, request));
        self.commit_if(checked, caller, request, token)
    }

    fn commit_if(
        &mut self,
        checked: Result<(), ErrorCode>,
        caller: &Caller,
        request: &OffsetCommitRequest,
        token: T,
    ) -> Outputs<T> {
        if let Err(error) = checked {
            self.fx.reply(token, Reply::OffsetCommit(commit_error(request, error)));
            return self.fx.take_outputs();
        }
        let group_id = request.group_id.detached();
        let group = self.groups.get_or_create(&group_id, caller.client_key, self.fx.now.wall_ms);
        group.on_commit(&request.member_id, &mut self.fx);
        let (response, records) = self.prepare_offsets(caller.client_key, &group_id, request);
        if records.is_empty() {
            self.fx.reply(token, Reply::OffsetCommit(response));
            self.drop_if_unused(&group_id);
        } else {
            self.fx.append(caller.client_key, records, Completion::OffsetCommit { token, response });
        }
        self.fx.take_outputs()
    }

    /// Records the monotonic arrival time of a commit that was processed for this group.
    pub fn record_commit_arrival(&mut self, group_id: &str, arrived_ns: u64) {
        if let Some(group) = self.groups.get_mut(group_id) {
            group.newest_commit_ns = group.newest_commit_ns.max(arrived_ns);
        }
    }

    /// Returns whether a commit that arrived after `arrived_ns` has already been processed for this group.
    pub fn has_newer_commit(&self, group_id: &str, arrived_ns: u64) -> bool {
        self.groups.get(group_id).is_some_and(|group| group.newest_commit_ns > arrived_ns)
    }

    pub(super) fn check_commit(
        &mut self,
        caller: &Caller,
        request: &OffsetCommitRequest,
    ) -> Result<(), ErrorCode> {
        if self.external.contains_key(&request.group_id) {
            return Err(ErrorCode::UnknownMemberId);
        }
        self.check_committer(caller, request)
    }

    fn check_committer(&mut self, caller: &Caller, request: &OffsetCommitRequest) -> Result<(), ErrorCode> {
        self.check_append_capacity(caller.client_key, pending_bytes(request))?;
        match self.groups.get(&request.group_id) {
            Some(group) => {
                match self.consumer_groups.get(group.id()).filter(|_| group.state() != GroupState::Dead) {
                    Some(consumer_group) => consumer_group.check_commit(request, caller.api_version),
                    None => group.check_commit(request),
                }
            }
            None if request.generation_id_or_member_epoch >= 0 => {
                let not_found = caller.api_version >= COMMIT_NOT_FOUND_MIN_VERSION;
                Err(if not_found { ErrorCode::GroupIdNotFound } else { ErrorCode::IllegalGeneration })
            }
            // A consumer with manual assignment or an admin client creates a group that only stores offsets.
            None => self.check_new_group(caller, &request.group_id, ErrorCode::InvalidCommitOffsetSize),
        }
    }

    /// Validates each partition and marks the accepted offsets as pending. Returns the response and the
    /// records to append.
    pub(super) fn prepare_offsets(
        &mut self,
        client_key: ClientKey,
        group: &Str,
        request: &OffsetCommitRequest,
    ) -> (OffsetCommitResponse, Vec<Record>) {
        let now_ms = self.fx.now.wall_ms;
        // A reset must not make a permanent offset expire. A commit of a Kafka member does.
        let stays_permanent = request.member_id.is_empty()
            && self.offsets.group(group).is_some_and(|offsets| offsets.permanent_count() > 0);
        let retention_ms = if stays_permanent { PERMANENT } else { request.retention_time_ms };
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
                let outcome = self.check_offset(client_key, &key, partition);
                if outcome.is_ok() {
                    let metadata = partition.committed_metadata.as_deref().unwrap_or("");
                    self.offsets.begin_commit(&key, metadata, client_key);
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
                        rank: self.txn_offsets.rank_for(&key),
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

    fn check_offset(
        &self,
        client_key: ClientKey,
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
        let (memory, extra_bytes) = (self.fx.member_memory.memory(), self.offsets.growth(key, metadata));
        let fits = if let Some((owner, bytes)) = self.offsets.charge(key) {
            memory.allows_growth_by(owner, bytes, client_key, extra_bytes)
        } else {
            !is_full && memory.admits_entry(client_key, extra_bytes)
        };
        if fits { Ok(()) } else { Err(ErrorCode::InvalidCommitOffsetSize) }
    }

    /// Completes an `OffsetCommit` after its records became durable or failed.
    pub(super) fn on_offsets_written(
        &mut self,
        records: &[Record],
        token: T,
        mut response: OffsetCommitResponse,
        result: AppendResult,
    ) {
        for record in records {
            if let Record::Offset(key, _) = record {
                self.offsets.end_commit(key);
            }
        }
        if let Some(group) = records.first().map(Record::group) {
            match result {
                // A reload would create the group for these offsets, so create it here too.
                Ok(()) if !self.groups.contains_key(group) => {
                    self.groups.get_or_create(group, ClientKey::UNKNOWN, self.fx.now.wall_ms);
                }
                Ok(()) => {}
                Err(_) => self.drop_if_unused(group),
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

    /// Returns a group's durable offsets in one topic, for `OffsetFetch`.
    ///
    /// If the topic was deleted and recreated, a request with the new topic ID does not see offsets of the
    /// old one.
    pub fn fetch_offsets(
        &self,
        group_id: &str,
        topic: &OffsetFetchRequestTopics,
    ) -> OffsetFetchResponseTopics {
        topic_offsets(self.visible_offsets(group_id), topic)
    }

    /// Returns a group's durable offset in one partition, as it is stored.
    pub fn committed_offset(&self, group_id: &str, topic: &Str, partition: i32) -> Option<OffsetCommitValue> {
        self.visible_offsets(group_id)?.get(topic, partition).cloned()
    }

    /// Returns whether a commit of a group's offset is on its way to the log.
    pub fn has_pending_commit(&self, group_id: &str, topic: &str, partition: i32) -> bool {
        self.offsets.group(group_id).is_some_and(|offsets| offsets.is_pending(topic, partition))
    }

    /// Returns the partitions in which a group has durable offsets.
    pub fn committed_partitions(&self, group_id: &str) -> Vec<OffsetFetchRequestTopics> {
        let topics = self.visible_offsets(group_id).into_iter().flat_map(GroupOffsets::topics);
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

    pub(super) fn visible_offsets(&self, group_id: &str) -> Option<&GroupOffsets> {
        self.groups.get(group_id).filter(|group| group.state() != GroupState::Dead)?;
        self.offsets.group(group_id)
    }
}

/// Returns the memory that the request's records take while in flight.
pub(super) fn pending_bytes(request: &OffsetCommitRequest) -> usize {
    records_bytes(request, limits::PENDING_RECORD_BYTES)
}

/// Returns the approximate size of the request's records in the log.
pub fn commit_record_bytes(request: &OffsetCommitRequest) -> usize {
    records_bytes(request, limits::LOG_RECORD_BYTES)
}

/// Returns the size of the request's records, given a fixed `overhead` per record in addition to its strings.
fn records_bytes(request: &OffsetCommitRequest, overhead: usize) -> usize {
    let topic_bytes = |topic: &OffsetCommitRequestTopic| {
        let record_bytes = overhead + request.group_id.len() + topic.name.len();
        let metadata = topic.partitions.iter().filter_map(|partition| partition.committed_metadata.as_ref());
        topic.partitions.len() * record_bytes + metadata.map(|value| value.len()).sum::<usize>()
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

fn topic_offsets(
    offsets: Option<&GroupOffsets>,
    topic: &OffsetFetchRequestTopics,
) -> OffsetFetchResponseTopics {
    let lookup = |partition: &i32| {
        let committed = offsets.and_then(|offsets| offsets.get(&topic.name, *partition));
        let same_topic =
            |value: &&OffsetCommitValue| topic.topic_id.is_zero() || value.topic_id == topic.topic_id;
        partition_response(*partition, committed.filter(same_topic))
    };
    OffsetFetchResponseTopics {
        name: topic.name.clone(),
        topic_id: topic.topic_id,
        partitions: topic.partition_indexes.iter().map(lookup).collect(),
    }
}

fn partition_response(
    partition_index: i32,
    value: Option<&OffsetCommitValue>,
) -> OffsetFetchResponsePartitions {
    OffsetFetchResponsePartitions {
        partition_index,
        committed_offset: value.map_or(-1, |value| value.offset),
        committed_leader_epoch: value
            .map(|value| value.leader_epoch)
            .filter(|epoch| *epoch != MIRRORED_LEADER_EPOCH)
            .unwrap_or(-1),
        metadata: Some(value.map(|value| value.metadata.clone()).unwrap_or_default()),
        error_code: ErrorCode::None.code(),
    }
}

/// Normalizes an `OffsetFetch` request of any version to a list of groups.
pub fn fetch_groups(api_version: i16, request: OffsetFetchRequest) -> Vec<OffsetFetchRequestGroup> {
    if api_version >= FETCH_MULTI_GROUP_MIN_VERSION {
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

/// Builds an `OffsetFetch` response of any version from the per-group results, yielding regularly.
pub async fn fetch_response(api_version: i16, groups: Vec<OffsetFetchResponseGroup>) -> OffsetFetchResponse {
    if api_version >= FETCH_MULTI_GROUP_MIN_VERSION {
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
    let mut budget = YieldBudget::every(PARTITIONS_PER_YIELD);
    let mut topics = Vec::with_capacity(group.topics.len());
    for topic in group.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for entry in topic.partitions {
            partitions.push(partition(entry));
            budget.step().await;
        }
        topics.push(OffsetFetchResponseTopic { name: topic.name, partitions });
        budget.step().await;
    }
    OffsetFetchResponse { topics, error_code: group.error_code, ..OffsetFetchResponse::default() }
}
