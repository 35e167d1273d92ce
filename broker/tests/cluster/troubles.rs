//! Round after round something happens to a node, its cables or its disk, and stays so until all clients have gone on: an idempotent producer,
//! a plain one, and a group. `TROUBLE_ROUNDS` says how many; `SEED` repeats their order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rdkafka::admin::{NewTopic, TopicReplication};

use crate::relay::Cables;
use crate::support::admin::{Admin, eventually};
use crate::support::faults::Faults;
use crate::support::figures::sum;
use crate::support::records::{
    Random, Record, assert_same, assert_topic_holds, now_ms, poll, producer, reader, send_all, send_by,
};
use crate::support::{Broker, SetAtEnd};
use crate::{PARTITIONS, QUICK, TOPIC, ask, is_whole, read, write};

/// Between two records of a partition.
const PAUSE: Duration = Duration::from_millis(20);
const PLAIN: &str = "plain";
const TROUBLES: [&str; 10] =
    ["cut off", "mute", "deaf", "one cable", "disk fails", "disk full", "disk gone", "kill", "pause", "stop"];

/// Without idempotence: what it was told of each record, which may be there twice.
fn write_plain(bootstrap: &str, (count, stop): (&AtomicUsize, &AtomicBool)) -> Vec<Record> {
    let settings =
        [("acks", "all"), ("linger.ms", "0"), ("socket.timeout.ms", "1000"), ("request.timeout.ms", "1000")];
    let (producer, mut sent) = (producer(bootstrap, &[&QUICK[..], &settings].concat()), Vec::new());
    while !stop.load(Ordering::SeqCst) {
        let mut records = [Record::new(0, sent.len().to_string().into_bytes())];
        let answers = send_by(&producer, PLAIN, &mut records);
        assert!(answers[0].is_ok(), "{answers:?}");
        sent.extend(records);
        count.fetch_add(1, Ordering::SeqCst);
        std::thread::sleep(Duration::from_millis(20));
    }
    sent
}

fn begin(trouble: &str, (at, node): (usize, &mut Broker), (cables, disk): (&Cables, &Faults)) {
    let others = [(at + 1) % 3, (at + 2) % 3];
    match trouble {
        "cut off" => others
            .into_iter()
            .flat_map(|other| [(at, other), (other, at)])
            .for_each(|(from, to)| cables.cut(from, to)),
        "mute" => others.into_iter().for_each(|other| cables.cut(at, other)),
        "deaf" => others.into_iter().for_each(|other| cables.cut(other, at)),
        "one cable" => cables.cut(at, others[0]),
        "disk fails" => disk.set(&["sync * EIO", "write * EIO"]),
        "disk full" => disk.set(&["write * ENOSPC", "allocate * ENOSPC"]),
        "pause" => node.freeze(),
        "stop" => node.stop(),
        _ => node.kill(),
    }
}

fn end(trouble: &str, node: &mut Broker, (cables, disk): (&Cables, &Faults)) {
    cables.mend();
    disk.set(&[]);
    match trouble {
        "disk fails" | "disk full" => node.kill(),
        "disk gone" => std::fs::remove_dir_all(node.data_dir()).unwrap(),
        "kill" | "stop" => {}
        _ => return node.thaw(),
    }
    node.restart();
}

#[test]
fn clients_go_on_whatever_happens_to_one_node_and_nothing_is_lost() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let (seed, rounds) =
        (number("SEED").unwrap_or(now_ms() as u64), number("TROUBLE_ROUNDS").unwrap_or(7) as usize);
    let (cables, disks, mut made) = (Arc::new(Cables::default()), [(); 3].map(|()| Faults::none()), 0..);
    let behind = |port| made.next().map(|node| (cables.relay(node, port), disks[node].env())).unwrap();
    let settings = [
        "min.insync.replicas=2",
        "leader.imbalance.check.interval.seconds=1",
        "cluster.replace.lost.disk=true",
        "offsets.topic.num.partitions=3",
    ];
    let mut nodes: [Broker; 3] = Broker::launch_behind(behind, &settings);
    cables.set_pids(nodes.iter().map(Broker::pid).collect());
    nodes.iter().for_each(Broker::wait_ready);
    let (bootstrap, mut random) = (nodes.each_ref().map(Broker::bootstrap).join(","), Random::new(seed));
    for (topic, partitions) in [(TOPIC, PARTITIONS), (PLAIN, 1)] {
        Admin::new(&nodes[1])
            .try_create(&NewTopic::new(topic, partitions, TopicReplication::Fixed(-1)))
            .unwrap();
    }
    let ([exact, plain, consumed], [stop, is_written]) =
        ([0; 3].map(AtomicUsize::new), [false; 2].map(AtomicBool::new));
    let goes_on = |what: &str| {
        for count in [&exact, &plain] {
            let before = count.load(Ordering::SeqCst);
            eventually(&format!("producers go on: {what}"), || count.load(Ordering::SeqCst) > before + 2);
        }
        let written = exact.load(Ordering::SeqCst) * PARTITIONS as usize;
        eventually(&format!("the group goes on: {what}"), || consumed.load(Ordering::SeqCst) >= written);
    };
    let (sent, got, told) = std::thread::scope(|scope| {
        let (ends, _reader_ends) = (SetAtEnd(&stop), SetAtEnd(&is_written));
        let writers = (
            scope.spawn(|| write(&bootstrap, (&exact, &stop), PAUSE)),
            scope.spawn(|| write_plain(&bootstrap, (&plain, &stop))),
        );
        let reader = scope.spawn(|| read(&bootstrap, (&exact, &is_written), &consumed));
        for round in 0..rounds {
            let all_vote = || matches!(ask(&nodes[0], &["status"]), (0, said) if !said.contains("observer"));
            eventually("all is well", || nodes.iter().all(is_whole) && all_vote());
            goes_on("all is well");
            let (at, trouble, began) =
                (random.below(3) as usize, TROUBLES[round % TROUBLES.len()], Instant::now());
            begin(trouble, (at, &mut nodes[at]), (&cables, &disks[at]));
            goes_on(&format!("seed {seed}, round {round}, node {}: {trouble}", at + 1));
            println!("{trouble}: all go on after {} ms", began.elapsed().as_millis());
            if trouble == "cut off" {
                eventually("it is not ready", || sum(&nodes[at], "corelane_ready") < 1.0);
            }
            end(trouble, &mut nodes[at], (&cables, &disks[at]));
            cables.set_pids(nodes.iter().map(Broker::pid).collect());
        }
        drop(ends);
        let written = (writers.0.join().unwrap().0, writers.1.join().unwrap());
        is_written.store(true, Ordering::SeqCst);
        (written.0, reader.join().unwrap(), written.1)
    });
    assert_same(&sent, &got);
    assert_topic_holds(&bootstrap, TOPIC, PARTITIONS, &sent);
    let there = poll(&reader(&bootstrap, PLAIN, 1), told.last().unwrap().offset.unwrap() as usize + 1);
    assert!(
        told.iter().all(|record| there[record.offset.unwrap() as usize].value == record.value),
        "seed {seed}"
    );
    println!("{rounds} rounds from seed {seed}: {} and {} records", sent.len(), told.len());
}

#[test]
fn what_is_more_than_the_cables_carry_gets_there_later_and_costs_no_leader() {
    let (cables, disk, mut made) = (Arc::new(Cables::default()), Faults::none(), 0..);
    let behind = |port| (cables.relay(made.next().unwrap(), port), disk.env());
    let nodes: [Broker; 3] = Broker::launch_behind(behind, &["message.max.bytes=20000000"]);
    nodes.iter().for_each(Broker::wait_ready);
    Admin::new(&nodes[0]).try_create(&NewTopic::new(TOPIC, 1, TopicReplication::Fixed(3))).unwrap();
    cables.rate.store(2 << 20, Ordering::SeqCst);
    // The first takes longer than a stream may be silent, and all of them longer than a leader waits for its followers.
    let (mut random, settings) = (Random::new(1), [("acks", "1")]);
    let mut sent = [7, 1, 1, 1, 1, 1, 1, 1].map(|mib| Record::new(0, random.bytes(mib << 20)));
    for record in sent.chunks_mut(1) {
        send_all(nodes[0].bootstrap(), TOPIC, &settings, record);
    }
    assert_topic_holds(nodes[0].bootstrap(), TOPIC, 1, &sent);
    assert_eq!(nodes.each_ref().map(|node| sum(node, "corelane_leaderships_begun_total") as u32), [0; 3]);
}
