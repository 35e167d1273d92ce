//! A simulated cluster for scripted tests, in which the single client task also controls the machines.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_channel::{Receiver, Sender};
use broker_config::ids::NodeId;
use broker_controller::recovery;
use broker_node::start::error::StartError;
use broker_node::start::simulated::{self, Broker};
use futures_util::future::{LocalBoxFuture, join_all};
use reactor::injected_bugs::InjectedBug;
use reactor::sim::{DetachedDisk, MachineId, Options, Simulation};
use reactor::{OpenOptions, Priority, blocking, sleep};

use super::crashes::{self, Crashes};
use super::faults::{DISK_BYTES, NodeOptions, address, config};
use super::inspect;
use crate::checkers::ownership;

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of simulator steps between two checks that every replica has one owner.
const STEPS_PER_CHECK: u64 = 100;

type Action = Box<dyn FnOnce(&Simulation, &[MachineId])>;

/// A handle through which the client task manipulates the machines between simulator steps.
#[derive(Clone)]
pub(super) struct TestCluster {
    pub(super) seed: u64,
    pub(super) nodes: usize,
    /// The options for nodes that are started from now on.
    pub(super) options: NodeOptions,
    /// The shard count of nodes that are started from now on.
    pub(super) shards: u32,
    pub(super) crashes: Rc<RefCell<Crashes>>,
    pending_action: Rc<RefCell<Option<Action>>>,
    processes: Rc<RefCell<Vec<Option<Process>>>>,
}

/// Channels for stopping a broker process. Each signals by being closed.
struct Process {
    stop: Sender<()>,
    ended: Receiver<()>,
}

impl TestCluster {
    /// Starts a cluster, runs `case` once it has bootstrapped, and returns the result. Panics after `timeout`
    /// of virtual time. A single node runs standalone.
    pub(super) fn run<T: 'static>(
        seed: u64,
        nodes: usize,
        injected: Option<InjectedBug>,
        timeout: Duration,
        case: impl AsyncFnOnce(TestCluster) -> T + 'static,
    ) -> T {
        let prepare =
            |sim: &Simulation, _: &mut NodeOptions| injected.into_iter().for_each(|bug| sim.inject_bug(bug));
        Self::run_prepared(seed, nodes, prepare, timeout, case)
    }

    /// Like [`Self::run`], but lets `prepare` set knobs and options before the nodes start.
    pub(super) fn run_prepared<T: 'static>(
        seed: u64,
        nodes: usize,
        prepare: impl FnOnce(&Simulation, &mut NodeOptions),
        timeout: Duration,
        case: impl AsyncFnOnce(TestCluster) -> T + 'static,
    ) -> T {
        crate::init_logging();
        let (sim, mut options) = (Simulation::new(Options::new(seed)), NodeOptions::default());
        prepare(&sim, &mut options);
        simulated::reset_votes();
        let processes = Rc::new(RefCell::new((0..nodes).map(|_| None).collect()));
        let (cluster, outcome) = (
            TestCluster {
                seed,
                nodes,
                options,
                shards: 2,
                crashes: Rc::default(),
                pending_action: Rc::default(),
                processes,
            },
            Rc::new(RefCell::new(None)),
        );
        let start = |node| {
            let machine = sim.machine(DISK_BYTES, None);
            sim.set_address(machine, address(node).ip());
            cluster.spawn(&sim, machine, node);
            machine
        };
        let (machines, client) = ((0..nodes).map(start).collect::<Vec<_>>(), sim.machine(1 << 20, None));
        sim.set_address(client, [10, 0, 1, 1].into());
        let (handle, slot) = (cluster.clone(), Rc::clone(&outcome));
        sim.start(client, move || async move {
            sleep(5 * SECOND).await;
            let result = case(handle).await;
            slot.replace(Some(result));
        });
        let (deadline, mut steps) = (reactor::now() + timeout, 0_u64);
        while outcome.borrow().is_none() {
            assert!(sim.step() && reactor::now() < deadline, "seed {seed}: {}", inspect::describe());
            steps += 1;
            if steps.is_multiple_of(STEPS_PER_CHECK) {
                assert_eq!(ownership::check_single_owners(), Ok(()), "seed {seed}");
            }
            cluster.pending_action.take().into_iter().for_each(|action| action(&sim, &machines));
        }
        outcome.take().unwrap()
    }

    fn spawn(&self, sim: &Simulation, machine: MachineId, node: usize) {
        let ((stop, stopping), (end, ended)) = (async_channel::bounded(1), async_channel::bounded(1));
        self.processes.borrow_mut()[node] = Some(Process { stop, ended });
        let mut config = config(self.seed, node, self.nodes.max(2), self.options);
        config.cluster.take_if(|_| self.nodes == 1);
        // Scripted cases choose what finds corruption. They can enable the scrubber dynamically.
        Arc::make_mut(&mut config.settings).set("log.scrubber.io.max.bytes.per.second", "0", None).unwrap();
        let shards = self.shards;
        sim.start(machine, move || async move {
            let address = config.listeners[0].address;
            match Broker::start(config, address, shards).await {
                Ok(broker) => {
                    let _ = stopping.recv().await;
                    broker.stop().await;
                }
                // The disk can fill up during resharding, once the previous shard count is no longer an option.
                Err(StartError::Storage(error)) if error.is_no_space() => {}
                // The cluster was upgraded beyond the version of this node.
                Err(error) if error.to_string().contains("upgrade the node") => {}
                Err(error) => panic!("node {} failed to start: {error}", node + 1),
            }
            end.close();
            std::future::pending::<()>().await;
        });
    }

    /// Runs a closure on the simulation between two steps.
    pub(super) async fn apply(&self, apply: impl FnOnce(&Simulation, &[MachineId]) + 'static) {
        self.pending_action.replace(Some(Box::new(apply)));
        sleep(Duration::from_micros(1)).await;
    }

    /// Like [`Self::apply`], but returns the closure's result.
    pub(super) async fn query<T: 'static>(
        &self,
        query: impl FnOnce(&Simulation, &[MachineId]) -> T + 'static,
    ) -> T {
        let (sender, receiver) = async_channel::bounded(1);
        self.apply(move |sim, machines| drop(sender.try_send(query(sim, machines)))).await;
        receiver.recv().await.unwrap()
    }

    /// Makes elections rely on restarted replicas. This exposes bugs in
    /// which a leader steps down in favor of a follower that has just returned.
    pub(super) async fn trust_restarted_replicas(&self) {
        self.apply(|sim, _| sim.inject_bug(InjectedBug::RestartedReplicaTrusted)).await;
    }

    /// Returns an atomic snapshot of a node's disk.
    pub(super) async fn snapshot(&self, node: usize) -> DetachedDisk {
        self.query(move |sim, machines| sim.clone_disk(machines[node])).await
    }

    /// Replaces the disk of a node that is down. The node may thereby forget a vote.
    pub(super) async fn restore(&self, node: usize, snapshot: DetachedDisk) {
        simulated::reset_votes();
        self.apply(move |sim, machines| drop(sim.put_disk(machines[node], snapshot))).await;
    }

    /// Runs `work` on a new client machine with a different address.
    pub(super) async fn run_on_other_client<T: 'static>(&self, work: impl Future<Output = T> + 'static) -> T {
        let (sender, receiver) = async_channel::bounded(1);
        self.apply(move |sim, _| {
            let machine = sim.machine(1 << 20, None);
            sim.set_address(machine, [10, 0, 1, 2].into());
            sim.start(machine, move || async move { sender.send(work.await).await.unwrap() });
        })
        .await;
        receiver.recv().await.unwrap()
    }

    /// Starts a node, unless it is already running.
    pub(super) async fn start(&self, node: usize) {
        if self.processes.borrow()[node].as_ref().is_some_and(|process| process.ended.is_closed()) {
            self.kill(node).await;
        }
        if self.processes.borrow()[node].is_none() {
            let cluster = self.clone();
            self.apply(move |sim, machines| cluster.spawn(sim, machines[node], node)).await;
        }
    }

    pub(super) async fn kill(&self, node: usize) {
        self.terminate(node, Simulation::kill).await;
    }

    pub(super) async fn power_cut(&self, node: usize) {
        self.terminate(node, Simulation::power_cut).await;
    }

    async fn terminate(&self, node: usize, how: fn(&Simulation, MachineId)) {
        let recorded = Rc::clone(&self.crashes);
        self.apply(move |sim, machines| {
            recorded.borrow_mut().record(crashes::tails(node));
            how(sim, machines[node]);
        })
        .await;
        self.processes.borrow_mut()[node] = None;
    }

    /// Stops a node gracefully, and kills it if it has not exited after 30 seconds.
    pub(super) async fn stop(&self, node: usize) {
        self.stop_together(&[node]).await;
    }

    /// Like [`Self::stop`], for several nodes at the same moment.
    pub(super) async fn stop_together(&self, nodes: &[usize]) {
        let signal = |node: &usize| {
            let Process { stop, ended } = self.processes.borrow_mut()[*node].take()?;
            stop.close();
            Some((*node, ended))
        };
        for (node, ended) in nodes.iter().filter_map(signal).collect::<Vec<_>>() {
            let _ = reactor::timeout(30 * SECOND, ended.recv()).await;
            self.kill(node).await;
        }
    }

    /// Runs quorum recovery on the first node, wipes the other nodes' disks, and starts all nodes. All nodes
    /// must be down.
    pub(super) async fn recover_from_first_node(&self) {
        let lost: Vec<_> = (2..=self.nodes as i32).map(NodeId).collect();
        self.apply(move |sim, machines| {
            machines[1..].iter().for_each(|machine| drop(sim.take_disk(*machine)));
            sim.start(machines[0], move || async move {
                recovery::recover(Path::new("/data/metadata"), &lost, Some(&[]))
                    .expect("quorum recovery failed");
            });
        })
        .await;
        sleep(SECOND).await;
        self.kill(0).await;
        for node in 0..self.nodes {
            self.start(node).await;
        }
    }

    /// Stops a node and corrupts every occurrence of `text` in its segments.
    pub(super) async fn stop_and_corrupt(&self, node: usize, text: &'static str) {
        self.stop(node).await;
        self.corrupt(node, text).await;
        self.kill(node).await;
    }

    /// Flips a bit in every occurrence of `text` in a node's segments.
    pub(super) async fn corrupt(&self, node: usize, text: &'static str) {
        let flip = move |files: Vec<(String, u64)>| async move {
            let mut flipped = 0;
            for path in
                files.iter().filter(|(path, _)| path.contains("/topics/")).map(|(path, _)| Path::new(path))
            {
                let bytes = blocking::read(path).unwrap();
                let file = blocking::File::open(path, &OpenOptions::new().write(true)).unwrap();
                for (at, _) in
                    bytes.windows(text.len()).enumerate().filter(|(_, window)| *window == text.as_bytes())
                {
                    file.write_all_at(&[bytes[at] ^ 1], at as u64).and_then(|()| file.sync_all()).unwrap();
                    flipped += 1;
                }
            }
            assert!(flipped > 0, "no segment contains {text}");
        };
        self.apply(move |sim, machines| {
            let files = sim.files(machines[node]);
            sim.start(machines[node], move || flip(files));
        })
        .await;
        sleep(SECOND / 10).await;
    }
}

/// Starts a task for each client, and returns a future that waits for them all.
pub(super) fn spawn_all(clients: impl IntoIterator<Item = LocalBoxFuture<'static, ()>>) -> impl Future {
    join_all(clients.into_iter().map(|client| reactor::spawn(Priority::Latency, "client", client)))
}

/// Polls until `condition` holds.
pub(super) async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(POLL_INTERVAL).await;
    }
}
