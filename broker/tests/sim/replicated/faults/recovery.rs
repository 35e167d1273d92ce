//! Recovery from outages of the whole cluster. Either one node stays down, or two of three machines are destroyed and
//! the third has missed their last elections.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::NodeId;
use broker_controller::recovery;
use reactor::sim::{Link, Simulation};

use super::super::{AVAILABILITY_TIMEOUT, CONVERGENCE_TIMEOUT, inspect};
use super::{Membership, World, address, has_short_election_wait};

impl World {
    /// Cuts power to all nodes and starts all but one. Every partition with a majority of its replicas up must get a
    /// leader, and keep its records. The cluster must be idle and converged.
    pub(in super::super) fn restart_majority(&mut self) {
        let before = inspect::newest_image().expect("a metadata image should exist");
        if !has_short_election_wait(self.shared.seed)
            || self.member_count() < 3
            || before.nodes().any(|node| node.roles.voter_override == Some(false))
        {
            return;
        }
        let mut members: Vec<usize> = (0..self.nodes.len())
            .filter(|index| self.nodes[*index].membership == Membership::Member)
            .collect();
        for index in &members {
            self.terminate(*index, Simulation::power_cut);
        }
        let absent = members.remove(self.random.below(members.len() as u64) as usize);
        let absent = inspect::node_at(&before, address(absent)).expect("the node should be registered");
        for index in members {
            self.start(index);
        }
        self.run_until(AVAILABILITY_TIMEOUT, "the majority to elect leaders", |_| {
            inspect::newest_image().is_some_and(|image| {
                image.partitions().all(|(_, partition)| {
                    !partition.has_majority(|replica| replica.node != absent)
                        || partition.is_unreplicated()
                        || (partition.leader.is_some() && partition.epoch_bump_version > before.version())
                })
            })
        });
        self.heal();
        self.run_until(
            CONVERGENCE_TIMEOUT,
            "all replicas to converge after timed elections",
            World::has_converged,
        );
        self.read_all();
        self.ledger.borrow_mut().counts.add("majority restarts", 1);
    }

    /// Destroys two of three nodes and recovers the cluster from the third. Every partition with a replica on
    /// the survivor must be intact afterward. The cluster must be idle and converged.
    pub(in super::super) fn lose_quorum(&mut self) {
        let mut members: Vec<usize> = (0..self.nodes.len())
            .filter(|index| self.nodes[*index].membership == Membership::Member)
            .collect();
        let image = inspect::newest_image().expect("a metadata image should exist");
        let all_may_vote = image.nodes().all(|node| node.roles.voter_override != Some(false));
        if members.len() != 3
            || !all_may_vote
            || self.nodes.iter().any(|node| node.membership == Membership::Leaving)
        {
            return;
        }
        let node_id =
            |index: usize| inspect::node_at(&image, address(index)).expect("the node should be registered");
        // The survivor must be an initial node. Otherwise the others' address lists would contain only empty
        // nodes, which would bootstrap a new cluster.
        let survivor = members.remove(self.random.below(self.initial_nodes.min(3) as u64) as usize);
        if self.skewed_node == Some(survivor) {
            return;
        }
        let has_all = image.partitions().all(|(topic, partition)| {
            !super::clients::is_verified(&topic.name)
                || partition.replicas.iter().any(|replica| replica.node == node_id(survivor))
        });
        self.sim.set_all_links(self.nodes[survivor].machine, Link::Partitioned);
        self.run_for(Duration::from_millis(self.random.below(4_000)));
        (0..self.nodes.len()).for_each(|index| self.terminate(index, Simulation::power_cut));
        for index in &members {
            drop(self.sim.take_disk(self.nodes[*index].machine));
            self.nodes[*index].options.upgrade();
        }
        self.inspector.reset_commit_checker();
        self.recover(survivor, members.iter().map(|index| node_id(*index)).collect());
        self.heal_one(survivor);
        self.run_for(Duration::from_millis(self.random.below(2_000)));
        self.heal();
        self.run_until(
            CONVERGENCE_TIMEOUT,
            "all replicas to converge after quorum recovery",
            World::has_converged,
        );
        if has_all {
            self.read_all();
        }
        self.ledger.borrow_mut().counts.add("recoveries", 1);
    }

    fn recover(&mut self, survivor: usize, lost: Vec<NodeId>) {
        let (machine, is_done) = (self.nodes[survivor].machine, Rc::new(Cell::new(false)));
        let done = Rc::clone(&is_done);
        self.sim.start(machine, move || async move {
            recovery::recover(Path::new("/data/metadata"), &lost, Some(&[])).expect("quorum recovery failed");
            done.set(true);
        });
        self.run_until(AVAILABILITY_TIMEOUT, "quorum recovery to finish", |_| is_done.get());
        self.sim.kill(machine);
    }
}
