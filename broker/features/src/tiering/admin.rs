//! The operations behind `corelane remote status`, `check` and `adopt`.

use std::collections::{BTreeMap, BTreeSet};

use broker_bucket::{BucketError, Manifest};
use broker_config::ids::ShardAddress;
use broker_controller::command::CommandError;
use broker_controller::commands;
use broker_metadata::records::remote::{OfferState, PartitionKey, RemotePointer};
use broker_metadata::view::{Access, Operation, TopicRef};
use broker_operations::remote::{
    Adopt, Adopted, Check, Checked, Keep, ListUnknownPrefixes, Node, Partition, Status, Tier,
};
use broker_server::context::Context;
use broker_server::operations::{Caller, Reply, gather_shards, invalid};
use broker_shard::partition::Role;
use serde_derive::{Deserialize, Serialize};
use tracing::info;
use wire::kafka::{ErrorCode, Uuid};

use super::{Result, TieringError, bucket, claims};
use crate::Features;
use crate::limits::{ADOPTION_ATTEMPTS_MAX, REMOTE_CHECK_DURATION, REMOTE_STATUS_ROWS_MAX};

broker_operations::operations! {
    "remote/report": ReportShard => ShardReport;
}

/// Reports the node's access to the bucket, and the logs that one shard leads.
#[derive(Serialize, Deserialize)]
struct ReportShard {
    /// The first and last partition of interest, or `None` for no logs.
    range: Option<(PartitionKey, PartitionKey)>,
}

#[derive(Serialize, Deserialize)]
struct ShardReport {
    /// Why the node cannot use the bucket.
    problem: Option<String>,
    logs: Vec<(PartitionKey, LogReport)>,
}

/// The fields of a [`Partition`] that only its leader knows.
#[derive(Serialize, Deserialize)]
struct LogReport {
    local_start: i64,
    end: i64,
    local_bytes: u64,
    problem: Option<String>,
}

pub(super) fn register(context: &Context) {
    context.operations.serve(Some(Access::Describe), status);
    context.operations.serve(Some(Access::Alter), check);
    context.operations.serve(Some(Access::Alter), unknown_prefixes);
    context.operations.serve(Some(Access::Alter), adopt_with_retries);
    context.operations.serve_peers(report_shard);
}

fn to_error(error: impl Into<TieringError>) -> CommandError {
    match error.into() {
        TieringError::Controller(error) => error,
        TieringError::Bucket(error) => CommandError::new(ErrorCode::KafkaStorageError, error.to_string()),
        other => invalid(other.to_string()),
    }
}

async fn report_shard(Caller { context, .. }: Caller, request: ReportShard) -> Reply<ShardReport> {
    let features = Features::of(&context)
        .ok_or_else(|| CommandError::new(ErrorCode::BrokerNotAvailable, "The shard is stopping."))?;
    let mut logs = Vec::new();
    for replica in features.tiering.replicas() {
        let partition = &replica.partition;
        let key = (partition.id.topic.0, partition.id.index);
        if partition.leadership().role == Role::Leader
            && request.range.is_some_and(|(first, last)| (first..=last).contains(&key))
        {
            let log = LogReport {
                local_start: partition.log.start_offset().0,
                end: partition.high_watermark(),
                local_bytes: partition.log.size_bytes(),
                problem: replica.problem.borrow().clone(),
            };
            logs.push((key, log));
        }
        reactor::yield_if_needed().await;
    }
    let access = features.tiering.access.borrow().clone();
    let problem = match (bucket(&context), access) {
        (Err(error), _) => Some(error.to_string()),
        (_, None) => Some("the bucket has not responded yet".to_owned()),
        (_, Some(access)) => access.err(),
    };
    Ok(ShardReport { problem, logs })
}

async fn status(Caller { context, session, .. }: Caller, request: Status) -> Reply<Tier> {
    let image = context.shard.image();
    let (remote, view) = (image.remote(), image.view_for(&session));
    let (mut first, mut last) = (([0; 16], 0), ([u8::MAX; 16], i32::MAX));
    if let Some(name) = &request.topic {
        let topic = view.find(TopicRef::Name(name), Operation::Describe)?;
        (first.0, last.0) = (topic.id.0, topic.id.0);
    }
    first = request.from.unwrap_or(first).clamp(first, last);
    let mut pointers = remote.current.range(first..=last).filter(|(_, pointer)| !pointer.is_tombstone());
    let page: Vec<_> = pointers.by_ref().take(REMOTE_STATUS_ROWS_MAX).collect();
    let range = page.last().map(|(last, _)| (first, **last));
    let (mut nodes, mut logs) = (Vec::new(), BTreeMap::new());
    for (ShardAddress { node, shard }, reply) in gather_shards(&context, &ReportShard { range }).await {
        let has_failed = reply.is_err();
        let report =
            reply.unwrap_or_else(|error| ShardReport { problem: Some(error.message), logs: Vec::new() });
        if shard.0 == 0 {
            nodes.push(Node { node: node.0, problem: report.problem });
        } else if has_failed && let Some(Node { problem: problem @ None, .. }) = nodes.last_mut() {
            *problem = report.problem;
        }
        logs.extend(report.logs);
    }
    let mut partitions = Vec::new();
    for (key, pointer) in page {
        reactor::yield_if_needed().await;
        let Some(topic) = image.topic_by_id(&Uuid(key.0)) else { continue };
        if view.find(TopicRef::Name(&topic.name), Operation::Describe).is_ok() {
            let log = logs.remove(key);
            partitions.push(Partition {
                topic: topic.name.to_string(),
                partition: key.1,
                start: pointer.start,
                local_start: log.as_ref().map(|log| log.local_start),
                remote_end: pointer.end,
                end: log.as_ref().map(|log| log.end),
                claimed_end: remote.claimed_end(key),
                remote_bytes: pointer.bytes,
                local_bytes: log.as_ref().map(|log| log.local_bytes),
                problem: log.map_or_else(
                    || Some("the partition has no reachable leader".to_owned()),
                    |log| log.problem,
                ),
            });
        }
    }
    // The number of partitions to add to each topic before its remaining offers can be accepted.
    let (mut missing, mut waiting) = (BTreeMap::new(), 0);
    for key in remote.offers.keys() {
        if let Some(topic) = image.topic_of_pointer(key).filter(|topic| topic.partition(key.1).is_none()) {
            waiting += 1;
            if view.find(TopicRef::Name(&topic.name), Operation::Describe).is_ok() {
                missing.insert(topic.name.to_string(), key.1 + 1 - topic.partitions.len() as i32);
            }
        }
        reactor::yield_if_needed().await;
    }
    let conflicts = remote.offers.values().filter(|offer| offer.state == OfferState::Conflict).count();
    Ok(Tier {
        url: context.shard.bucket().map(|bucket| bucket.url().to_owned()),
        claim: remote.confirmed_claim.map(|claim| claim.number),
        adopting: remote.offers.size() - conflicts - waiting,
        missing_partitions: missing,
        conflicts,
        nodes,
        partitions,
        next: pointers.next().map(|(key, _)| *key),
    })
}

async fn check(Caller { context, session, .. }: Caller, request: Check) -> Reply<Checked> {
    let (bucket, image) = (bucket(&context).map_err(to_error)?, context.shard.image());
    let topic = image.view_for(&session).find(TopicRef::Name(&request.topic), Operation::Describe)?;
    let pointer = image.remote().pointer(&topic.id, request.partition);
    let pointer = pointer.ok_or_else(|| invalid("The partition is not tiered."))?;
    let mut offset = request.from.max(pointer.start);
    let (started, mut objects, mut bytes, mut problems) = (reactor::now(), 0, 0, Vec::new());
    let page = async {
        let manifest = Manifest::load(&bucket, &pointer.manifest).await?;
        manifest.page(&bucket, manifest.pages.partition_point(|page| page.end <= offset)).await
    };
    let mut entries = match page.await {
        Err(error @ BucketError::Unavailable(_)) => return Err(to_error(error)),
        Err(error) => {
            return Ok(Checked {
                problems: vec![format!("offsets from {offset}: {error}")],
                ..Checked::default()
            });
        }
        Ok(entries) => entries,
    };
    entries.retain(|entry| entry.end > offset);
    for entry in &entries {
        if entry.start > offset {
            problems.push(format!("offsets {offset} to {} are in no object", entry.start - 1));
        }
        let checked = if request.full {
            bucket.verify_object(entry).await.map(drop)
        } else {
            bucket.read_footer(entry).await.map(drop)
        };
        match checked {
            Err(error @ BucketError::Unavailable(_)) => return Err(to_error(error)),
            Err(error) => problems.push(format!("offsets {} to {}: {error}", entry.start, entry.end - 1)),
            Ok(()) => {}
        }
        (offset, objects, bytes) = (entry.end, objects + 1, bytes + entry.bytes);
        if started.elapsed() >= REMOTE_CHECK_DURATION {
            break;
        }
    }
    if entries.is_empty() && offset < pointer.end {
        problems.push(format!("offsets {offset} to {} are in no object", pointer.end - 1));
        offset = pointer.end;
    }
    Ok(Checked { objects, bytes, problems, next: (offset < pointer.end).then_some(offset) })
}

async fn unknown_prefixes(Caller { context, .. }: Caller, _: ListUnknownPrefixes) -> Reply<Vec<String>> {
    let (bucket, image) = (bucket(&context).map_err(to_error)?, context.shard.image());
    let mut names: BTreeSet<_> =
        bucket.list_directories(image.cluster_id()).await.map_err(to_error)?.into_iter().collect();
    names.remove("claims");
    for (topic, _) in image.remote().current.keys() {
        names.remove(&Uuid(*topic).to_string());
        reactor::yield_if_needed().await;
    }
    let mut prefixes = Vec::new();
    for name in names.iter().take(REMOTE_STATUS_ROWS_MAX) {
        let prefix = format!("{}/{name}", image.cluster_id());
        if !bucket.list(&prefix, None).await.map_err(to_error)?.is_empty() {
            prefixes.push(prefix);
        }
    }
    Ok(prefixes)
}

/// Repeats an adoption that lost a race with a claim of this cluster or of another copy.
async fn adopt_with_retries(caller: Caller, Adopt { keep }: Adopt) -> Reply<Adopted> {
    let on_conflict = match keep {
        None => OfferState::Compare,
        Some(Keep::Local) => OfferState::KeepLocal,
        Some(Keep::Bucket) => OfferState::KeepBucket,
    };
    for _ in 1..ADOPTION_ATTEMPTS_MAX {
        match adopt(&caller, on_conflict).await {
            Err(error) if error.is_outdated() || matches!(error, TieringError::Blocked(_)) => {}
            outcome => return outcome.map_err(to_error),
        }
    }
    adopt(&caller, on_conflict).await.map_err(to_error)
}

async fn adopt(caller: &Caller, on_conflict: OfferState) -> Result<Adopted> {
    let (context, image) = (&caller.context, caller.context.shard.image());
    let last = claims::find_last(context, &bucket(context)?).await?;
    if last.is_none() && image.remote().current.values().any(|pointer| !pointer.is_empty()) {
        let text = "The bucket has no claim of this cluster, so it is not the one with the tiered records. Check remote.log.storage.url.";
        return Err(invalid(text).into());
    }
    let pointers = if let Some(last) = last { foreign_pointers(context, last).await? } else { Vec::new() };
    let (latest_claim, next_claim) = (image.remote().latest_claim, last.unwrap_or(0) + 1);
    let node = (image.local_node(), claims::identity(context).await?);
    let command = commands::tiering::Adopt { node, latest_claim, next_claim, pointers, on_conflict };
    let unknown_partitions = caller.propose(command).await?;
    claims::confirm_claim(context).await.map_err(TieringError::Blocked)?;
    info!(client = %caller.session.address, claim = next_claim, "adopted the bucket at a client's request");
    Ok(Adopted { claim: next_claim, unknown_partitions })
}

/// Returns the pointers in a claim, or none if this copy of the cluster wrote it.
async fn foreign_pointers(context: &Context, number: u64) -> Result<Vec<(PartitionKey, RemotePointer)>> {
    let (bucket, remote) = (bucket(context)?, context.shard.image().remote().clone());
    let is_own = match claims::read_id(context, &bucket, number).await {
        Err(TieringError::Bucket(BucketError::Corrupt { .. }))
            if remote.confirmed_claim.is_some_and(|own| own.number == number) =>
        {
            true
        }
        found => [remote.latest_claim, remote.confirmed_claim].contains(&Some(found?)),
    };
    let mut pointers = Vec::new();
    if is_own {
        return Ok(pointers);
    }
    // A claim lacks a deleted topic once its objects are gone.
    let tombstone = RemotePointer { start: -1, end: -1, ..RemotePointer::default() };
    let mut claimed: BTreeMap<_, _> = remote.current.keys().map(|key| (*key, tombstone.clone())).collect();
    claimed.extend(claims::read_pointers(context, &bucket, number).await?);
    for (key, pointer) in claimed {
        // The other copy has deleted the topic. This one keeps its objects if they are still there.
        if pointer.is_tombstone() {
            match Manifest::load(&bucket, remote.current.get(&key).map_or("", |own| &own.manifest)).await {
                Ok(_) => continue,
                Err(BucketError::NotFound(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        pointers.push((key, pointer));
    }
    Ok(pointers)
}
