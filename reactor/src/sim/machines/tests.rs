//! Tests of the multi-node simulation: addresses, links, pauses, clocks and disk swaps.

use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;

use super::*;
use crate::sim::Options;
use crate::sim::links::CONNECT_TIMEOUT;
use crate::{File, ListenOptions, OpenOptions, Priority, TcpListener, TcpStream, now, sleep};

const SECOND: Duration = Duration::from_secs(1);
/// A payload larger than a connection's window.
const LARGE_PAYLOAD: usize = 200_000;

/// The connections and data that a machine's listener has received.
#[derive(Default)]
struct Received {
    peers: Vec<SocketAddr>,
    bytes: Vec<u8>,
    eof_count: usize,
}

/// Three machines from 10.0.0.1 upward, each with a listener on the same port that reads everything.
struct TestCluster {
    sim: Simulation,
    machines: [MachineId; 3],
    received: [Rc<RefCell<Received>>; 3],
}

fn address(index: usize) -> SocketAddr {
    ([10, 0, 0, 1 + index as u8], 9092).into()
}

fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|index| (index % 251) as u8).collect()
}

impl TestCluster {
    fn new(seed: u64) -> TestCluster {
        let sim = Simulation::new(Options::new(seed));
        let machines = [0, 1, 2].map(|index| {
            let machine = sim.machine(1 << 30, None);
            sim.set_address(machine, address(index).ip());
            machine
        });
        let cluster = TestCluster { sim, machines, received: Default::default() };
        (0..3).for_each(|index| cluster.listen(index));
        cluster.sim.run_for(SECOND);
        cluster
    }

    fn listen(&self, index: usize) {
        let received = self.received[index].clone();
        self.sim.start(self.machines[index], move || async move {
            let listener =
                TcpListener::bind("0.0.0.0:9092".parse().unwrap(), &ListenOptions::default()).unwrap();
            loop {
                let (stream, peer) = listener.accept().await.unwrap();
                received.borrow_mut().peers.push(peer);
                crate::spawn(Priority::Latency, "take", read_to_end(stream, received.clone())).detach();
            }
        });
    }

    /// Runs `work` on a machine and returns a cell that receives its result.
    fn spawn_on<T: 'static>(
        &self,
        index: usize,
        work: impl Future<Output = T> + 'static,
    ) -> Rc<RefCell<Option<T>>> {
        let result = Rc::new(RefCell::new(None));
        let slot = result.clone();
        self.sim.start(self.machines[index], move || async move {
            let done = work.await;
            *slot.borrow_mut() = Some(done);
        });
        result
    }

    /// Connects machine 0 to machine 1. One second later, it sends `length` bytes in ten chunks and closes
    /// the connection.
    fn send_soon(&self, length: usize) -> Rc<RefCell<Option<io::Result<()>>>> {
        let sent = self.spawn_on(0, async move {
            let stream = TcpStream::connect(address(1)).await?;
            sleep(SECOND).await;
            for piece in pattern(length).chunks(length / 10) {
                stream.send(vec![Bytes::copy_from_slice(piece)]).await?;
            }
            Ok(())
        });
        self.sim.run_for(SECOND / 2);
        sent
    }

    fn link(&self, from: usize, to: usize, link: Link) {
        self.sim.set_link(self.machines[from], self.machines[to], link);
    }

    fn bytes_at(&self, index: usize) -> usize {
        self.received[index].borrow().bytes.len()
    }

    fn received_all(&self, length: usize) -> bool {
        let received = self.received[1].borrow();
        received.bytes == pattern(length) && received.eof_count == 1
    }
}

async fn read_to_end(stream: TcpStream, received: Rc<RefCell<Received>>) {
    while let Ok(bytes) = stream.recv().await {
        if bytes.is_empty() {
            received.borrow_mut().eof_count += 1;
            return;
        }
        received.borrow_mut().bytes.extend_from_slice(&bytes);
    }
}

async fn connect(to: SocketAddr) -> Result<(), ErrorKind> {
    TcpStream::connect(to).await.map(drop).map_err(|error| error.kind())
}

#[test]
fn addresses_route_to_owner_and_loopback_to_self() {
    let cluster = TestCluster::new(1);
    let all = [address(2), "127.0.0.1:9092".parse().unwrap(), "10.0.0.2:1".parse().unwrap(), address(9)];
    let results = all.map(|to| cluster.spawn_on(0, connect(to)));
    let bound = cluster.spawn_on(0, async {
        TcpListener::bind(address(1), &ListenOptions::default()).err().map(|error| error.kind())
    });
    cluster.sim.run_for(CONNECT_TIMEOUT / 2);
    assert_eq!(*results[3].borrow(), None, "a connect to an unassigned address hangs");
    cluster.sim.run_for(CONNECT_TIMEOUT);
    let expected = [Ok(()), Ok(()), Err(ErrorKind::ConnectionRefused), Err(ErrorKind::TimedOut)];
    assert_eq!(results.map(|result| result.take().unwrap()), expected);
    let peers = cluster
        .received
        .each_ref()
        .map(|received| received.borrow().peers.iter().map(|peer| peer.ip().to_string()).collect::<String>());
    assert_eq!(peers, ["127.0.0.1", "", "10.0.0.1"]);
    assert_eq!(bound.take(), Some(Some(ErrorKind::AddrNotAvailable)));
}

#[test]
fn partition_delays_data_until_healed() {
    for (seed, length) in (1..40).zip([LARGE_PAYLOAD, 1_000].into_iter().cycle()) {
        let cluster = TestCluster::new(seed);
        cluster.send_soon(length);
        cluster.link(0, 1, Link::Partitioned);
        let other = cluster.spawn_on(0, connect(address(2)));
        cluster.sim.run_for(1_000 * SECOND);
        assert_eq!(
            (cluster.bytes_at(1), cluster.received[1].borrow().eof_count, other.take()),
            (0, 0, Some(Ok(())))
        );
        cluster.link(0, 1, Link::Healthy);
        cluster.sim.run_for(SECOND);
        assert!(cluster.received_all(length), "seed {seed}");
    }
}

#[test]
fn reverse_partition_allows_one_window_and_no_connects() {
    let cluster = TestCluster::new(1);
    let sent = cluster.send_soon(LARGE_PAYLOAD);
    cluster.link(1, 0, Link::Partitioned);
    let connected = [cluster.spawn_on(0, connect(address(1))), cluster.spawn_on(1, connect(address(0)))];
    cluster.sim.run_for(10 * SECOND);
    assert_eq!(cluster.bytes_at(1), 64 << 10);
    assert!(sent.borrow().is_none() && connected.iter().all(|outcome| outcome.borrow().is_none()));
    cluster.link(1, 0, Link::Healthy);
    cluster.sim.run_for(2 * SECOND);
    assert_eq!(cluster.received[1].borrow().bytes, pattern(LARGE_PAYLOAD));
    assert_eq!(connected.map(|outcome| outcome.take()), [Some(Ok(())); 2]);
}

#[test]
fn canceled_connect_does_not_complete_later() {
    let cluster = TestCluster::new(1);
    cluster.link(0, 1, Link::Partitioned);
    let timed_out = cluster.spawn_on(0, async {
        let timed_out = crate::timeout(SECOND, connect(address(1))).await.is_err();
        sleep(10 * SECOND).await;
        timed_out
    });
    cluster.sim.run_for(2 * SECOND);
    cluster.link(0, 1, Link::Healthy);
    cluster.sim.run_for(2 * CONNECT_TIMEOUT);
    assert_eq!((timed_out.take(), cluster.received[1].borrow().peers.len()), (Some(true), 0));
}

#[test]
fn slow_link_adds_latency_and_throttled_link_limits_rate() {
    let cluster = TestCluster::new(1);
    cluster.send_soon(1_000);
    cluster.link(0, 1, Link::Slow(5 * SECOND));
    cluster.sim.run_for(5 * SECOND);
    assert_eq!(cluster.bytes_at(1), 0);
    cluster.sim.run_for(SECOND);
    assert!(cluster.received_all(1_000));
    drop(cluster);

    let cluster = TestCluster::new(1);
    cluster.send_soon(LARGE_PAYLOAD);
    cluster.link(0, 1, Link::Throttled(10_000));
    cluster.sim.run_for(SECOND / 2);
    for seconds in 1..20 {
        cluster.sim.run_for(SECOND);
        assert!(
            cluster.bytes_at(1).abs_diff(seconds * 10_000) < 2_000,
            "{} after {seconds} s",
            cluster.bytes_at(1)
        );
    }
    cluster.sim.run_for(2 * SECOND);
    assert!(cluster.received_all(LARGE_PAYLOAD));
}

#[test]
fn kill_resets_immediately_and_power_cut_after_restart() {
    let cluster = TestCluster::new(1);
    let sent = cluster.send_soon(LARGE_PAYLOAD);
    cluster.sim.kill(cluster.machines[1]);
    let connect_result = cluster.spawn_on(0, connect(address(1)));
    cluster.sim.run_for(SECOND);
    assert_eq!(sent.take().unwrap().unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!(connect_result.take(), Some(Err(ErrorKind::ConnectionRefused)));

    cluster.listen(1);
    cluster.sim.run_for(SECOND);
    let sent = cluster.send_soon(LARGE_PAYLOAD);
    cluster.sim.power_cut(cluster.machines[1]);
    let connected = cluster.spawn_on(0, connect(address(1)));
    cluster.sim.run_for(60 * SECOND);
    assert!(sent.borrow().is_none() && connected.borrow().is_none());
    cluster.listen(1);
    cluster.sim.run_for(2 * SECOND);
    assert_eq!(sent.take().unwrap().unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!((connected.take(), cluster.bytes_at(1)), (Some(Ok(())), 0));
}

#[test]
fn blocked_sender_is_reset_when_peer_restarts() {
    let cluster = TestCluster::new(1);
    let sent = cluster.send_soon(LARGE_PAYLOAD);
    cluster.sim.pause(cluster.machines[1]);
    cluster.sim.run_for(5 * SECOND);
    cluster.sim.power_cut(cluster.machines[1]);
    cluster.sim.run_for(5 * SECOND);
    assert!(sent.borrow().is_none());
    cluster.listen(1);
    cluster.sim.run_for(SECOND);
    assert_eq!(sent.take().unwrap().unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
fn connect_is_retried_across_peer_power_cut() {
    let cluster = TestCluster::new(1);
    cluster.link(1, 0, Link::Slow(2 * SECOND));
    let connected = cluster.spawn_on(0, connect(address(1)));
    cluster.sim.run_for(SECOND / 2);
    cluster.sim.power_cut(cluster.machines[1]);
    cluster.sim.run_for(10 * SECOND);
    assert!(connected.borrow().is_none());
    cluster.listen(1);
    cluster.sim.run_for(4 * SECOND);
    assert_eq!(connected.take(), Some(Ok(())));
}

#[test]
fn throttled_data_is_lost_on_power_cut_or_delivered_on_heal() {
    for loses_power in [false, true] {
        let cluster = TestCluster::new(1);
        cluster.send_soon(50_000);
        cluster.link(0, 1, Link::Throttled(2_000));
        cluster.sim.run_for(3 * SECOND);
        if loses_power {
            cluster.sim.power_cut(cluster.machines[0]);
            cluster.listen(0);
        }
        cluster.link(0, 1, Link::Healthy);
        cluster.sim.run_for(SECOND);
        assert!(if loses_power { cluster.bytes_at(1) < 10_000 } else { cluster.received_all(50_000) });
    }
}

#[test]
fn data_stays_ordered_across_link_changes() {
    let links = [
        Link::Healthy,
        Link::Partitioned,
        Link::Slow(SECOND),
        Link::Throttled(100_000),
        Link::MtuBlackHole(1_000),
    ];
    for seed in 1..40 {
        let (cluster, random) = (TestCluster::new(seed), crate::sim::Random::new(seed, "links"));
        cluster.send_soon(LARGE_PAYLOAD);
        for _ in 0..100 {
            let from = random.below(2) as usize;
            cluster.link(from, 1 - from, *random.pick(&links));
            cluster.sim.run_for(Duration::from_millis(random.below(100)));
        }
        cluster.sim.set_all_links(cluster.machines[0], Link::Healthy);
        cluster.sim.run_for(5 * SECOND);
        assert!(cluster.received_all(LARGE_PAYLOAD), "seed {seed}");
    }
}

#[test]
fn pause_stops_process_but_not_os_or_time() {
    let cluster = TestCluster::new(1);
    let woke = cluster.spawn_on(1, async {
        let start = now();
        sleep(SECOND).await;
        start.elapsed()
    });
    cluster.sim.run_for(SECOND / 2);
    cluster.sim.pause(cluster.machines[1]);
    let sent = cluster.send_soon(1_000);
    cluster.sim.run_for(30 * SECOND);
    assert!(
        sent.take().unwrap().is_ok()
            && woke.borrow().is_none()
            && cluster.received[1].borrow().peers.is_empty()
    );
    cluster.sim.resume(cluster.machines[1]);
    cluster.sim.run_for(SECOND);
    assert!(cluster.received_all(1_000) && woke.take().unwrap() > 30 * SECOND);
}

#[test]
fn wall_clocks_are_per_machine() {
    let cluster = TestCluster::new(1);
    cluster.sim.set_wall_clock(cluster.machines[1], -5_000, 0);
    cluster.sim.set_wall_clock(cluster.machines[2], 1_000, 500);
    cluster.sim.run_for(100 * SECOND);
    let skew = [0, 1, 2].map(|index| {
        cluster.spawn_on(index, async { crate::wall_clock_ms() - crate::sim::true_wall_clock_ms() })
    });
    cluster.sim.run_for(SECOND);
    assert_eq!(skew.map(|skew| skew.take().unwrap()), [0, -5_000, 1_050]);
}

#[test]
fn disk_can_be_detached_reattached_and_cloned() {
    let cluster = TestCluster::new(1);
    let [first, second, _] = cluster.machines;
    let step = Rc::new(Cell::new(0));
    let written = step.clone();
    cluster.spawn_on(0, async move {
        let file =
            File::open(Path::new("/file"), &OpenOptions::new().write(true).create(true)).await.unwrap();
        crate::fs::sync_dir(Path::new("/")).await.unwrap();
        for position in [0, 100] {
            file.write_at(pattern(100).into(), position).await.unwrap();
            file.sync_data().await.unwrap();
            written.set(written.get() + 1);
            sleep(SECOND).await;
        }
    });
    assert!(cluster.sim.run_until(now() + SECOND, || step.get() == 1));
    cluster.sim.kill(second);
    cluster.sim.put_disk(second, cluster.sim.clone_disk(first));
    cluster.sim.run_for(5 * SECOND);
    cluster.sim.kill(first);
    let taken = cluster.sim.take_disk(first);
    assert_eq!(
        (cluster.sim.files(first), cluster.sim.files(second)),
        (vec![], vec![("/file".to_owned(), 100)])
    );
    cluster.sim.put_disk(first, taken);
    assert_eq!(cluster.sim.files(first), [("/file".to_owned(), 200)]);
}
