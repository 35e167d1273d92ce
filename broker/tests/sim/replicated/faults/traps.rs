//! Traps: faults that wait for a specific moment, which random timing would rarely hit.

use std::time::Duration;

use broker_config::ids::NodeId;
use broker_node::start::simulated::{self, shards};
use broker_shard::partition::Role;
use reactor::sim::{Link, Random, Simulation};

use super::super::clients::TOPIC;
use super::super::inspect;
use super::{World, address};
use crate::mover::{self, Aim};

/// How long a run waits for a move that it wants to interrupt.
const AIM_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Clone, Copy)]
pub(super) enum Trap {
    /// The next node to grant a vote loses power at that moment.
    Vote,
    /// The successor of this leader is partitioned before it replicates its epoch start marker, and this node
    /// returns with records that no other replica has.
    Successor(usize, u64),
    /// This node keeps leading while partitioned from the controller. An ISR member that has seen the leader
    /// epoch bump may be restarted.
    EpochBump(usize),
    /// That member has restarted, and its election report is kept from reaching the controller.
    Restarted(usize),
}

impl World {
    pub(super) fn set_trap(&mut self, index: usize) {
        let machine = self.nodes[index].machine;
        let others: Vec<_> =
            self.nodes.iter().map(|node| node.machine).filter(|other| *other != machine).collect();
        self.trap = Some(match self.random.below(3) {
            0 => {
                self.terminate(index, Simulation::kill);
                Trap::Vote
            }
            1 => {
                for other in others {
                    self.sim.set_link(machine, other, Link::Partitioned);
                }
                self.run_for(Duration::from_millis(200));
                // Cut the power, because after a kill the kernel would still send the buffered records.
                self.terminate(index, Simulation::power_cut);
                self.sim.set_all_links(machine, Link::Healthy);
                Trap::Successor(index, inspect::version())
            }
            _ => {
                self.partition_from_controller(index);
                Trap::EpochBump(index)
            }
        });
        // Otherwise the next fault would usually heal everything before the trap fires.
        self.run_for(Duration::from_secs(*self.random.pick(&[0, 2, 5])));
    }

    /// Pauses the controller until the others have replaced it. On resuming, it receives queued requests
    /// together with the news of its successor.
    pub(super) fn pause_controller(&mut self) {
        let Some(index) = simulated::controller().and_then(|node| self.index_of(node)) else { return };
        self.sim.pause(self.nodes[index].machine);
        self.nodes[index].is_paused = true;
        self.run_for(Duration::from_millis(self.random.range(1_500..4_000)));
        self.sim.resume(self.nodes[index].machine);
        self.nodes[index].is_paused = false;
    }

    /// Sometimes orders a move, and cuts the power of its node during the handover.
    pub(in super::super) fn maybe_interrupt_move(&mut self) {
        if !self.moves.is_on() || !self.aims.one_in(6) {
            return;
        }
        let index = self.aims.below(self.nodes.len() as u64) as usize;
        let (aim, random) = (Aim::new(&self.aims), Random::new(self.aims.next(), "order"));
        self.sim.start(self.clients, move || async move {
            mover::move_any(address(index), &random).await;
        });
        let deadline = reactor::now() + AIM_TIMEOUT;
        while !aim.is_reached() && reactor::now() < deadline {
            self.step();
        }
        if aim.is_reached() {
            self.run_for(aim.delay);
            aim.count();
            self.power_cycle(index);
        }
    }

    fn partition_from_controller(&self, index: usize) {
        let controller = simulated::controller().and_then(|node| self.index_of(node));
        if let Some(other) = controller.filter(|other| *other != index) {
            self.sim.set_links(self.nodes[index].machine, self.nodes[other].machine, Link::Partitioned);
        }
    }

    fn index_of(&self, node: NodeId) -> Option<usize> {
        let image = inspect::newest_image()?;
        (0..self.nodes.len()).find(|index| inspect::node_at(&image, address(*index)) == Some(node))
    }

    /// Fires the trap if its condition holds. Called after every step.
    pub(super) fn spring_trap(&mut self) {
        let voter = simulated::take_voter();
        let Some(trap) = self.trap else { return };
        let node = match trap {
            Trap::Vote => voter.map(|voter| voter.node),
            Trap::Successor(_, since) => leader_without_marker(since),
            Trap::EpochBump(_) => node_with_leaderless_replica(|node| Some(node) != simulated::controller()),
            Trap::Restarted(index) => node_with_leaderless_replica(|node| self.index_of(node) == Some(index)),
        };
        let Some(index) = node.and_then(|node| self.index_of(node)) else { return };
        self.trap = None;
        self.ledger.borrow_mut().counts.add("traps", 1);
        match trap {
            Trap::Successor(former, _) => {
                self.sim.set_all_links(self.nodes[index].machine, Link::Partitioned);
                self.heal_one(former);
            }
            Trap::EpochBump(leader) if leader == index || self.random.one_in(3) => {}
            Trap::EpochBump(_) => {
                self.power_cycle(index);
                self.trap = Some(Trap::Restarted(index));
            }
            Trap::Restarted(_) => self.partition_from_controller(index),
            Trap::Vote => self.power_cycle(index),
        }
    }
}

/// Returns a node with metadata newer than version `since` that leads a nonempty partition but has not
/// written its epoch start marker.
fn leader_without_marker(since: u64) -> Option<NodeId> {
    let has_one = |shard: &&std::rc::Rc<broker_shard::shard::Shard>| {
        shard.image().version() > since
            && shard.partitions().iter().any(|replica| {
                let leadership = replica.leadership();
                leadership.role == Role::Leader
                    && replica.log.is_replicated()
                    && replica.log.name().starts_with(TOPIC)
                    && replica.log.end_offset().0 > 0
                    && replica.log.latest_marked_epoch() != Some(leadership.epoch)
            })
    };
    shards().iter().find(has_one).map(|shard| shard.image().local_node())
}

/// Returns a node that matches `include` and hosts a replica of a partition that it knows to be leaderless.
fn node_with_leaderless_replica(include: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    shards().iter().find_map(|shard| {
        let image = shard.image();
        let is_leaderless =
            |log| image.partition_of(log).is_some_and(|(_, partition)| partition.leader.is_none());
        shard
            .partitions()
            .iter()
            .any(|replica| is_leaderless(replica.log.id()))
            .then(|| image.local_node())
            .filter(|node| include(*node))
    })
}
