//! Seeded clients at three addresses that do all they can to hold more than their shares of the memory for groups.
//!
//! What must hold: an address gets no byte more than it had unless it is within its share, or holds little.

use storage::Origin;
use wire::kafka::Str;
use wire::kafka::leave_group::{LeaveGroupRequest, MemberIdentity};

use super::random::Dice;
use super::world::{Join, Token, World};
use crate::coordinator::{Caller, GroupPolicy, Reply};

const LIMIT: usize = 1 << 20;
const ADDRESSES: u64 = 3;
const GROUPS: u64 = 6;
const STEPS: usize = 1_500;

struct Member {
    group: Str,
    id: Str,
    generation: i32,
    /// If it leads: everybody.
    led: Vec<Str>,
}

struct Run {
    world: World,
    dice: Dice,
    members: Vec<Member>,
    joining: Vec<(Token, Str)>,
}

impl Run {
    /// Mostly small, up to some 60 KB.
    fn size(&mut self) -> usize {
        let most = 1 << self.dice.roll(17);
        self.dice.roll(most) as usize
    }

    fn join(&mut self, group: Str, id: &str) {
        let said = vec![0; self.size()];
        let mut join =
            Join::new(id).speaking(&[("range", &said)]).version([3, 9][self.dice.roll(2) as usize]);
        join.request.group_id = group.clone();
        (join.request.session_timeout_ms, join.request.rebalance_timeout_ms) = (1_800_000, 100);
        if id.is_empty() && self.dice.roll(2) == 0 {
            join = join.instance(&self.dice.roll(20).to_string());
        }
        self.joining.push((self.world.join(&join), group));
    }

    fn assign(&mut self, leader: &Member) {
        let text = "a".repeat(self.size());
        let assigns: Vec<_> = leader.led.iter().map(|id| (&**id, &*text)).collect();
        let mut request = World::sync_request(leader.generation, &leader.id, &assigns);
        request.group_id = leader.group.clone();
        self.world.sync_with(&request);
    }

    fn leave(&mut self, member: Member) {
        let members = vec![MemberIdentity { member_id: member.id, ..Default::default() }];
        let request = LeaveGroupRequest { group_id: member.group, members, ..Default::default() };
        let (token, caller) = (self.world.token(), Caller { api_version: 5, ..Caller::default() });
        let outputs = self.world.coordinator.leave(&caller, &request, token, self.world.now);
        self.world.carry_out(outputs);
    }

    fn step(&mut self) {
        let address = self.dice.roll(ADDRESSES);
        self.world.origin = Origin::new([self.dice.roll(500), address * 100 + self.dice.roll(50), address]);
        let some = (!self.members.is_empty()).then(|| self.dice.roll(self.members.len() as u64) as usize);
        let leader = self.members.iter().position(|member| !member.led.is_empty());
        match (self.dice.roll(20), some, leader) {
            (0..12, _, Some(at)) => {
                let mut leader = self.members.swap_remove(at);
                self.assign(&leader);
                leader.led.clear();
                self.members.push(leader);
            }
            (0..5, Some(at), _) => {
                let member = self.members.swap_remove(at);
                self.join(member.group, &member.id);
            }
            (5..8, Some(at), _) => {
                let member = self.members.swap_remove(at);
                self.leave(member);
            }
            (8, ..) => self.world.pass(101),
            _ => {
                let group = format!("group-{}", self.dice.roll(GROUPS)).into();
                self.join(group, "");
            }
        }
        for (token, group) in std::mem::take(&mut self.joining) {
            match self.world.replies.remove(&token) {
                Some(Reply::Join(answer)) if !answer.member_id.is_empty() => {
                    let led = answer.members.into_iter().map(|member| member.member_id).collect();
                    self.members.push(Member {
                        group,
                        id: answer.member_id,
                        generation: answer.generation_id,
                        led,
                    });
                }
                Some(_) => {}
                None => self.joining.push((token, group)),
            }
        }
    }
}

#[test]
fn no_address_gets_more_than_its_share_whatever_others_hand_on_to_it() {
    let mut crowded = 0;
    for seed in 0..30_u64 {
        let policy = GroupPolicy { initial_rebalance_delay_ms: 0, ..GroupPolicy::default() };
        let (world, dice) =
            (World::with_memory(policy, LIMIT), Dice(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1));
        let mut run = Run { world, dice, members: Vec::new(), joining: Vec::new() };
        let memory = run.world.memory.clone();
        // Of a connection and a client that hold nothing.
        let addresses: Vec<Origin> = (0..ADDRESSES).map(|address| Origin::new([900, 900, address])).collect();
        let held = |address: &Origin| memory.shares().held_by_address(*address);
        // One has all that it can get.
        for number in 0..1_000 {
            run.world.origin = Origin::new([number % 500, number % 50, 0]);
            let mut request = World::commit_request(-1, "", 1);
            request.topics[0].partitions[0].partition_index = number as i32;
            request.topics[0].partitions[0].committed_metadata =
                Some("x".repeat(400 + 20 * seed as usize).into());
            run.world.commit_with(9, &request);
        }
        for step in 0..STEPS {
            let before: Vec<usize> = addresses.iter().map(held).collect();
            let used = memory.used();
            run.step();
            assert!(memory.used() <= LIMIT, "seed {seed}, step {step}: {} bytes", memory.used());
            for (address, before) in addresses.iter().zip(before) {
                // What others got in the same step is not held against it.
                let freed = (memory.used() + before).saturating_sub(used + held(address));
                let has_room = memory.shares().allow(*address, 0, LIMIT + freed);
                let is_fair = held(address) <= before.max(LIMIT / 64) || has_room;
                assert!(
                    is_fair,
                    "seed {seed}, step {step}: from {before} to {} of {}",
                    held(address),
                    memory.used()
                );
                crowded += usize::from(!has_room);
            }
        }
    }
    assert!(crowded > 1_000, "an address had its share in {crowded} steps only");
}

#[test]
fn what_is_assigned_to_members_from_before_a_start_is_charged_to_their_leader() {
    let mut world = World::new();
    let long = |instance| {
        let mut join = Join::new("").instance(instance);
        join.request.session_timeout_ms = 1_800_000;
        join
    };
    let leader = world.join_now(&long("leader")).member_id;
    let (silent, again) = (world.join(&long("silent")), world.join(&Join::new(&leader).instance("leader")));
    let (silent, generation) = (world.joined(silent).member_id, world.joined(again).generation_id);
    world.sync(generation, &leader, &[]);
    world.reload();
    world.origin = Origin::new([1, 1, 1]);
    let again = world.join(&Join::new(&leader).instance("leader"));
    world.pass(60_000);
    let generation = world.joined(again).generation_id;
    let synced = world.sync(generation, &leader, &[(&silent, &"a".repeat(100_000))]);
    assert_eq!(world.synced(synced).error_code, 0);
    assert!(world.memory.shares().held_by_address(world.origin) > 100_000);
}
