//! From a classic group to a consumer group and back, while members work. Each way is one batch of the log, or is not gone.
//!
//! Up when the first member of the newer protocol joins. Down when only classic members are left and each has its target: then all have
//! one generation, and no partition is without an owner, whenever the coordinator fails.

use std::collections::BTreeMap;
use std::sync::Arc;

use storage::Origin;
use tracing::info;
use wire::kafka::consumer_group_records::{GroupValue, TargetEpochValue};
use wire::kafka::consumer_offsets::{GroupMetadataValue, MemberMetadata};
use wire::kafka::consumer_protocol::{self, Assignment};
use wire::kafka::join_group::JoinGroupRequest;
use wire::kafka::{ErrorCode, Str};

use super::catalog::Catalog;
use super::classic_member::{assignment_of, partitions_of, read_subscription};
use super::entry::{Entry, Fact, classic_member};
use super::heartbeat::Refused;
use super::journal::fits_a_batch;
use super::member::{Current, Member, Progress, Terms};
use super::state::{FIRST_EPOCH, State};
use super::step::{Step, check_room};
use crate::coordinator::group::classic::{self, CONSUMER, ClassicGroup, Joiner};
use crate::coordinator::group::effects::Caller;
use crate::coordinator::group::group_coordinator::GroupCoordinator;
use crate::coordinator::group::member_ids::beginning;
use crate::coordinator::group::memory::{Held, MEMBER_BYTES};
use crate::coordinator::group::records::Record;
use crate::coordinator::limits;

/// Assignors whose members need nothing but their partitions, whatever else their leader tells them.
const PLAIN_ASSIGNORS: [&str; 4] = ["range", "roundrobin", "sticky", "cooperative-sticky"];

/// Why a classic group has not changed. It may take milliseconds to find out, and a few bytes to ask.
#[derive(Debug)]
pub(crate) struct Stays {
    until_ms: i64,
    why: Refused,
}

/// The end of a consumer group is on its way to the log.
pub(super) struct Ending<T> {
    classic: Arc<GroupMetadataValue>,
    /// Who is charged for its members.
    origins: BTreeMap<Str, Origin>,
    /// Those who will join the classic group, with their ids and their memory.
    pub(super) joiners: Vec<(Joiner<T>, Str, Held)>,
}

impl<T> GroupCoordinator<T> {
    /// For its first member; in the place of the classic group, if there is one.
    pub(super) fn make_consumer_group(
        &mut self,
        caller: &Caller,
        id: &Str,
        first: (&Str, &Arc<Terms>),
    ) -> Result<(), Refused> {
        let id = id.detached();
        check_room(&State::new(), first, None, caller.origin, &self.fx)?;
        let records = self.first_records(caller, &id)?;
        let entries = || records.iter().filter_map(Record::entry);
        let mut empty = ClassicGroup::new(id.clone(), caller.origin, self.fx.now.wall_ms);
        empty.persisted = self.groups.get(&id).and_then(|classic| classic.persisted.clone());
        self.replace_classic(empty);
        let group = self.consumers.get_or_make(&id, self.fx.members.memory());
        entries().for_each(|entry| group.state.apply(entry));
        let members = group.state.members.clone();
        let mut step = self.step(&id, caller.origin);
        step.records = records;
        for (id, member) in &members {
            step.group.origins.insert(id.clone(), caller.origin);
            step.watch(id, member);
        }
        if !members.is_empty() && step.fx.may_log() {
            info!(group = %id, members = members.size(), "classic group becomes a consumer group");
        }
        Ok(())
    }

    fn first_records(&mut self, caller: &Caller, id: &Str) -> Result<Vec<Record>, Refused> {
        let Some(classic) = self.groups.get(id) else {
            self.check_new_group(caller, id, ErrorCode::GroupMaxSizeReached)?;
            return Ok(Vec::new());
        };
        let now_ms = self.fx.now.monotonic_ms;
        if let Some(stays) =
            classic.stays.as_ref().filter(|stays| classic.member_count() > 0 && now_ms < stays.until_ms)
        {
            return Err(stays.why.clone());
        }
        let outcome = self.upgrade_of(classic).and_then(|records| {
            let bytes = records.iter().filter_map(Record::entry).map(Entry::memory_bytes).sum();
            self.fx
                .members
                .memory()
                .lets_grow(caller.origin, bytes)
                .then_some(records)
                .ok_or_else(Refused::no_memory)
        });
        if let (Err(why), Some(classic)) = (&outcome, self.groups.get_mut(id))
            && why.code != ErrorCode::CoordinatorLoadInProgress
        {
            classic.stays =
                Some(Box::new(Stays { until_ms: now_ms + limits::UPGRADE_AGAIN_MS, why: why.clone() }));
        }
        outcome
    }

    fn upgrade_of(&self, classic: &ClassicGroup<T>) -> Result<Vec<Record>, Refused> {
        let (id, policy) = (classic.id(), &self.fx.policy.consumer);
        if classic.is_writing() || self.fx.is_answering(id) {
            return Err(ErrorCode::CoordinatorLoadInProgress.into());
        }
        let refused = |why| {
            Refused::new(
                ErrorCode::GroupIdNotFound,
                format!(
                    "Group {} is a classic group, and stays one while it has members: {why}.",
                    beginning(id, limits::CLIENT_ID_BYTES_MAX)
                ),
            )
        };
        let record = |fact| Record::Consumer(id.clone(), Entry(fact));
        let group = |epoch| record(Fact::Group(Some(GroupValue { epoch, metadata_hash: 0 })));
        let mut records = vec![Record::Group(id.clone(), None)];
        if classic.member_count() == 0 {
            records.push(group(FIRST_EPOCH));
            return Ok(records);
        }
        if !policy.upgrades {
            return Err(refused("group.consumer.migration.policy says so"));
        }
        if !classic.uses_consumer_protocol() {
            return Err(refused("they are no consumers"));
        }
        let said: usize = classic
            .members()
            .map(|member| member.terms.bytes() + member.assignment.len() + limits::PENDING_RECORD_BYTES)
            .sum();
        if classic.member_count() > policy.members_max || said > limits::BATCH_BYTES_MAX {
            return Err(refused("it is too large"));
        }
        let catalog = self.catalog();
        for member in classic.members() {
            let facts = facts_of(member, classic, &*catalog).ok_or_else(|| {
                refused("what they tell one another is more than partitions, or cannot be read")
            })?;
            records.extend(facts.map(record));
        }
        let epoch = classic.generation().max(FIRST_EPOCH);
        records.extend([
            group(epoch),
            record(Fact::TargetEpoch(Some(TargetEpochValue { epoch, timestamp: 0 }))),
        ]);
        if fits_a_batch(&records) { Ok(records) } else { Err(refused("it is too large")) }
    }

    /// The end of the consumer group is durable.
    pub(super) fn become_classic(&mut self, id: &Str, Ending { classic, origins, joiners }: Ending<T>) {
        self.consumers.remove(id, &mut self.fx);
        let origin_of = |member: &Str| origins.get(member).copied().unwrap_or(Origin::UNKNOWN);
        let group = ClassicGroup::from_value(id.clone(), classic, origin_of, &mut self.fx);
        self.replace_classic(group);
        let Some(group) = self.groups.get_mut(id) else { unreachable!("group {id} was just made") };
        if group.member_count() > 0 {
            group.restart_all_sessions(&mut self.fx);
            // Its leader does not know that it is, and watches no topics.
            group.prepare_rebalance("only classic members are left", &mut self.fx);
        }
        for (joiner, _, held) in joiners {
            drop(held);
            group.join(joiner, &mut self.fx);
        }
    }

    /// Who waits in the one before is told to join again.
    fn replace_classic(&mut self, mut group: ClassicGroup<T>) {
        if let Some(mut before) = self.groups.remove(group.id()) {
            before.unload(ErrorCode::RebalanceInProgress, &mut self.fx);
            before.discard(&mut self.fx);
            (group.origin, group.newest_commit_ns) = (before.origin, before.newest_commit_ns);
        }
        self.groups.insert(group);
    }
}

fn facts_of<T>(
    member: &classic::Member<T>,
    group: &ClassicGroup<T>,
    catalog: &dyn Catalog,
) -> Option<[Fact; 3]> {
    let spoken = member.terms.protocols.iter().map(|each| (&each.name, &each.metadata));
    let (said, owned) = read_subscription(classic_member(member.terms.session_timeout_ms, spoken), catalog)?;
    let given = if member.assignment.is_empty() {
        Assignment::default()
    } else {
        consumer_protocol::decode(member.assignment.clone(), limits::CLASSIC_LISTS_BYTES_MAX).ok()?
    };
    let is_plain = said.protocols().iter().all(|each| PLAIN_ASSIGNORS.contains(&each.name.as_str()));
    if !is_plain && given.user_data.is_some_and(|more| !more.is_empty()) {
        return None;
    }
    let terms = Terms {
        instance_id: member.instance_id.clone(),
        client_id: member.client_id.clone(),
        client_host: member.client_host.clone(),
        rebalance_timeout_ms: member.terms.rebalance_timeout_ms,
        ..said
    };
    let (epoch, target) = (group.generation(), partitions_of(&given.topics, catalog));
    // In the middle of a cooperative rebalance it has what no assignment says.
    let revoking: Vec<_> = owned
        .into_iter()
        .filter(|each| target.binary_search(each).is_err())
        .map(|each| (each, epoch))
        .collect();
    let current = Current {
        epoch,
        previous_epoch: epoch,
        progress: if revoking.is_empty() { Progress::Stable } else { Progress::Unrevoked },
        assigned: target.iter().map(|each| (*each, epoch)).collect(),
        revoking,
    };
    Some([
        Fact::Member(member.id.clone(), Some(Arc::new(terms))),
        Fact::Target(member.id.clone(), Some(target.into())),
        Fact::Current(member.id.clone(), Some(Arc::new(current))),
    ])
}

impl<T> Step<'_, T> {
    pub(super) fn may_downgrade(&self) -> bool {
        let (state, policy) = (&self.group.state, &self.fx.policy);
        policy.consumer.downgrades
            && state.counts.classic as usize == state.members.size()
            && state.members.size() <= policy.members_max.min(limits::DOWNGRADED_MEMBERS_MAX)
            && state.is_stable()
            && self.group.stays_at != Some(state.group.epoch)
            && self.group.journal.is_idle()
            && self.records.is_empty()
    }

    /// Has the classic group written that this one would be, if that can be.
    pub(super) fn downgrade(&mut self) {
        self.group.stays_at = Some(self.group.state.group.epoch);
        let Some(classic) = self.as_classic().map(Arc::new) else { return };
        // Classic members take more, and each is charged to who has spoken for it last.
        let mut by_address = BTreeMap::new();
        for each in &classic.members {
            let origin = self.group.origins.get(&each.member_id).copied().unwrap_or(Origin::UNKNOWN);
            by_address.entry(origin.client().1).or_insert((origin, 0)).1 +=
                classic::Member::<T>::from_metadata(each, classic.protocol.as_ref()).bytes();
        }
        if !by_address
            .into_values()
            .all(|(origin, bytes)| self.fx.members.memory().lets_anybody_grow(origin, bytes))
        {
            return;
        }
        let mut records: Vec<_> = self.group.tombstones().collect();
        records.push(Record::Group(self.group.id.clone(), Some(classic.clone())));
        if classic.members.is_empty() || fits_a_batch(&records) {
            self.records = records;
            self.group.ending =
                Some(Ending { classic, origins: self.group.origins.clone(), joiners: Vec::new() });
        }
    }

    /// A classic member comes to a group that is empty, or is ending already.
    pub(super) fn end_for(&mut self, joiner: Joiner<T>, request: &JoinGroupRequest) {
        // Its tombstones are those of what is durable.
        if self.group.journal.is_idle() {
            self.downgrade();
        }
        let said: usize = request.protocols.iter().map(|each| each.name.len() + each.metadata.len()).sum();
        let (memory, bytes) = (self.fx.members.memory(), MEMBER_BYTES + 2 * request.member_id.len() + said);
        match &mut self.group.ending {
            Some(Ending { joiners, .. })
                if joiners.len() < limits::MEMBERS_A_STEP.count() && memory.lets_grow(self.origin, bytes) =>
            {
                let mut held = Held::nothing(memory);
                held.take(self.origin, bytes);
                joiners.push((joiner, request.member_id.detached(), held));
            }
            _ => joiner.refuse(request.member_id.clone(), ErrorCode::CoordinatorLoadInProgress, self.fx),
        }
    }

    fn as_classic(&self) -> Option<GroupMetadataValue> {
        let state = &self.group.state;
        let first = state.members.first();
        let mut preferred = first.into_iter().flat_map(|(_, member)| member.terms.protocols());
        let protocol = preferred
            .find(|each| state.counts.protocols.get(&each.name) == Some(&state.counts.classic))
            .map(|each| &each.name);
        let member = |(id, Member { terms, current, .. }): (&Str, &Member)| {
            Some(MemberMetadata {
                member_id: id.clone(),
                group_instance_id: terms.instance_id.clone(),
                client_id: terms.client_id.clone(),
                client_host: terms.client_host.clone(),
                rebalance_timeout: terms.rebalance_timeout_ms,
                session_timeout: terms.classic.as_ref()?.session_timeout_ms,
                subscription: terms
                    .protocols()
                    .iter()
                    .find(|each| Some(&each.name) == protocol)?
                    .metadata
                    .clone(),
                assignment: assignment_of(current, &*self.catalog),
            })
        };
        Some(GroupMetadataValue {
            protocol_type: CONSUMER.into(),
            generation: first.map_or(0, |_| state.group.epoch),
            protocol: protocol.cloned(),
            // None knows that it leads. By this a load begins the rebalance too.
            leader: None,
            current_state_timestamp: self.fx.now.wall_ms,
            members: state.members.iter().map(member).collect::<Option<_>>()?,
        })
    }
}
