//! Randomized test of consumer groups with members of both protocols.
//!
//! Members join, leave, crash and change subscriptions. Meanwhile topics change, responses are lost, appends
//! are delayed or fail, snapshots trim the log, and the coordinator reloads. The test checks that:
//!
//! - No two members believe that they own the same partition.
//! - No consumer-protocol member is fenced.
//! - A replay of the log equals the live state.
//! - Once faults stop, every partition gets an owner, and a group with only classic members is downgraded.
//!
//! Set `SEEDS=n` to run more seeds, or `SEED=n` to run one.

use std::collections::BTreeSet;

use fastrand::Rng;
use wire::kafka::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, OwnedPartitions,
};
use wire::kafka::consumer_offsets::encode_value;
use wire::kafka::consumer_protocol::{Assignment, NamedPartitions, Subscription, decode};
use wire::kafka::heartbeat::HeartbeatRequest;
use wire::kafka::join_group::{JoinGroupResponse, JoinGroupResponseMember};
use wire::kafka::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use wire::kafka::{ErrorCode, Str, Uuid};

use super::harness::{Harness, TestCatalog, caller, join_heartbeat};
use crate::group::consumer::Catalog as _;
use crate::tests::world::Join;
use crate::{GroupPolicy, Reply, ScanCursor};

/// Classic members use only the first two topics. Those are never deleted, because classic members identify
/// topics by name.
const TOPICS: [&str; 4] = ["a", "b", "c1", "c2"];

type Partitions = BTreeSet<(Uuid, i32)>;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Kind {
    #[default]
    Absent,
    Consumer,
    Eager,
    Cooperative,
}

#[derive(Default)]
struct Client {
    kind: Kind,
    id: Str,
    instance: Option<Str>,
    epoch: i32,
    topics: &'static [&'static str],
    /// Whether the client subscribes by regex to the last two topics.
    has_regex: bool,
    /// The partitions that the client is consuming.
    owned: Partitions,
    /// The last assignment that the client received.
    assignment: Partitions,
    /// Whether the coordinator has the client's latest subscription and owned partitions.
    is_synced: bool,
    joined: Option<JoinGroupResponse>,
    pending_token: Option<u64>,
}

impl Client {
    fn is_subscribed_to(&self, topic: &str) -> bool {
        self.topics.contains(&topic) || (self.has_regex && topic.starts_with('c'))
    }

    fn choose_subscription(&mut self, rng: &mut Rng) {
        let topic_count = if self.kind == Kind::Consumer { 4 } else { 2 };
        let first = rng.u64(..topic_count);
        self.topics = &TOPICS[first as usize..=(first + rng.u64(..topic_count - first)) as usize];
        (self.has_regex, self.is_synced) = (self.kind == Kind::Consumer && rng.u64(..3) == 0, false);
    }

    fn act(&mut self, harness: &mut Harness, is_slow: bool) {
        if let Some(token) = self.pending_token {
            let Some(reply) = harness.replies.remove(&token) else { return };
            self.pending_token = None;
            return self.handle_reply(reply, &harness.topics());
        }
        self.pending_token = match self.kind {
            Kind::Absent => None,
            Kind::Consumer => {
                if !is_slow && self.owned != self.assignment {
                    (self.owned, self.is_synced) = (self.assignment.clone(), false);
                }
                Some(harness.send_heartbeat(&self.heartbeat()))
            }
            Kind::Eager | Kind::Cooperative => self.act_classic(harness),
        };
    }

    fn heartbeat(&mut self) -> ConsumerGroupHeartbeatRequest {
        let (member_id, member_epoch) = (self.id.clone(), self.epoch);
        if std::mem::replace(&mut self.is_synced, true) {
            return ConsumerGroupHeartbeatRequest {
                group_id: "g".into(),
                member_id,
                member_epoch,
                ..Default::default()
            };
        }
        let owned =
            self.owned.iter().map(|&(topic_id, index)| OwnedPartitions { topic_id, partitions: vec![index] });
        ConsumerGroupHeartbeatRequest {
            member_epoch,
            instance_id: self.instance.clone(),
            subscribed_topic_regex: Some(if self.has_regex { "c." } else { "" }.into()),
            server_assignor: (self.topics.len() == 3).then(|| "range".into()),
            topic_partitions: Some(owned.collect()),
            ..join_heartbeat(&self.id, self.topics)
        }
    }

    fn act_classic(&mut self, harness: &mut Harness) -> Option<u64> {
        let (group_id, member_id, generation_id) = (Str::from("g"), self.id.clone(), self.epoch);
        if let Some(JoinGroupResponse { protocol_type, protocol_name, members, .. }) = self.joined.take() {
            let assignments = leader_assignments(&members, &harness.topics());
            let request = SyncGroupRequest {
                group_id,
                generation_id,
                member_id,
                protocol_type,
                protocol_name,
                assignments,
                ..Default::default()
            };
            return Some(
                harness.send(|coordinator, token, now| coordinator.sync(&caller(), &request, token, now)),
            );
        }
        if self.is_synced {
            let request = HeartbeatRequest { group_id, generation_id, member_id, ..Default::default() };
            self.handle_error(harness.coordinator.heartbeat(&request, harness.now).error_code);
            return None;
        }
        if self.kind == Kind::Eager {
            self.owned.clear();
        }
        let topics = self.topics.iter().map(|name| Str::from(*name)).collect();
        let subscription =
            Subscription { topics, owned: to_named(&self.owned, &harness.topics()), ..Default::default() };
        let mut request =
            Join::new(&self.id).with_protocols(&[("range", &encode_value(&subscription, 3))]).request;
        (request.session_timeout_ms, request.group_instance_id) = (45_000, self.instance.clone());
        self.is_synced = true;
        Some(harness.send(|coordinator, token, now| coordinator.join(&caller(), &request, token, now)))
    }

    fn handle_reply(&mut self, reply: Reply, topics: &TestCatalog) {
        match reply {
            Reply::ConsumerHeartbeat(response) if !self.handle_error(response.error_code) => {
                let ConsumerGroupHeartbeatResponse { member_epoch, assignment, .. } = response;
                assert!(member_epoch >= self.epoch.max(1));
                self.epoch = member_epoch;
                if let Some(assigned_topics) = assignment.map(|assignment| assignment.topic_partitions) {
                    self.assignment = assigned_topics
                        .iter()
                        .flat_map(|topic| topic.partitions.iter().map(|index| (topic.topic_id, *index)))
                        .collect();
                    self.is_synced &= self.assignment == self.owned;
                    self.owned.extend(&self.assignment);
                }
            }
            Reply::Join(response) if response.error_code == ErrorCode::MemberIdRequired.code() => {
                (self.id, self.is_synced) = (response.member_id, false);
            }
            Reply::Join(response) if !self.handle_error(response.error_code) => {
                (self.id, self.epoch) = (response.member_id.clone(), response.generation_id);
                self.joined = Some(response);
            }
            Reply::Sync(response) if !self.handle_error(response.error_code) => {
                let assigned = decode::<Assignment>(response.assignment, usize::MAX).unwrap_or_default();
                let assigned = from_named(&assigned.topics, topics);
                self.is_synced &= self.owned.is_subset(&assigned);
                self.owned = assigned;
            }
            _ => {}
        }
    }

    fn handle_error(&mut self, code: i16) -> bool {
        use ErrorCode as E;
        match ErrorCode::from_code(code).unwrap() {
            E::None => return false,
            E::NotCoordinator
            | E::CoordinatorNotAvailable
            | E::CoordinatorLoadInProgress
            | E::RebalanceInProgress
            | E::UnreleasedInstanceId => {}
            E::IllegalGeneration => self.owned.clear(),
            E::UnknownMemberId | E::FencedInstanceId if self.kind != Kind::Consumer => {
                (self.id, self.owned) = Default::default();
            }
            other => panic!("member {} received unexpected error {other:?}", self.id),
        }
        self.is_synced = false;
        true
    }
}

fn to_named(partitions: &Partitions, topics: &TestCatalog) -> Vec<NamedPartitions> {
    let to_topic = |(name, (id, _)): (&Str, &(Uuid, usize))| NamedPartitions {
        topic: name.clone(),
        partitions: partitions.iter().filter(|item| item.0 == *id).map(|item| item.1).collect(),
    };
    topics.by_name.iter().map(to_topic).collect()
}

fn from_named(named: &[NamedPartitions], topics: &TestCatalog) -> Partitions {
    named
        .iter()
        .flat_map(|item| {
            item.partitions.iter().filter_map(|index| Some((topics.find_topic(&item.topic)?.0, *index)))
        })
        .collect()
}

/// Assigns partitions round-robin as a classic leader would, skipping those that another member still owns.
fn leader_assignments(
    members: &[JoinGroupResponseMember],
    topics: &TestCatalog,
) -> Vec<SyncGroupRequestAssignment> {
    let subscriptions: Vec<Subscription> =
        members.iter().map(|item| decode(item.metadata.clone(), usize::MAX).unwrap()).collect();
    let owned: Vec<_> = subscriptions.iter().map(|item| from_named(&item.owned, topics)).collect();
    let mut assigned = vec![Partitions::new(); members.len()];
    for (name, (id, count)) in &topics.by_name {
        let subscribers = (0..members.len()).filter(|slot| subscriptions[*slot].topics.contains(name));
        for (partition, slot) in (0..*count as i32).map(|index| (*id, index)).zip(subscribers.cycle()) {
            if (0..members.len()).all(|other| other == slot || !owned[other].contains(&partition)) {
                assigned[slot].insert(partition);
            }
        }
    }
    let assign = |(member, assigned): (&JoinGroupResponseMember, _)| SyncGroupRequestAssignment {
        member_id: member.member_id.clone(),
        assignment: encode_value(&Assignment { topics: to_named(assigned, topics), user_data: None }, 0),
    };
    members.iter().zip(&assigned).map(assign).collect()
}

struct Run {
    harness: Harness,
    rng: Rng,
    clients: [Client; 5],
    kinds: &'static [Kind],
    /// The running snapshot's start position in the log, and its cursor.
    snapshot: Option<(usize, Option<ScanCursor>)>,
    covered: BTreeSet<&'static str>,
}

impl Run {
    fn step(&mut self) {
        let (harness, rng) = (&mut self.harness, &mut self.rng);
        let slot = rng.usize(..5);
        let client = &mut self.clients[slot];
        match rng.u64(..199) {
            0..110 => client.act(harness, rng.u64(..3) == 0),
            110..150 => harness.finish_append(Ok(())),
            150..165 => harness.advance_time(rng.i64(0..500)),
            165..173 => harness.advance_job(),
            173..175 => harness.finish_append(Err(ErrorCode::NotEnoughReplicas)),
            175..178 => (client.pending_token, client.is_synced) = (None, false),
            178..180 if client.kind != Kind::Absent => client.choose_subscription(rng),
            180..184 => self.replace(slot),
            184 => harness.add_partitions(TOPICS[slot % 4], 1),
            185 => harness.add_partitions(TOPICS[2 + slot % 2], 0),
            186 => {
                if let Some(append) = harness.appends.pop_front().filter(|_| slot < 2) {
                    harness.write(&append.records);
                }
                self.snapshot = None;
                harness.reload();
            }
            187 => assert_ne!(harness.matches_log(), Some(false)),
            _ => self.snapshot_step(),
        }
    }

    /// Stops a client, gracefully or not, and possibly starts another in its place.
    fn replace(&mut self, slot: usize) {
        let mut stopped = std::mem::take(&mut self.clients[slot]);
        if stopped.kind == Kind::Consumer && self.rng.u64(..5) > 0 {
            (stopped.epoch, stopped.is_synced) = (if stopped.instance.is_some() { -2 } else { -1 }, false);
            self.harness.send_heartbeat(&stopped.heartbeat());
        }
        let kind = self.kinds[self.rng.usize(..self.kinds.len())];
        if kind != Kind::Absent {
            let id = if kind == Kind::Consumer {
                self.rng.u64(..u64::MAX).to_string().into()
            } else {
                Str::default()
            };
            self.clients[slot] = Client {
                kind,
                id,
                instance: (slot < 2).then(|| slot.to_string().into()),
                ..Client::default()
            };
            self.clients[slot].choose_subscription(&mut self.rng);
        }
    }

    /// Writes one snapshot part. The oldest append may be staged before it.
    fn snapshot_step(&mut self) {
        let harness = &mut self.harness;
        let (start, after) = self.snapshot.take().unwrap_or((harness.log.len(), None));
        let staged = self.rng.usize(..2);
        let part = harness.coordinator.snapshot(
            after.as_ref(),
            1 + self.rng.u64(..9),
            harness.appends.get(staged).map(|append| append.id),
        );
        if staged > 0 {
            harness.finish_append(Ok(()));
        }
        harness.write(&part.records);
        match part.next {
            None => drop(harness.log.drain(..start)),
            next => self.snapshot = Some((start, next)),
        }
    }

    fn checked(&mut self, step: impl FnOnce(&mut Self)) {
        let was_consumer_group = self.harness.coordinator.consumer_groups.contains("g");
        step(self);
        let has_classic =
            self.clients.iter().any(|client| client.kind != Kind::Consumer && !client.owned.is_empty());
        if has_classic && was_consumer_group != self.harness.coordinator.consumer_groups.contains("g") {
            self.covered.insert(if was_consumer_group { "downgrade" } else { "upgrade" });
        }
        self.covered
            .extend(self.harness.jobs.iter().find_map(|(_, plan)| plan.as_ref().map(|_| "assignment job")));
        for (slot, client) in self.clients.iter().enumerate() {
            for other in &self.clients[..slot] {
                assert!(
                    client.owned.is_disjoint(&other.owned),
                    "{:?} {} and {:?} {} own the same partition",
                    client.kind,
                    client.id,
                    other.kind,
                    other.id
                );
            }
        }
    }

    fn converge(&mut self) {
        for round in 0..200 {
            for slot in 0..self.clients.len() {
                self.checked(|run| run.clients[slot].act(&mut run.harness, false));
            }
            self.checked(|run| run.harness.run(1_000));
            // A classic leader detects topic changes itself and rejoins.
            if round == 140 && self.harness.describe().is_none() {
                self.clients.iter_mut().for_each(|client| client.is_synced = false);
            }
        }
        for (name, (id, count)) in &self.harness.topics().by_name {
            let owned_count = |client: &Client| client.owned.iter().filter(|item| item.0 == *id).count();
            let is_wanted = self.clients.iter().any(|client| client.is_subscribed_to(name));
            assert_eq!(
                self.clients.iter().map(owned_count).sum::<usize>(),
                if is_wanted { *count } else { 0 },
                "{name}"
            );
            assert!(
                self.clients.iter().all(|client| client.is_subscribed_to(name) || owned_count(client) == 0)
            );
        }
        let state = self.harness.describe().map(|group| group.group_state).filter(|state| state != "Empty");
        assert_eq!(
            state.as_deref(),
            self.clients.iter().any(|client| client.kind == Kind::Consumer).then_some("Stable")
        );
        assert_eq!(self.harness.matches_log(), Some(true));
    }
}

#[test]
fn partitions_have_at_most_one_owner_and_converge() {
    use Kind::{Absent, Consumer, Cooperative, Eager};
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let mut covered = BTreeSet::new();
    for seed in number("SEED").map_or(1..=number("SEEDS").unwrap_or(30), |seed| seed..=seed) {
        println!("SEED={seed}");
        let mut harness = Harness::new(GroupPolicy::default(), 1 << 30);
        harness.add_partitions("a", 7);
        // Use enough partitions that assignments run as jobs.
        harness.add_partitions("b", if seed % 15 == 0 { 900 } else { 2 });
        let rng = Rng::with_seed(seed);
        let mut run = Run { harness, rng, clients: Default::default(), kinds: &[], snapshot: None, covered };
        for _ in 0..4 {
            let mixes: [&[Kind]; 3] = [
                &[Consumer, Consumer, Absent],
                &[Eager, Cooperative, Absent],
                &[Consumer, Eager, Cooperative],
            ];
            run.kinds = mixes[run.rng.usize(..3)];
            for _ in 0..800 {
                run.checked(Run::step);
            }
            if run.rng.u64(..2) == 0 {
                run.converge();
            }
        }
        run.converge();
        covered = run.covered;
    }
    assert!(number("SEED").is_some() || covered.len() == 3, "the seeds covered only {covered:?}");
}
