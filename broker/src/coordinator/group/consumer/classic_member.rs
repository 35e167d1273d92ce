//! Members that speak the classic protocol in a consumer group. None is the leader, and none waits for another: `Heartbeat` says when to
//! join again, `JoinGroup` says what the member still has and takes it a step to its target, `SyncGroup` tells the result. Its
//! generation is its epoch.

use std::sync::Arc;

use bytes::Bytes;
use wire::kafka::consumer_group_records::ClassicMember;
use wire::kafka::consumer_offsets::encode_value;
use wire::kafka::consumer_protocol::{self, Assignment, NamedPartitions, Subscription};
use wire::kafka::heartbeat::HeartbeatRequest;
use wire::kafka::join_group::{JoinGroupRequest, JoinGroupResponse};
use wire::kafka::leave_group::{MemberIdentity, MemberResponse};
use wire::kafka::sync_group::{SyncGroupRequest, SyncGroupResponse};
use wire::kafka::{ErrorCode, Str};

use super::catalog::Catalog;
use super::entry::classic_member;
use super::groups::Timer;
use super::heartbeat::check_names;
use super::member::{Current, Member, Partition, Progress, Terms, by_topic, sorted};
use super::reconcile::Claim;
use super::step::Step;
use crate::coordinator::group::classic::{
    CONSUMER, Joiner, MEMBER_ID_REQUIRED_FROM, Topics, join_refusal, sync_error,
};
use crate::coordinator::group::effects::{Caller, Reply};
use crate::coordinator::group::member_ids::{beginning, is_older};
use crate::coordinator::limits;

impl<T> Step<'_, T> {
    /// `JoinGroup`.
    pub(crate) fn classic_join(&mut self, caller: &Caller, request: &JoinGroupRequest, token: T) {
        if self.group.ending.is_some()
            || (self.group.state.members.is_empty() && request.member_id.is_empty())
        {
            return self.end_for(Joiner::new(caller, request, token), request);
        }
        let id = if request.member_id.is_empty() {
            let prefix = request.group_instance_id.as_ref().unwrap_or(&caller.client_id);
            self.fx.member_ids.next_dated(prefix, self.fx.now.monotonic_ms)
        } else {
            request.member_id.detached()
        };
        match self.enter_classic(caller, request, &id) {
            Ok(response) => self.answer(token, Reply::Join(response)),
            Err(error) => {
                let known = if error == ErrorCode::MemberIdRequired { id } else { request.member_id.clone() };
                self.fx.reply(token, Reply::Join(join_refusal(caller.api_version, known, error)));
            }
        }
    }

    fn enter_classic(
        &mut self,
        caller: &Caller,
        request: &JoinGroupRequest,
        id: &Str,
    ) -> Result<JoinGroupResponse, ErrorCode> {
        let (state, instance) = (&self.group.state, request.group_instance_id.as_ref());
        if state.members.is_empty() || id.len() > limits::INSTANCE_ID_BYTES_MAX {
            return Err(ErrorCode::UnknownMemberId);
        }
        let is_common =
            |name| state.counts.protocols.get::<Str>(name).copied().unwrap_or(0) == state.counts.classic;
        if request.protocol_type != CONSUMER || !request.protocols.iter().any(|each| is_common(&each.name)) {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        let former = match (request.member_id.is_empty(), instance) {
            (true, None) if caller.api_version >= MEMBER_ID_REQUIRED_FROM => {
                return Err(ErrorCode::MemberIdRequired);
            }
            (true, Some(instance)) => state.instance(instance).cloned(),
            // Who was expelled must hear of it, or he goes on to commit the positions that he had then.
            (_, None)
                if !state.members.contains_key(id)
                    && !is_older(id, self.fx.now.monotonic_ms, request.session_timeout_ms) =>
            {
                None
            }
            _ => Some(self.identify_classic(id, instance)?.0),
        };
        self.check_open()?;
        let classic = classic_member(
            request.session_timeout_ms,
            request.protocols.iter().map(|each| (&each.name, &each.metadata)),
        );
        let protocol_name = classic.protocols.first().map(|first| first.name.clone());
        let (said, owned) =
            read_subscription(classic, &*self.catalog).ok_or(ErrorCode::InconsistentGroupProtocol)?;
        let terms = Terms {
            instance_id: instance.map(Str::detached),
            client_id: beginning(&caller.client_id, limits::CLIENT_ID_BYTES_MAX).into(),
            client_host: caller.client_host.clone(),
            rebalance_timeout_ms: if caller.api_version < 1 {
                request.session_timeout_ms
            } else {
                request.rebalance_timeout_ms
            },
            ..said
        };
        self.admit(id, former.as_ref(), terms).map_err(|refused| refused.code)?;
        self.renew_target();
        self.reconcile(id, Claim { epoch: self.group.state.member(id).current.epoch, owned: Some(&owned) });
        let member = self.group.state.member(id);
        self.restart_session(id, &member.terms);
        // Now it has to sync; joining again and again gives it no more time to give something up.
        if member.current.progress != Progress::Unrevoked {
            self.end_wait(id);
        }
        self.wait_for(id, &member.terms);
        Ok(JoinGroupResponse {
            generation_id: member.current.epoch,
            protocol_type: Some(CONSUMER.into()),
            protocol_name,
            member_id: id.clone(),
            ..JoinGroupResponse::default()
        })
    }

    /// `SyncGroup`.
    pub(crate) fn classic_sync(&mut self, request: &SyncGroupRequest, token: T) {
        match self.synced(request) {
            Ok(response) => self.answer(token, Reply::Sync(response)),
            Err(error) => self.fx.reply(token, Reply::Sync(sync_error(error))),
        }
    }

    fn synced(&mut self, request: &SyncGroupRequest) -> Result<SyncGroupResponse, ErrorCode> {
        let (id, member) =
            self.heard(&request.member_id, request.group_instance_id.as_ref(), request.generation_id)?;
        let is_spoken = |name: &Str| member.terms.protocols().iter().any(|own| own.name == *name);
        if request.protocol_type.as_ref().is_some_and(|name| name != CONSUMER)
            || !request.protocol_name.as_ref().is_none_or(is_spoken)
        {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }
        self.check_open().map_err(|_| ErrorCode::RebalanceInProgress)?;
        if member.current.progress != Progress::Unrevoked {
            if member.current.epoch != self.group.state.target.epoch {
                return Err(ErrorCode::RebalanceInProgress);
            }
            self.end_wait(&id);
        }
        Ok(SyncGroupResponse {
            protocol_type: Some(CONSUMER.into()),
            protocol_name: request.protocol_name.as_ref().map(Str::detached),
            assignment: assignment_of(&member.current, &*self.catalog),
            ..SyncGroupResponse::default()
        })
    }

    /// `Heartbeat`. It has no outputs, so what it finds to be due is left to a timer.
    pub(crate) fn classic_heartbeat(&mut self, request: &HeartbeatRequest) -> Result<(), ErrorCode> {
        let (id, member) =
            self.heard(&request.member_id, request.group_instance_id.as_ref(), request.generation_id)?;
        if self.is_target_due() || self.may_downgrade() {
            self.fx.within(0, self.timer(Timer::Tend));
        }
        let (state, current) = (&self.group.state, &member.current);
        let is_to_have =
            |partition: &Partition| current.since(*partition).is_some() || state.owners(*partition) == 0;
        let gets_on = match current.progress {
            Progress::Stable => false,
            Progress::Unrevoked => true,
            // Once for all of them: it may have to stop for each join.
            Progress::Unreleased => member.target().iter().all(is_to_have),
        };
        if gets_on || current.epoch != state.target.epoch {
            self.wait_for(&id, &member.terms);
            return Err(ErrorCode::RebalanceInProgress);
        }
        Ok(())
    }

    /// `LeaveGroup`, by which an operator removes members of both kinds too. It answers for as many as one step has time for.
    pub(crate) fn classic_leave(
        &mut self,
        leaving: &[MemberIdentity],
    ) -> Result<Vec<MemberResponse>, ErrorCode> {
        if self.group.ending.is_some() {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }
        let (mut answers, mut weight) = (Vec::new(), 0);
        for MemberIdentity { member_id, group_instance_id, .. } in leaving {
            let (state, instance) = (&self.group.state, group_instance_id.as_ref());
            let by_instance =
                instance.filter(|_| member_id.is_empty()).and_then(|instance| state.instance(instance));
            let left = state.identify(by_instance.unwrap_or(member_id), instance).map(|(id, member)| {
                weight += limits::TIMER_AS_MEMBERS + member.weight();
                self.remove(&id, "it has left");
            });
            self.end_change();
            let error_code = left.err().unwrap_or(ErrorCode::None).code();
            answers.push(MemberResponse {
                member_id: member_id.clone(),
                group_instance_id: group_instance_id.clone(),
                error_code,
            });
            if weight >= limits::MEMBERS_A_STEP.count() {
                break;
            }
        }
        Ok(answers)
    }

    fn identify_classic(&self, id: &str, instance: Option<&Str>) -> Result<(Str, Member), ErrorCode> {
        let (id, member) = self.group.state.identify(id, instance)?;
        if member.is_classic() { Ok((id, member)) } else { Err(ErrorCode::UnknownMemberId) }
    }

    fn heard(
        &mut self,
        id: &str,
        instance: Option<&Str>,
        generation: i32,
    ) -> Result<(Str, Member), ErrorCode> {
        let (id, member) = self.identify_classic(id, instance)?;
        if generation != member.current.epoch {
            return Err(ErrorCode::IllegalGeneration);
        }
        self.restart_session(&id, &member.terms);
        Ok((id, member))
    }
}

/// The terms that are in what a member says, and the partitions that it says to have; `None` if it is no consumer, or says too much.
pub(super) fn read_subscription(
    classic: ClassicMember,
    catalog: &dyn Catalog,
) -> Option<(Terms, Vec<Partition>)> {
    if classic.protocols.iter().map(|each| each.metadata.len()).sum::<usize>()
        > limits::CLASSIC_TERMS_BYTES_MAX
    {
        return None;
    }
    let said: Subscription = consumer_protocol::decode(
        classic.protocols.first()?.metadata.clone(),
        limits::CLASSIC_LISTS_BYTES_MAX,
    )
    .ok()?;
    check_names(&said.topics).ok()?;
    let terms = Terms {
        rack_id: said.rack_id.filter(|rack| !rack.is_empty()),
        topics: Arc::new(Topics::named(&said.topics)),
        classic: Some(classic),
        ..Terms::default()
    };
    Some((terms, partitions_of(&said.owned, catalog)))
}

/// Those that there are.
pub(super) fn partitions_of(named: &[NamedPartitions], catalog: &dyn Catalog) -> Vec<Partition> {
    let topics = named.iter().filter_map(|each| Some((catalog.find(&each.topic)?, &each.partitions)));
    sorted(topics.flat_map(|((id, count), all)| {
        all.iter().filter(move |index| (**index as usize) < count).map(move |index| (id, *index))
    }))
}

/// In version 0: all have the same fields.
pub(super) fn assignment_of(current: &Current, catalog: &dyn Catalog) -> Bytes {
    let named = |(id, partitions)| Some(NamedPartitions { topic: catalog.name_of(&id)?.clone(), partitions });
    encode_value(
        &Assignment { topics: by_topic(current.partitions()).filter_map(named).collect(), user_data: None },
        0,
    )
}
