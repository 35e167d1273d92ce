use super::*;
use crate::config::Settings;
use crate::metadata::image::Local;
use crate::metadata::records::PartitionRecord;
use crate::metadata::records::seat::Seat;

const TOPIC: Uuid = Uuid([1; 16]);

/// Five live nodes, and one partition.
struct Cluster(MetadataImage);

impl Cluster {
    fn with(nodes: &[i32]) -> Self {
        let mut records = Vec::new();
        for node in 1..=5 {
            records.push(Record::Seat(Box::new(Seat::new(NodeId(node), node as u64))));
            records.push(Record::Life { node, is_live: true });
        }
        let state = Box::new(PartitionRecord::new(nodes.iter().copied().zip(1..), 0));
        records.push(Record::Topic { topic: TOPIC.0, name: "t".to_owned() });
        records.push(Record::Partition { topic: TOPIC.0, index: 0, state });
        let local = Local { node: NodeId(1), settings: Arc::new(Settings::default()) };
        let mut cluster = Self(MetadataImage::empty(local).unwrap());
        cluster.apply(&records);
        cluster
    }

    fn apply(&mut self, records: &[Record]) {
        self.0 = self.0.apply(records).unwrap().image;
        let again = MetadataImage::empty(self.0.local.clone()).unwrap().apply(&self.0.state()).unwrap().image;
        assert_eq!(
            (again.topic("t"), &again.nodes),
            (self.0.topic("t"), &self.0.nodes),
            "a snapshot has it all"
        );
    }

    fn partition(&self) -> &Partition {
        &self.0.topic("t").unwrap().partitions[0]
    }

    fn change(&mut self, change: impl FnOnce(&Partition) -> Partition) {
        let mut changes = Changes::new(&self.0);
        changes.put(TOPIC, self.partition(), change(self.partition()));
        let records = changes.records;
        self.apply(&records);
    }

    fn move_to(&mut self, nodes: &[i32]) {
        self.change(|partition| partition.moved_to(nodes.iter().copied().map(NodeId).collect()));
    }

    /// As a leader would have it.
    fn set_in_sync(&mut self, node: i32, in_sync: bool) {
        let replica = |was: &Replica| {
            if was.node.0 == node { Replica { in_sync, growing: false, ..was.clone() } } else { was.clone() }
        };
        self.change(|was| Partition { replicas: was.replicas.iter().map(replica).collect(), ..was.clone() });
    }

    fn lose(&mut self, node: i32) {
        self.apply(&[Record::Life { node, is_live: false }, Record::LostDisk { node }]);
    }

    /// Nodes of the replicas; negative of those that are not in sync.
    fn replicas(&self) -> Vec<i32> {
        self.partition()
            .replicas
            .iter()
            .map(|each| if each.in_sync { each.node.0 } else { -each.node.0 })
            .collect()
    }

    fn leaving(&self) -> Option<i32> {
        self.partition().leaving().map(|replica| replica.node.0)
    }
}

#[test]
fn one_comes_and_then_one_goes() {
    let mut cluster = Cluster::with(&[1, 2, 3]);
    cluster.move_to(&[4, 5, 3]);
    assert_eq!(
        (cluster.replicas(), cluster.leaving(), cluster.partition().copies()),
        (vec![-4, 3, 1, 2], None, 3)
    );
    assert_eq!((cluster.partition().leader, cluster.partition().leader_epoch.0), (None, 1));
    cluster.set_in_sync(4, true);
    assert_eq!((cluster.replicas(), cluster.leaving()), (vec![4, 3, 1, 2], Some(1)));
    cluster.set_in_sync(1, false);
    assert_eq!((cluster.replicas(), cluster.leaving()), (vec![4, -5, 3, 2], None));
    cluster.set_in_sync(5, true);
    cluster.set_in_sync(2, false);
    assert_eq!((cluster.replicas(), &cluster.partition().moving), (vec![4, 5, 3], &None));
}

#[test]
fn a_target_that_died_holds_no_other_up_and_a_cancellation_drops_it() {
    let mut cluster = Cluster::with(&[1]);
    cluster.move_to(&[1, 4, 5]);
    assert_eq!((cluster.replicas(), cluster.partition().copies()), (vec![1, -4], 1));
    cluster.apply(&[Record::Life { node: 4, is_live: false }]);
    cluster.change(Partition::clone);
    assert_eq!(cluster.replicas(), [1, -4, -5]);
    cluster.move_to(&[1]);
    assert_eq!((cluster.replicas(), cluster.partition().leader), (vec![1], Some(LogId(1))));
    // It has waited for its leader.
    cluster.change(Partition::clone);
    assert!(cluster.partition().moving.is_none());
}

#[test]
fn no_member_leaves_while_one_that_stays_is_behind() {
    let mut cluster = Cluster::with(&[1, 2, 3]);
    cluster.set_in_sync(2, false);
    cluster.move_to(&[1, 2]);
    assert_eq!((cluster.replicas(), cluster.leaving()), (vec![1, -2, 3], None));
    cluster.set_in_sync(2, true);
    assert_eq!(cluster.leaving(), Some(3));
}

#[test]
fn a_lost_replica_stays_in_the_set_under_its_old_name_until_too_few_are_left() {
    let mut cluster = Cluster::with(&[1, 2, 3]);
    let members = |cluster: &Cluster| cluster.partition().in_sync().unwrap().members().to_vec();
    assert!(!cluster.partition().is_lost_with(NodeId(2)));
    cluster.lose(2);
    assert_eq!((cluster.replicas(), members(&cluster)), (vec![1, -2, 3], [1, 2, 3].map(LogId).to_vec()));
    assert!(cluster.partition().replicas[1].log == LogId(4) && cluster.partition().is_lost_with(NodeId(3)));
    cluster.apply(&[Record::LogStart { topic: TOPIC.0, index: 0, start: 9 }]);
    cluster.lose(3);
    assert_eq!((members(&cluster), cluster.partition().start_min), (vec![LogId(1)], Offset::ZERO));
}

#[test]
fn the_only_copy_begins_anew_and_can_be_moved_without_a_disk() {
    let mut cluster = Cluster::with(&[2]);
    cluster.lose(2);
    assert_eq!((cluster.replicas(), cluster.partition().leader), (vec![2], Some(LogId(2))));
    assert!(cluster.0.apply(&[Record::RemoveNode { node: 2 }]).is_err());
    cluster.move_to(&[3]);
    assert_eq!((cluster.replicas(), cluster.partition().leader), (vec![3], Some(LogId(3))));
    cluster.apply(&[Record::RemoveNode { node: 2 }]);
    assert_eq!(cluster.0.seats().unwrap().all.len(), 4);
}

#[test]
fn a_partition_that_has_lost_all_its_disks_goes_on_elsewhere() {
    let mut cluster = Cluster::with(&[4, 5]);
    cluster.lose(4);
    cluster.lose(5);
    cluster.move_to(&[1, 2]);
    assert_eq!(cluster.replicas()[0], 1);
    cluster.change(Partition::clone);
    cluster.set_in_sync(2, true);
    assert_eq!((cluster.replicas(), &cluster.partition().moving), (vec![1, 2], &None));
}

#[test]
fn replicas_become_fewer_only_when_the_new_ones_have_come() {
    let mut cluster = Cluster::with(&[1, 2, 3]);
    cluster.apply(&[Record::Life { node: 4, is_live: false }]);
    cluster.move_to(&[4]);
    assert_eq!(
        (cluster.replicas(), cluster.leaving(), cluster.partition().copies()),
        (vec![1, 2, 3], None, 3)
    );
    cluster.apply(&[Record::Life { node: 4, is_live: true }]);
    cluster.change(Partition::clone);
    assert_eq!((cluster.replicas(), cluster.leaving()), (vec![-4, 1, 2, 3], None));
    cluster.set_in_sync(4, true);
    assert_eq!((cluster.leaving(), cluster.partition().copies()), (Some(1), 1));
    (1..=3).for_each(|node| cluster.set_in_sync(node, false));
    assert_eq!((cluster.replicas(), &cluster.partition().moving), (vec![4], &None));
}

#[test]
fn no_member_leaves_for_a_replica_that_is_behind_or_for_a_second_target() {
    let mut cluster = Cluster::with(&[1, 2, 4]);
    cluster.set_in_sync(4, false);
    cluster.move_to(&[4]);
    assert_eq!((cluster.leaving(), cluster.partition().copies()), (None, 3));
    let mut cluster = Cluster::with(&[1]);
    cluster.move_to(&[1, 2, 3]);
    cluster.set_in_sync(2, true);
    cluster.move_to(&[4]);
    assert_eq!((cluster.replicas(), cluster.leaving()), (vec![-4, 1, 2], None));
}

#[test]
fn none_goes_for_a_restart_while_the_one_that_is_to_stay_is_behind() {
    let mut cluster = Cluster::with(&[2, 3, 4]);
    cluster.set_in_sync(4, false);
    cluster.move_to(&[4]);
    cluster.set_in_sync(3, false);
    assert_eq!(cluster.replicas(), [-4, 2, -3]);
    cluster.set_in_sync(4, true);
    assert_eq!(cluster.replicas(), [4, 2]);
}
