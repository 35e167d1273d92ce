//! The records of tiered storage. [`RemoteState`](crate::remote::RemoteState) applies them.

use rkyv::{Archive, Deserialize, Serialize};

use super::{Record, TopicIdBytes};

/// The topic id and index of a partition.
pub type PartitionKey = (TopicIdBytes, i32);

/// The committed state of a partition's records in the bucket, which are the offsets `start..end`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RemotePointer {
    /// Increases with every new manifest. An object's key contains the sequence for which it was written.
    pub sequence: u64,
    /// The sequence since which records were only appended or expired. Older pointers may describe other records.
    pub base_sequence: u64,
    /// The log start offset that clients see. The manifest may still list objects below it.
    pub start: i64,
    /// The offset after the last uploaded record, or `start` if there is none.
    pub end: i64,
    /// The first offset that a leader needed locally at the last upload, for pending timers and deduplication.
    pub needed_from: i64,
    /// The leader epoch of the last uploaded record.
    pub last_epoch: i32,
    /// The size of the objects in the manifest.
    pub bytes: u64,
    /// The full key of the manifest, which is empty if there are no objects.
    pub manifest: String,
}

impl RemotePointer {
    /// Returns whether the bucket has no readable records of the partition.
    pub fn is_empty(&self) -> bool {
        self.start >= self.end
    }

    /// Returns whether the topic was deleted or is no longer tiered, so that its objects are to be deleted.
    pub fn is_tombstone(&self) -> bool {
        self.end < 0
    }

    /// Returns a copy whose log start offset is at least `start`.
    #[must_use]
    pub fn starting_at(&self, start: i64) -> Self {
        Self { start: self.start.max(start), end: self.end.max(start), ..self.clone() }
    }
}

/// How far a pointer has come on its way into a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum PointerStage {
    /// The pointer is the partition's current one.
    Current,
    /// The pointer is part of the latest claim, which may not be in the bucket yet.
    Pending,
    /// The pointer is part of the latest claim that is known to be in the bucket.
    Claimed,
}

/// Identifies a claim. Only one copy of a cluster can create the claim with a given number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ClaimId {
    pub number: u64,
    /// A random value, by which a cluster recognizes its own claim.
    pub token: u64,
}

/// The properties of a node that a copy of its data directory does not have.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// The inode number of the metadata directory.
    pub inode: u64,
    /// The creation time of that directory in nanoseconds since the Unix epoch, or 0 if it is unknown.
    pub created_ns: i64,
    /// The advertised addresses, which tell a block-level copy from its original.
    pub addresses: Vec<String>,
}

impl NodeIdentity {
    /// Returns whether both identities belong to the same node, which may have gained or lost listeners.
    pub fn matches(&self, other: &Self) -> bool {
        (self.inode, self.created_ns) == (other.inode, other.created_ns)
            && (self.addresses == other.addresses
                || self.addresses.iter().any(|address| other.addresses.contains(address)))
    }
}

/// A pointer that `corelane remote adopt` found in the bucket. The partition's leader compares it with its log.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Offer {
    pub pointer: RemotePointer,
    pub state: OfferState,
}

/// The policy for an [`Offer`] whose records differ from those in its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum OfferState {
    /// The leader reports a conflict.
    Compare,
    /// The leader keeps its log, and the differing records in the bucket are deleted.
    KeepLocal,
    /// The leader saves its differing records, and continues after those in the bucket.
    KeepBucket,
    /// The records differ, and nothing is uploaded or deleted until an operator decides.
    Conflict,
}

/// One change to the state of tiered storage.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum RemoteRecord {
    /// Sets or removes a pointer. Only snapshots use stages other than the current one.
    Pointer { partition: PartitionKey, stage: PointerStage, pointer: Option<RemotePointer> },
    /// Sets or removes an offer.
    Offer { partition: PartitionKey, offer: Option<Offer> },
    /// Starts a claim of the current pointers.
    BeginClaim(ClaimId),
    /// Records that the latest claim is in the bucket.
    ConfirmClaim,
    /// Records a node that may write to the bucket if `is_owner` is set, and otherwise one that asks to.
    Node { node: i32, identity: NodeIdentity, is_owner: bool },
    /// Stops uploads, local trimming and deletion, for the given reason.
    Fence(String),
    /// Lifts the fence, and forgets all owners and claims. The next claim has the given number.
    Adopt(u64),
}

impl RemoteRecord {
    /// Returns the total length of the record's strings.
    pub fn text_bytes(&self) -> usize {
        match self {
            Self::Pointer { pointer: Some(pointer), .. }
            | Self::Offer { offer: Some(Offer { pointer, .. }), .. } => pointer.manifest.len(),
            Self::Node { identity, .. } => identity.addresses.iter().map(String::len).sum(),
            Self::Fence(reason) => reason.len(),
            _ => 0,
        }
    }
}

impl From<RemoteRecord> for Record {
    fn from(record: RemoteRecord) -> Self {
        Self::Remote(Box::new(record))
    }
}
