//! Two of three machines burn, and the third has missed their last elections.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use broker::control::recovery;
use broker::ids::NodeId;
use reactor::sim::{Link, Simulation};

use super::super::{AT_REST_WITHIN, SERVED_WITHIN, inside};
use super::{Part, World, address};

impl World {
    /// When all is at rest, and the clients have left. What the survivor had a replica of is all there afterwards.
    pub(in super::super) fn lose_the_quorum(&mut self) {
        let mut members: Vec<usize> =
            (0..self.nodes.len()).filter(|index| self.nodes[*index].part == Part::Member).collect();
        let image = inside::newest().expect("an image");
        let is_plain = image.nodes().all(|node| node.traits.votes != Some(false));
        if members.len() != 3 || !is_plain || self.nodes.iter().any(|node| node.part == Part::Leaving) {
            return;
        }
        let number = |index: usize| inside::node_at(&image, address(index)).expect("a seat");
        // A founder: else the others' lists name only empty nodes, which found a cluster.
        let survivor = members.remove(self.random.below(self.founders.min(3) as u64) as usize);
        if self.years_off == Some(survivor) {
            return;
        }
        let has_all = image.partitions().all(|(topic, each)| {
            !super::clients::is_judged(&topic.name)
                || each.replicas.iter().any(|own| own.node == number(survivor))
        });
        self.sim.set_cable(self.nodes[survivor].machine, Link::Silent);
        self.run_for(Duration::from_millis(self.random.below(4_000)));
        (0..self.nodes.len()).for_each(|index| self.end(index, Simulation::power_cut));
        for index in &members {
            drop(self.sim.take_disk(self.nodes[*index].machine));
            self.nodes[*index].program.is_old = false;
        }
        self.inside.forget_records();
        self.recover(survivor, members.iter().map(|index| number(*index)).collect());
        self.heal_one(survivor);
        self.run_for(Duration::from_millis(self.random.below(2_000)));
        self.heal();
        self.run_until(AT_REST_WITHIN, "all replicas are alike after a recovery", World::are_alike);
        if has_all {
            self.read_all();
        }
        self.ledger.borrow_mut().counts.add("recoveries", 1);
    }

    fn recover(&mut self, survivor: usize, lost: Vec<NodeId>) {
        let (machine, is_done) = (self.nodes[survivor].machine, Rc::new(Cell::new(false)));
        let done = Rc::clone(&is_done);
        self.sim.start(machine, move || async move {
            recovery::recover(Path::new("/data/metadata"), &lost, Some(&[])).expect("a recovery");
            done.set(true);
        });
        self.run_until(SERVED_WITHIN, "the survivor is recovered", |_| is_done.get());
        self.sim.kill(machine);
    }
}
