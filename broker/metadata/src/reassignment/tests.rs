//! Tests of partition reassignment and replica loss.

use broker_config::Settings;

use super::*;
use crate::image::LocalContext;
use crate::records::PartitionRecord;
use crate::records::registration::NodeRegistration;

const TOPIC: Uuid = Uuid([1; 16]);

/// A cluster with five live nodes and one partition.
struct Cluster(MetadataImage);

impl Cluster {
    fn with(nodes: &[i32]) -> Self {
        let mut records = Vec::new();
        for node in 1..=5 {
            records.push(Record::Registration(Box::new(NodeRegistration::new(NodeId(node), node as u64))));
            records.push(Record::Liveness { node, is_live: true });
        }
        let state = Box::new(PartitionRecord::new(nodes.iter().copied().zip(1..), 0));
        records.push(Record::Topic { topic: TOPIC.0, name: "t".to_owned() });
        records.push(Record::Partition { topic: TOPIC.0, index: 0, state });
        let local = LocalContext { node: NodeId(1), settings: Arc::new(Settings::default()) };
        let mut cluster = Self(MetadataImage::empty(local).unwrap());
        cluster.apply(&records);
        cluster
    }

    fn apply(&mut self, records: &[Record]) {
        self.0 = self.0.apply(records).unwrap().image;
        let rebuilt = MetadataImage::empty(self.0.local.clone())
            .unwrap()
            .apply(&self.0.snapshot_records())
            .unwrap()
            .image;
        assert_eq!(
            (rebuilt.topic("t"), &rebuilt.nodes),
            (self.0.topic("t"), &self.0.nodes),
            "the snapshot must rebuild the same state"
        );
    }

    fn partition(&self) -> &Partition {
        &self.0.topic("t").unwrap().partitions[0]
    }

    fn change(&mut self, change: impl FnOnce(&Partition) -> Partition) {
        let mut changes = PartitionChanges::new(&self.0);
        changes.update(TOPIC, self.partition(), change(self.partition()));
        let records = changes.records;
        self.apply(&records);
    }

    fn reassign(&mut self, nodes: &[i32]) {
        self.change(|partition| partition.reassigned_to(nodes.iter().copied().map(NodeId).collect()));
    }

    /// Changes a replica's ISR membership as its leader would.
    fn set_in_sync(&mut self, node: i32, in_sync: bool) {
        let replica = |old: &Replica| {
            if old.node.0 == node {
                Replica { in_sync, is_adding: false, ..old.clone() }
            } else {
                old.clone()
            }
        };
        self.change(|old| Partition { replicas: old.replicas.iter().map(replica).collect(), ..old.clone() });
    }

    fn lose_disk(&mut self, node: i32) {
        self.apply(&[Record::Liveness { node, is_live: false }, Record::LostDisk { node }]);
    }

    /// Returns the node ids of the replicas, negated for those outside the ISR.
    fn replicas(&self) -> Vec<i32> {
        self.partition()
            .replicas
            .iter()
            .map(|replica| if replica.in_sync { replica.node.0 } else { -replica.node.0 })
            .collect()
    }

    fn next_to_remove(&self) -> Option<i32> {
        self.partition().next_to_remove().map(|replica| replica.node.0)
    }
}

#[test]
fn reassignment_alternates_adding_and_removing() {
    let mut cluster = Cluster::with(&[1, 2, 3]);
    cluster.reassign(&[4, 5, 3]);
    assert_eq!(
        (cluster.replicas(), cluster.next_to_remove(), cluster.partition().effective_replica_count()),
        (vec![-4, 3, 1, 2], None, 3)
    );
    assert_eq!((cluster.partition().leader, cluster.partition().leader_epoch.0), (None, 1));
    cluster.set_in_sync(4, true);
    assert_eq!((cluster.replicas(), cluster.next_to_remove()), (vec![4, 3, 1, 2], Some(1)));
    cluster.set_in_sync(1, false);
    assert_eq!((cluster.replicas(), cluster.next_to_remove()), (vec![4, -5, 3, 2], None));
    cluster.set_in_sync(5, true);
    cluster.set_in_sync(2, false);
    assert_eq!((cluster.replicas(), &cluster.partition().reassignment), (vec![4, 5, 3], &None));
}

#[test]
fn dead_target_does_not_block_others_and_is_dropped_on_cancel() {
    let mut cluster = Cluster::with(&[1]);
    cluster.reassign(&[1, 4, 5]);
    assert_eq!((cluster.replicas(), cluster.partition().effective_replica_count()), (vec![1, -4], 1));
    cluster.apply(&[Record::Liveness { node: 4, is_live: false }]);
    cluster.change(Partition::clone);
    assert_eq!(cluster.replicas(), [1, -4, -5]);
    cluster.reassign(&[1]);
    assert_eq!((cluster.replicas(), cluster.partition().leader), (vec![1], Some(LogId(1))));
    // The reassignment was waiting for the preferred leader and can now end.
    cluster.change(Partition::clone);
    assert!(cluster.partition().reassignment.is_none());
}

#[test]
fn no_isr_member_is_removed_while_a_target_lags() {
    let mut cluster = Cluster::with(&[1, 2, 3]);
    cluster.set_in_sync(2, false);
    cluster.reassign(&[1, 2]);
    assert_eq!((cluster.replicas(), cluster.next_to_remove()), (vec![1, -2, 3], None));
    cluster.set_in_sync(2, true);
    assert_eq!(cluster.next_to_remove(), Some(3));
}

#[test]
fn lost_replica_stays_in_isr_under_old_id_until_quorum_is_lost() {
    let mut cluster = Cluster::with(&[1, 2, 3]);
    let members = |cluster: &Cluster| cluster.partition().isr().unwrap().members().to_vec();
    assert!(!cluster.partition().depends_on(NodeId(2)));
    cluster.lose_disk(2);
    assert_eq!((cluster.replicas(), members(&cluster)), (vec![1, -2, 3], [1, 2, 3].map(LogId).to_vec()));
    assert!(cluster.partition().replicas[1].log == LogId(4) && cluster.partition().depends_on(NodeId(3)));
    cluster.apply(&[Record::LogStart { topic: TOPIC.0, index: 0, start: 9 }]);
    cluster.lose_disk(3);
    assert_eq!((members(&cluster), cluster.partition().min_start_offset), (vec![LogId(1)], Offset::ZERO));
}

#[test]
fn unclean_elections_are_marked() {
    let forced: [fn(&mut Cluster); 2] = [
        |cluster| cluster.lose_disk(3),
        |cluster| {
            cluster.change(|partition| partition.with_unclean_isr(9, |replica| replica.node.0 == 1).unwrap());
        },
    ];
    for force in forced {
        let mut cluster = Cluster::with(&[1, 2, 3]);
        cluster.lose_disk(2);
        assert_eq!(cluster.partition().unproven_epoch.0, -1);
        force(&mut cluster);
        let epoch = cluster.partition().leader_epoch;
        cluster.change(|partition| partition.with_epoch_bump(10));
        assert_eq!(cluster.partition().unproven_epoch, epoch);
    }
}

#[test]
fn lost_sole_replica_restarts_empty_and_can_be_reassigned() {
    let mut cluster = Cluster::with(&[2]);
    cluster.lose_disk(2);
    assert_eq!((cluster.replicas(), cluster.partition().leader), (vec![2], Some(LogId(2))));
    assert!(cluster.0.apply(&[Record::RemoveNode { node: 2 }]).is_err());
    cluster.reassign(&[3]);
    assert_eq!((cluster.replicas(), cluster.partition().leader), (vec![3], Some(LogId(3))));
    cluster.apply(&[Record::RemoveNode { node: 2 }]);
    assert_eq!(cluster.0.registrations().unwrap().nodes.len(), 4);
}

#[test]
fn partition_that_lost_all_disks_can_be_reassigned() {
    let mut cluster = Cluster::with(&[4, 5]);
    cluster.lose_disk(4);
    cluster.lose_disk(5);
    cluster.reassign(&[1, 2]);
    assert_eq!(cluster.replicas()[0], 1);
    cluster.change(Partition::clone);
    cluster.set_in_sync(2, true);
    assert_eq!((cluster.replicas(), &cluster.partition().reassignment), (vec![1, 2], &None));
}

#[test]
fn replica_set_shrinks_only_after_targets_are_in_sync() {
    let mut cluster = Cluster::with(&[1, 2, 3]);
    cluster.apply(&[Record::Liveness { node: 4, is_live: false }]);
    cluster.reassign(&[4]);
    assert_eq!(
        (cluster.replicas(), cluster.next_to_remove(), cluster.partition().effective_replica_count()),
        (vec![1, 2, 3], None, 3)
    );
    cluster.apply(&[Record::Liveness { node: 4, is_live: true }]);
    cluster.change(Partition::clone);
    assert_eq!((cluster.replicas(), cluster.next_to_remove()), (vec![-4, 1, 2, 3], None));
    cluster.set_in_sync(4, true);
    assert_eq!((cluster.next_to_remove(), cluster.partition().effective_replica_count()), (Some(1), 1));
    (1..=3).for_each(|node| cluster.set_in_sync(node, false));
    assert_eq!((cluster.replicas(), &cluster.partition().reassignment), (vec![4], &None));
}

#[test]
fn no_isr_member_is_removed_for_lagging_or_changed_target() {
    let mut cluster = Cluster::with(&[1, 2, 4]);
    cluster.set_in_sync(4, false);
    cluster.reassign(&[4]);
    assert_eq!((cluster.next_to_remove(), cluster.partition().effective_replica_count()), (None, 3));
    let mut cluster = Cluster::with(&[1]);
    cluster.reassign(&[1, 2, 3]);
    cluster.set_in_sync(2, true);
    cluster.reassign(&[4]);
    assert_eq!((cluster.replicas(), cluster.next_to_remove()), (vec![-4, 1, 2], None));
}

#[test]
fn restarting_replica_is_retained_while_target_lags() {
    let mut cluster = Cluster::with(&[2, 3, 4]);
    cluster.set_in_sync(4, false);
    cluster.reassign(&[4]);
    cluster.set_in_sync(3, false);
    assert_eq!(cluster.replicas(), [-4, 2, -3]);
    cluster.set_in_sync(4, true);
    assert_eq!(cluster.replicas(), [4, 2]);
}
