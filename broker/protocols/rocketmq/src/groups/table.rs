//! Serves the calls for the groups that this shard coordinates.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use broker_coordinator::ROCKETMQ_PROTOCOL_TYPE;
use broker_coordinator::limits::OFFSETS_PER_YIELD;
use broker_ledger::{Budget, Charge};
use broker_server::context::Context;
use broker_server::rpc;
use reactor::resource::ClientKey;
use reactor::sync::Semaphore;
use reactor::{Instant, Priority};
use wire::kafka::describe_groups::DescribedGroupMember;
use wire::kafka::{ErrorCode, Uuid};
use wire_rocketmq::{names, response_code};

use super::locks::{self, Decision, Leases};
use super::members::{self, Roster};
use super::offsets::{self, Store, Stored};
use crate::calls::{
    Changed, Commit, DeleteGroup, GroupsOf, Lock, Member, Members, Membership, Offsets, OldestCommit,
    PendingReset, PublishPositions, Queue, RegisterPop, SyncMembers,
};
use crate::limits::{GROUP_BYTES, GROUP_ENTRY_BYTES, GROUP_TICK, MEMBER_RECOVERY_TIME};
use crate::request::{Failure, Outcome};

/// The member that stands for all POP consumers of a group. Apache's proxy does not report them.
const POP_MEMBER: &str = "pop-consumers";
/// How long that member is listed after the last report of a POP queue, which is sent every second.
const POP_REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// The active groups of this shard's coordinators, by stored name.
pub(crate) struct GroupTable {
    context: Rc<Context>,
    groups: RefCell<BTreeMap<String, Rc<Group>>>,
}

/// The volatile state of a group. It is valid for one load of its coordinator.
struct Group {
    store: Store,
    serving_since: Instant,
    roster: RefCell<Roster>,
    /// The generation of which the gateways were last notified.
    announced: Cell<u64>,
    is_announcing: Cell<bool>,
    /// When a POP queue last reported consumers, unless that has expired.
    popped_at: Cell<Option<Instant>>,
    leases: RefCell<Leases>,
    /// Held while the owners of locks are decided or written. A renewal needs only this, so it waits for no commit.
    owners: Semaphore,
    /// Held from reading stored states until their replacements are durable.
    update: Semaphore,
    charge: RefCell<Charge>,
}

impl GroupTable {
    pub(crate) fn new(context: &Rc<Context>) -> Rc<Self> {
        Rc::new(Self { context: Rc::clone(context), groups: RefCell::default() })
    }

    pub(crate) async fn sync_members(self: &Rc<Self>, request: SyncMembers) -> Outcome<Membership> {
        let group = self.group(&request.group)?;
        let (resets, now) = (group.pending_resets().await?, reactor::now());
        let SyncMembers { from, members, key, .. } = request;
        group.reserve(group.roster.borrow().growth_bytes(from, &members))?;
        let publish = |members: &[&Member]| group.publish_members(members, ClientKey::from_bits(key));
        group.roster.borrow_mut().report(from, members, now, publish)?;
        group.announce();
        Ok(Membership { resets, ..group.roster.borrow().membership(now) })
    }

    /// Stores offsets. While a queue has a pending reset, the commits of consumers that have not followed it are ignored.
    pub(crate) async fn commit(self: &Rc<Self>, request: Commit) -> Outcome<()> {
        let (group, reset, followed) = (self.group(&request.group)?, request.reset, request.followed);
        if reset.is_some() && group.roster.borrow().members().iter().any(|member| member.is_broadcast) {
            let remark =
                format!("the consumers of group {} broadcast, and store their own offsets", request.group);
            return Err(Failure::new(response_code::REQUEST_CODE_NOT_SUPPORTED, remark));
        }
        let (queues, offsets): (Vec<_>, Vec<_>) = request.offsets.into_iter().unzip();
        let update = group.update.acquire(1).await;
        let (mut owners, mut changes, mut changes_resets) = (None, Vec::new(), false);
        for (state, offset) in group.read(&queues).await?.into_iter().zip(offsets) {
            if reset.is_none()
                && state.reset.is_some_and(|id| followed.binary_search(&(state.queue, id)).is_err())
            {
                continue;
            }
            changes_resets |= state.reset != reset;
            let mut next = Stored { offset, registration: None, reset, is_stale: false, ..state.clone() };
            // An expired owner is removed, because the next coordinator would give it a new lease.
            if state.owner.is_some() && !group.leases.borrow().is_locked(&state, reactor::now()) {
                owners = owners.or_else(|| group.owners.try_acquire(1));
                next.owner = next.owner.filter(|_| owners.is_none());
            }
            if next != state {
                changes.push(next);
            }
        }
        if changes.is_empty() {
            drop(update);
            return group.confirm_leadership().await;
        }
        let key = ClientKey::from_bits(request.key);
        run_to_completion(async move {
            let outcome = group.store.write(&changes, key).await;
            drop((owners, update));
            if changes_resets {
                // The gateways report at once, and so learn of the change.
                group.roster.borrow_mut().start_generation();
                group.announce();
            }
            outcome
        })
        .await
    }

    /// Returns the ID of a POP queue's registration, which is created if necessary, and the committed offset.
    pub(crate) async fn register_pop(self: &Rc<Self>, request: RegisterPop) -> Outcome<(i64, i64)> {
        let group = self.group(&request.group)?;
        let permits = (group.owners.acquire(1).await, group.update.acquire(1).await);
        let state = group.read(&[request.queue]).await?.remove(0);
        if let Some(id) = state.registration {
            drop(permits);
            return group.confirm_leadership().await.map(|()| (id, state.offset));
        }
        if group.leases.borrow().is_locked(&state, reactor::now()) {
            let remark = format!("an orderly pull consumer of group {} has locked the queue", request.group);
            return Err(Failure::new(response_code::SERVICE_NOT_AVAILABLE, remark));
        }
        let id = (reactor::random_u64() >> 8) as i64;
        let has_consumers = request.initial_offsets.is_some();
        if !has_consumers && (state.offset < 0 || !group.roster.borrow().members().is_empty()) {
            return Err(Failure::new(response_code::QUERY_NOT_FOUND, "the group needs no POP queue"));
        }
        let (queues, offsets): (Vec<_>, Vec<_>) = request.initial_offsets.into_iter().flatten().unzip();
        let (mut changes, mut offset) = (Vec::new(), state.offset);
        for (other, initial) in group.read(&queues).await?.into_iter().zip(offsets) {
            if other.offset < 0 && other.queue == request.queue {
                offset = initial;
            } else if other.offset < 0 {
                changes.push((other.clone(), Stored { offset: initial, ..other }));
            }
        }
        if offset < 0 {
            return Err(ErrorCode::OffsetNotAvailable.into());
        }
        changes.push((
            state.clone(),
            Stored { offset, owner: None, registration: Some(id), reset: None, ..state },
        ));
        let store_registration = async move {
            let _permits = permits;
            group.store.replace(changes, ClientKey::from_bits(request.key)).await
        };
        run_to_completion(store_registration).await?;
        if has_consumers {
            self.group(&request.group)?.note_pop_consumers();
        }
        Ok((id, offset))
    }

    /// Commits the positions of the POP queues that are still registered, and returns which those are.
    pub(crate) async fn publish_positions(self: &Rc<Self>, request: PublishPositions) -> Outcome<Vec<bool>> {
        let group = self.group(&request.group)?;
        let queues: Vec<_> = request.positions.iter().map(|(queue, ..)| *queue).collect();
        let may_write = request.positions.iter().any(|(.., offset)| offset.is_some());
        let update = if may_write { Some(group.update.acquire(1).await) } else { None };
        let (mut registered, mut changes) = (Vec::new(), Vec::new());
        for (state, (_, id, offset)) in group.read(&queues).await?.into_iter().zip(request.positions) {
            registered.push(state.registration == Some(id));
            let offset = offset.filter(|offset| state.registration == Some(id) && *offset != state.offset);
            changes.extend(offset.map(|offset| (state.clone(), Stored { offset, ..state })));
        }
        if request.has_consumers && registered.contains(&true) {
            group.note_pop_consumers();
        }
        if !changes.is_empty() {
            run_to_completion(async move {
                let _update = update;
                group.store.replace(changes, ClientKey::UNKNOWN).await
            })
            .await?;
        } else if registered.contains(&false) {
            // A deposed coordinator may not know the latest registration.
            drop(update);
            group.confirm_leadership().await?;
        }
        Ok(registered)
    }

    pub(crate) async fn lock(self: &Rc<Self>, request: Lock) -> Outcome<Vec<Queue>> {
        let Lock { group, client_id, queues, is_release, key } = request;
        let group = self.group(&group)?;
        let owners = group.owners.acquire(1).await;
        let states = group.read(&queues).await?;
        let Decision { held, changed } = if is_release {
            locks::unlock(&states, &client_id)
        } else {
            let decision = group.leases.borrow_mut().lock(&states, &client_id, reactor::now());
            group.reserve(decision.changed.len() * GROUP_ENTRY_BYTES)?;
            decision
        };
        if changed.is_empty() {
            drop(owners);
            return group.confirm_leadership().await.map(|()| held);
        }
        let store_owner = async move {
            let _permits = (owners, group.update.acquire(1).await);
            let mut states = group.read(&changed).await?;
            for state in &mut states {
                state.owner = (!is_release).then(|| client_id.clone());
            }
            group.store.write(&states, ClientKey::from_bits(key)).await?;
            if is_release {
                // The next owner would otherwise retry only at its periodic rebalance.
                group.roster.borrow_mut().start_generation();
                group.announce();
            } else {
                group.leases.borrow_mut().on_owner_stored(&changed, reactor::now());
            }
            Ok(())
        };
        run_to_completion(store_owner).await.map(|()| held)
    }

    /// Returns the committed offsets. Queues without one are left out.
    pub(crate) async fn offsets(&self, request: Offsets) -> Outcome<Vec<(Queue, i64)>> {
        let store = Store::open(&self.context, &request.group)?;
        store.runtime.confirm_leadership(reactor::now()).await?;
        let queues = request.queue.map_or_else(|| store.queues(), |queue| Ok(vec![queue]))?;
        let states = store.read(&queues).await?;
        Ok(states.iter().filter(|state| state.offset >= 0).map(|state| (state.queue, state.offset)).collect())
    }

    pub(crate) async fn oldest_commit(&self, request: OldestCommit) -> Outcome<Option<i64>> {
        Store::open(&self.context, &request.group)?.oldest_commit_ms(Uuid(request.topic)).await
    }

    pub(crate) async fn members(self: &Rc<Self>, request: Members) -> Outcome<(Vec<Member>, bool)> {
        let group = self.group(&request.0)?;
        let states = group.store.read(&group.store.queues()?).await?;
        let (leases, now) = (group.leases.borrow(), reactor::now());
        let has_lock = states.iter().any(|state| leases.is_locked(state, now));
        Ok((group.roster.borrow().members().into_iter().cloned().collect(), has_lock))
    }

    pub(crate) async fn delete_group(&self, request: DeleteGroup) -> Outcome<()> {
        Store::open(&self.context, &request.0)?.delete().await
    }

    /// Returns the stored names of the groups that subscribe to a topic or have offsets in it.
    pub(crate) async fn groups_of(&self, request: GroupsOf) -> Outcome<Vec<String>> {
        let image = self.context.shard.image();
        let topic = &image.topic_by_id(&Uuid(request.0)).ok_or(ErrorCode::UnknownTopicId)?.name;
        let is_topic = |name: &str| names::stored_topic(name).is_ok_and(|name| name == topic.as_str());
        let subscribes = |member: &Member| member.subscriptions.iter().any(|(name, _)| is_topic(name));
        let active: Vec<_> = self.groups.borrow().values().cloned().collect();
        let mut found = BTreeSet::new();
        for group in active {
            if group.roster.borrow().members().into_iter().any(subscribes) {
                found.insert(group.store.group.to_string());
            }
            reactor::yield_if_needed().await;
        }
        for runtime in self.context.groups.all() {
            let mut cursor = None;
            loop {
                let page = runtime
                    .with_coordinator(|groups, _| groups.offsets_after(cursor.as_ref(), OFFSETS_PER_YIELD))?;
                let Some((last, _)) = page.last() else { break };
                cursor = Some(last.clone());
                found.extend(
                    page.iter().filter(|(key, _)| key.topic == *topic).map(|(key, _)| key.group.to_string()),
                );
                reactor::yield_if_needed().await;
            }
        }
        Ok(found.into_iter().collect())
    }

    /// Returns the state of a group, and creates it if necessary.
    fn group(self: &Rc<Self>, name: &str) -> Outcome<Rc<Group>> {
        if let Some(group) = self.groups.borrow().get(name).filter(|group| group.is_current()) {
            return Ok(Rc::clone(group));
        }
        let (store, ledger) = (Store::open(&self.context, name)?, &self.context.shard.ledger);
        let serving_since = store.runtime.serving_since()?;
        let (generation, is_inherited) = (reactor::random_u64(), !store.queues()?.is_empty());
        let group = Rc::new(Group {
            store,
            serving_since,
            roster: RefCell::new(Roster::new(generation, serving_since, is_inherited)),
            announced: Cell::new(generation),
            is_announcing: Cell::new(false),
            popped_at: Cell::new(None),
            leases: RefCell::new(Leases::new(serving_since)),
            owners: Semaphore::new(1),
            update: Semaphore::new(1),
            charge: RefCell::new(
                ledger.pool(Budget::MessagingConsumers).empty_charge(&ledger.namespace_owner("")),
            ),
        });
        group.reserve(GROUP_BYTES)?;
        let replaced = self.groups.borrow_mut().insert(name.to_owned(), Rc::clone(&group));
        assert!(replaced.is_none_or(|it| !it.is_current()), "a group has one set of leases in each load");
        reactor::spawn(Priority::Latency, "rocketmq-group", Rc::clone(self).maintain(Rc::clone(&group)))
            .detach();
        Ok(group)
    }

    /// Expires a group's members and leases, and drops the group when it is idle or its coordinator has moved.
    async fn maintain(self: Rc<Self>, group: Rc<Group>) {
        reactor::sleep(MEMBER_RECOVERY_TIME).await;
        while group.is_current() {
            let has_pop_ended = group.popped_at.get().is_some_and(|at| at.elapsed() > POP_REPORT_LIFETIME);
            if has_pop_ended {
                group.popped_at.set(None);
            }
            if group.roster.borrow_mut().expire(reactor::now()) || has_pop_ended {
                // The coordinator always accepts fewer members.
                let _ = group.publish_members(&group.roster.borrow().members(), ClientKey::UNKNOWN);
                group.announce();
            }
            if group.leases.borrow_mut().take_expired_inheritance(reactor::now()) {
                // A waiting consumer would otherwise retry only at its periodic rebalance.
                group.roster.borrow_mut().start_generation();
                group.announce();
            }
            let lease_bytes = group.leases.borrow_mut().prune(reactor::now()) * GROUP_ENTRY_BYTES;
            let bytes = lease_bytes + group.roster.borrow().memory_bytes();
            group.charge.borrow_mut().resize(GROUP_BYTES + bytes);
            // Any reference besides the table's and this task's belongs to a running call.
            if bytes == 0 && group.popped_at.get().is_none() && Rc::strong_count(&group) == 2 {
                break;
            }
            reactor::sleep(GROUP_TICK).await;
        }
        let (mut groups, name) = (self.groups.borrow_mut(), group.store.group.as_str());
        if groups.get(name).is_some_and(|current| Rc::ptr_eq(current, &group)) {
            groups.remove(name);
        }
    }
}

impl Group {
    fn is_current(&self) -> bool {
        self.store.runtime.serving_since() == Ok(self.serving_since)
    }

    /// Charges `bytes` until the next recount. The gateways enforce the share of each client.
    fn reserve(&self, bytes: usize) -> Outcome<()> {
        let mut charge = self.charge.borrow_mut();
        if bytes > charge.pool().free() {
            return Err(Failure::system("the group's coordinator has no memory for more consumers"));
        }
        charge.add(bytes);
        Ok(())
    }

    /// Lists the group's POP consumers as one member, which protects it like any other running group.
    fn note_pop_consumers(&self) {
        if self.popped_at.replace(Some(reactor::now())).is_none()
            && self.publish_members(&self.roster.borrow().members(), ClientKey::UNKNOWN).is_err()
        {
            self.popped_at.set(None);
        }
    }

    /// Passes the members of all gateways to the group coordinator.
    fn publish_members(&self, members: &[&Member], key: ClientKey) -> Outcome<()> {
        let (store, caller) = (&self.store, offsets::caller(key));
        let pop_consumers = self.popped_at.get().map(|_| DescribedGroupMember {
            member_id: POP_MEMBER.into(),
            client_id: POP_MEMBER.into(),
            ..DescribedGroupMember::default()
        });
        let described = members.iter().copied().map(members::describe).chain(pop_consumers).collect();
        let outcome = store.runtime.with_coordinator(|groups, now| {
            groups.set_external_members(&caller, &store.group, ROCKETMQ_PROTOCOL_TYPE, described, now)
        })?;
        outcome.map_err(|error| store.failure(error))
    }

    /// Notifies the gateways if a generation has started. A gateway that misses this learns it from its next report.
    fn announce(self: &Rc<Self>) {
        if self.is_announced() || self.is_announcing.replace(true) {
            return;
        }
        let group = Rc::clone(self);
        let notify = async move {
            let changed = Changed(group.store.group.to_string());
            while !group.is_announced() {
                group.announced.set(group.roster.borrow().generation());
                let calls = group.roster.borrow().gateways().map(|to| (to, changed.clone())).collect();
                rpc::gather(&group.store.context, calls, GROUP_TICK).await;
            }
            group.is_announcing.set(false);
        };
        reactor::spawn(Priority::Latency, "rocketmq-announce", notify).detach();
    }

    fn is_announced(&self) -> bool {
        self.announced.get() == self.roster.borrow().generation()
    }

    /// Returns the stored state of each queue, unless the coordinator was reloaded in the meantime.
    async fn read(&self, queues: &[Queue]) -> Outcome<Vec<Stored>> {
        let states = self.store.read(queues).await?;
        if self.is_current() { Ok(states) } else { Err(ErrorCode::NotCoordinator.into()) }
    }

    /// Returns the resets that no consumer has followed yet, sorted by queue.
    async fn pending_resets(&self) -> Outcome<Vec<PendingReset>> {
        let states = self.read(&self.store.queues()?).await?;
        let pending = |it: &Stored| Some(PendingReset { queue: it.queue, id: it.reset?, offset: it.offset });
        let mut resets: Vec<_> = states.iter().filter_map(pending).collect();
        resets.sort_unstable_by_key(|reset| reset.queue);
        Ok(resets)
    }

    /// Takes the place of a write for a call that changes nothing. A deposed coordinator must not renew a lock.
    async fn confirm_leadership(&self) -> Outcome<()> {
        Ok(self.store.runtime.confirm_leadership(reactor::now()).await?)
    }
}

/// Lets a write keep its permits even if its call is canceled, so that the next call sees its result.
async fn run_to_completion(write: impl Future<Output = Outcome<()>> + 'static) -> Outcome<()> {
    let (sender, written) = reactor::sync::oneshot();
    reactor::spawn(Priority::Latency, "rocketmq-commit", async move { drop(sender.send(write.await)) })
        .detach();
    written.await.map_err(|_| ErrorCode::NotCoordinator)?
}
