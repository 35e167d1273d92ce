//! Failover and recovery of a cluster with many replicated topics.
//!
//! `CLUSTER_TOPICS` sets the number of topics. If `FAILOVER_SECONDS_MAX` is set, the failover must also finish
//! within that time, which needs an optimized build and an otherwise idle machine.

use std::time::{Duration, Instant};

use testkit::client::Client;
use testkit::{Broker, eventually_within, metrics};
use wire::kafka::Str;
use wire::kafka::create_topics::{CreatableTopic, CreateTopicsRequest};
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::metadata::{ListingRequest, MetadataRequest, MetadataResponsePartition};

use crate::start_cluster;

/// The time allowed for each phase, even with an unoptimized build on a busy machine.
const PHASE_TIMEOUT: Duration = Duration::from_secs(120);
const TOPICS_PER_REQUEST: usize = 2_000;
/// The approximate number of topics that are polled while a failover is timed.
const SAMPLE_TOPICS: usize = 300;

fn create_topics(node: &Broker, names: &[Str]) {
    let mut client = Client::connect(node.bootstrap());
    let topic = |name: &Str| CreatableTopic {
        name: name.clone(),
        num_partitions: 1,
        replication_factor: 3,
        ..Default::default()
    };
    for names in names.chunks(TOPICS_PER_REQUEST) {
        let request = CreateTopicsRequest { topics: names.iter().map(topic).collect(), ..Default::default() };
        let response = client.call(5, &request);
        assert_eq!(response.topics.iter().find(|topic| topic.error_code != 0), None);
    }
}

/// Returns how many of the topics `node` serves as their established leader.
fn count_served(node: &Broker, names: &[Str]) -> usize {
    let mut client = Client::connect(node.bootstrap());
    let topic = |name: &Str| ListOffsetsTopic {
        name: name.clone(),
        partitions: vec![ListOffsetsPartition { timestamp: -1, ..Default::default() }],
    };
    let count = |names: &[Str]| {
        let topics = names.iter().map(topic).collect();
        let response = client.call(5, &ListOffsetsRequest { replica_id: -1, topics, ..Default::default() });
        response.topics.iter().filter(|topic| topic.partitions[0].error_code == 0).count()
    };
    names.chunks(TOPICS_PER_REQUEST).map(count).sum()
}

/// Waits until `condition` holds, and prints how long that took.
fn time_phase(what: &str, condition: impl FnMut() -> bool) {
    let started = Instant::now();
    eventually_within(PHASE_TIMEOUT, what, condition);
    println!("{what} after {:.1?}", started.elapsed());
}

/// Waits until `nodes` serve all topics, each within a tenth of an even share.
fn wait_until_balanced(nodes: &[Broker], names: &[Str]) {
    let even = names.len() / nodes.len();
    time_phase("all topics are served and leadership is balanced", || {
        let counts: Vec<usize> = nodes.iter().map(|node| count_served(node, names)).collect();
        counts.iter().sum::<usize>() == names.len()
            && counts.iter().all(|count| count.abs_diff(even) < even / 10)
    });
}

fn all_partitions(node: &Broker, predicate: impl Fn(&MetadataResponsePartition) -> bool) -> bool {
    let (mut client, mut first_name) = (Client::connect(node.bootstrap()), Str::default());
    loop {
        let listing = ListingRequest { partitions_max: 50_000, first_name, ..Default::default() };
        let page = client.call(9, &MetadataRequest { topics: None, listing, ..Default::default() });
        let all_match = page.topics.iter().flat_map(|topic| &topic.partitions).all(&predicate);
        first_name = page.listing.next_name;
        if !all_match || first_name.is_empty() {
            return all_match;
        }
    }
}

#[test]
fn many_topics_fail_over_evenly_and_recover_without_fencing_healthy_nodes() {
    let count: usize = std::env::var("CLUSTER_TOPICS").map_or(5_000, |count| count.parse().unwrap());
    let names: Vec<Str> = (0..count).map(|number| Str::from(format!("device-{number:08}"))).collect();
    // Include the last topics, because their elections finish last. The step is not a multiple of three.
    let sample: Vec<Str> = names.iter().rev().step_by(count / SAMPLE_TOPICS / 3 * 3 + 1).cloned().collect();
    // All three nodes would pin their shard to the same CPU.
    let settings = ["cores.pin=false", "leader.imbalance.check.interval.seconds=2"];
    let mut nodes: [Broker; 3] = start_cluster(&settings);
    create_topics(&nodes[0], &names);
    wait_until_balanced(&nodes, &names);
    assert!(all_partitions(&nodes[0], |partition| partition.leader_epoch == 0), "a leader has changed");

    let killed_at = Instant::now();
    nodes[2].kill();
    time_phase("the sampled topics have failed over", || {
        nodes[..2].iter().map(|node| count_served(node, &sample)).sum::<usize>() == sample.len()
    });
    let failover = killed_at.elapsed();
    if let Ok(seconds) = std::env::var("FAILOVER_SECONDS_MAX") {
        assert!(failover.as_secs_f64() < seconds.parse().unwrap(), "the failover took {failover:?}");
    }
    wait_until_balanced(&nodes[..2], &names);
    // Let the ISRs start to shrink. Metadata responses do not show this, because they omit fenced nodes.
    std::thread::sleep(Duration::from_secs(4));

    let reopenings = |node: &Broker| metrics::sum(node, "corelane_replication_reopenings_total") as usize;
    let reopenings_before = reopenings(&nodes[0]);
    nodes[2].restart();
    let rejected = reopenings(&nodes[0]).saturating_sub(reopenings_before);
    assert!(rejected < count / 2, "the starting node has rejected {rejected} replication sessions");
    time_phase("the ISRs are full", || all_partitions(&nodes[0], |partition| partition.isr_nodes.len() == 3));
    time_phase("the preferred leaders have returned", || {
        all_partitions(&nodes[0], |partition| partition.leader_id == partition.replica_nodes[0])
    });
    wait_until_balanced(&nodes, &names);

    // A node that is fenced loses its leaderships, so the epochs show whether that ever happened.
    let is_undisturbed = |partition: &MetadataResponsePartition| {
        partition.replica_nodes[0] == 3 || partition.leader_epoch == 0
    };
    assert!(all_partitions(&nodes[0], is_undisturbed), "a healthy node has lost a leadership");
    assert!(!nodes[2].log().contains("fencing an unresponsive node"));
    let fences = nodes[..2].iter().map(|node| node.log().matches("fencing an unresponsive node").count());
    assert_eq!(fences.sum::<usize>(), 1, "only the killed node may be fenced");
}
