//! Checks shared subscriptions across several coordinators, of which some are unavailable.

use super::*;
use crate::routes::RouteKey;

const COUNT: i32 = 4;
const GROUP: &str = "$share/g/t";

struct Cluster(Vec<Harness>);

impl Cluster {
    fn new() -> Self {
        let start = |partition| {
            let mut harness = Harness::new();
            (harness.state.partition, harness.state.partition_count) = (partition, COUNT);
            harness.fail_over();
            harness
        };
        Self((0..COUNT).map(start).collect())
    }

    /// Returns a coordinator, which sees the current marks of the others.
    fn at(&mut self, partition: i32) -> &mut Harness {
        let mark = RouteKey::unannounced_to(partition);
        let marked: PartitionSet = (0..COUNT)
            .filter(|other| self.0[*other as usize].state.first_route_from(mark) == Some(mark))
            .collect();
        let harness = &mut self.0[partition as usize];
        harness.state.find_unannounced = Box::new(move |_| marked);
        harness
    }

    fn transfer(&mut self, source: i32, target: i32) {
        let relays = self.at(source).state.next_relays(target);
        if let Some((last, _)) = relays.last() {
            while !self.at(target).step(|state| state.accept(source, &relays)) {}
            self.at(source).step(|state| state.finish_relays(target, *last));
        }
    }

    /// Empties the lanes between `partitions`.
    fn settle(&mut self, partitions: PartitionSet) {
        while let Some(source) =
            partitions.iter().find(|it| self.at(*it).state.busy_lanes().intersects(partitions))
        {
            partitions.iter().for_each(|target| self.transfer(source, target));
        }
    }

    fn publish(&mut self, assigner: i32) {
        assert_eq!(self.at(assigner).publish(message("t")), Reply::Done);
    }

    fn queued(&self) -> Vec<usize> {
        self.0.iter().map(|harness| harness.state.usage().queued_messages).collect()
    }
}

#[test]
fn group_needs_no_coordinator_without_members() {
    for down in 0..COUNT {
        let (mut cluster, up) = (Cluster::new(), PartitionSet::all(COUNT) - PartitionSet::only(down));
        let [leaver, stayer, publisher] = [1, 2, 3].map(|distance| (down + distance) % COUNT);
        cluster.at(leaver).subscriber("a", GROUP);
        cluster.at(stayer).subscriber("b", GROUP);
        cluster.settle(up);
        (0..4).for_each(|_| cluster.publish(publisher));
        cluster.settle(up);
        assert_eq!(cluster.queued()[stayer as usize], 2);
        cluster.at(leaver).step(|state| state.delete(&name("a")));
        cluster.settle(up);
        assert_eq!(cluster.queued()[stayer as usize], 4);
    }
}

#[test]
fn message_of_another_protocol_waits_only_for_the_lanes_of_its_members() {
    let mut cluster = Cluster::new();
    cluster.at(1).subscriber("a", GROUP);
    cluster.at(2).subscriber("b", "$share/h/t");
    cluster.settle(PartitionSet::all(3));
    assert!(cluster.at(1).state.busy_lanes().contains(3));
    let mut publication = message("t");
    Arc::make_mut(&mut publication.origin).client_id.clear();
    let reply = cluster.at(1).run(Command::Publish(Arc::new(publication), None, Assigns::Only));
    assert_eq!(reply, Reply::Assigned { is_full: false, lanes: [1, 2].into_iter().collect() });
}

#[test]
fn each_group_gets_a_publication_once_however_late_its_members_are_announced() {
    for seed in 0..300 {
        let (mut cluster, mut random) = (Cluster::new(), fastrand::Rng::with_seed(seed));
        for (partition, filter) in [(0, GROUP), (1, GROUP), (2, "$share/h/#"), (3, "$share/h/#")] {
            cluster.at(partition).subscriber("a", filter);
        }
        let (mut published, departure) = (0, random.u32(..40));
        for round in 0..40 {
            let partition = random.i32(0..COUNT);
            match random.u8(..6) {
                _ if round == departure => _ = cluster.at(partition).step(|state| state.delete(&name("a"))),
                // A failover makes messages count as sent, which still lets them return at QoS 1.
                0 => cluster.at(partition).fail_over(),
                1 | 2 => {
                    cluster.publish(partition);
                    published += 1;
                }
                _ => cluster.transfer(partition, random.i32(0..COUNT)),
            }
        }
        cluster.settle(PartitionSet::all(COUNT));
        let queued = cluster.queued();
        assert_eq!([queued[0] + queued[1], queued[2] + queued[3]], [published; 2], "seed {seed}");
        assert!(cluster.0.iter().all(|harness| harness.state.relays.joining.is_empty()));
    }
}

#[test]
fn restore_announces_members_once_to_coordinators_with_older_backups() {
    let (mut cluster, all) = (Cluster::new(), PartitionSet::all(COUNT));
    let start_in = |harness: &mut Harness, topic: u8| {
        harness.step(|state| state.set_topic([topic; 16]));
        harness.step(State::announce_members);
    };
    start_in(cluster.at(0), 1);
    cluster.at(0).subscriber("a", GROUP);
    cluster.settle(all);
    for harness in &mut cluster.0[1..] {
        harness.log.clear();
        harness.fail_over();
    }
    for harness in &mut cluster.0 {
        start_in(harness, 2);
    }
    cluster.settle(all);
    (0..COUNT).for_each(|partition| cluster.publish(partition));
    cluster.settle(all);
    assert_eq!(cluster.queued()[0], COUNT as usize);

    cluster.at(0).load_from_snapshot();
    start_in(cluster.at(0), 2);
    assert!(cluster.at(0).state.busy_lanes().is_empty());
}

#[test]
fn member_that_joins_again_stays_although_it_has_returned_a_publication() {
    let mut harness = Harness::new();
    let connection = harness.subscriber("a", GROUP);
    let leave = Command::Session(connection, Operation::Unsubscribe(GROUP.to_owned()));
    let batch = harness.batch(vec![publish(message("t")), leave]);
    harness.submit(&batch);
    let assignments = harness.state.next_relays(0);
    assert!(harness.step(|state| state.accept(0, &assignments)));
    harness.subscribe(connection, subscription(GROUP));
    harness.publish(message("t"));
    assert_eq!(harness.topics(), ["t", "t"]);
}
