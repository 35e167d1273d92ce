//! The state of tiered storage in the metadata image.
//!
//! Pointers are kept apart from topics, because a change to a topic copies all of its partitions.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_config::ids::NodeId;
use rpds::RedBlackTreeMapSync;
use wire::kafka::Uuid;

use crate::image::{MetadataImage, Topic};
use crate::records::TopicIdBytes;
use crate::records::remote::{
    ClaimId, NodeIdentity, Offer, PartitionKey, PointerStage, RemotePointer, RemoteRecord,
};

/// The pointers of all tiered partitions, including tombstones. Cloning takes constant time.
pub type Pointers = RedBlackTreeMapSync<PartitionKey, Arc<RemotePointer>>;

/// The pointers of the tiered partitions, and the cluster's right to use its bucket.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RemoteState {
    /// The committed pointers.
    pub current: Pointers,
    /// The pointers in `latest_claim`.
    pub pending: Pointers,
    /// The pointers in `confirmed_claim`. Only these allow local records or objects to be deleted.
    pub claimed: Pointers,
    /// The adopted pointers that their leaders have not accepted yet.
    pub offers: RedBlackTreeMapSync<PartitionKey, Offer>,
    /// The latest claim that was started.
    pub latest_claim: Option<ClaimId>,
    /// The latest claim that is known to be in the bucket.
    pub confirmed_claim: Option<ClaimId>,
    /// The number of the first claim since the bucket was last adopted, or 0 if it never was.
    pub adopted_at: u64,
    /// The nodes that may write to the bucket.
    pub owners: Arc<BTreeMap<NodeId, NodeIdentity>>,
    /// The nodes that wait for an owner to admit them. In a copy of the cluster, no owner is running.
    pub candidates: Arc<BTreeMap<NodeId, NodeIdentity>>,
    /// Why no node may write to the bucket.
    pub fence: Option<Arc<str>>,
}

impl MetadataImage {
    /// Returns the state of tiered storage.
    pub fn remote(&self) -> &RemoteState {
        &self.remote
    }

    /// Returns the topic that a pointer belongs to, for operations on the whole bucket, which ignore topic ACLs.
    pub fn topic_of_pointer(&self, partition: &PartitionKey) -> Option<&Arc<Topic>> {
        self.topic_by_id(&Uuid(partition.0))
    }
}

impl RemoteState {
    /// Returns the pointer of a tiered partition.
    pub fn pointer(&self, topic: &Uuid, index: i32) -> Option<&Arc<RemotePointer>> {
        self.current.get(&(topic.0, index)).filter(|pointer| !pointer.is_tombstone())
    }

    /// Returns the offset below which a partition's local records may be deleted.
    pub fn claimed_end(&self, partition: &PartitionKey) -> i64 {
        match (self.claimed.get(partition), self.current.get(partition)) {
            (Some(claimed), Some(current)) if claimed.sequence >= current.base_sequence => claimed.end.max(0),
            _ => 0,
        }
    }

    /// Returns the sequence of a partition's next manifest.
    pub fn next_sequence(&self, partition: &PartitionKey) -> u64 {
        let offered = self.offers.get(partition).map(|offer| offer.pointer.sequence);
        self.current.get(partition).map(|pointer| pointer.sequence).max(offered).unwrap_or(0) + 1
    }

    /// Returns whether the node with this identity is one of the bucket's owners.
    pub fn is_owner(&self, node: NodeId, identity: &NodeIdentity) -> bool {
        self.owners.get(&node).is_some_and(|owner| owner.matches(identity))
    }

    /// Returns whether another copy of the cluster has written `claim` since the bucket was last adopted.
    pub fn is_foreign(&self, claim: ClaimId) -> bool {
        let is_ahead = self.latest_claim.is_none_or(|latest| claim.number > latest.number);
        let mut own = self.latest_claim.into_iter().chain(self.confirmed_claim);
        claim.number >= self.adopted_at
            && (is_ahead || own.any(|own| own.number == claim.number && own != claim))
    }

    pub(crate) fn apply(&mut self, record: &RemoteRecord) {
        match record {
            RemoteRecord::Pointer { partition, stage, pointer } => {
                let pointers = match stage {
                    PointerStage::Current => &mut self.current,
                    PointerStage::Pending => &mut self.pending,
                    PointerStage::Claimed => &mut self.claimed,
                };
                match pointer {
                    Some(pointer) => pointers.insert_mut(*partition, Arc::new(pointer.clone())),
                    None => _ = pointers.remove_mut(partition),
                }
            }
            RemoteRecord::Offer { partition, offer: Some(offer) } => {
                self.offers.insert_mut(*partition, offer.clone());
            }
            RemoteRecord::Offer { partition, offer: None } => _ = self.offers.remove_mut(partition),
            RemoteRecord::BeginClaim(claim) => {
                (self.latest_claim, self.pending) = (Some(*claim), self.current.clone());
            }
            RemoteRecord::ConfirmClaim => {
                (self.confirmed_claim, self.claimed) = (self.latest_claim, self.pending.clone());
            }
            RemoteRecord::Node { node, identity, is_owner } => {
                self.remove_candidate(NodeId(*node));
                let nodes = if *is_owner { &mut self.owners } else { &mut self.candidates };
                Arc::make_mut(nodes).insert(NodeId(*node), identity.clone());
            }
            RemoteRecord::Fence(reason) => self.fence = Some(reason.as_str().into()),
            RemoteRecord::Adopt(number) => {
                let Self { current, offers, candidates, .. } = std::mem::take(self);
                *self = Self { current, offers, candidates, adopted_at: *number, ..Self::default() };
            }
        }
    }

    fn remove_candidate(&mut self, node: NodeId) {
        Arc::make_mut(&mut self.candidates).remove(&node);
    }

    /// Applies a change to a topic setting, which may disable tiering.
    pub(crate) fn on_topic_config(&mut self, topic: TopicIdBytes, name: &str, value: Option<&str>) {
        if name == "remote.storage.enable"
            && !value.is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
        {
            self.retire(topic);
        }
    }

    /// Replaces the pointers of a topic by tombstones. Their sequence also covers uploads that are in flight.
    pub(crate) fn retire(&mut self, topic: TopicIdBytes) {
        let range = (topic, 0)..=(topic, i32::MAX);
        let offered = self.offers.range(range.clone()).map(|(partition, _)| *partition);
        let partitions: Vec<_> =
            self.current.range(range).map(|(partition, _)| *partition).chain(offered).collect();
        for partition in partitions {
            let sequence = self.next_sequence(&partition);
            let tombstone = RemotePointer {
                sequence,
                base_sequence: sequence,
                start: -1,
                end: -1,
                ..RemotePointer::default()
            };
            self.current.insert_mut(partition, Arc::new(tombstone));
            self.offers.remove_mut(&partition);
        }
    }

    /// Returns the records that rebuild this state. There are none if tiered storage was never used.
    pub(crate) fn snapshot_records(&self) -> impl Iterator<Item = RemoteRecord> {
        let mut records =
            Vec::from_iter((self.adopted_at > 0).then_some(RemoteRecord::Adopt(self.adopted_at)));
        if let Some(claim) = self.confirmed_claim {
            records.extend([RemoteRecord::BeginClaim(claim), RemoteRecord::ConfirmClaim]);
        }
        records.extend(self.latest_claim.map(RemoteRecord::BeginClaim));
        records.extend(self.fence.as_ref().map(|reason| RemoteRecord::Fence(reason.to_string())));
        for (nodes, is_owner) in [(&self.owners, true), (&self.candidates, false)] {
            for (node, identity) in nodes.iter() {
                records.push(RemoteRecord::Node { node: node.0, identity: identity.clone(), is_owner });
            }
        }
        let stages = [
            (PointerStage::Current, &self.current),
            (PointerStage::Pending, &self.pending),
            (PointerStage::Claimed, &self.claimed),
        ];
        let pointers = stages.into_iter().flat_map(|(stage, pointers)| {
            pointers.iter().map(move |(&partition, pointer)| RemoteRecord::Pointer {
                partition,
                stage,
                pointer: Some(pointer.as_ref().clone()),
            })
        });
        let offers = self
            .offers
            .iter()
            .map(|(&partition, offer)| RemoteRecord::Offer { partition, offer: Some(offer.clone()) });
        records.into_iter().chain(pointers).chain(offers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: PartitionKey = ([1; 16], 0);

    fn upload(state: &mut RemoteState, base_sequence: u64, end: i64) {
        let sequence = state.next_sequence(&PARTITION);
        let pointer = Some(RemotePointer { sequence, base_sequence, end, ..RemotePointer::default() });
        state.apply(&RemoteRecord::Pointer { partition: PARTITION, stage: PointerStage::Current, pointer });
    }

    fn claimed_up_to_10() -> RemoteState {
        let mut state = RemoteState::default();
        upload(&mut state, 1, 10);
        state.apply(&RemoteRecord::BeginClaim(ClaimId { number: 1, token: 7 }));
        upload(&mut state, 1, 20);
        assert_eq!(state.claimed_end(&PARTITION), 0);
        state.apply(&RemoteRecord::ConfirmClaim);
        state
    }

    #[test]
    fn claim_covers_only_earlier_uploads_of_the_same_records() {
        let mut state = claimed_up_to_10();
        assert_eq!(state.claimed_end(&PARTITION), 10);
        state.retire(PARTITION.0);
        upload(&mut state, 4, 30);
        assert_eq!(state.claimed_end(&PARTITION), 0);
    }

    #[test]
    fn snapshot_keeps_the_stages_apart() {
        let (mut state, mut rebuilt) = (claimed_up_to_10(), RemoteState::default());
        assert_eq!(rebuilt.snapshot_records().count(), 0);
        state.apply(&RemoteRecord::BeginClaim(ClaimId { number: 2, token: 8 }));
        upload(&mut state, 1, 30);
        state.snapshot_records().for_each(|record| rebuilt.apply(&record));
        assert_eq!(rebuilt, state);
    }
}
