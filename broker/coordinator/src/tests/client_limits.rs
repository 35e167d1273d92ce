//! Randomized test in which clients at three addresses try to exceed their group memory limits.
//!
//! It checks that an address's usage grows only while the address is within its limit or counts as small.

use fastrand::Rng;
use reactor::resource::ClientKey;
use wire::kafka::Str;
use wire::kafka::leave_group::{LeaveGroupRequest, MemberIdentity};

use super::world::{Join, Token, World};
use crate::{Caller, GroupPolicy, Reply};

const LIMIT: usize = 1 << 20;
const ADDRESSES: u64 = 3;
const GROUPS: u64 = 6;
const STEPS: usize = 1_500;

struct Member {
    group: Str,
    id: Str,
    generation: i32,
    /// For a leader, the IDs of all members. Otherwise empty.
    assignees: Vec<Str>,
}

struct Run {
    world: World,
    rng: Rng,
    members: Vec<Member>,
    joining: Vec<(Token, Str)>,
}

impl Run {
    /// Returns a random size that is usually small and at most about 64 KiB.
    fn size(&mut self) -> usize {
        let bound = 1 << self.rng.u64(..17);
        self.rng.u64(..bound) as usize
    }

    fn join(&mut self, group: Str, id: &str) {
        let metadata = vec![0; self.size()];
        let mut join =
            Join::new(id).with_protocols(&[("range", &metadata)]).version([3, 9][self.rng.usize(..2)]);
        join.request.group_id = group.clone();
        (join.request.session_timeout_ms, join.request.rebalance_timeout_ms) = (1_800_000, 100);
        if id.is_empty() && self.rng.u64(..2) == 0 {
            join = join.instance(&self.rng.u64(..20).to_string());
        }
        self.joining.push((self.world.join(&join), group));
    }

    fn assign(&mut self, leader: &Member) {
        let text = "a".repeat(self.size());
        let assignments: Vec<_> = leader.assignees.iter().map(|id| (&**id, &*text)).collect();
        let mut request = World::sync_request(leader.generation, &leader.id, &assignments);
        request.group_id = leader.group.clone();
        self.world.sync_with(&request);
    }

    fn leave(&mut self, member: Member) {
        let members = vec![MemberIdentity { member_id: member.id, ..Default::default() }];
        let request = LeaveGroupRequest { group_id: member.group, members, ..Default::default() };
        let (token, caller) = (self.world.token(), Caller { api_version: 5, ..Caller::default() });
        let outputs = self.world.coordinator.leave(&caller, &request, token, self.world.now);
        self.world.process_outputs(outputs);
    }

    fn step(&mut self) {
        let address = self.rng.u64(..ADDRESSES);
        self.world.client_key =
            ClientKey::new([self.rng.u64(..500), address * 100 + self.rng.u64(..50), address]);
        let picked = (!self.members.is_empty()).then(|| self.rng.usize(..self.members.len()));
        let leader = self.members.iter().position(|member| !member.assignees.is_empty());
        match (self.rng.u64(..20), picked, leader) {
            (0..12, _, Some(index)) => {
                let mut leader = self.members.swap_remove(index);
                self.assign(&leader);
                leader.assignees.clear();
                self.members.push(leader);
            }
            (0..5, Some(index), _) => {
                let member = self.members.swap_remove(index);
                self.join(member.group, &member.id);
            }
            (5..8, Some(index), _) => {
                let member = self.members.swap_remove(index);
                self.leave(member);
            }
            (8, ..) => self.world.advance_time(101),
            _ => {
                let group = format!("group-{}", self.rng.u64(..GROUPS)).into();
                self.join(group, "");
            }
        }
        for (token, group) in std::mem::take(&mut self.joining) {
            match self.world.replies.remove(&token) {
                Some(Reply::Join(response)) if !response.member_id.is_empty() => {
                    let assignees = response.members.into_iter().map(|member| member.member_id).collect();
                    self.members.push(Member {
                        group,
                        id: response.member_id,
                        generation: response.generation_id,
                        assignees,
                    });
                }
                Some(_) => {}
                None => self.joining.push((token, group)),
            }
        }
    }
}

#[test]
fn address_cannot_exceed_limit_by_taking_over_charges() {
    let mut steps_at_limit = 0;
    for seed in 0..30_u64 {
        let policy = GroupPolicy { initial_rebalance_delay_ms: 0, ..GroupPolicy::default() };
        let (world, rng) = (World::with_memory(policy, LIMIT), Rng::with_seed(seed));
        let mut run = Run { world, rng, members: Vec::new(), joining: Vec::new() };
        let memory = run.world.memory.clone();
        // These keys use a connection and a client that hold no memory, so only the address matters.
        let addresses: Vec<ClientKey> =
            (0..ADDRESSES).map(|address| ClientKey::new([900, 900, address])).collect();
        let usage = |address: &ClientKey| memory.usage().held_by_address(*address);
        // The first address takes as much as it can.
        for number in 0..1_000 {
            run.world.client_key = ClientKey::new([number % 500, number % 50, 0]);
            let mut request = World::commit_request(-1, "", 1);
            request.topics[0].partitions[0].partition_index = number as i32;
            request.topics[0].partitions[0].committed_metadata =
                Some("x".repeat(400 + 20 * seed as usize).into());
            run.world.commit_with(9, &request);
        }
        for step in 0..STEPS {
            let before: Vec<usize> = addresses.iter().map(usage).collect();
            let used = memory.used();
            run.step();
            assert!(memory.used() <= LIMIT, "seed {seed}, step {step}: {} bytes", memory.used());
            for (address, before) in addresses.iter().zip(before) {
                // Do not count what other addresses gained in the same step.
                let freed = (memory.used() + before).saturating_sub(used + usage(address));
                let within_limit = memory.usage().allows(*address, 0, LIMIT + freed);
                let is_fair = usage(address) <= before.max(LIMIT / 64) || within_limit;
                assert!(
                    is_fair,
                    "seed {seed}, step {step}: usage grew from {before} to {} of {}",
                    usage(address),
                    memory.used()
                );
                steps_at_limit += usize::from(!within_limit);
            }
        }
    }
    assert!(steps_at_limit > 1_000, "an address was at its limit in only {steps_at_limit} steps");
}

#[test]
fn assignment_of_loaded_member_is_charged_to_leader() {
    let mut world = World::new();
    let long_session = |instance| {
        let mut join = Join::new("").instance(instance);
        join.request.session_timeout_ms = 1_800_000;
        join
    };
    let leader = world.join_now(&long_session("leader")).member_id;
    let (silent, again) =
        (world.join(&long_session("silent")), world.join(&Join::new(&leader).instance("leader")));
    let (silent, generation) =
        (world.join_response(silent).member_id, world.join_response(again).generation_id);
    world.sync(generation, &leader, &[]);
    world.reload();
    world.client_key = ClientKey::new([1, 1, 1]);
    let again = world.join(&Join::new(&leader).instance("leader"));
    world.advance_time(60_000);
    let generation = world.join_response(again).generation_id;
    let synced = world.sync(generation, &leader, &[(&silent, &"a".repeat(100_000))]);
    assert_eq!(world.sync_response(synced).error_code, 0);
    assert!(world.memory.usage().held_by_address(world.client_key) > 100_000);
}
