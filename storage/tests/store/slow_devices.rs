//! Tests how many requests share a sync on slow devices, in virtual time.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use reactor::sim::{Fault, FaultOp, MachineId, Options, Random, Simulation};
use reactor::{Priority, sleep, spawn};
use storage::limits::{COMMIT_BASELINE_SAMPLES, COMMIT_EAGER_BYTES, COMMIT_SLOW_SYNC_US};
use storage::types::Offset;
use storage::{Log, Store, StoreOptions};

use crate::support::{batch, contains, open, read_all, run_on, spec, stage, value};

/// Long enough to dominate the simulator's random latencies, which add about half a millisecond to a commit.
const SYNC: Duration = Duration::from_millis(4);
const PARTITIONS: u64 = 6;
const REQUESTS: u64 = 600;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Device {
    Serial,
    Parallel,
}

#[derive(Clone, Copy, Debug)]
enum Load {
    /// Five requests in flight, each with a batch for every partition, like the Java producer.
    Pipelined,
    /// One request in flight for each partition.
    PerPartition,
    /// Requests at random times, three per sync on average.
    Independent,
    /// One request at a time, for a varying number of partitions.
    PingPong,
}

/// The result of a load. Times are in units of [`SYNC`].
#[derive(Clone, Copy, Default, Debug)]
struct Outcome {
    requests_per_sync_time: f64,
    requests_per_commit: f64,
    mean_latency: f64,
    gathered: u64,
    overlapped: u64,
}

/// The shards of a broker. They share a device, and also a reactor, which makes no difference to the device.
#[derive(Clone)]
struct Broker {
    stores: Vec<Store>,
    logs: Rc<[Log]>,
    random: Rc<Random>,
    latency_sum: Rc<Cell<Duration>>,
}

impl Broker {
    async fn open(shards: u32) -> Self {
        let mut stores = Vec::new();
        for shard in 0..shards {
            stores.push(open(options(shard), &[]).await.0);
        }
        let create = |id: u64| stores[id as usize % stores.len()].create_log(spec(id)).unwrap();
        let logs = (1..=PARTITIONS).map(create).collect();
        let broker =
            Self { stores, logs, random: Rc::new(Random::new(1, "load")), latency_sum: Rc::default() };
        // Let each shard see the idle device.
        for log in broker.logs.chunks(1).take(shards as usize) {
            for _ in 0..COMMIT_BASELINE_SAMPLES {
                broker.request(log).await;
            }
        }
        broker.latency_sum.take();
        broker
    }

    async fn request(&self, logs: &[Log]) {
        let (started, bytes) = (reactor::now(), batch(b"request"));
        let tickets: Vec<_> = logs.iter().map(|log| stage(log, &bytes).unwrap().ticket).collect();
        for (log, ticket) in logs.iter().zip(tickets) {
            log.wait_durable(ticket).await.unwrap();
        }
        self.latency_sum.update(|sum| sum + started.elapsed());
    }

    async fn round_trip(&self) {
        sleep(SYNC * self.random.range(5..25) as u32 / 100).await;
    }

    /// Sends the requests of a load, and returns their number.
    async fn send(&self, load: Load) -> u64 {
        let (senders, each) = match load {
            Load::Pipelined => (5, REQUESTS / 5),
            Load::PerPartition => (PARTITIONS, REQUESTS / PARTITIONS),
            Load::Independent => (2 * REQUESTS, 1),
            Load::PingPong => (1, REQUESTS / 5),
        };
        let mut tasks = Vec::new();
        for sender in 0..senders {
            let broker = self.clone();
            tasks.push(spawn(Priority::Latency, "producer", async move {
                for _ in 0..each {
                    broker.round_trip().await;
                    let logs = match load {
                        Load::Pipelined => &broker.logs[..],
                        Load::PingPong => &broker.logs[broker.random.below(PARTITIONS) as usize..],
                        _ => &broker.logs[(sender % PARTITIONS) as usize..][..1],
                    };
                    broker.request(logs).await;
                }
            }));
            sleep(SYNC * self.random.below(200) as u32 / 300).await;
        }
        for task in tasks {
            task.await;
        }
        senders * each
    }

    async fn measure(&self, load: Load) -> Outcome {
        let counts = || {
            let stats = self.stores.iter().map(|store| store.stats().commits);
            stats.fold([0; 3], |sum, next| {
                [sum[0] + next.commits, sum[1] + next.gathered, sum[2] + next.overlapped]
            })
        };
        let (started, before) = (reactor::now(), counts());
        let requests = self.send(load).await as f64;
        let [commits, gathered, overlapped] = std::array::from_fn(|index| counts()[index] - before[index]);
        Outcome {
            requests_per_sync_time: requests / started.elapsed().div_duration_f64(SYNC),
            requests_per_commit: requests / commits as f64,
            mean_latency: self.latency_sum.take().div_duration_f64(SYNC) / requests,
            gathered,
            overlapped,
        }
    }
}

/// Returns options with a commit log that these tests neither grow nor wrap.
fn options(shard: u32) -> StoreOptions {
    StoreOptions {
        ring_first_file_bytes: 8 << 20,
        commit_log_target_bytes: 0,
        ..StoreOptions::new("/data", shard)
    }
}

fn simulate(device: Device) -> (Simulation, MachineId) {
    let simulation = Simulation::new(Options::new(1));
    for knob in [COMMIT_EAGER_BYTES, COMMIT_SLOW_SYNC_US] {
        simulation.set_knob(&knob, knob.default_value());
    }
    let machine = simulation.machine(u64::MAX, None);
    simulation.delay_syncs(machine, SYNC);
    if device == Device::Serial {
        simulation.serialize_syncs(machine);
    }
    (simulation, machine)
}

/// Runs a load twice. Returns the outcome with one small commit at a time, as on a fast device, and the real one.
fn compare(device: Device, shards: u32, load: Load) -> [Outcome; 2] {
    let outcomes = [u64::MAX, COMMIT_SLOW_SYNC_US.default_value()].map(|slow_us| {
        let (simulation, machine) = simulate(device);
        simulation.set_knob(&COMMIT_SLOW_SYNC_US, slow_us);
        let outcome = Rc::new(Cell::new(Outcome::default()));
        let outcome_tx = Rc::clone(&outcome);
        run_on(&simulation, machine, || async move {
            outcome_tx.set(Broker::open(shards).await.measure(load).await);
        });
        outcome.get()
    });
    println!("{device:?}, {shards} shards, {load:?}:\n  {:.2?}\n  {:.2?}", outcomes[0], outcomes[1]);
    outcomes
}

#[test]
fn serial_device_gathers_pipelined_requests() {
    for load in [Load::Pipelined, Load::PerPartition] {
        let [before, after] = compare(Device::Serial, 1, load);
        assert!(after.requests_per_commit > 1.6 * before.requests_per_commit);
        assert!(after.requests_per_sync_time > 1.3 * before.requests_per_sync_time);
        assert!(after.overlapped < after.gathered / 5);
    }
}

#[test]
fn shards_that_share_a_serial_device_serve_more_requests() {
    for load in [Load::Pipelined, Load::PerPartition] {
        let [before, after] = compare(Device::Serial, 2, load);
        assert!(after.requests_per_sync_time > 1.5 * before.requests_per_sync_time);
    }
}

#[test]
fn parallel_device_overlaps_commits() {
    for (shards, load) in [(1, Load::Pipelined), (2, Load::PerPartition)] {
        let [before, after] = compare(Device::Parallel, shards, load);
        assert!(after.requests_per_sync_time > 1.2 * before.requests_per_sync_time);
        assert!(after.gathered < after.overlapped / 5);
    }
}

#[test]
fn independent_requests_lose_little_to_trials_and_gain_from_a_parallel_device() {
    for (device, ratio_max) in [(Device::Serial, 1.05), (Device::Parallel, 0.95)] {
        let [before, after] = compare(device, 1, Load::Independent);
        assert!(after.mean_latency < ratio_max * before.mean_latency);
    }
}

#[test]
fn lone_request_takes_one_sync() {
    let (simulation, machine) = simulate(Device::Serial);
    run_on(&simulation, machine, || async {
        let broker = Broker::open(1).await;
        let alone = broker.measure(Load::PingPong).await;
        assert!(alone.gathered == 0 && alone.mean_latency < 1.25, "{alone:?}");
        assert!(broker.measure(Load::Pipelined).await.gathered > 0);
        let left_alone = broker.measure(Load::PingPong).await;
        assert!(left_alone.gathered <= 1 && left_alone.mean_latency < 1.25, "{left_alone:?}");
    });
}

/// Stages a numbered record every sixth of a sync until that fails, and counts the acknowledged ones.
async fn stream_records(log: Log, acknowledged: Rc<Cell<u64>>) {
    while let Ok(staged) = stage(&log, &batch(&value(log.end_offset().0 as u64, 1_500))) {
        let (log, acknowledged, end) = (log.clone(), Rc::clone(&acknowledged), log.end_offset().0 as u64);
        spawn(Priority::Latency, "response", async move {
            if log.wait_durable(staged.ticket).await.is_ok() {
                acknowledged.update(|count| count.max(end));
            }
        })
        .detach();
        sleep(SYNC / 6).await;
    }
}

#[test]
fn overlapping_commits_lose_nothing_acknowledged_in_failures_and_power_cuts() {
    let (simulation, machine) = simulate(Device::Parallel);
    let acknowledged = Rc::new(Cell::new(0));
    for fault in [None, Some(FaultOp::Write), Some(FaultOp::Sync)].into_iter().cycle().take(9) {
        let store = Rc::new(std::cell::OnceCell::new());
        let (store_tx, count) = (Rc::clone(&store), Rc::clone(&acknowledged));
        simulation.start(machine, move || async move {
            let (store, _) = open(options(0), &[spec(1)]).await;
            let log = store.create_log(spec(1)).unwrap();
            assert!(log.flushed_offset() >= Offset(count.get() as i64));
            let batches = read_all(&log, 1 << 20).await;
            assert!(batches.iter().all(|(offset, batch)| contains(batch, &value(*offset as u64, 1_500))));
            store_tx.get_or_init(|| store);
            stream_records(log, count).await;
            std::future::pending::<()>().await;
        });
        let deadline = reactor::now() + Duration::from_secs(10);
        let stats = || store.get().map(Store::stats).unwrap_or_default();
        assert!(simulation.run_until(deadline, || stats().overlapped_commits >= 8));
        if let Some(on) = fault {
            // Only one commit fails, so its successors in flight reach the disk.
            simulation
                .fail(machine, Fault { on, path: "ring-".to_owned(), errno: libc::EIO, after: 0, times: 1 });
            assert!(simulation.run_until(deadline, || stats().poisoned));
            let durable = stats().commits.commits;
            simulation.run_for(4 * SYNC);
            assert_eq!(stats().commits.commits, durable, "a commit was acknowledged after a failure");
        }
        simulation.power_cut(machine);
    }
}
