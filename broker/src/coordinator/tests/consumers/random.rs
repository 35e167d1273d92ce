//! Seeded members of both protocols that come, go, crash and change their minds, while topics change, answers get lost, the log is late
//! and refuses, snapshots cut it, and the coordinator fails.
//!
//! What must hold: no two members work on one partition, by what they themselves believe; none of the newer protocol is
//! fenced; the log adds up to what runs;
//! left alone, all partitions find an owner, and a group of classic members becomes classic.
//! `SEEDS=n` tries more, `SEED=n` one.

use std::collections::BTreeSet;

use wire::kafka::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, OwnedPartitions,
};
use wire::kafka::consumer_offsets::encode_value;
use wire::kafka::consumer_protocol::{Assignment, NamedPartitions, Subscription, decode};
use wire::kafka::heartbeat::HeartbeatRequest;
use wire::kafka::join_group::{JoinGroupResponse, JoinGroupResponseMember};
use wire::kafka::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use wire::kafka::{ErrorCode, Str, Uuid};

use super::bed::{Bed, Topics, caller, joining};
use crate::coordinator::group::consumer::Catalog as _;
use crate::coordinator::tests::random::Dice;
use crate::coordinator::tests::world::Join;
use crate::coordinator::{GroupPolicy, Reply, Walked};

/// Classic members have the first two, which are never deleted: they know topics only by name.
const TOPICS: [&str; 4] = ["a", "b", "c1", "c2"];

type Partitions = BTreeSet<(Uuid, i32)>;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Kind {
    #[default]
    Gone,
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
    /// For the last two topics.
    has_expression: bool,
    /// What it works on, and what it was told last.
    owned: Partitions,
    told: Partitions,
    /// The coordinator knows all that it has to say.
    is_known: bool,
    joined: Option<JoinGroupResponse>,
    waits: Option<u64>,
}

impl Client {
    fn wants(&self, topic: &str) -> bool {
        self.topics.contains(&topic) || (self.has_expression && topic.starts_with('c'))
    }

    fn choose(&mut self, dice: &mut Dice) {
        let among = if self.kind == Kind::Consumer { 4 } else { 2 };
        let first = dice.roll(among);
        self.topics = &TOPICS[first as usize..=(first + dice.roll(among - first)) as usize];
        (self.has_expression, self.is_known) = (self.kind == Kind::Consumer && dice.roll(3) == 0, false);
    }

    fn act(&mut self, bed: &mut Bed, is_slow: bool) {
        if let Some(token) = self.waits {
            let Some(reply) = bed.replies.remove(&token) else { return };
            self.waits = None;
            return self.hear(reply, &bed.topics());
        }
        self.waits = match self.kind {
            Kind::Gone => None,
            Kind::Consumer => {
                if !is_slow && self.owned != self.told {
                    (self.owned, self.is_known) = (self.told.clone(), false);
                }
                Some(bed.send_beat(&self.heartbeat()))
            }
            Kind::Eager | Kind::Cooperative => self.act_classic(bed),
        };
    }

    fn heartbeat(&mut self) -> ConsumerGroupHeartbeatRequest {
        let (member_id, member_epoch) = (self.id.clone(), self.epoch);
        if std::mem::replace(&mut self.is_known, true) {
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
            subscribed_topic_regex: Some(if self.has_expression { "c." } else { "" }.into()),
            server_assignor: (self.topics.len() == 3).then(|| "range".into()),
            topic_partitions: Some(owned.collect()),
            ..joining(&self.id, self.topics)
        }
    }

    fn act_classic(&mut self, bed: &mut Bed) -> Option<u64> {
        let (group_id, member_id, generation_id) = (Str::from("g"), self.id.clone(), self.epoch);
        if let Some(JoinGroupResponse { protocol_type, protocol_name, members, .. }) = self.joined.take() {
            let assignments = lead(&members, &bed.topics());
            let request = SyncGroupRequest {
                group_id,
                generation_id,
                member_id,
                protocol_type,
                protocol_name,
                assignments,
                ..Default::default()
            };
            return Some(bed.send(|groups, token, now| groups.sync(&caller(), &request, token, now)));
        }
        if self.is_known {
            let request = HeartbeatRequest { group_id, generation_id, member_id, ..Default::default() };
            self.is_refused(bed.groups.heartbeat(&request, bed.now).error_code);
            return None;
        }
        if self.kind == Kind::Eager {
            self.owned.clear();
        }
        let topics = self.topics.iter().map(|name| Str::from(*name)).collect();
        let said = Subscription { topics, owned: named(&self.owned, &bed.topics()), ..Default::default() };
        let mut request = Join::new(&self.id).speaking(&[("range", &encode_value(&said, 3))]).request;
        (request.session_timeout_ms, request.group_instance_id) = (45_000, self.instance.clone());
        self.is_known = true;
        Some(bed.send(|groups, token, now| groups.join(&caller(), &request, token, now)))
    }

    fn hear(&mut self, reply: Reply, topics: &Topics) {
        match reply {
            Reply::ConsumerHeartbeat(response) if !self.is_refused(response.error_code) => {
                let ConsumerGroupHeartbeatResponse { member_epoch, assignment, .. } = response;
                assert!(member_epoch >= self.epoch.max(1));
                self.epoch = member_epoch;
                if let Some(all) = assignment.map(|all| all.topic_partitions) {
                    self.told = all
                        .iter()
                        .flat_map(|topic| topic.partitions.iter().map(|index| (topic.topic_id, *index)))
                        .collect();
                    self.is_known &= self.told == self.owned;
                    self.owned.extend(&self.told);
                }
            }
            Reply::Join(response) if response.error_code == ErrorCode::MemberIdRequired.code() => {
                (self.id, self.is_known) = (response.member_id, false);
            }
            Reply::Join(response) if !self.is_refused(response.error_code) => {
                (self.id, self.epoch) = (response.member_id.clone(), response.generation_id);
                self.joined = Some(response);
            }
            Reply::Sync(response) if !self.is_refused(response.error_code) => {
                let given = decode::<Assignment>(response.assignment, usize::MAX).unwrap_or_default();
                let given = numbered(&given.topics, topics);
                self.is_known &= self.owned.is_subset(&given);
                self.owned = given;
            }
            _ => {}
        }
    }

    fn is_refused(&mut self, code: i16) -> bool {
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
            other => panic!("{} is told {other:?}", self.id),
        }
        self.is_known = false;
        true
    }
}

fn named(all: &Partitions, topics: &Topics) -> Vec<NamedPartitions> {
    let of = |(name, (id, _)): (&Str, &(Uuid, usize))| NamedPartitions {
        topic: name.clone(),
        partitions: all.iter().filter(|each| each.0 == *id).map(|each| each.1).collect(),
    };
    topics.all.iter().map(of).collect()
}

fn numbered(all: &[NamedPartitions], topics: &Topics) -> Partitions {
    all.iter()
        .flat_map(|each| {
            each.partitions.iter().filter_map(|index| Some((topics.find(&each.topic)?.0, *index)))
        })
        .collect()
}

/// A classic leader deals them out, but gives none that another still has.
fn lead(members: &[JoinGroupResponseMember], topics: &Topics) -> Vec<SyncGroupRequestAssignment> {
    let said: Vec<Subscription> =
        members.iter().map(|each| decode(each.metadata.clone(), usize::MAX).unwrap()).collect();
    let owned: Vec<_> = said.iter().map(|each| numbered(&each.owned, topics)).collect();
    let mut given = vec![Partitions::new(); members.len()];
    for (name, (id, count)) in &topics.all {
        let subscribers = (0..members.len()).filter(|at| said[*at].topics.contains(name));
        for (partition, at) in (0..*count as i32).map(|index| (*id, index)).zip(subscribers.cycle()) {
            if (0..members.len()).all(|other| other == at || !owned[other].contains(&partition)) {
                given[at].insert(partition);
            }
        }
    }
    let assign = |(member, given): (&JoinGroupResponseMember, _)| SyncGroupRequestAssignment {
        member_id: member.member_id.clone(),
        assignment: encode_value(&Assignment { topics: named(given, topics), user_data: None }, 0),
    };
    members.iter().zip(&given).map(assign).collect()
}

struct Run {
    bed: Bed,
    dice: Dice,
    clients: [Client; 5],
    kinds: &'static [Kind],
    /// Where it began in the log, and how far it is.
    snapshot: Option<(usize, Option<Walked>)>,
    seen: BTreeSet<&'static str>,
}

impl Run {
    fn step(&mut self) {
        let (bed, dice) = (&mut self.bed, &mut self.dice);
        let at = dice.roll(5) as usize;
        let client = &mut self.clients[at];
        match dice.roll(199) {
            0..110 => client.act(bed, dice.roll(3) == 0),
            110..150 => bed.finish(Ok(())),
            150..165 => bed.pass(dice.roll(500) as i64),
            165..173 => bed.work(),
            173..175 => bed.finish(Err(ErrorCode::NotEnoughReplicas)),
            175..178 => (client.waits, client.is_known) = (None, false),
            178..180 if client.kind != Kind::Gone => client.choose(dice),
            180..184 => self.replace(at),
            184 => bed.grow(TOPICS[at % 4], 1),
            185 => bed.grow(TOPICS[2 + at % 2], 0),
            186 => {
                if let Some(append) = bed.appends.pop_front().filter(|_| at < 2) {
                    bed.write(&append.records);
                }
                self.snapshot = None;
                bed.reload();
            }
            187 => assert_ne!(bed.equals_log(), Some(false)),
            _ => self.snapshot_some(),
        }
    }

    /// A process ends, in order or not, and perhaps another begins.
    fn replace(&mut self, at: usize) {
        let mut gone = std::mem::take(&mut self.clients[at]);
        if gone.kind == Kind::Consumer && self.dice.roll(5) > 0 {
            (gone.epoch, gone.is_known) = (if gone.instance.is_some() { -2 } else { -1 }, false);
            self.bed.send_beat(&gone.heartbeat());
        }
        let kind = self.kinds[self.dice.roll(self.kinds.len() as u64) as usize];
        if kind != Kind::Gone {
            let id = if kind == Kind::Consumer {
                self.dice.roll(u64::MAX).to_string().into()
            } else {
                Str::default()
            };
            self.clients[at] =
                Client { kind, id, instance: (at < 2).then(|| at.to_string().into()), ..Client::default() };
            self.clients[at].choose(&mut self.dice);
        }
    }

    /// The oldest append may be staged before the part.
    fn snapshot_some(&mut self) {
        let bed = &mut self.bed;
        let (start, after) = self.snapshot.take().unwrap_or((bed.log.len(), None));
        let staged = self.dice.roll(2) as usize;
        let part = bed.groups.snapshot(
            after.as_ref(),
            1 + self.dice.roll(9),
            bed.appends.get(staged).map(|append| append.id),
        );
        if staged > 0 {
            bed.finish(Ok(()));
        }
        bed.write(&part.records);
        match part.next {
            None => drop(bed.log.drain(..start)),
            next => self.snapshot = Some((start, next)),
        }
    }

    fn checked(&mut self, step: impl FnOnce(&mut Self)) {
        let was_of_consumers = self.bed.groups.consumers.has("g");
        step(self);
        let has_classic =
            self.clients.iter().any(|client| client.kind != Kind::Consumer && !client.owned.is_empty());
        if has_classic && was_of_consumers != self.bed.groups.consumers.has("g") {
            self.seen.insert(if was_of_consumers { "downgrade" } else { "upgrade" });
        }
        self.seen.extend(self.bed.jobs.iter().find_map(|(_, plan)| plan.as_ref().map(|_| "plan as a job")));
        for (at, one) in self.clients.iter().enumerate() {
            for other in &self.clients[..at] {
                assert!(
                    one.owned.is_disjoint(&other.owned),
                    "{:?} {} and {:?} {} have one partition",
                    one.kind,
                    one.id,
                    other.kind,
                    other.id
                );
            }
        }
    }

    fn settle(&mut self) {
        for round in 0..200 {
            for at in 0..self.clients.len() {
                self.checked(|run| run.clients[at].act(&mut run.bed, false));
            }
            self.checked(|run| run.bed.run(1_000));
            // A classic leader sees for itself that topics have changed.
            if round == 140 && self.bed.described().is_none() {
                self.clients.iter_mut().for_each(|client| client.is_known = false);
            }
        }
        for (name, (id, count)) in &self.bed.topics().all {
            let of = |client: &Client| client.owned.iter().filter(|each| each.0 == *id).count();
            let is_wanted = self.clients.iter().any(|client| client.wants(name));
            assert_eq!(
                self.clients.iter().map(of).sum::<usize>(),
                if is_wanted { *count } else { 0 },
                "{name}"
            );
            assert!(self.clients.iter().all(|client| client.wants(name) || of(client) == 0));
        }
        let state = self.bed.described().map(|group| group.group_state).filter(|state| state != "Empty");
        assert_eq!(
            state.as_deref(),
            self.clients.iter().any(|client| client.kind == Kind::Consumer).then_some("Stable")
        );
        assert_eq!(self.bed.equals_log(), Some(true));
    }
}

#[test]
fn no_partition_has_two_owners_and_all_find_one() {
    use Kind::{Consumer, Cooperative, Eager, Gone};
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let mut seen = BTreeSet::new();
    for seed in number("SEED").map_or(1..=number("SEEDS").unwrap_or(30), |seed| seed..=seed) {
        println!("SEED={seed}");
        let mut bed = Bed::new(GroupPolicy::default(), 1 << 30);
        bed.grow("a", 7);
        // So many that plans are jobs.
        bed.grow("b", if seed % 15 == 0 { 900 } else { 2 });
        let dice = Dice(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mut run = Run { bed, dice, clients: Default::default(), kinds: &[], snapshot: None, seen };
        for _ in 0..4 {
            let mixes: [&[Kind]; 3] =
                [&[Consumer, Consumer, Gone], &[Eager, Cooperative, Gone], &[Consumer, Eager, Cooperative]];
            run.kinds = mixes[run.dice.roll(3) as usize];
            for _ in 0..800 {
                run.checked(Run::step);
            }
            if run.dice.roll(2) == 0 {
                run.settle();
            }
        }
        run.settle();
        seen = run.seen;
    }
    assert!(number("SEED").is_some() || seen.len() == 3, "only {seen:?} were tried");
}
