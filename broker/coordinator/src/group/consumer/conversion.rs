//! Online migration between classic groups and consumer groups. Each conversion is one atomic batch in the
//! log.
//!
//! A group is upgraded when the first consumer-protocol member joins. It is downgraded when only classic
//! members remain and all have reached their target assignment. At that point they share one generation and
//! every partition has an owner, so a coordinator failure at any time is safe.

use std::collections::BTreeMap;
use std::sync::Arc;

use reactor::resource::ClientKey;
use tracing::info;
use wire::kafka::consumer_group_records::{GroupValue, TargetEpochValue};
use wire::kafka::consumer_offsets::{GroupMetadataValue, MemberMetadata};
use wire::kafka::consumer_protocol::{self, Assignment};
use wire::kafka::join_group::JoinGroupRequest;
use wire::kafka::{ErrorCode, Str};

use super::catalog::Catalog;
use super::classic_member::{encode_assignment, read_subscription, resolve_partitions};
use super::entry::{Entry, EntryKind, classic_member};
use super::heartbeat::GroupError;
use super::journal::fits_in_batch;
use super::member::{CurrentAssignment, Member, MemberInfo, ReconcileState};
use super::state::{FIRST_EPOCH, State};
use super::step::{Step, check_capacity};
use crate::group::classic::{self, CONSUMER_PROTOCOL_TYPE, ClassicGroup, JoiningMember};
use crate::group::effects::Caller;
use crate::group::group_coordinator::GroupCoordinator;
use crate::group::member_ids::truncate_str;
use crate::group::memory::{MEMBER_BYTES, MemoryCharge};
use crate::group::records::Record;
use crate::limits;

/// Client-side assignors whose assignment user data can safely be dropped in an upgrade.
const PLAIN_ASSIGNORS: [&str; 4] = ["range", "roundrobin", "sticky", "cooperative-sticky"];

/// A cached upgrade failure. Checking an upgrade can take milliseconds, while requesting one takes only a few
/// bytes.
#[derive(Debug)]
pub(crate) struct UpgradeRejection {
    until_ms: i64,
    error: GroupError,
}

/// A downgrade to a classic group whose records are not yet durable.
pub(super) struct PendingDowngrade<T> {
    classic: Arc<GroupMetadataValue>,
    /// The client that is charged for each member.
    client_keys: BTreeMap<Str, ClientKey>,
    /// The requests that will join the classic group, each with its member ID and memory charge.
    pub(super) joiners: Vec<(JoiningMember<T>, Str, MemoryCharge)>,
}

impl<T> GroupCoordinator<T> {
    /// Creates a consumer group for its first member, upgrading the classic group with this ID if there is
    /// one. `first_entries` are written atomically with the group, and can give it another type.
    pub(super) fn create_consumer_group(
        &mut self,
        caller: &Caller,
        id: &Str,
        member_id: &Str,
        member: &Arc<MemberInfo>,
        first_entries: Vec<EntryKind>,
    ) -> Result<(), GroupError> {
        let id = id.detached();
        check_capacity(&State::new(), member_id, member, None, caller.client_key, &self.fx)?;
        let records = self.creation_records(caller, &id)?;
        let entries = || records.iter().filter_map(Record::entry);
        let mut empty = ClassicGroup::new(id.clone(), caller.client_key, self.fx.now.wall_ms);
        empty.persisted = self.groups.get(&id).and_then(|classic| classic.persisted.clone());
        self.replace_classic(empty);
        let group = self.consumer_groups.get_or_create(&id, self.fx.member_memory.memory());
        entries().for_each(|entry| group.state.apply(entry));
        let members = group.state.members.clone();
        let mut step = self.step(&id, caller.client_key);
        step.records = records;
        for entry in first_entries {
            step.emit(entry);
        }
        for (id, member) in &members {
            step.group.client_keys.insert(id.clone(), caller.client_key);
            step.start_timers(id, member);
        }
        if !members.is_empty() && step.fx.may_log() {
            info!(group = %id, members = members.size(), "upgrading classic group to consumer group");
        }
        Ok(())
    }

    fn creation_records(&mut self, caller: &Caller, id: &Str) -> Result<Vec<Record>, GroupError> {
        let Some(classic) = self.groups.get(id) else {
            self.check_new_group(caller, id, ErrorCode::GroupMaxSizeReached)?;
            return Ok(Vec::new());
        };
        let now_ms = self.fx.now.monotonic_ms;
        if let Some(rejection) = classic
            .upgrade_rejection
            .as_ref()
            .filter(|rejection| classic.member_count() > 0 && now_ms < rejection.until_ms)
        {
            return Err(rejection.error.clone());
        }
        let outcome = self.upgrade_records(classic).and_then(|records| {
            let bytes = records.iter().filter_map(Record::entry).map(Entry::memory_bytes).sum();
            self.fx
                .member_memory
                .memory()
                .allows_growth(caller.client_key, bytes)
                .then_some(records)
                .ok_or_else(GroupError::out_of_memory)
        });
        if let (Err(error), Some(classic)) = (&outcome, self.groups.get_mut(id))
            && error.code != ErrorCode::CoordinatorLoadInProgress
        {
            classic.upgrade_rejection = Some(Box::new(UpgradeRejection {
                until_ms: now_ms + limits::UPGRADE_RETRY_MS,
                error: error.clone(),
            }));
        }
        outcome
    }

    /// Builds the records that replace a classic group with an equivalent consumer group.
    fn upgrade_records(&self, classic: &ClassicGroup<T>) -> Result<Vec<Record>, GroupError> {
        let (id, policy) = (classic.id(), &self.fx.policy.consumer);
        if classic.is_writing() || self.fx.is_broadcasting(id) {
            return Err(ErrorCode::CoordinatorLoadInProgress.into());
        }
        let reject = |reason| {
            GroupError::new(
                ErrorCode::GroupIdNotFound,
                format!(
                    "Cannot upgrade classic group {} to a consumer group while it has members: {reason}.",
                    truncate_str(id, limits::CLIENT_ID_BYTES_MAX)
                ),
            )
        };
        let record = |kind| Record::Consumer(id.clone(), Entry(kind));
        let group = |epoch| record(EntryKind::Group(Some(GroupValue { epoch, ..GroupValue::default() })));
        let mut records = vec![Record::Group(id.clone(), None)];
        if classic.member_count() == 0 {
            records.push(group(FIRST_EPOCH));
            return Ok(records);
        }
        if !policy.allows_upgrade {
            return Err(reject("group.consumer.migration.policy does not allow upgrades"));
        }
        if !classic.uses_consumer_protocol() {
            return Err(reject("its members do not use the consumer protocol type"));
        }
        let record_bytes: usize = classic
            .members()
            .map(|member| member.params.bytes() + member.assignment.len() + limits::PENDING_RECORD_BYTES)
            .sum();
        if classic.member_count() > policy.members_max || record_bytes > limits::BATCH_BYTES_MAX {
            return Err(reject("the group is too large"));
        }
        let catalog = self.catalog();
        for member in classic.members() {
            let entries = convert_member(member, classic, &*catalog).ok_or_else(|| {
                reject("a member's subscription or assignment is malformed or contains custom user data")
            })?;
            records.extend(entries.map(record));
        }
        let epoch = classic.generation().max(FIRST_EPOCH);
        records.extend([
            group(epoch),
            record(EntryKind::TargetEpoch(Some(TargetEpochValue { epoch, timestamp: 0 }))),
        ]);
        if fits_in_batch(&records) { Ok(records) } else { Err(reject("the group is too large")) }
    }

    /// Replaces the consumer group with a classic group once the downgrade is durable.
    pub(super) fn complete_downgrade(
        &mut self,
        id: &Str,
        PendingDowngrade { classic, client_keys, joiners }: PendingDowngrade<T>,
    ) {
        self.consumer_groups.remove(id, &mut self.fx);
        let client_key_of = |member: &Str| client_keys.get(member).copied().unwrap_or(ClientKey::UNKNOWN);
        let group = ClassicGroup::from_value(id.clone(), classic, client_key_of, &mut self.fx);
        self.replace_classic(group);
        let Some(group) = self.groups.get_mut(id) else { unreachable!("group {id} was just inserted") };
        if group.member_count() > 0 {
            group.restart_all_sessions(&mut self.fx);
            // No member knows that it is the leader, so none is watching for topic changes.
            group.prepare_rebalance("downgraded from consumer group", &mut self.fx);
        }
        for (joiner, _, charge) in joiners {
            drop(charge);
            group.join(joiner, &mut self.fx);
        }
    }

    /// Inserts `group`, replacing any classic group with the same ID. Parked requests fail with
    /// `REBALANCE_IN_PROGRESS`.
    fn replace_classic(&mut self, mut group: ClassicGroup<T>) {
        if let Some(mut previous) = self.groups.remove(group.id()) {
            previous.unload(ErrorCode::RebalanceInProgress, &mut self.fx);
            previous.discard(&mut self.fx);
            (group.client_key, group.newest_commit_ns) = (previous.client_key, previous.newest_commit_ns);
        }
        self.groups.insert(group);
    }
}

/// Converts a classic member to its three consumer group entries. Returns `None` if it cannot be upgraded.
fn convert_member<T>(
    member: &classic::Member<T>,
    group: &ClassicGroup<T>,
    catalog: &dyn Catalog,
) -> Option<[EntryKind; 3]> {
    let protocols = member.params.protocols.iter().map(|protocol| (&protocol.name, &protocol.metadata));
    let (subscription, owned) =
        read_subscription(classic_member(member.params.session_timeout_ms, protocols), catalog)?;
    let assignment = if member.assignment.is_empty() {
        Assignment::default()
    } else {
        consumer_protocol::decode(member.assignment.clone(), limits::CLASSIC_DECODED_BYTES_MAX).ok()?
    };
    let is_plain =
        subscription.protocols().iter().all(|protocol| PLAIN_ASSIGNORS.contains(&protocol.name.as_str()));
    if !is_plain && assignment.user_data.is_some_and(|data| !data.is_empty()) {
        return None;
    }
    let info = MemberInfo {
        instance_id: member.instance_id.clone(),
        client_id: member.client_id.clone(),
        client_host: member.client_host.clone(),
        rebalance_timeout_ms: member.params.rebalance_timeout_ms,
        ..subscription
    };
    let (epoch, target) = (group.generation(), resolve_partitions(&assignment.topics, catalog));
    // During a cooperative rebalance the member may own partitions that are no longer in its assignment.
    let revoking: Vec<_> = owned
        .into_iter()
        .filter(|partition| target.binary_search(partition).is_err())
        .map(|partition| (partition, epoch))
        .collect();
    let current = CurrentAssignment {
        epoch,
        previous_epoch: epoch,
        progress: if revoking.is_empty() { ReconcileState::Stable } else { ReconcileState::Unrevoked },
        assigned: target.iter().map(|partition| (*partition, epoch)).collect(),
        revoking,
    };
    Some([
        EntryKind::Member(member.id.clone(), Some(Arc::new(info))),
        EntryKind::Target(member.id.clone(), Some(target.into())),
        EntryKind::Current(member.id.clone(), Some(Arc::new(current))),
    ])
}

impl<T> Step<'_, T> {
    pub(super) fn may_downgrade(&self) -> bool {
        let (state, policy) = (&self.group.state, &self.fx.policy);
        policy.consumer.allows_downgrade
            && state.counts.classic as usize == state.members.size()
            && state.members.size() <= policy.members_max.min(limits::DOWNGRADED_MEMBERS_MAX)
            && state.is_stable()
            && self.group.downgrade_attempt_epoch != Some(state.group.epoch)
            && self.group.journal.is_idle()
            && self.records.is_empty()
    }

    /// Starts a downgrade to a classic group, if it fits in memory and in one batch.
    pub(super) fn downgrade(&mut self) {
        self.group.downgrade_attempt_epoch = Some(self.group.state.group.epoch);
        let Some(classic) = self.to_classic_record().map(Arc::new) else { return };
        // Classic members take more memory. Each is charged to the client that last updated it.
        let mut by_address = BTreeMap::new();
        for member in &classic.members {
            let client_key =
                self.group.client_keys.get(&member.member_id).copied().unwrap_or(ClientKey::UNKNOWN);
            by_address.entry(client_key.client_buckets().1).or_insert((client_key, 0)).1 +=
                classic::Member::<T>::from_metadata(member, classic.protocol.as_ref()).bytes();
        }
        if !by_address.into_values().all(|(client_key, bytes)| {
            self.fx.member_memory.memory().allows_background_growth(client_key, bytes)
        }) {
            return;
        }
        let mut records: Vec<_> = self.group.tombstones().collect();
        records.push(Record::Group(self.group.id.clone(), Some(classic.clone())));
        if classic.members.is_empty() || fits_in_batch(&records) {
            self.records = records;
            self.group.pending_downgrade = Some(PendingDowngrade {
                classic,
                client_keys: self.group.client_keys.clone(),
                joiners: Vec::new(),
            });
        }
    }

    /// Parks a classic join until the group is downgraded. The group must be empty or already downgrading.
    pub(super) fn join_after_downgrade(&mut self, joiner: JoiningMember<T>, request: &JoinGroupRequest) {
        // The tombstones cover only durable entries, so the journal must be idle.
        if self.group.journal.is_idle() {
            self.downgrade();
        }
        let metadata_bytes: usize =
            request.protocols.iter().map(|protocol| protocol.name.len() + protocol.metadata.len()).sum();
        let (memory, bytes) =
            (self.fx.member_memory.memory(), MEMBER_BYTES + 2 * request.member_id.len() + metadata_bytes);
        match &mut self.group.pending_downgrade {
            Some(PendingDowngrade { joiners, .. })
                if joiners.len() < limits::MEMBERS_PER_STEP.count()
                    && memory.allows_growth(self.client_key, bytes) =>
            {
                let mut charge = MemoryCharge::new(memory);
                charge.add(self.client_key, bytes);
                joiners.push((joiner, request.member_id.detached(), charge));
            }
            _ => joiner.reject(request.member_id.clone(), ErrorCode::CoordinatorLoadInProgress, self.fx),
        }
    }

    fn to_classic_record(&self) -> Option<GroupMetadataValue> {
        let state = &self.group.state;
        let first = state.members.first();
        let mut preferred = first.into_iter().flat_map(|(_, member)| member.info.protocols());
        let protocol = preferred
            .find(|candidate| state.counts.protocols.get(&candidate.name) == Some(&state.counts.classic))
            .map(|candidate| &candidate.name);
        let member = |(id, Member { info, current, .. }): (&Str, &Member)| {
            Some(MemberMetadata {
                member_id: id.clone(),
                group_instance_id: info.instance_id.clone(),
                client_id: info.client_id.clone(),
                client_host: info.client_host.clone(),
                rebalance_timeout: info.rebalance_timeout_ms,
                session_timeout: info.classic.as_ref()?.session_timeout_ms,
                subscription: info
                    .protocols()
                    .iter()
                    .find(|candidate| Some(&candidate.name) == protocol)?
                    .metadata
                    .clone(),
                assignment: encode_assignment(current, &*self.catalog),
            })
        };
        Some(GroupMetadataValue {
            protocol_type: CONSUMER_PROTOCOL_TYPE.into(),
            generation: first.map_or(0, |_| state.group.epoch),
            protocol: protocol.cloned(),
            // No member knows that it is the leader. A record without a leader also triggers a rebalance on
            // load.
            leader: None,
            current_state_timestamp: self.fx.now.wall_ms,
            members: state.members.iter().map(member).collect::<Option<_>>()?,
        })
    }
}
