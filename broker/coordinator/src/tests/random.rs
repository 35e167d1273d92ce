//! Randomized test of classic groups.
//!
//! Clients join, sync, commit, leave and crash while the coordinator reloads and its appends are delayed or
//! fail. The test checks that:
//!
//! - Every request gets exactly one reply (asserted by `World`).
//! - Generations never decrease between reloads.
//! - Each generation has one leader, and only the leader receives the member list.
//! - Each member receives what the leader assigned to it in that generation.
//! - Committed offsets equal the acknowledged ones, and a static member keeps the last ID it received, even
//!   after a reload from the log or from a snapshot.

use std::collections::BTreeMap;

use fastrand::Rng;
use wire::kafka::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use wire::kafka::{ErrorCode, Str};

use super::reload::snapshot;
use super::world::{Join, LogMode, Token, World, fetch};
use crate::{GroupPolicy, Record, Reply};

const CLIENTS: usize = 5;
const STEPS: usize = 400;
const PARTITIONS: i32 = 3;

#[derive(Clone, Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Joining(Token),
    /// The members that the leader must assign to, as `(member ID, name)`. Empty for a follower.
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
    /// Returns the name used in assignments. For a static member it is stable across member ID changes.
    fn name(&self) -> &str {
        self.instance.as_deref().unwrap_or(&self.id)
    }

    fn reset(&mut self) {
        *self = Self { instance: self.instance.take(), ..Self::default() };
    }
}

struct Run {
    world: World,
    rng: Rng,
    clients: Vec<Client>,
    /// Whether the run has static members, whose rejoin can change the leader ID within a generation.
    has_static_members: bool,
    generation_max: i32,
    leaders: BTreeMap<i32, Str>,
    /// The nonce of the assignment that took effect in each generation.
    nonces: BTreeMap<i32, String>,
    acknowledged: BTreeMap<i32, i64>,
    /// Commits awaiting a reply, including those of disconnected clients: `(token, partition, offset)`.
    commits: Vec<(Token, i32, i64)>,
    next_offset: i64,
    synced: usize,
    reloads: usize,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let has_static_members = rng.u64(..2) == 0;
        let delay = if rng.u64(..2) == 0 { 0 } else { 3_000 };
        let policy = GroupPolicy { initial_rebalance_delay_ms: delay, ..GroupPolicy::default() };
        let clients = (0..CLIENTS).map(|index| Client {
            instance: (has_static_members && index % 2 == 0).then(|| format!("static-{index}")),
            ..Client::default()
        });
        Self {
            clients: clients.collect(),
            world: World::with(policy),
            rng,
            has_static_members,
            generation_max: 0,
            leaders: BTreeMap::new(),
            nonces: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            commits: Vec::new(),
            next_offset: 0,
            synced: 0,
            reloads: 0,
        }
    }

    fn step(&mut self) {
        match self.rng.u64(..100) {
            0..75 => {
                let index = self.rng.usize(..CLIENTS);
                let mut client = std::mem::take(&mut self.clients[index]);
                self.act(&mut client);
                self.clients[index] = client;
            }
            75..85 => {
                let ms = self.rng.i64(0..4_000);
                self.world.advance_time(ms);
            }
            85..88 => self.world.mode = LogMode::Held,
            88..93 => self.world.release(),
            93..96 => {
                self.world.mode = LogMode::Immediate;
                self.world.release();
            }
            96..97 if !self.world.held.is_empty() => self.world.fail(ErrorCode::NotEnoughReplicas),
            97..98 => self.reload(),
            _ => self.world.advance_time(20),
        }
        for index in 0..CLIENTS {
            let mut client = std::mem::take(&mut self.clients[index]);
            self.poll_reply(&mut client);
            self.clients[index] = client;
        }
        self.poll_commits();
    }

    // ---- client actions ----

    fn act(&mut self, client: &mut Client) {
        match std::mem::take(&mut client.phase) {
            Phase::Idle => self.join(client),
            Phase::Joined(members) => self.sync(client, &members),
            Phase::Member => self.act_as_member(client),
            waiting @ (Phase::Joining(_) | Phase::Syncing(_)) => {
                client.phase = waiting;
                // Some clients disconnect and start over. A static member then reclaims its instance ID.
                if self.rng.u64(..40) == 0 {
                    client.reset();
                }
            }
        }
    }

    fn join(&mut self, client: &mut Client) {
        let mut join = Join::new(&client.id).with_protocols(&[("range", &[client.metadata]), ("other", b"")]);
        join.request.group_instance_id = client.instance.clone().map(Str::from);
        client.phase = Phase::Joining(self.world.join(&join));
    }

    fn sync(&mut self, client: &mut Client, members: &[(Str, Str)]) {
        let nonce = self.rng.u64(..u64::MAX);
        let assignments: Vec<(String, String)> = members
            .iter()
            .map(|(id, name)| (id.to_string(), format!("{}/{nonce}/{name}", client.generation)))
            .collect();
        let assignments: Vec<(&str, &str)> = assignments.iter().map(|(id, text)| (&**id, &**text)).collect();
        let mut request = World::sync_request(client.generation, &client.id, &assignments);
        request.group_instance_id = client.instance.clone().map(Str::from);
        client.phase = Phase::Syncing(self.world.sync_with(&request));
    }

    fn act_as_member(&mut self, client: &mut Client) {
        client.phase = Phase::Member;
        match self.rng.u64(..20) {
            0 => {
                let instance = client.instance.clone();
                self.world.leave(5, &[(&client.id, instance.as_deref())]);
                client.reset();
            }
            1 => client.reset(),
            2 => {
                client.metadata = client.metadata.wrapping_add(1);
                self.join(client);
            }
            3..9 => {
                let partition = self.rng.u64(..PARTITIONS as u64) as i32;
                self.next_offset += 1;
                let mut request = World::commit_request(client.generation, &client.id, self.next_offset);
                request.topics[0].partitions[0].partition_index = partition;
                let token = self.world.commit_with(9, &request);
                self.commits.push((token, partition, self.next_offset));
            }
            _ => match self.world.heartbeat(client.generation, &client.id) {
                ErrorCode::None => {}
                ErrorCode::RebalanceInProgress => self.join(client),
                _ => client.reset(),
            },
        }
    }

    // ---- responses ----

    fn poll_reply(&mut self, client: &mut Client) {
        match client.phase {
            Phase::Joining(token) => {
                if let Some(Reply::Join(response)) = self.world.replies.remove(&token) {
                    self.on_join_response(client, &response);
                }
            }
            Phase::Syncing(token) => {
                if let Some(Reply::Sync(response)) = self.world.replies.remove(&token) {
                    self.on_sync_response(client, &response);
                }
            }
            Phase::Idle | Phase::Joined(_) | Phase::Member => {}
        }
    }

    fn poll_commits(&mut self) {
        let mut waiting = Vec::new();
        for (token, partition, offset) in std::mem::take(&mut self.commits) {
            match self.world.replies.remove(&token) {
                Some(Reply::OffsetCommit(response)) if response.topics[0].partitions[0].error_code == 0 => {
                    let highest = self.acknowledged.entry(partition).or_default();
                    *highest = offset.max(*highest);
                }
                Some(_) => {}
                None => waiting.push((token, partition, offset)),
            }
        }
        self.commits = waiting;
    }

    fn on_join_response(
        &mut self,
        client: &mut Client,
        response: &wire::kafka::join_group::JoinGroupResponse,
    ) {
        assert_not_fenced(response.error_code);
        match ErrorCode::from_code(response.error_code).unwrap() {
            ErrorCode::None => {
                assert!(response.generation_id >= self.generation_max, "the generation decreased");
                self.generation_max = response.generation_id;
                let leader =
                    self.leaders.entry(response.generation_id).or_insert_with(|| response.leader.clone());
                assert!(
                    self.has_static_members || *leader == response.leader,
                    "two leaders in one generation"
                );
                assert!(response.members.is_empty() || response.leader == response.member_id);
                client.id = response.member_id.clone();
                client.generation = response.generation_id;
                let named = response.members.iter().map(|member| {
                    let name = member.group_instance_id.clone().unwrap_or_else(|| member.member_id.clone());
                    (member.member_id.clone(), name)
                });
                let assignments = if response.skip_assignment { Vec::new() } else { named.collect() };
                client.phase = Phase::Joined(assignments);
            }
            ErrorCode::MemberIdRequired => {
                client.id = response.member_id.clone();
                client.phase = Phase::Idle;
            }
            ErrorCode::RebalanceInProgress => client.phase = Phase::Idle,
            _ => client.reset(),
        }
    }

    fn on_sync_response(
        &mut self,
        client: &mut Client,
        response: &wire::kafka::sync_group::SyncGroupResponse,
    ) {
        assert_not_fenced(response.error_code);
        match ErrorCode::from_code(response.error_code).unwrap() {
            ErrorCode::None => {
                let text = std::str::from_utf8(&response.assignment).unwrap();
                let mut parts = text.split('/');
                assert_eq!(
                    parts.next().unwrap(),
                    client.generation.to_string(),
                    "assignment is from another generation"
                );
                let nonce = parts.next().unwrap();
                assert_eq!(parts.next().unwrap(), client.name(), "assignment belongs to another member");
                let expected = self.nonces.entry(client.generation).or_insert_with(|| nonce.to_owned());
                assert_eq!(expected, nonce, "two assignments in one generation");
                client.phase = Phase::Member;
                self.synced += 1;
            }
            ErrorCode::RebalanceInProgress => client.phase = Phase::Idle,
            _ => client.reset(),
        }
    }

    // ---- crashes and checks ----

    fn reload(&mut self) {
        self.reloads += 1;
        if self.rng.u64(..2) == 0 && self.world.held.is_empty() {
            self.world.log = snapshot(&self.world, 2);
        }
        let charged = self.world.memory.used();
        self.world.reload();
        let loaded = self.world.memory.used();
        assert!(loaded <= charged, "the reload uses {loaded} bytes, but only {charged} were charged before");
        // Parked requests are lost with their connections.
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
        self.nonces.retain(|generation, _| *generation <= self.generation_max);
        self.check_offsets();
    }

    fn check_offsets(&self) {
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
        self.world.mode = LogMode::Immediate;
        self.world.release();
        for client in &mut self.clients {
            client.phase = Phase::Idle;
        }
        for index in 0..CLIENTS {
            let mut client = std::mem::take(&mut self.clients[index]);
            self.poll_reply(&mut client);
            self.clients[index] = client;
        }
        self.poll_commits();
        self.check_offsets();
        self.world.advance_time(20 * 60 * 1000);
        assert!(self.world.waiting.is_empty(), "requests without a reply: {:?}", self.world.waiting);
        assert!(["Empty", "Dead"].contains(&&*self.world.state()), "all members should have expired");
        (self.synced, self.reloads)
    }
}

/// Instance IDs are unique, and a disconnected client never reuses its member ID, so fencing indicates a bug.
fn assert_not_fenced(code: i16) {
    assert_ne!(
        code,
        ErrorCode::FencedInstanceId.code(),
        "a static member was fenced while using its latest ID"
    );
}

fn run(seed: u64) -> (usize, usize) {
    let mut run = Run::new(seed);
    for _ in 0..STEPS {
        run.step();
    }
    run.finish()
}

/// Run with `cargo test -p broker tests::random`. Set `GROUP_SEED=17` to repeat one seed, or
/// `GROUP_SEEDS=10000` to run more.
#[test]
fn random_clients_never_violate_invariants() {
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
    assert!(
        count == 1 || (synced > 1_000 && reloads > 300),
        "insufficient coverage: {synced} syncs, {reloads} reloads"
    );
}
