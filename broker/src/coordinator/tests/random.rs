//! Seeded clients that join, sync, commit, leave and crash against a coordinator that reloads, whose log is late and fails.
//!
//! What must hold: no request is lost or answered twice (the world asserts it); generations do not go back while a
//! coordinator lives; one leader a generation, and only it is told the members; a member gets what the leader gave it in
//! that generation; positions are those that were acknowledged, and the id that a static member was told last is its own,
//! also after a reload from the log or from a snapshot.

use std::collections::BTreeMap;

use wire::kafka::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use wire::kafka::{ErrorCode, Str};

use super::reload::snapshot;
use super::world::{Join, LogMode, Token, World, fetch};
use crate::coordinator::{GroupPolicy, Record, Reply};

const CLIENTS: usize = 5;
const STEPS: usize = 400;
const PARTITIONS: i32 = 3;

pub(super) struct Dice(pub(super) u64);

impl Dice {
    pub(super) fn roll(&mut self, sides: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) % sides
    }
}

#[derive(Clone, Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Joining(Token),
    /// The members to assign to, by id and name; empty for a follower.
    Joined(Vec<(Str, Str)>),
    Syncing(Token),
    Member,
}

#[derive(Default)]
struct Client {
    instance: Option<String>,
    id: Str,
    generation: i32,
    metadata: u8,
    phase: Phase,
}

impl Client {
    /// What assignments are made out to: it outlives a change of a static member's id.
    fn name(&self) -> &str {
        self.instance.as_deref().unwrap_or(&self.id)
    }

    fn forget(&mut self) {
        *self = Self { instance: self.instance.take(), ..Self::default() };
    }
}

struct Run {
    world: World,
    dice: Dice,
    clients: Vec<Client>,
    /// Whether there are static members: then a leader's id may change within a generation.
    statics: bool,
    generation_max: i32,
    leaders: BTreeMap<i32, Str>,
    /// Which of the leader's words is in force.
    words: BTreeMap<i32, String>,
    acknowledged: BTreeMap<i32, i64>,
    /// Commits that are not answered yet, also of clients that hung up: token, partition, offset.
    commits: Vec<(Token, i32, i64)>,
    next_offset: i64,
    synced: usize,
    reloads: usize,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut dice = Dice(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let statics = dice.roll(2) == 0;
        let delay = if dice.roll(2) == 0 { 0 } else { 3_000 };
        let policy = GroupPolicy { initial_rebalance_delay_ms: delay, ..GroupPolicy::default() };
        let clients = (0..CLIENTS).map(|at| Client {
            instance: (statics && at % 2 == 0).then(|| format!("static-{at}")),
            ..Client::default()
        });
        Self {
            clients: clients.collect(),
            world: World::with(policy),
            dice,
            statics,
            generation_max: 0,
            leaders: BTreeMap::new(),
            words: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            commits: Vec::new(),
            next_offset: 0,
            synced: 0,
            reloads: 0,
        }
    }

    fn step(&mut self) {
        match self.dice.roll(100) {
            0..75 => {
                let at = self.dice.roll(CLIENTS as u64) as usize;
                let mut client = std::mem::take(&mut self.clients[at]);
                self.act(&mut client);
                self.clients[at] = client;
            }
            75..85 => {
                let ms = self.dice.roll(4_000) as i64;
                self.world.pass(ms);
            }
            85..88 => self.world.mode = LogMode::Held,
            88..93 => self.world.release(),
            93..96 => {
                self.world.mode = LogMode::Prompt;
                self.world.release();
            }
            96..97 if !self.world.held.is_empty() => self.world.fail(ErrorCode::NotEnoughReplicas),
            97..98 => self.reload(),
            _ => self.world.pass(20),
        }
        for at in 0..CLIENTS {
            let mut client = std::mem::take(&mut self.clients[at]);
            self.listen(&mut client);
            self.clients[at] = client;
        }
        self.listen_for_commits();
    }

    // ---- what clients do ----

    fn act(&mut self, client: &mut Client) {
        match std::mem::take(&mut client.phase) {
            Phase::Idle => self.join(client),
            Phase::Joined(members) => self.sync(client, &members),
            Phase::Member => self.live(client),
            waiting @ (Phase::Joining(_) | Phase::Syncing(_)) => {
                client.phase = waiting;
                // Some hang up and begin anew; a static member then claims its instance id again.
                if self.dice.roll(40) == 0 {
                    client.forget();
                }
            }
        }
    }

    fn join(&mut self, client: &mut Client) {
        let mut join = Join::new(&client.id).speaking(&[("range", &[client.metadata]), ("other", b"")]);
        join.request.group_instance_id = client.instance.clone().map(Str::from);
        client.phase = Phase::Joining(self.world.join(&join));
    }

    fn sync(&mut self, client: &mut Client, members: &[(Str, Str)]) {
        let word = self.dice.roll(u64::MAX);
        let assigns: Vec<(String, String)> = members
            .iter()
            .map(|(id, name)| (id.to_string(), format!("{}/{word}/{name}", client.generation)))
            .collect();
        let assigns: Vec<(&str, &str)> = assigns.iter().map(|(id, text)| (&**id, &**text)).collect();
        let mut request = World::sync_request(client.generation, &client.id, &assigns);
        request.group_instance_id = client.instance.clone().map(Str::from);
        client.phase = Phase::Syncing(self.world.sync_with(&request));
    }

    fn live(&mut self, client: &mut Client) {
        client.phase = Phase::Member;
        match self.dice.roll(20) {
            0 => {
                let instance = client.instance.clone();
                self.world.leave(5, &[(&client.id, instance.as_deref())]);
                client.forget();
            }
            1 => client.forget(),
            2 => {
                client.metadata = client.metadata.wrapping_add(1);
                self.join(client);
            }
            3..9 => {
                let partition = self.dice.roll(PARTITIONS as u64) as i32;
                self.next_offset += 1;
                let mut request = World::commit_request(client.generation, &client.id, self.next_offset);
                request.topics[0].partitions[0].partition_index = partition;
                let token = self.world.commit_with(9, &request);
                self.commits.push((token, partition, self.next_offset));
            }
            _ => match self.world.heartbeat(client.generation, &client.id) {
                ErrorCode::None => {}
                ErrorCode::RebalanceInProgress => self.join(client),
                _ => client.forget(),
            },
        }
    }

    // ---- what clients hear ----

    fn listen(&mut self, client: &mut Client) {
        match client.phase {
            Phase::Joining(token) => {
                if let Some(Reply::Join(answer)) = self.world.replies.remove(&token) {
                    self.hear_join(client, &answer);
                }
            }
            Phase::Syncing(token) => {
                if let Some(Reply::Sync(answer)) = self.world.replies.remove(&token) {
                    self.hear_sync(client, &answer);
                }
            }
            Phase::Idle | Phase::Joined(_) | Phase::Member => {}
        }
    }

    fn listen_for_commits(&mut self) {
        let mut waiting = Vec::new();
        for (token, partition, offset) in std::mem::take(&mut self.commits) {
            match self.world.replies.remove(&token) {
                Some(Reply::OffsetCommit(answer)) if answer.topics[0].partitions[0].error_code == 0 => {
                    let best = self.acknowledged.entry(partition).or_default();
                    *best = offset.max(*best);
                }
                Some(_) => {}
                None => waiting.push((token, partition, offset)),
            }
        }
        self.commits = waiting;
    }

    fn hear_join(&mut self, client: &mut Client, answer: &wire::kafka::join_group::JoinGroupResponse) {
        assert_not_fenced(answer.error_code);
        match ErrorCode::from_code(answer.error_code).unwrap() {
            ErrorCode::None => {
                assert!(answer.generation_id >= self.generation_max, "generations go back");
                self.generation_max = answer.generation_id;
                let leader =
                    self.leaders.entry(answer.generation_id).or_insert_with(|| answer.leader.clone());
                assert!(self.statics || *leader == answer.leader, "two leaders in one generation");
                assert!(answer.members.is_empty() || answer.leader == answer.member_id);
                client.id = answer.member_id.clone();
                client.generation = answer.generation_id;
                let named = answer.members.iter().map(|member| {
                    let name = member.group_instance_id.clone().unwrap_or_else(|| member.member_id.clone());
                    (member.member_id.clone(), name)
                });
                let assigns = if answer.skip_assignment { Vec::new() } else { named.collect() };
                client.phase = Phase::Joined(assigns);
            }
            ErrorCode::MemberIdRequired => {
                client.id = answer.member_id.clone();
                client.phase = Phase::Idle;
            }
            ErrorCode::RebalanceInProgress => client.phase = Phase::Idle,
            _ => client.forget(),
        }
    }

    fn hear_sync(&mut self, client: &mut Client, answer: &wire::kafka::sync_group::SyncGroupResponse) {
        assert_not_fenced(answer.error_code);
        match ErrorCode::from_code(answer.error_code).unwrap() {
            ErrorCode::None => {
                let text = std::str::from_utf8(&answer.assignment).unwrap();
                let mut parts = text.split('/');
                assert_eq!(parts.next().unwrap(), client.generation.to_string(), "of another generation");
                let word = parts.next().unwrap();
                assert_eq!(parts.next().unwrap(), client.name(), "somebody else's");
                let known = self.words.entry(client.generation).or_insert_with(|| word.to_owned());
                assert_eq!(known, word, "two assignments in one generation");
                client.phase = Phase::Member;
                self.synced += 1;
            }
            ErrorCode::RebalanceInProgress => client.phase = Phase::Idle,
            _ => client.forget(),
        }
    }

    // ---- crashes and checks ----

    fn reload(&mut self) {
        self.reloads += 1;
        if self.dice.roll(2) == 0 && self.world.held.is_empty() {
            self.world.log = snapshot(&self.world, 2);
        }
        let charged = self.world.memory.used();
        self.world.reload();
        let loaded = self.world.memory.used();
        assert!(loaded <= charged, "a start takes {loaded} bytes, of which {charged} were charged");
        // Requests that waited are gone with their connections.
        self.commits.clear();
        for client in &mut self.clients {
            if matches!(client.phase, Phase::Joining(_) | Phase::Syncing(_)) {
                client.phase = Phase::Idle;
            }
        }
        let durable = self.world.log.iter().rev().find_map(|record| match record {
            Record::Group(_, Some(value)) => Some(value.generation),
            _ => None,
        });
        self.generation_max = durable.unwrap_or(0);
        self.leaders.clear();
        self.words.retain(|generation, _| *generation <= self.generation_max);
        self.check_positions();
    }

    fn check_positions(&self) {
        let topic = OffsetFetchRequestTopics {
            name: "t".into(),
            partition_indexes: (0..PARTITIONS).collect(),
            ..OffsetFetchRequestTopics::default()
        };
        let request = OffsetFetchRequestGroup {
            group_id: "g".into(),
            topics: Some(vec![topic]),
            ..OffsetFetchRequestGroup::default()
        };
        for partition in &fetch(&self.world.coordinator, &request).topics[0].partitions {
            let acknowledged = self.acknowledged.get(&partition.partition_index).copied().unwrap_or(-1);
            assert_eq!(partition.committed_offset, acknowledged, "partition {}", partition.partition_index);
        }
    }

    fn finish(mut self) -> (usize, usize) {
        self.world.mode = LogMode::Prompt;
        self.world.release();
        for client in &mut self.clients {
            client.phase = Phase::Idle;
        }
        for at in 0..CLIENTS {
            let mut client = std::mem::take(&mut self.clients[at]);
            self.listen(&mut client);
            self.clients[at] = client;
        }
        self.listen_for_commits();
        self.check_positions();
        self.world.pass(20 * 60 * 1000);
        assert!(self.world.waiting.is_empty(), "requests are lost: {:?}", self.world.waiting);
        assert!(["Empty", "Dead"].contains(&&*self.world.state()), "everybody is gone");
        (self.synced, self.reloads)
    }
}

/// No two clients have one instance id, and who hung up never comes back with the id it had.
fn assert_not_fenced(code: i16) {
    assert_ne!(code, ErrorCode::FencedInstanceId.code(), "the id that a static member was told last");
}

fn run(seed: u64) -> (usize, usize) {
    let mut run = Run::new(seed);
    for _ in 0..STEPS {
        run.step();
    }
    run.finish()
}

/// To repeat a failure: `GROUP_SEED=17`; to look longer: `GROUP_SEEDS=10000`; `cargo test -p broker tests::random`.
#[test]
fn clients_that_do_anything_at_any_time_never_see_a_rule_broken() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seeds = match number("GROUP_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("GROUP_SEEDS").unwrap_or(300),
    };
    let count = seeds.end - seeds.start;
    let (mut synced, mut reloads) = (0, 0);
    for seed in seeds {
        println!("GROUP_SEED={seed}");
        let (more_synced, more_reloads) = run(seed);
        synced += more_synced;
        reloads += more_reloads;
    }
    assert!(count == 1 || (synced > 1_000 && reloads > 300), "{synced} syncs, {reloads} reloads: too few");
}
