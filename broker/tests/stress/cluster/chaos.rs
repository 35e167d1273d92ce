//! Injects process, network and disk faults into one node per round.
//!
//! Each fault stays in place until all clients have made progress: an idempotent producer, a non-idempotent
//! producer and a consumer group. `TROUBLE_ROUNDS` sets the number of rounds, and `SEED` reproduces the
//! choice of nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use rdkafka::admin::{NewTopic, TopicReplication};
use testkit::admin::Admin;
use testkit::faults::Faults;
use testkit::metrics::sum;
use testkit::records::{
    Record, assert_same, assert_topic_contains, now_ms, poll, producer, random_bytes, reader, send_all,
    send_with,
};
use testkit::{Broker, SetOnDrop, eventually};

use crate::proxy::Network;
use crate::{FAST_RETRY, PARTITIONS, TOPIC, cluster_command, consume_rounds, is_healthy, produce_rounds};

/// Interval between two records to the same partition.
const PRODUCE_INTERVAL: Duration = Duration::from_millis(20);
const PLAIN_TOPIC: &str = "plain";
const FAULTS: [&str; 10] = [
    "isolate",
    "block outbound",
    "block inbound",
    "block one link",
    "disk fails",
    "disk full",
    "disk gone",
    "kill",
    "pause",
    "stop",
];

/// Produces without idempotence and returns the records with their acknowledged offsets. The log may also
/// contain duplicates.
fn produce_plain(bootstrap: &str, count: &AtomicUsize, stop: &AtomicBool) -> Vec<Record> {
    let settings =
        [("acks", "all"), ("linger.ms", "0"), ("socket.timeout.ms", "1000"), ("request.timeout.ms", "1000")];
    let (producer, mut sent) = (producer(bootstrap, &[&FAST_RETRY[..], &settings].concat()), Vec::new());
    while !stop.load(Ordering::SeqCst) {
        let mut records = [Record::new(0, sent.len().to_string().into_bytes())];
        let results = send_with(&producer, PLAIN_TOPIC, &mut records);
        assert!(results[0].is_ok(), "{results:?}");
        sent.extend(records);
        count.fetch_add(1, Ordering::SeqCst);
        std::thread::sleep(Duration::from_millis(20));
    }
    sent
}

fn inject_fault(fault: &str, index: usize, node: &mut Broker, network: &Network, disk: &Faults) {
    let others = [(index + 1) % 3, (index + 2) % 3];
    match fault {
        "isolate" => others
            .into_iter()
            .flat_map(|other| [(index, other), (other, index)])
            .for_each(|(from, to)| network.block(from, to)),
        "block outbound" => others.into_iter().for_each(|other| network.block(index, other)),
        "block inbound" => others.into_iter().for_each(|other| network.block(other, index)),
        "block one link" => network.block(index, others[0]),
        "disk fails" => disk.set(&["sync * EIO", "write * EIO"]),
        "disk full" => disk.set(&["write * ENOSPC", "allocate * ENOSPC"]),
        "pause" => node.pause(),
        "stop" => node.stop(),
        _ => node.kill(),
    }
}

fn heal_fault(fault: &str, node: &mut Broker, network: &Network, disk: &Faults) {
    network.heal();
    disk.set(&[]);
    match fault {
        "disk fails" | "disk full" => node.kill(),
        "disk gone" => std::fs::remove_dir_all(node.data_dir()).unwrap(),
        "kill" | "stop" => {}
        _ => return node.resume(),
    }
    node.restart();
}

#[test]
fn clients_progress_without_loss_under_any_single_node_fault() {
    let env_number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let (seed, rounds) =
        (env_number("SEED").unwrap_or(now_ms() as u64), env_number("TROUBLE_ROUNDS").unwrap_or(7) as usize);
    let (network, disks, mut node_index) =
        (Arc::new(Network::default()), [(); 3].map(|()| Faults::none()), 0..);
    let setup = |port| node_index.next().map(|node| (network.proxy(node, port), disks[node].env())).unwrap();
    let settings = [
        "min.insync.replicas=2",
        "leader.imbalance.check.interval.seconds=1",
        "cluster.replace.lost.disk=true",
        "offsets.topic.num.partitions=3",
    ];
    let mut nodes: [Broker; 3] = Broker::launch_cluster_with(setup, &settings);
    network.set_pids(nodes.iter().map(Broker::pid).collect());
    nodes.iter().for_each(Broker::wait_ready);
    let (bootstrap, mut random) = (nodes.each_ref().map(Broker::bootstrap).join(","), Rng::with_seed(seed));
    for (topic, partitions) in [(TOPIC, PARTITIONS), (PLAIN_TOPIC, 1)] {
        Admin::new(&nodes[1])
            .try_create(&NewTopic::new(topic, partitions, TopicReplication::Fixed(-1)))
            .unwrap();
    }
    let ([idempotent, plain, consumed], [stop, producers_done]) =
        ([0; 3].map(AtomicUsize::new), [false; 2].map(AtomicBool::new));
    let await_progress = |what: &str| {
        for count in [&idempotent, &plain] {
            let before = count.load(Ordering::SeqCst);
            eventually(&format!("producers make progress: {what}"), || {
                count.load(Ordering::SeqCst) > before + 2
            });
        }
        let written = idempotent.load(Ordering::SeqCst) * PARTITIONS as usize;
        eventually(&format!("the group makes progress: {what}"), || {
            consumed.load(Ordering::SeqCst) >= written
        });
    };
    let (sent, received, plain_acked) = std::thread::scope(|scope| {
        let (stop_guard, _reader_guard) = (SetOnDrop(&stop), SetOnDrop(&producers_done));
        let writers = (
            scope.spawn(|| produce_rounds(&bootstrap, &idempotent, &stop, PRODUCE_INTERVAL)),
            scope.spawn(|| produce_plain(&bootstrap, &plain, &stop)),
        );
        let reader = scope.spawn(|| consume_rounds(&bootstrap, &idempotent, &producers_done, &consumed));
        for round in 0..rounds {
            let all_are_voters = || matches!(cluster_command(&nodes[0], &["status"]), (0, output) if !output.contains("observer"));
            eventually("the cluster is healthy", || nodes.iter().all(is_healthy) && all_are_voters());
            await_progress("the cluster is healthy");
            let (index, fault, started) = (random.usize(..3), FAULTS[round % FAULTS.len()], Instant::now());
            inject_fault(fault, index, &mut nodes[index], &network, &disks[index]);
            await_progress(&format!("seed {seed}, round {round}, node {}: {fault}", index + 1));
            println!("{fault}: all clients made progress after {} ms", started.elapsed().as_millis());
            if fault == "isolate" {
                eventually("the isolated node reports not ready", || {
                    sum(&nodes[index], "corelane_ready") < 1.0
                });
            }
            heal_fault(fault, &mut nodes[index], &network, &disks[index]);
            network.set_pids(nodes.iter().map(Broker::pid).collect());
        }
        drop(stop_guard);
        let written = (writers.0.join().unwrap().0, writers.1.join().unwrap());
        producers_done.store(true, Ordering::SeqCst);
        (written.0, reader.join().unwrap(), written.1)
    });
    assert_same(&sent, &received);
    assert_topic_contains(&bootstrap, TOPIC, PARTITIONS, &sent);
    let plain_log =
        poll(&reader(&bootstrap, PLAIN_TOPIC, 1), plain_acked.last().unwrap().offset.unwrap() as usize + 1);
    assert!(
        plain_acked.iter().all(|record| plain_log[record.offset.unwrap() as usize].value == record.value),
        "seed {seed}"
    );
    println!("{rounds} rounds from seed {seed}: {} and {} records", sent.len(), plain_acked.len());
}

#[test]
fn saturated_network_delays_replication_without_elections() {
    let (network, disk, mut node_index) = (Arc::new(Network::default()), Faults::none(), 0..);
    let setup = |port| (network.proxy(node_index.next().unwrap(), port), disk.env());
    let nodes: [Broker; 3] = Broker::launch_cluster_with(setup, &["message.max.bytes=20000000"]);
    nodes.iter().for_each(Broker::wait_ready);
    Admin::new(&nodes[0]).try_create(&NewTopic::new(TOPIC, 1, TopicReplication::Fixed(3))).unwrap();
    network.rate.store(2 << 20, Ordering::SeqCst);
    // The first record takes longer to transfer than the replication stream's idle timeout, and all of them
    // together take longer than a leader waits for its followers.
    let (mut random, settings) = (Rng::with_seed(1), [("acks", "1")]);
    let mut sent = [7, 1, 1, 1, 1, 1, 1, 1].map(|mib| Record::new(0, random_bytes(&mut random, mib << 20)));
    for record in sent.chunks_mut(1) {
        send_all(nodes[0].bootstrap(), TOPIC, &settings, record);
    }
    assert_topic_contains(nodes[0].bootstrap(), TOPIC, 1, &sent);
    assert_eq!(nodes.each_ref().map(|node| sum(node, "corelane_leader_elections_total") as u32), [0; 3]);
}
