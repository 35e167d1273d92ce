//! The scripts of the runs. The seed chooses their faults and timing.

use std::path::Path;
use std::rc::Rc;

use broker_config::ids::NodeId;
use broker_controller::recovery;
use broker_node::start::simulated;
use reactor::sim::Link;
use serde_json::{Value, json};

use super::faults::BUCKET_DELAY_MAX;
use super::ledger::{Dump, Ledger, Outcome, PARTITIONS, TOPIC};
use super::world::{Cluster, SECOND, World};

const TIERED: [(&str, &str); 3] =
    [("remote.storage.enable", "true"), ("local.retention.ms", "100"), ("segment.ms", "300")];

/// Tiers a topic under faults and deletions, reads it from the bucket, and deletes it.
pub(crate) fn tiering(world: &World) {
    let cluster = start_tiered(world, world.node_count());
    for _ in 0..6 {
        world.inject_fault(&cluster);
        if world.random.one_in(5) {
            // The other partition stays readable from offset 0.
            let end = cluster.ledger.borrow().ends()[0];
            let offset = if world.random.one_in(3) { end } else { world.random.below(end as u64) as i64 };
            world.finish(cluster.connect().delete_records(0, offset));
        }
    }
    verify_from_bucket(world, &cluster);

    let topic_id = cluster.image().topic(TOPIC).unwrap().id.to_string();
    let has_objects = || world.store.keys().iter().any(|key| key.contains(&topic_id));
    assert!(has_objects());
    world.run_for(BUCKET_DELAY_MAX);
    world.finish(cluster.connect().delete_topic());
    world.disturb_bucket();
    world.run_for(SECOND);
    world.heal_bucket();
    world.run_until("the deleted topic has no objects", || !has_objects());
}

/// Runs a copy of a node at another address, while the original may be down and unable to make a claim.
pub(crate) fn moved_clone(world: &World) {
    let original = start_tiered(world, 1);
    if world.seed % 2 == 1 {
        world.crash_all(&original);
    }
    let clone = clone_of(world, &original);
    misuse_clone(world, &original, &clone);
}

/// Runs a copy that has the identity of its original, which has made a claim since.
pub(crate) fn identical_clone(world: &World) {
    let original = start_tiered(world, 1);
    let clone = clone_of(world, &original);
    clone.advertised.set(Some(original.addresses[0]));
    // The copied disk may have one claim more than the metadata image.
    let known = original.image().remote().latest_claim.unwrap().number + *world.random.pick(&[1, 1, 3, 20]);
    world.run_until("the original has made a new claim", || {
        original.image().remote().confirmed_claim.is_some_and(|claim| claim.number > known)
    });
    if world.seed % 2 == 1 {
        world.crash_all(&original);
    }
    misuse_clone(world, &original, &clone);
    assert!(clone.image().remote().fence.is_some(), "the clone has not noticed the original's claim");
}

/// Loses all disks but an old snapshot of one, recovers the quorum from it, and adopts the bucket.
pub(crate) fn rollback(world: &World) {
    let cluster = start_tiered(world, world.node_count());
    let (survivor, snapshot) = (cluster.machines[0], world.sim.clone_disk(cluster.machines[0]));
    world.inject_fault(&cluster);
    world.heal_bucket();
    wait_for_trimming(world, &cluster);
    wait_for_trimming(world, &cluster);
    world.stop_clients(&cluster);
    world.crash_all(&cluster);
    world.run_for(BUCKET_DELAY_MAX);

    cluster.owns_objects.set(false);
    cluster.observed.borrow_mut().image = None;
    let claimed_ends = cluster.observed.borrow().claimed_ends;
    for (history, end) in cluster.ledger.borrow_mut().partitions.iter_mut().zip(claimed_ends) {
        history.records.retain(|offset, _| *offset < end);
    }
    cluster.machines.iter().for_each(|machine| drop(world.sim.take_disk(*machine)));
    world.sim.put_disk(survivor, snapshot);
    simulated::reset_votes();
    if cluster.machines.len() > 1 {
        world.spawn_on(survivor, async {
            recovery::recover(Path::new("/data/metadata"), &[NodeId(2), NodeId(3)], Some(&[])).unwrap();
        });
        world.run_for(SECOND);
        world.sim.kill(survivor);
    }
    world.start(&cluster);
    world.run_for(world.up_to(5 * SECOND));
    // The coordinator may have aborted the snapshot's open transactions, whose markers conflict with the bucket.
    world.finish(cluster.connect().operate("remote/adopt", json!({ "keep": "bucket" })));
    world.run_until("all replicas are rebuilt", || cluster.is_in_sync());
    world.inject_fault(&cluster);
    world.heal_bucket();
    world.start_clients(&cluster);
    wait_for_trimming(world, &cluster);
    cluster.owns_objects.set(true);
    verify_from_bucket(world, &cluster);
}

/// Takes backups during transactions and faults, and restores each in a new cluster.
pub(crate) fn backup(world: &World) {
    let (source, mut backups) = (start_source(world), Vec::new());
    // A distant node widens the window in which a commit can cross the cut.
    let distant = *world.random.pick(&source.machines);
    for attempt in 0.. {
        assert!(attempt < 6, "backups fail without faults\n{}", source.describe());
        world.sim.set_all_links(distant, Link::Slow(world.up_to(SECOND / 10)));
        world.run_for(world.up_to(SECOND));
        let before = source.ledger.borrow().clone();
        let operation = run_operation(world, &source, "backup/create", json!({}), attempt == 1);
        if operation["state"] == "succeeded" {
            backups.push((operation["backup"].clone(), before));
        }
        if backups.len() == 2 {
            break;
        }
    }
    world.sim.set_all_links(distant, Link::Healthy);
    world.stop_clients(&source);
    // A backup must not depend on the objects of a tiered topic.
    world.finish(source.connect().delete_topic());
    world.run_for(2 * SECOND);
    world.crash_all(&source);
    for ((id, before), nodes) in backups.into_iter().zip([1, world.node_count()]) {
        let dump = restore(world, nodes, json!({ "id": id }), &before);
        source.ledger.borrow().assert_atomic(&dump);
    }
}

/// Mirrors a topic under faults on both sides, and fails over either during transactions or after them.
pub(crate) fn link(world: &World) {
    let mirror = world.add_cluster(world.node_count());
    world.start(&mirror);
    let source = start_source(world);
    world.finish(
        mirror.connect().operate("link/create", json!({ "name": "old", "from": source.bootstrap() })),
    );
    for cluster in [&mirror, &source, &mirror, &source] {
        world.inject_fault(cluster);
    }
    world.heal_bucket();
    if world.random.one_in(2) {
        world.stop_clients(&source);
    }
    let before = source.ledger.borrow().clone();
    world.run_until("the mirror has caught up", || {
        let mut replicas = mirror.replicas();
        replicas.retain(|(_, replica)| replica.high_watermark() >= before.ends()[replica.id.index as usize]);
        replicas.len() == PARTITIONS * mirror.machines.len()
    });
    world.finish(mirror.connect().operate("link/failover", json!({ "name": "old" })));
    world.stop_clients(&source);
    let [original, copy] = [&source, &mirror].map(|cluster| world.finish(cluster.connect().dump()));
    for (original, copy) in original.iter().zip(&copy) {
        assert!(
            original.iter().take(copy.len()).eq(copy),
            "the mirror differs: {copy:?} instead of {original:?}"
        );
    }
    before.assert_complete(&copy);
}

fn start_tiered(world: &World, nodes: usize) -> Rc<Cluster> {
    let cluster = start_cluster(world, nodes, &TIERED);
    wait_for_trimming(world, &cluster);
    cluster
}

/// Starts a cluster whose topic may be tiered, and waits for its first committed transaction.
fn start_source(world: &World) -> Rc<Cluster> {
    let cluster =
        start_cluster(world, world.node_count(), if world.random.one_in(3) { &[] } else { &TIERED });
    world.run_until("a transaction is committed", || {
        cluster.ledger.borrow().transactions.values().any(|outcome| *outcome == Outcome::Committed)
    });
    world.run_for(2 * SECOND);
    cluster
}

fn start_cluster(
    world: &World,
    nodes: usize,
    configs: &'static [(&'static str, &'static str)],
) -> Rc<Cluster> {
    let cluster = world.add_cluster(nodes);
    cluster.owns_objects.set(true);
    world.start(&cluster);
    world.finish(cluster.connect().create_topic(configs));
    world.start_clients(&cluster);
    cluster
}

/// Waits until records that are yet to be written have left the disks of all replicas.
#[track_caller]
fn wait_for_trimming(world: &World, cluster: &Cluster) {
    let offsets = cluster.ledger.borrow().ends().map(|end| end + 5);
    world.run_until("new records are tiered", || cluster.is_trimmed_to(offsets));
}

/// Waits until no record is local, empties the caches by a crash, and reads everything from an unreliable bucket.
fn verify_from_bucket(world: &World, cluster: &Rc<Cluster>) {
    world.heal_bucket();
    world.stop_clients(cluster);
    world.run_until("all records are tiered", || cluster.is_trimmed_to(cluster.ledger.borrow().ends()));
    world.crash_all(cluster);
    world.start(cluster);
    world.store.set_faults(broker_bucket::Faults { lost: 0.02, ..Default::default() });
    let dump = world.finish(cluster.connect().dump());
    world.heal_bucket();
    cluster.ledger.borrow().assert_complete(&dump);
    assert!(dump.iter().any(|records| !records.is_empty()), "the run has no records");
}

fn clone_of(world: &World, original: &Cluster) -> Rc<Cluster> {
    let clone = world.add_cluster(1);
    world.sim.put_disk(clone.machines[0], world.sim.clone_disk(original.machines[0]));
    clone
}

/// Deletes the topic in the clone, and verifies that the original keeps its records and continues to upload.
fn misuse_clone(world: &World, original: &Rc<Cluster>, clone: &Rc<Cluster>) {
    world.disturb_bucket();
    world.start(clone);
    world.run_for(world.up_to(2 * SECOND));
    world.finish(clone.connect().delete_topic());
    world.inject_fault(clone);
    world.heal_bucket();
    world.run_for(BUCKET_DELAY_MAX + 2 * SECOND);
    world.start(original);
    wait_for_trimming(world, original);
    verify_from_bucket(world, original);
}

/// Restores a backup, which must have everything that was committed before it began, and returns its records.
fn restore(world: &World, nodes: usize, arguments: Value, before: &Ledger) -> Dump {
    let cluster = world.add_cluster(nodes);
    world.start(&cluster);
    world.run_for(3 * SECOND);
    let operation = run_operation(world, &cluster, "backup/restore", arguments, true);
    assert_eq!(operation["state"], "succeeded", "{operation}");
    let dump = world.finish(cluster.connect().dump());
    before.assert_complete(&dump);
    world.crash_all(&cluster);
    dump
}

/// Starts a backup or a restore, and returns its final status.
fn run_operation(
    world: &World,
    cluster: &Rc<Cluster>,
    name: &'static str,
    arguments: Value,
    has_fault: bool,
) -> Value {
    let started = world.finish(cluster.connect().operate(name, arguments));
    if has_fault {
        world.run_for(world.up_to(SECOND));
        world.inject_fault(cluster);
        world.heal_bucket();
    }
    world.run_until("the operation has ended", || cluster.image().backups().running.is_none());
    let mut found = Value::Null;
    world.run_until("the status shows the outcome", || {
        let status = world.finish(cluster.connect().operate("backup/status", json!({})));
        let mut operations = status["operations"].as_array().unwrap().iter();
        found = operations
            .find(|operation| operation["number"] == started["number"])
            .cloned()
            .unwrap_or_default();
        found["state"] == "succeeded" || found["state"] == "failed"
    });
    found
}
