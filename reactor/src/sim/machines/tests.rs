use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;

use super::*;
use crate::sim::Options;
use crate::sim::links::CONNECT_WAIT_MAX;
use crate::{File, ListenOptions, OpenOptions, Priority, TcpListener, TcpStream, now, sleep};

const SECOND: Duration = Duration::from_secs(1);
/// More than a connection's window.
const MUCH: usize = 200_000;

/// What a machine's listener has been through.
#[derive(Default)]
struct Heard {
    peers: Vec<SocketAddr>,
    bytes: Vec<u8>,
    ends: usize,
}

/// Machines at 10.0.0.1 and so on, each with a listener at the same port that takes all.
struct Bed {
    sim: Simulation,
    machines: [MachineId; 3],
    heard: [Rc<RefCell<Heard>>; 3],
}

fn address(index: usize) -> SocketAddr {
    ([10, 0, 0, 1 + index as u8], 9092).into()
}

fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|index| (index % 251) as u8).collect()
}

impl Bed {
    fn new(seed: u64) -> Bed {
        let sim = Simulation::new(Options::new(seed));
        let machines = [0, 1, 2].map(|index| {
            let machine = sim.machine(1 << 30, None);
            sim.set_address(machine, address(index).ip());
            machine
        });
        let bed = Bed { sim, machines, heard: Default::default() };
        (0..3).for_each(|index| bed.listen(index));
        bed.sim.run_for(SECOND);
        bed
    }

    fn listen(&self, index: usize) {
        let heard = self.heard[index].clone();
        self.sim.start(self.machines[index], move || async move {
            let listener =
                TcpListener::bind("0.0.0.0:9092".parse().unwrap(), &ListenOptions::default()).unwrap();
            loop {
                let (stream, peer) = listener.accept().await.unwrap();
                heard.borrow_mut().peers.push(peer);
                crate::spawn(Priority::Latency, "take", take(stream, heard.clone())).detach();
            }
        });
    }

    /// Runs something on a machine; its result, once there is one.
    fn on<T: 'static>(
        &self,
        index: usize,
        work: impl Future<Output = T> + 'static,
    ) -> Rc<RefCell<Option<T>>> {
        let result = Rc::new(RefCell::new(None));
        let place = result.clone();
        self.sim.start(self.machines[index], move || async move {
            let done = work.await;
            *place.borrow_mut() = Some(done);
        });
        result
    }

    /// Machine 0 connects to machine 1 now, and a second from now sends so many bytes in ten pieces and closes.
    fn send_soon(&self, length: usize) -> Rc<RefCell<Option<io::Result<()>>>> {
        let sent = self.on(0, async move {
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
        self.heard[index].borrow().bytes.len()
    }

    fn has_all(&self, length: usize) -> bool {
        let heard = self.heard[1].borrow();
        heard.bytes == pattern(length) && heard.ends == 1
    }
}

async fn take(stream: TcpStream, heard: Rc<RefCell<Heard>>) {
    while let Ok(bytes) = stream.recv().await {
        if bytes.is_empty() {
            heard.borrow_mut().ends += 1;
            return;
        }
        heard.borrow_mut().bytes.extend_from_slice(&bytes);
    }
}

async fn connect(to: SocketAddr) -> Result<(), ErrorKind> {
    TcpStream::connect(to).await.map(drop).map_err(|error| error.kind())
}

#[test]
fn an_address_leads_to_its_machine_and_loopback_to_the_own() {
    let bed = Bed::new(1);
    let all = [address(2), "127.0.0.1:9092".parse().unwrap(), "10.0.0.2:1".parse().unwrap(), address(9)];
    let results = all.map(|to| bed.on(0, connect(to)));
    let bound = bed.on(0, async {
        TcpListener::bind(address(1), &ListenOptions::default()).err().map(|error| error.kind())
    });
    bed.sim.run_for(CONNECT_WAIT_MAX / 2);
    assert_eq!(*results[3].borrow(), None, "nobody refuses for an address that nobody has");
    bed.sim.run_for(CONNECT_WAIT_MAX);
    let wanted = [Ok(()), Ok(()), Err(ErrorKind::ConnectionRefused), Err(ErrorKind::TimedOut)];
    assert_eq!(results.map(|result| result.take().unwrap()), wanted);
    let peers = bed
        .heard
        .each_ref()
        .map(|heard| heard.borrow().peers.iter().map(|peer| peer.ip().to_string()).collect::<String>());
    assert_eq!(peers, ["127.0.0.1", "", "10.0.0.1"]);
    assert_eq!(bound.take(), Some(Some(ErrorKind::AddrNotAvailable)));
}

#[test]
fn a_cut_holds_bytes_back_and_they_come_in_order_when_it_is_mended() {
    for (seed, length) in (1..40).zip([MUCH, 1_000].into_iter().cycle()) {
        let bed = Bed::new(seed);
        bed.send_soon(length);
        bed.link(0, 1, Link::Silent);
        let other = bed.on(0, connect(address(2)));
        bed.sim.run_for(1_000 * SECOND);
        assert_eq!((bed.bytes_at(1), bed.heard[1].borrow().ends, other.take()), (0, 0, Some(Ok(()))));
        bed.link(0, 1, Link::Open);
        bed.sim.run_for(SECOND);
        assert!(bed.has_all(length), "seed {seed}");
    }
}

#[test]
fn when_only_the_way_back_is_cut_a_window_gets_through_and_no_connection_is_made() {
    let bed = Bed::new(1);
    let sent = bed.send_soon(MUCH);
    bed.link(1, 0, Link::Silent);
    let connected = [bed.on(0, connect(address(1))), bed.on(1, connect(address(0)))];
    bed.sim.run_for(10 * SECOND);
    assert_eq!(bed.bytes_at(1), 64 << 10);
    assert!(sent.borrow().is_none() && connected.iter().all(|each| each.borrow().is_none()));
    bed.link(1, 0, Link::Open);
    bed.sim.run_for(2 * SECOND);
    assert_eq!(bed.heard[1].borrow().bytes, pattern(MUCH));
    assert_eq!(connected.map(|each| each.take()), [Some(Ok(())); 2]);
}

#[test]
fn a_connect_that_was_given_up_makes_no_connection_later() {
    let bed = Bed::new(1);
    bed.link(0, 1, Link::Silent);
    let gave_up = bed.on(0, async {
        let gave_up = crate::timeout(SECOND, connect(address(1))).await.is_err();
        sleep(10 * SECOND).await;
        gave_up
    });
    bed.sim.run_for(2 * SECOND);
    bed.link(0, 1, Link::Open);
    bed.sim.run_for(2 * CONNECT_WAIT_MAX);
    assert_eq!((gave_up.take(), bed.heard[1].borrow().peers.len()), (Some(true), 0));
}

#[test]
fn a_slow_link_takes_its_time_and_a_thin_one_its_rate() {
    let bed = Bed::new(1);
    bed.send_soon(1_000);
    bed.link(0, 1, Link::Slow(5 * SECOND));
    bed.sim.run_for(5 * SECOND);
    assert_eq!(bed.bytes_at(1), 0);
    bed.sim.run_for(SECOND);
    assert!(bed.has_all(1_000));
    drop(bed);

    let bed = Bed::new(1);
    bed.send_soon(MUCH);
    bed.link(0, 1, Link::Thin(10_000));
    bed.sim.run_for(SECOND / 2);
    for seconds in 1..20 {
        bed.sim.run_for(SECOND);
        assert!(bed.bytes_at(1).abs_diff(seconds * 10_000) < 2_000, "{} after {seconds} s", bed.bytes_at(1));
    }
    bed.sim.run_for(2 * SECOND);
    assert!(bed.has_all(MUCH));
}

#[test]
fn a_kill_is_heard_of_at_once_and_a_power_cut_when_the_machine_is_back() {
    let bed = Bed::new(1);
    let sent = bed.send_soon(MUCH);
    bed.sim.kill(bed.machines[1]);
    let refused = bed.on(0, connect(address(1)));
    bed.sim.run_for(SECOND);
    assert_eq!(sent.take().unwrap().unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!(refused.take(), Some(Err(ErrorKind::ConnectionRefused)));

    bed.listen(1);
    bed.sim.run_for(SECOND);
    let sent = bed.send_soon(MUCH);
    bed.sim.power_cut(bed.machines[1]);
    let connected = bed.on(0, connect(address(1)));
    bed.sim.run_for(60 * SECOND);
    assert!(sent.borrow().is_none() && connected.borrow().is_none());
    bed.listen(1);
    bed.sim.run_for(2 * SECOND);
    assert_eq!(sent.take().unwrap().unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!((connected.take(), bed.bytes_at(1)), (Some(Ok(())), 0));
}

#[test]
fn who_waits_for_room_at_a_machine_that_loses_its_power_is_reset_when_it_is_back() {
    let bed = Bed::new(1);
    let sent = bed.send_soon(MUCH);
    bed.sim.pause(bed.machines[1]);
    bed.sim.run_for(5 * SECOND);
    bed.sim.power_cut(bed.machines[1]);
    bed.sim.run_for(5 * SECOND);
    assert!(sent.borrow().is_none());
    bed.listen(1);
    bed.sim.run_for(SECOND);
    assert_eq!(sent.take().unwrap().unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
fn a_machine_that_loses_its_power_during_a_connect_refuses_nothing_and_is_called_again() {
    let bed = Bed::new(1);
    bed.link(1, 0, Link::Slow(2 * SECOND));
    let connected = bed.on(0, connect(address(1)));
    bed.sim.run_for(SECOND / 2);
    bed.sim.power_cut(bed.machines[1]);
    bed.sim.run_for(10 * SECOND);
    assert!(connected.borrow().is_none());
    bed.listen(1);
    bed.sim.run_for(4 * SECOND);
    assert_eq!(connected.take(), Some(Ok(())));
}

#[test]
fn what_waits_for_a_thin_link_goes_with_its_machine_and_comes_at_once_when_the_link_is_open() {
    for loses_power in [false, true] {
        let bed = Bed::new(1);
        bed.send_soon(50_000);
        bed.link(0, 1, Link::Thin(2_000));
        bed.sim.run_for(3 * SECOND);
        if loses_power {
            bed.sim.power_cut(bed.machines[0]);
            bed.listen(0);
        }
        bed.link(0, 1, Link::Open);
        bed.sim.run_for(SECOND);
        assert!(if loses_power { bed.bytes_at(1) < 10_000 } else { bed.has_all(50_000) });
    }
}

#[test]
fn bytes_stay_in_order_however_links_change() {
    let links = [Link::Open, Link::Silent, Link::Slow(SECOND), Link::Thin(100_000), Link::Narrow(1_000)];
    for seed in 1..40 {
        let (bed, random) = (Bed::new(seed), crate::sim::Random::new(seed, "links"));
        bed.send_soon(MUCH);
        for _ in 0..100 {
            let from = random.below(2) as usize;
            bed.link(from, 1 - from, *random.pick(&links));
            bed.sim.run_for(Duration::from_millis(random.below(100)));
        }
        bed.sim.set_cable(bed.machines[0], Link::Open);
        bed.sim.run_for(5 * SECOND);
        assert!(bed.has_all(MUCH), "seed {seed}");
    }
}

#[test]
fn a_paused_process_does_nothing_while_its_system_and_time_go_on() {
    let bed = Bed::new(1);
    let woke = bed.on(1, async {
        let began = now();
        sleep(SECOND).await;
        began.elapsed()
    });
    bed.sim.run_for(SECOND / 2);
    bed.sim.pause(bed.machines[1]);
    let sent = bed.send_soon(1_000);
    bed.sim.run_for(30 * SECOND);
    assert!(
        sent.take().unwrap().is_ok() && woke.borrow().is_none() && bed.heard[1].borrow().peers.is_empty()
    );
    bed.sim.resume(bed.machines[1]);
    bed.sim.run_for(SECOND);
    assert!(bed.has_all(1_000) && woke.take().unwrap() > 30 * SECOND);
}

#[test]
fn each_machine_has_its_wall_clock() {
    let bed = Bed::new(1);
    bed.sim.set_wall_clock(bed.machines[1], -5_000, 0);
    bed.sim.set_wall_clock(bed.machines[2], 1_000, 500);
    bed.sim.run_for(100 * SECOND);
    let wrong = [0, 1, 2]
        .map(|index| bed.on(index, async { crate::wall_clock_ms() - crate::sim::right_wall_clock_ms() }));
    bed.sim.run_for(SECOND);
    assert_eq!(wrong.map(|wrong| wrong.take().unwrap()), [0, -5_000, 1_050]);
}

#[test]
fn a_disk_is_taken_out_put_back_and_cloned() {
    let bed = Bed::new(1);
    let [first, second, _] = bed.machines;
    let step = Rc::new(Cell::new(0));
    let written = step.clone();
    bed.on(0, async move {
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
    assert!(bed.sim.run_until(now() + SECOND, || step.get() == 1));
    bed.sim.kill(second);
    bed.sim.put_disk(second, bed.sim.clone_disk(first));
    bed.sim.run_for(5 * SECOND);
    bed.sim.kill(first);
    let taken = bed.sim.take_disk(first);
    assert_eq!((bed.sim.files(first), bed.sim.files(second)), (vec![], vec![("/file".to_owned(), 100)]));
    bed.sim.put_disk(first, taken);
    assert_eq!(bed.sim.files(first), [("/file".to_owned(), 200)]);
}
