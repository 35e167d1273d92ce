//! A cluster whose one client also decides what happens to its machines.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use async_channel::{Receiver, Sender};
use broker::control::recovery;
use broker::ids::NodeId;
use broker::start::simulated::{self, Broker};
use reactor::planted::Planted;
use reactor::sim::{MachineId, Options, Simulation};
use reactor::{OpenOptions, blocking, sleep};

use super::inside;
use super::troubles::{Program, address, config};

pub(super) const SECOND: Duration = Duration::from_secs(1);

type Act = Box<dyn FnOnce(&Simulation, &[MachineId])>;

/// How the client's task gets at the machines, between two steps.
#[derive(Clone)]
pub(super) struct Stage {
    pub(super) seed: u64,
    pub(super) nodes: usize,
    /// Of the nodes that it starts from now on.
    pub(super) program: Program,
    next: Rc<RefCell<Option<Act>>>,
    processes: Rc<RefCell<Vec<Option<Process>>>>,
}

/// Both say it by being closed.
struct Process {
    stop: Sender<()>,
    ended: Receiver<()>,
}

impl Stage {
    /// Runs a case when the cluster is founded.
    pub(super) fn play<T: 'static>(
        (seed, nodes): (u64, usize),
        planted: Option<Planted>,
        within: Duration,
        case: impl AsyncFnOnce(Stage) -> T + 'static,
    ) -> T {
        crate::log_if_asked();
        let sim = Simulation::new(Options::new(seed));
        planted.inspect(|bug| sim.plant(*bug));
        simulated::forget_votes();
        let processes = Rc::new(RefCell::new((0..nodes).map(|_| None).collect()));
        let (stage, outcome) = (
            Stage { seed, nodes, program: Program::default(), next: Rc::default(), processes },
            Rc::new(RefCell::new(None)),
        );
        let start = |node| {
            let machine = sim.machine(4 << 30, None);
            sim.set_address(machine, address(node).ip());
            stage.spawn(&sim, machine, node);
            machine
        };
        let (machines, client) = ((0..nodes).map(start).collect::<Vec<_>>(), sim.machine(1 << 20, None));
        sim.set_address(client, [10, 0, 1, 1].into());
        let (its_stage, told) = (stage.clone(), Rc::clone(&outcome));
        sim.start(client, move || async move {
            sleep(5 * SECOND).await;
            let result = case(its_stage).await;
            told.replace(Some(result));
        });
        let patience = reactor::now() + within;
        while outcome.borrow().is_none() {
            assert!(sim.step() && reactor::now() < patience, "seed {seed}: {}", inside::describe());
            stage.next.take().into_iter().for_each(|act| act(&sim, &machines));
        }
        outcome.take().unwrap()
    }

    fn spawn(&self, sim: &Simulation, machine: MachineId, node: usize) {
        let ((stop, stopping), (end, ended)) = (async_channel::bounded(1), async_channel::bounded(1));
        self.processes.borrow_mut()[node] = Some(Process { stop, ended });
        let config = config(self.seed, (node, self.nodes), self.program);
        sim.start(machine, move || async move {
            let broker = Broker::start(config, address(node), 2).await.unwrap();
            let _ = stopping.recv().await;
            broker.stop().await;
            end.close();
            std::future::pending::<()>().await;
        });
    }

    pub(super) async fn act(&self, act: impl FnOnce(&Simulation, &[MachineId]) + 'static) {
        self.next.replace(Some(Box::new(act)));
        sleep(Duration::from_micros(1)).await;
    }

    /// Lets a client at another address do something.
    pub(super) async fn elsewhere<T: 'static>(&self, work: impl Future<Output = T> + 'static) -> T {
        let (tell, told) = async_channel::bounded(1);
        self.act(move |sim, _| {
            let machine = sim.machine(1 << 20, None);
            sim.set_address(machine, [10, 0, 1, 2].into());
            sim.start(machine, move || async move { tell.send(work.await).await.unwrap() });
        })
        .await;
        told.recv().await.unwrap()
    }

    /// Unless it runs.
    pub(super) async fn start(&self, node: usize) {
        if self.processes.borrow()[node].is_none() {
            let stage = self.clone();
            self.act(move |sim, machines| stage.spawn(sim, machines[node], node)).await;
        }
    }

    pub(super) async fn kill(&self, node: usize) {
        self.act(move |sim, machines| sim.kill(machines[node])).await;
        self.processes.borrow_mut()[node] = None;
    }

    /// One that does not get ready is killed.
    pub(super) async fn stop(&self, node: usize) {
        let process = self.processes.borrow_mut()[node].take();
        if let Some(Process { stop, ended }) = process {
            stop.close();
            let _ = reactor::timeout(30 * SECOND, ended.recv()).await;
            self.kill(node).await;
        }
    }

    /// All are down. The others lose their disks, the first goes on without them, and all are started.
    pub(super) async fn recover_first(&self) {
        let lost: Vec<_> = (2..=self.nodes as i32).map(NodeId).collect();
        self.act(move |sim, machines| {
            machines[1..].iter().for_each(|machine| drop(sim.take_disk(*machine)));
            sim.start(machines[0], move || async move {
                recovery::recover(Path::new("/data/metadata"), &lost, Some(&[])).expect("a recovery");
            });
        })
        .await;
        sleep(SECOND).await;
        self.kill(0).await;
        for node in 0..self.nodes {
            self.start(node).await;
        }
    }

    /// Stops a node, and lets that rot.
    pub(super) async fn damage(&self, node: usize, text: &'static str) {
        self.stop(node).await;
        self.rot(node, text).await;
        self.kill(node).await;
    }

    /// Flips a bit wherever the segments of a node have this text.
    pub(super) async fn rot(&self, node: usize, text: &'static str) {
        let flip = move |files: Vec<(String, u64)>| async move {
            let mut flipped = 0;
            for path in
                files.iter().filter(|(path, _)| path.contains("/topics/")).map(|(path, _)| Path::new(path))
            {
                let bytes = blocking::read(path).unwrap();
                let file = blocking::File::open(path, &OpenOptions::new().write(true)).unwrap();
                for (at, _) in
                    bytes.windows(text.len()).enumerate().filter(|(_, some)| *some == text.as_bytes())
                {
                    file.write_all_at(&[bytes[at] ^ 1], at as u64).and_then(|()| file.sync_all()).unwrap();
                    flipped += 1;
                }
            }
            assert!(flipped > 0, "no segment has {text}");
        };
        self.act(move |sim, machines| {
            let files = sim.files(machines[node]);
            sim.start(machines[node], move || flip(files));
        })
        .await;
        sleep(SECOND / 10).await;
    }
}
