//! The faults of machines, networks and the bucket.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use broker_bucket::{Fate, Faults, Operation};
use reactor::sim::Link;

use super::world::{Cluster, SECOND, World};

/// The longest time after which a bucket call takes effect.
pub(crate) const BUCKET_DELAY_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
enum NodeFault {
    Nothing,
    Crash,
    /// All nodes crash while a call of this kind is on its way to the bucket.
    CrashDuring(Operation),
    Isolation,
    Pause,
    LostDisk,
}

const NODE_FAULTS: [NodeFault; 10] = [
    NodeFault::Nothing,
    NodeFault::Nothing,
    NodeFault::Crash,
    NodeFault::Crash,
    NodeFault::CrashDuring(Operation::Put),
    NodeFault::CrashDuring(Operation::Create),
    NodeFault::CrashDuring(Operation::Delete),
    NodeFault::Isolation,
    NodeFault::Pause,
    NodeFault::LostDisk,
];

impl World {
    /// Injects a fault into a node and heals it. The bucket stays unreliable until [`Self::heal_bucket`].
    pub(crate) fn inject_fault(&self, cluster: &Cluster) {
        let node = self.random.below(cluster.machines.len() as u64) as usize;
        let (machine, fault) = (cluster.machines[node], *self.random.pick(&NODE_FAULTS));
        tracing::info!(?fault, node = %cluster.addresses[node], "injecting a fault");
        match fault {
            NodeFault::Nothing => {}
            NodeFault::LostDisk if cluster.owns_objects.get() && cluster.machines.len() > 1 => {
                self.replace_disk(cluster, node);
            }
            NodeFault::Crash | NodeFault::LostDisk => self.crash(cluster, node),
            NodeFault::CrashDuring(operation) => {
                self.run_until_call(operation);
                self.crash_all(cluster);
            }
            NodeFault::Isolation => self.sim.set_all_links(machine, Link::Partitioned),
            NodeFault::Pause => self.sim.pause(machine),
        }
        self.disturb_bucket();
        self.run_for(self.up_to(3 * SECOND));
        self.sim.set_all_links(machine, Link::Healthy);
        self.sim.resume(machine);
        self.start(cluster);
        self.run_for(self.up_to(3 * SECOND));
    }

    pub(crate) fn crash_all(&self, cluster: &Cluster) {
        (0..cluster.machines.len()).for_each(|node| self.crash(cluster, node));
    }

    /// Makes some bucket calls lost, ambiguous, late or slow: either a few of all kinds, or most of one kind.
    pub(crate) fn disturb_bucket(&self) {
        let kinds = [Operation::Put, Operation::Create, Operation::Get, Operation::Delete, Operation::List];
        let target = self.random.one_in(2).then(|| *self.random.pick(&kinds));
        self.store.set_hook(move |operation, key| {
            let share = (reactor::random_u64() % 1000) as u32;
            let (short, long) = (Duration::from_micros(20) * share, BUCKET_DELAY_MAX / 1000 * share);
            let fate = match reactor::random_u64() % if target == Some(operation) { 6 } else { 50 } {
                0 => Fate::Lost(short),
                1 => Fate::Ambiguous(short),
                2 => Fate::Late(long),
                3 => Fate::Normal(long),
                _ => Fate::Normal(short),
            };
            tracing::debug!(?operation, key, ?fate, "bucket call");
            fate
        });
    }

    pub(crate) fn heal_bucket(&self) {
        self.store.set_faults(Faults { delay_max: Duration::from_millis(5), ..Faults::default() });
    }

    pub(crate) fn up_to(&self, limit: Duration) -> Duration {
        Duration::from_micros(self.random.below(limit.as_micros() as u64))
    }

    fn crash(&self, cluster: &Cluster, node: usize) {
        let machine = cluster.machines[node];
        cluster.running.borrow_mut().remove(&node);
        if self.random.one_in(2) { self.sim.kill(machine) } else { self.sim.power_cut(machine) }
    }

    /// Erases a disk while the other replicas are in sync, and waits until its replicas are rebuilt.
    fn replace_disk(&self, cluster: &Cluster, node: usize) {
        self.run_for(SECOND);
        self.run_until("all replicas are in sync", || cluster.is_in_sync());
        self.crash(cluster, node);
        drop(self.sim.take_disk(cluster.machines[node]));
        self.start(cluster);
        self.run_until("the new replicas are in sync", || cluster.is_in_sync());
    }

    /// Runs until a slow call of the given kind has begun, or for two seconds.
    fn run_until_call(&self, wanted: Operation) {
        let (has_begun, delay) = (Rc::new(Cell::new(false)), self.up_to(BUCKET_DELAY_MAX));
        let (flag, deadline) = (Rc::clone(&has_begun), reactor::now() + 2 * SECOND);
        self.store.set_hook(move |operation, _| {
            let is_chosen = operation == wanted && reactor::random_u64().is_multiple_of(2);
            flag.set(flag.get() || is_chosen);
            Fate::Normal(if is_chosen { delay } else { Duration::ZERO })
        });
        self.run_until("a call has begun", || has_begun.get() || reactor::now() > deadline);
    }
}
