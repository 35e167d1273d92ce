//! Compares the brokers' internal state with the contents of the bucket.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use broker_bucket::{Manifest, SimulatedStore};
use broker_metadata::image::MetadataImage;
use broker_metadata::records::remote::{ClaimId, RemotePointer};
use broker_node::start::simulated;
use broker_shard::partition::Partition;
use broker_shard::shard::Shard;

use super::ledger::{PARTITIONS, TOPIC};
use super::world::Cluster;

/// The state that the checks keep across crashes.
#[derive(Default)]
pub(crate) struct Observed {
    /// The newest metadata of any node.
    pub(crate) image: Option<Arc<MetadataImage>>,
    /// For each partition, the highest end offset in a claim that has really reached the bucket.
    pub(crate) claimed_ends: [i64; PARTITIONS],
}

impl Cluster {
    /// Asserts that every referenced object exists, and that no replica has deleted unclaimed records.
    pub(crate) fn check_invariants(&self, store: &SimulatedStore) {
        let mut observed = self.observed.borrow_mut();
        let images = self.shards().map(|(_, shard)| shard.image()).chain(observed.image.take());
        observed.image = images.max_by_key(|image| image.version());
        let Some(image) = observed.image.clone().filter(|_| self.owns_objects.get()) else { return };
        let remote = image.remote();
        remote.current.values().for_each(|pointer| check_pointer(store, pointer));
        if !remote.claimed.ptr_eq(&remote.current) {
            remote.claimed.values().for_each(|pointer| check_pointer(store, pointer));
        }
        let is_stored = |claim: ClaimId| {
            let stored = store.get(&format!("{}/claims/{:020}", image.cluster_id(), claim.number));
            stored.is_some_and(|bytes| bytes.windows(8).any(|window| window == claim.token.to_be_bytes()))
        };
        for (claim, pointers) in
            [(remote.confirmed_claim, &remote.claimed), (remote.latest_claim, &remote.pending)]
        {
            for ((_, index), pointer) in pointers.iter().filter(|_| claim.is_some_and(is_stored)) {
                let end = &mut observed.claimed_ends[*index as usize];
                *end = pointer.end.max(*end);
            }
        }
        for (node, replica) in self.replicas() {
            let (index, start) = (replica.id.index as usize, replica.log.start_offset().0);
            let allowed =
                observed.claimed_ends[index].max(self.ledger.borrow().partitions[index].deleted_below);
            assert!(
                start <= allowed,
                "{node} deleted offsets {allowed}..{start} of partition {index} before they were claimed"
            );
        }
    }

    pub(crate) fn image(&self) -> Arc<MetadataImage> {
        self.observed.borrow().image.clone().expect("a node should have started")
    }

    /// Returns the open replicas of the topic, each with the address of its node.
    pub(crate) fn replicas(&self) -> Vec<(SocketAddr, Rc<Partition>)> {
        let of_shard = |(node, shard): (SocketAddr, Rc<Shard>)| {
            let topic = shard.image().topic(TOPIC).map(|topic| topic.id);
            let replicas =
                shard.partitions().into_iter().filter(move |replica| Some(replica.id.topic) == topic);
            replicas.map(move |replica| (node, replica))
        };
        self.shards().flat_map(of_shard).collect()
    }

    /// Returns whether every node has every partition, and no replica starts below `offsets`.
    pub(crate) fn is_trimmed_to(&self, offsets: [i64; PARTITIONS]) -> bool {
        let mut replicas = self.replicas();
        replicas.retain(|(_, replica)| replica.log.start_offset().0 >= offsets[replica.id.index as usize]);
        replicas.len() == PARTITIONS * self.machines.len()
    }

    pub(crate) fn is_in_sync(&self) -> bool {
        self.is_trimmed_to([0; PARTITIONS])
            && self.image().partitions().all(|(_, partition)| {
                partition.replicas.iter().filter(|replica| replica.in_sync).count() == self.machines.len()
            })
    }

    /// Describes the cluster for the report of a timeout.
    pub(crate) fn describe(&self) -> String {
        let Some(image) = self.observed.borrow().image.clone() else { return "not started".to_owned() };
        let remote = image.remote();
        let mut lines = vec![
            format!("cluster {}: last client error: {}", self.bootstrap(), self.ledger.borrow().last_error),
            format!("{:?}", (remote.latest_claim, remote.confirmed_claim, &remote.fence, &remote.candidates)),
            format!("{:?}", image.backups()),
        ];
        lines.extend(remote.current.values().map(|pointer| format!("{pointer:?}")));
        lines.extend(remote.offers.values().map(|offer| format!("{offer:?}")));
        for (node, replica) in self.replicas() {
            let log = &replica.log;
            let offsets =
                [log.start_offset(), log.last_stable_offset(), log.high_watermark(), log.end_offset()];
            lines.push(format!(
                "{node} {} {:?} {:?}",
                log.name(),
                replica.leadership(),
                offsets.map(|at| at.0)
            ));
        }
        lines.join("\n  ")
    }

    fn shards(&self) -> impl Iterator<Item = (SocketAddr, Rc<Shard>)> {
        simulated::contexts()
            .into_iter()
            .map(|context| (context.config.listeners[0].address, Rc::clone(&context.shard)))
            .filter(|(node, _)| self.addresses.contains(node))
    }
}

/// Asserts that the bucket has an object for every offset of a pointer.
fn check_pointer(store: &SimulatedStore, pointer: &RemotePointer) {
    if pointer.is_empty() {
        return;
    }
    let get =
        |key: &str| store.get(key).unwrap_or_else(|| panic!("{key} is referenced but missing: {pointer:?}"));
    let manifest = Manifest::decode(&pointer.manifest, get(&pointer.manifest)).unwrap();
    let paged = manifest.pages.iter().flat_map(|page| page.decode(get(&page.key)).unwrap());
    let mut covered = pointer.start;
    for object in paged.chain(manifest.objects) {
        assert_eq!(get(&object.key).len() as u64, object.bytes, "the size of {}", object.key);
        assert!(object.start <= covered, "no object has offset {covered}: {pointer:?}");
        covered = covered.max(object.end);
    }
    assert_eq!(covered, pointer.end, "the manifest does not end where its pointer does");
}
