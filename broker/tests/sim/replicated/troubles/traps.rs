//! Troubles that wait for a moment which chance would seldom hit.

use std::time::Duration;

use broker::ids::NodeId;
use broker::shard::partition::Role;
use broker::start::simulated::{self, shards};
use reactor::sim::{Link, Simulation};

use super::super::clients::TOPIC;
use super::super::inside;
use super::{World, address};

#[derive(Clone, Copy)]
pub(super) enum Trap {
    /// The next node that gives its vote loses its power then.
    Vote,
    /// Who follows this node as a leader is cut off before it has marked anybody, and this one comes back with records that nobody has.
    Successor(usize, u64),
    /// This node goes on leading and hears no controller; a member that has seen the closing may be started anew.
    Closing(usize),
    /// That member is back, and its answer is kept from the controller.
    Restarted(usize),
}

impl World {
    pub(super) fn set_trap(&mut self, index: usize) {
        let machine = self.nodes[index].machine;
        let others: Vec<_> =
            self.nodes.iter().map(|node| node.machine).filter(|other| *other != machine).collect();
        self.trap = Some(match self.random.below(3) {
            0 => {
                self.end(index, Simulation::kill);
                Trap::Vote
            }
            1 => {
                for other in others {
                    self.sim.set_link(machine, other, Link::Silent);
                }
                self.run_for(Duration::from_millis(200));
                // After a kill its kernel would still send them.
                self.end(index, Simulation::power_cut);
                self.sim.set_cable(machine, Link::Open);
                Trap::Successor(index, inside::version())
            }
            _ => {
                self.cut_from_controller(index);
                Trap::Closing(index)
            }
        });
        // Or the next trouble would mostly heal all before it is sprung.
        self.run_for(Duration::from_secs(*self.random.pick(&[0, 2, 5])));
    }

    /// Until the others have gone on without it. What it is sent meanwhile it finds together with word of its successor.
    pub(super) fn let_controller_sleep(&mut self) {
        let Some(index) = simulated::controller().and_then(|node| self.index_of(node)) else { return };
        self.sim.pause(self.nodes[index].machine);
        self.nodes[index].is_paused = true;
        self.run_for(Duration::from_millis(self.random.range(1_500..4_000)));
        self.sim.resume(self.nodes[index].machine);
        self.nodes[index].is_paused = false;
    }

    fn cut_from_controller(&self, index: usize) {
        let controller = simulated::controller().and_then(|node| self.index_of(node));
        if let Some(other) = controller.filter(|other| *other != index) {
            self.sim.set_links(self.nodes[index].machine, self.nodes[other].machine, Link::Silent);
        }
    }

    fn index_of(&self, node: NodeId) -> Option<usize> {
        let image = inside::newest()?;
        (0..self.nodes.len()).find(|index| inside::node_at(&image, address(*index)) == Some(node))
    }

    /// After each step.
    pub(super) fn spring_trap(&mut self) {
        let voter = simulated::take_voter();
        let Some(trap) = self.trap else { return };
        let node = match trap {
            Trap::Vote => voter.map(|voter| voter.node),
            Trap::Successor(_, since) => unmarked_leader(since),
            Trap::Closing(_) => closed_member(|node| Some(node) != simulated::controller()),
            Trap::Restarted(index) => closed_member(|node| self.index_of(node) == Some(index)),
        };
        let Some(index) = node.and_then(|node| self.index_of(node)) else { return };
        self.trap = None;
        self.ledger.borrow_mut().counts.add("traps", 1);
        match trap {
            Trap::Successor(former, _) => {
                self.sim.set_cable(self.nodes[index].machine, Link::Silent);
                self.heal_one(former);
            }
            Trap::Closing(leader) if leader == index || self.random.one_in(3) => {}
            Trap::Closing(_) => {
                self.restart_at_once(index);
                self.trap = Some(Trap::Restarted(index));
            }
            Trap::Restarted(_) => self.cut_from_controller(index),
            Trap::Vote => self.restart_at_once(index),
        }
    }
}

fn unmarked_leader(since: u64) -> Option<NodeId> {
    let has_one = |shard: &&std::rc::Rc<broker::shard::shard::Shard>| {
        shard.image().version() > since
            && shard.partitions().iter().any(|each| {
                let leadership = each.leadership();
                leadership.role == Role::Leader
                    && each.log.is_replicated()
                    && each.log.name().starts_with(TOPIC)
                    && each.log.end_offset().0 > 0
                    && each.log.newest_mark() != Some(leadership.epoch)
            })
    };
    shards().iter().find(has_one).map(|shard| shard.image().local_node())
}

fn closed_member(so: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    shards().iter().find_map(|shard| {
        let image = shard.image();
        let is_closed = |log| image.partition_of(log).is_some_and(|(_, each)| each.leader.is_none());
        shard
            .partitions()
            .iter()
            .any(|each| is_closed(each.log.id()))
            .then(|| image.local_node())
            .filter(|node| so(*node))
    })
}
