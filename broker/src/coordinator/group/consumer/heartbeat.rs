//! `ConsumerGroupHeartbeat`: the one request by which members join, learn what they have, and leave.

use std::sync::Arc;

use wire::kafka::consumer_group_heartbeat::{
    Assignment, ConsumerGroupHeartbeatRequest as Request, ConsumerGroupHeartbeatResponse as Response,
    OwnedPartitions,
};
use wire::kafka::{ErrorCode, Str};

use super::entry::Fact;
use super::member::{AWAY, Current, JOINS, LEAVES, Member, Partition, Progress, Terms, by_topic, sorted};
use super::reconcile::Claim;
use super::step::Step;
use crate::coordinator::group::assignor::Assignor;
use crate::coordinator::group::classic::{GroupState, Topics};
use crate::coordinator::group::effects::{Caller, Now, Outputs, Reply};
use crate::coordinator::group::group_coordinator::GroupCoordinator;
use crate::coordinator::group::member_ids::beginning;
use crate::coordinator::limits;
use crate::session::Session;

/// The first version in which members make their own ids (KIP-1082).
const OWN_IDS_FROM: i16 = 1;
/// A time-out that has not changed.
const SAME_TIMEOUT: i32 = -1;

/// Why a request about a consumer group is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// What clients decide by.
    pub code: ErrorCode,
    /// What they show.
    pub message: Option<Str>,
}

impl Refused {
    /// With a sentence.
    pub fn new(code: ErrorCode, message: impl Into<Str>) -> Self {
        Self { code, message: Some(message.into()) }
    }

    pub(super) fn no_memory() -> Self {
        Self::new(
            ErrorCode::GroupMaxSizeReached,
            "The broker has no room for this member or its partitions: see groups.bytes.",
        )
    }
}

impl From<ErrorCode> for Refused {
    fn from(code: ErrorCode) -> Self {
        Self { code, message: None }
    }
}

impl From<Refused> for Response {
    fn from(refused: Refused) -> Self {
        Self { error_code: refused.code.code(), error_message: refused.message, ..Self::default() }
    }
}

/// What can be said against a heartbeat without its group.
pub fn check_heartbeat(api_version: i16, request: &Request) -> Result<(), Refused> {
    let invalid = |why: &str| Err(Refused::new(ErrorCode::InvalidRequest, why));
    let joins = request.member_epoch == JOINS;
    let is_given_id = joins && api_version < OWN_IDS_FROM && request.member_id.is_empty();
    let ids = [
        ("group", Some(&request.group_id)),
        ("member", Some(&request.member_id).filter(|_| !is_given_id)),
        ("instance", request.instance_id.as_ref()),
        ("rack", request.rack_id.as_ref()),
    ];
    for (name, id) in ids {
        if id.is_some_and(|id| id.len() > limits::INSTANCE_ID_BYTES_MAX || id.trim().is_empty()) {
            return invalid(&format!(
                "The {name} id must have 1 to {} bytes.",
                limits::INSTANCE_ID_BYTES_MAX
            ));
        }
    }
    if request.member_epoch < AWAY || (request.member_epoch == AWAY && request.instance_id.is_none()) {
        return invalid("An epoch is -1 at least, or -2 with an instance id.");
    }
    if joins && !(says_all(request) && request.topic_partitions.as_ref().is_some_and(Vec::is_empty)) {
        return invalid(
            "Who joins names a rebalance time-out, topics or an expression, and an empty list of partitions.",
        );
    }
    check_names(request.subscribed_topic_names.as_deref().unwrap_or_default())
}

pub(super) fn check_names(topics: &[Str]) -> Result<(), Refused> {
    let (count_max, bytes_max) = (limits::NAMED_TOPICS_MAX, limits::SUBSCRIPTIONS_BYTES_MAX);
    if topics.len() <= count_max && topics.iter().map(|name| name.len()).sum::<usize>() <= bytes_max {
        return Ok(());
    }
    let why =
        format!("A member may name {count_max} topics, in {bytes_max} bytes. An expression may match more.");
    Err(Refused::new(ErrorCode::InvalidRequest, why))
}

/// As a member does that has had an error, or no answer.
fn says_all(request: &Request) -> bool {
    let subscribes = request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some();
    subscribes && request.rebalance_timeout_ms != SAME_TIMEOUT && request.topic_partitions.is_some()
}

impl<T> GroupCoordinator<T> {
    /// A `ConsumerGroupHeartbeat` that has passed [`check_heartbeat`], and whose expression compiles. News are told when they are durable.
    pub fn consumer_heartbeat(
        &mut self,
        (caller, session): (&Caller, &Session),
        request: &Request,
        token: T,
        now: Now,
    ) -> Outputs<T> {
        self.fx.now = now;
        let refusal = |refused: Refused| Reply::ConsumerHeartbeat(refused.into());
        let id = if request.member_id.is_empty() {
            self.fx.member_ids.next("member")
        } else {
            request.member_id.clone()
        };
        if let Err(refused) = self.find_or_make(caller, &id, request) {
            self.fx.reply(token, refusal(refused));
        } else {
            let mut step = self.step(&request.group_id, caller.origin);
            let outcome = if request.member_epoch < JOINS {
                step.leave(request)
            } else {
                step.beat((caller, session), &id, request)
            };
            match outcome {
                Ok(response) if response.assignment.is_some() || !step.records.is_empty() => {
                    step.answer(token, Reply::ConsumerHeartbeat(response));
                }
                no_news => step.fx.reply(token, no_news.map_or_else(refusal, Reply::ConsumerHeartbeat)),
            }
        }
        self.fx.take_outputs()
    }

    fn find_or_make(&mut self, caller: &Caller, id: &Str, request: &Request) -> Result<(), Refused> {
        let names = || self.fx.policy.consumer.assignors.iter().map(|assignor| assignor.name());
        if request.server_assignor.as_ref().is_some_and(|asked| names().all(|name| asked != name)) {
            let why =
                format!("There is no such assignor. There are: {}.", names().collect::<Vec<_>>().join(", "));
            return Err(Refused::new(ErrorCode::UnsupportedAssignor, why));
        }
        let group = &request.group_id;
        if self.groups.get(group).is_some_and(|group| group.state() == GroupState::Dead) {
            return Err(ErrorCode::CoordinatorNotAvailable.into());
        }
        match request.member_epoch {
            _ if self.consumers.has(group) => Ok(()),
            JOINS => self.make_consumer_group(
                caller,
                group,
                (id, &Arc::new(terms_of(caller, request, &Terms::default()))),
            ),
            // Its group has gone, or become classic, since it was removed. Upon this it joins again; upon Kafka's 69 it would give up.
            _ => Err(ErrorCode::UnknownMemberId.into()),
        }
    }
}

impl<T> Step<'_, T> {
    fn beat(
        &mut self,
        (caller, session): (&Caller, &Session),
        id: &Str,
        request: &Request,
    ) -> Result<Response, Refused> {
        let epoch = request.member_epoch;
        let (id, former) = if epoch == JOINS {
            (id.detached(), self.former(id, request.instance_id.as_ref())?)
        } else {
            let (id, _) = self.identify(request)?;
            (id.clone(), Some(id))
        };
        let before = former.as_ref().map(|id| self.group.state.member(id)).unwrap_or_default();
        let owned = owned_of(request, &before.current);
        let claim = Claim { epoch, owned: owned.as_deref() };
        if epoch != JOINS {
            check_epoch(&before.current, claim)?;
            self.restart_session(&id, &before.terms);
        }
        self.check_open()?;
        self.admit(&id, former.as_ref(), terms_of(caller, request, &before.terms))?;
        let terms = self.group.state.member(&id).terms;
        if epoch == JOINS {
            self.restart_session(&id, &terms);
        }
        self.renew_target();
        if let Err(refused) = self.renew_match(&terms, session).and_then(|()| self.check_served(&id)) {
            // One that has partitions may be at work on them until it leaves.
            if epoch == JOINS || (before.current.assigned.is_empty() && before.current.revoking.is_empty()) {
                self.remove(&id, "its subscription is too large");
            }
            return Err(refused);
        }
        self.reconcile(&id, claim);
        let (state, current) = (&self.group.state, self.group.state.member(&id).current);
        let has_news = before.current.epoch != epoch
            || !(Arc::ptr_eq(&current, &before.current) || current.assigned == before.current.assigned);
        let expects_more =
            state.is_assigning() || state.is_unmatched(&terms) || current.progress == Progress::Unreleased;
        let interval_ms = self.timing(self.fx.policy.consumer.heartbeat);
        Ok(Response {
            member_id: Some(id),
            member_epoch: current.epoch,
            heartbeat_interval_ms: if expects_more {
                interval_ms.min(limits::HEARTBEAT_SOON_MS)
            } else {
                interval_ms
            },
            assignment: (has_news || says_all(request)).then(|| assignment_of(&current)),
            ..Response::default()
        })
    }

    fn identify(&self, request: &Request) -> Result<(Str, Member), ErrorCode> {
        let (id, member) = self.group.state.identify(&request.member_id, request.instance_id.as_ref())?;
        if member.is_classic() { Err(ErrorCode::UnknownMemberId) } else { Ok((id, member)) }
    }

    /// Whose place one takes that joins.
    fn former(&self, id: &Str, instance: Option<&Str>) -> Result<Option<Str>, Refused> {
        let state = &self.group.state;
        if let Some((id, member)) = state.members.get_key_value(id) {
            let is_same = member.terms.instance_id.as_ref() == instance && !member.is_classic();
            return if is_same { Ok(Some(id.clone())) } else { Err(ErrorCode::FencedInstanceId.into()) };
        }
        let former = instance.and_then(|instance| state.instance(instance));
        // Classic members do not say when they go.
        if former
            .map(|id| state.member(id))
            .is_some_and(|other| other.current.epoch != AWAY && !other.is_classic())
        {
            return Err(Refused::new(
                ErrorCode::UnreleasedInstanceId,
                "Another member has this instance id, and has not left.",
            ));
        }
        Ok(former.cloned())
    }

    /// Needs no room in the journal: each member leaves once.
    fn leave(&mut self, request: &Request) -> Result<Response, Refused> {
        let (id, member) = self.identify(request)?;
        if request.member_epoch == LEAVES {
            self.remove(&id, "it has left");
        } else {
            if member.current.epoch == AWAY {
                self.check_open()?;
            }
            let assigned = member.current.partitions().map(|partition| (partition, JOINS)).collect();
            let away = Current {
                epoch: AWAY,
                assigned,
                revoking: Vec::new(),
                progress: Progress::Stable,
                ..*member.current
            };
            self.say(Fact::Current(id.clone(), Some(Arc::new(away))));
            self.end_wait(&id);
        }
        Ok(Response { member_id: Some(id), member_epoch: request.member_epoch, ..Response::default() })
    }
}

/// The answer with its new epoch may have been lost.
fn check_epoch(current: &Current, claim: Claim<'_>) -> Result<(), Refused> {
    let has_only_own =
        |owned: &[Partition]| owned.iter().all(|partition| current.since(*partition).is_some());
    let has_missed = claim.epoch == current.previous_epoch && current.epoch != AWAY;
    if claim.epoch == current.epoch || (has_missed && claim.owned.is_some_and(has_only_own)) {
        return Ok(());
    }
    let why = format!(
        "The member has epoch {}, not {}: it must give up its partitions and join again.",
        current.epoch, claim.epoch
    );
    Err(Refused::new(ErrorCode::FencedMemberEpoch, why))
}

/// A list that is far longer than all that the member was given says nothing.
fn owned_of(request: &Request, current: &Current) -> Option<Vec<Partition>> {
    let most = current.assigned.len() + current.revoking.len() + limits::FOREIGN_PARTITIONS_MAX;
    let topics = request.topic_partitions.as_ref().filter(|topics| topics.len() <= most)?;
    let all = topics.iter().flat_map(|topic| topic.partitions.iter().map(|index| (topic.topic_id, *index)));
    (topics.iter().map(|topic| topic.partitions.len()).sum::<usize>() <= most).then(|| sorted(all))
}

/// What is null has not changed; who joins says all.
fn terms_of(caller: &Caller, request: &Request, before: &Terms) -> Terms {
    let before = if request.member_epoch == JOINS { &Terms::default() } else { before };
    let text = |said: &Option<Str>, before: &Option<Str>| {
        said.as_ref().map(Str::detached).or_else(|| before.clone())
    };
    let topics = request.subscribed_topic_names.as_deref();
    Terms {
        instance_id: text(&request.instance_id, &before.instance_id),
        rack_id: text(&request.rack_id, &before.rack_id),
        client_id: beginning(&caller.client_id, limits::CLIENT_ID_BYTES_MAX).into(),
        client_host: caller.client_host.clone(),
        topics: topics.map_or_else(|| before.topics.clone(), |names| Arc::new(Topics::named(names))),
        expression: text(&request.subscribed_topic_regex, &before.expression).filter(|text| !text.is_empty()),
        rebalance_timeout_ms: match request.rebalance_timeout_ms {
            SAME_TIMEOUT => before.rebalance_timeout_ms,
            // Never 0: terms that say nothing are those of no member.
            said => said.max(1),
        },
        assignor: request.server_assignor.as_deref().and_then(Assignor::named).or(before.assignor),
        classic: None,
    }
}

fn assignment_of(current: &Current) -> Assignment {
    let topics =
        by_topic(current.partitions()).map(|(topic_id, partitions)| OwnedPartitions { topic_id, partitions });
    Assignment { topic_partitions: topics.collect() }
}
