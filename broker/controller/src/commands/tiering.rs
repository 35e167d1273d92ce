//! The commands of tiered storage, and the validation of its topic settings.

use broker_config::ids::NodeId;
use broker_config::topic_config::{Overrides, TopicConfig};
use broker_metadata::image::MetadataImage;
use broker_metadata::partition::Partition;
use broker_metadata::records::Record;
use broker_metadata::records::remote::{
    ClaimId, NodeIdentity, Offer, OfferState, PartitionKey, PointerStage, RemotePointer, RemoteRecord,
};
use broker_metadata::topic_name;
use storage::types::{LeaderEpoch, LogId};
use wire::kafka::{ErrorCode, Uuid};

use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult};
use crate::limits::TIERED_PARTITIONS_MAX;

const ENABLE: &str = "remote.storage.enable";

/// A leader's request to change its partition's pointer. It is accepted only in the current leader epoch.
#[derive(Debug)]
pub struct ChangePointer {
    /// The leader's log.
    pub log: LogId,
    /// The leader's epoch.
    pub epoch: LeaderEpoch,
    /// The requested change.
    pub change: PointerChange,
}

/// A change to a pointer. None of them lowers the log start offset.
#[derive(Debug)]
pub enum PointerChange {
    /// Raises the log start offset, or creates the first pointer there. This needs no access to the bucket.
    RaiseStart(i64),
    /// Commits the next manifest, unless the topic's [retention limits](TopicConfig::total_retention) have changed.
    Commit(RemotePointer, (Option<u64>, Option<u64>)),
    /// Replaces an offer by this pointer, and starts a leader epoch above all those in the bucket.
    Accept(Offer, RemotePointer),
    /// Reports that an offer conflicts with the leader's log.
    Conflict(Offer),
}

impl Command for ChangePointer {
    type Response = ();

    const IS_CLIENT_REQUEST: bool = false;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        let (image, remote) = (context.image, context.image.remote());
        let found = image.partition_of(self.log).filter(|(topic, partition)| {
            topic.config.remote_storage
                && (partition.leader, partition.leader_epoch) == (Some(self.log), self.epoch)
        });
        let (topic, partition) = found.ok_or_else(outdated)?;
        let key = (topic.id.0, partition.index);
        let (current, offer) = (remote.pointer(&topic.id, partition.index), remote.offers.get(&key));
        let sequence = remote.next_sequence(&key);
        let set = |pointer: &RemotePointer| {
            let pointer = Some(pointer.starting_at(current.map_or(0, |current| current.start)));
            Record::from(RemoteRecord::Pointer { partition: key, stage: PointerStage::Current, pointer })
        };
        let records = match (&self.change, current) {
            (PointerChange::RaiseStart(start), Some(current)) => vec![set(&current.starting_at(*start))],
            (PointerChange::RaiseStart(start), None) => {
                check_capacity(image)?;
                let first = RemotePointer { sequence, base_sequence: sequence, ..RemotePointer::default() };
                vec![set(&first.starting_at(*start))]
            }
            (PointerChange::Commit(pointer, retention), Some(_))
                if pointer.sequence == sequence
                    && *retention == topic.config.total_retention()
                    && offer.is_none()
                    && remote.fence.is_none() =>
            {
                vec![set(pointer)]
            }
            (PointerChange::Accept(seen, pointer), _)
                if offer == Some(seen) && pointer.sequence == sequence =>
            {
                let leader_epoch = partition.leader_epoch.max(LeaderEpoch(pointer.last_epoch));
                let next = Partition { leader_epoch, ..partition.clone() }.in_next_epoch(image.version() + 1);
                vec![
                    set(pointer),
                    RemoteRecord::Offer { partition: key, offer: None }.into(),
                    Record::Partition { topic: key.0, index: key.1, state: Box::new(next.to_record()) },
                ]
            }
            (PointerChange::Conflict(seen), _) if offer == Some(seen) => {
                vec![offer_record(key, &seen.pointer, OfferState::Conflict)]
            }
            _ => return Err(outdated()),
        };
        if let Some(current) = current {
            assert_successor(current, &records);
        }
        Ok(Decision { records, response: () })
    }
}

/// A node's request to change the cluster's claims or the owners of its bucket.
#[derive(Debug)]
pub enum ChangeOwnership {
    /// Reports a node's identity. The first node becomes an owner, an owner admits all candidates, and any other
    /// node becomes a candidate.
    Register(NodeId, NodeIdentity),
    /// Starts the next claim with this token, unless one is in progress.
    BeginClaim(u64),
    /// Records that a claim is in the bucket, and that no later one was there.
    ConfirmClaim(ClaimId),
    /// Reports a claim in the bucket. The cluster is fenced if it did not make that claim.
    FoundClaim(ClaimId),
    /// Removes the tombstone of a deleted partition that has no objects left.
    Forget(PartitionKey),
}

impl Command for ChangeOwnership {
    type Response = ();

    const IS_CLIENT_REQUEST: bool = false;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        let remote = context.image.remote();
        let records = match self {
            _ if remote.fence.is_some() => return Err(outdated()),
            Self::Register(node, identity) => {
                let is_owner = remote.owners.is_empty() || remote.is_owner(*node, identity);
                let admitted = remote.candidates.iter().filter(|_| is_owner);
                let nodes = admitted.chain([(node, identity)]);
                nodes
                    .map(|(node, identity)| RemoteRecord::Node {
                        node: node.0,
                        identity: identity.clone(),
                        is_owner,
                    })
                    .collect()
            }
            Self::BeginClaim(token) if remote.latest_claim == remote.confirmed_claim => {
                let number = remote.latest_claim.map_or(remote.adopted_at.max(1), |claim| claim.number + 1);
                vec![RemoteRecord::BeginClaim(ClaimId { number, token: *token })]
            }
            Self::ConfirmClaim(claim) if remote.latest_claim == Some(*claim) => {
                vec![RemoteRecord::ConfirmClaim]
            }
            Self::FoundClaim(claim) if remote.is_foreign(*claim) => {
                vec![RemoteRecord::Fence(format!(
                    "another copy of this cluster has written claim {}",
                    claim.number
                ))]
            }
            Self::Forget(partition) if !context.image.has_topic_id(&Uuid(partition.0)) => {
                vec![RemoteRecord::Pointer {
                    partition: *partition,
                    stage: PointerStage::Current,
                    pointer: None,
                }]
            }
            _ => Vec::new(),
        };
        Ok(Decision { records: records.into_iter().map(Record::from).collect(), response: () })
    }
}

/// Makes this cluster the owner of its bucket (`corelane remote adopt`).
#[derive(Debug)]
pub struct Adopt {
    /// The node that has read the bucket, which becomes the first owner.
    pub node: (NodeId, NodeIdentity),
    /// The latest claim that the cluster had started when the bucket was read.
    pub latest_claim: Option<ClaimId>,
    /// The number after that of the bucket's last claim.
    pub next_claim: u64,
    /// The pointers in that claim, if another copy of the cluster wrote it.
    pub pointers: Vec<(PartitionKey, RemotePointer)>,
    /// How leaders treat conflicts, including unresolved ones from an earlier adoption.
    pub on_conflict: OfferState,
}

impl Command for Adopt {
    /// The number of pointers that belong to no tiered partition of this cluster.
    type Response = usize;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<usize> {
        let (image, remote) = (context.image, context.image.remote());
        if remote.latest_claim != self.latest_claim {
            return Err(outdated());
        }
        let owner = RemoteRecord::Node { node: self.node.0.0, identity: self.node.1.clone(), is_owner: true };
        let mut records = vec![RemoteRecord::Adopt(self.next_claim).into(), owner.into()];
        records.extend(
            remote.offers.iter().map(|(key, offer)| offer_record(*key, &offer.pointer, self.on_conflict)),
        );
        let mut unknown = 0;
        for (key, pointer) in &self.pointers {
            // The offer for a partition that was added later waits until it is added again.
            let topic = image.topic_of_pointer(key);
            let current = remote.current.get(key);
            let Some(topic) = topic.filter(|topic| {
                topic.config.remote_storage || (current.is_none() && !topic.config.is_compacted())
            }) else {
                unknown += 1;
                continue;
            };
            // The metadata predates the topic's tiering, but its logs may have been trimmed since.
            if !topic.config.remote_storage {
                records.push(Record::TopicConfig {
                    topic: key.0,
                    name: ENABLE.to_owned(),
                    value: Some("true".to_owned()),
                });
            }
            if remote.offers.contains_key(key)
                || current.is_none_or(|current| current.manifest != pointer.manifest)
            {
                records.push(offer_record(*key, pointer, self.on_conflict));
            }
        }
        Ok(Decision { records, response: unknown })
    }
}

/// Validates the tiering settings of a topic whose configuration was `before`, or that is new.
pub(super) fn check_settings(
    context: &CommandContext<'_>,
    name: &str,
    before: Option<&TopicConfig>,
    overrides: &Overrides,
) -> Result<(), CommandError> {
    let is_set = |name| overrides.get(name).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"));
    let may_delete = || {
        context
            .image
            .with_layers(overrides, |layers| layers.resolve())
            .is_ok_and(|config| config.remote_delete_on_disable)
    };
    let invalid = |text: &str| Err(CommandError::new(ErrorCode::InvalidConfig, text));
    match (before.is_some_and(|before| before.remote_storage), is_set(ENABLE)) {
        (true, false) if !may_delete() => invalid(
            "Disabling tiered storage deletes the topic's records in the bucket. Set \
             remote.log.delete.on.disable=true to confirm that, or remote.log.copy.disable=true to keep them readable.",
        ),
        (false, true) if topic_name::is_internal(name) => invalid("An internal topic cannot be tiered."),
        (false, true) if !context.config.remote_storage.enable => invalid(
            "remote.storage.enable=true requires tiered storage. Start every node with \
             remote.log.storage.system.enable=true and remote.log.storage.url.",
        ),
        (false, true) => check_capacity(context.image),
        _ => Ok(()),
    }
}

/// Asserts that the pointer which `records` set, if any, may follow `current`.
fn assert_successor(current: &RemotePointer, records: &[Record]) {
    for record in records {
        if let Record::Remote(record) = record
            && let RemoteRecord::Pointer { pointer: Some(next), .. } = &**record
        {
            assert!(next.start >= current.start, "deleted records do not reappear");
            assert!(
                next.sequence != current.sequence || next.manifest == current.manifest,
                "a sequence has one manifest"
            );
        }
    }
}

fn check_capacity(image: &MetadataImage) -> Result<(), CommandError> {
    if image.remote().current.size() < TIERED_PARTITIONS_MAX {
        return Ok(());
    }
    let text = format!("The limit of {TIERED_PARTITIONS_MAX} tiered partitions has been reached.");
    Err(CommandError::new(ErrorCode::PolicyViolation, text))
}

fn offer_record(partition: PartitionKey, pointer: &RemotePointer, state: OfferState) -> Record {
    RemoteRecord::Offer { partition, offer: Some(Offer { pointer: pointer.clone(), state }) }.into()
}

fn outdated() -> CommandError {
    CommandError::new(ErrorCode::InvalidUpdateVersion, "The metadata has changed in the meantime. Try again.")
}
