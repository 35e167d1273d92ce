//! The operations behind `corelane remote status`, `check` and `adopt`.

use std::collections::BTreeMap;
use std::rc::Rc;

use broker_bucket::{BucketError, Manifest};
use broker_config::ids::ShardAddress;
use broker_controller::command::CommandError;
use broker_controller::commands::tiering::Adopt;
use broker_metadata::records::remote::{OfferState, PartitionKey, RemotePointer};
use broker_metadata::view::{Operation, TopicRef};
use broker_shard::partition::Role;
use futures_util::future::LocalBoxFuture;
use serde_json::{Value, json};
use tracing::info;
use wire::kafka::{ErrorCode, Uuid};

use super::{Result, TieringError, bucket, claims};
use crate::context::Context;
use crate::limits::{ADOPTION_ATTEMPTS_MAX, REMOTE_CHECK_DURATION, REMOTE_STATUS_ROWS_MAX};
use crate::operations::{self, Feature, Reply, Request, invalid};

pub(super) struct RemoteAdmin;

impl Feature for RemoteAdmin {
    fn serve(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        Box::pin(async move {
            let outcome = match request.action.as_str() {
                "status" => status(&request).await,
                "check" => check(&request).await,
                "unknown" => unknown_prefixes(&request.context).await,
                "adopt" => Box::pin(adopt_with_retries(&request)).await,
                _ => return Err(request.unknown_action()),
            };
            outcome.map_err(|error| match error {
                TieringError::Controller(error) => error,
                TieringError::Bucket(error) => {
                    CommandError::new(ErrorCode::KafkaStorageError, error.to_string())
                }
                other => invalid(other.to_string()),
            })
        })
    }

    /// Reports the node's access to the bucket, and the logs that the shard leads within a range of partitions.
    fn serve_peer(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        Box::pin(async move {
            let Request { context, body, .. } = request;
            let range = serde_json::from_value::<Option<(PartitionKey, PartitionKey)>>(body);
            let (range, mut logs) = (range.map_err(|error| invalid(error.to_string()))?, Vec::new());
            for replica in context.tiering.replicas() {
                let partition = &replica.partition;
                let key = (partition.id.topic.0, partition.id.index);
                if partition.leadership().role == Role::Leader
                    && range.is_some_and(|(first, last)| (first..=last).contains(&key))
                {
                    let log = json!({
                        "local_start": partition.log.start_offset().0,
                        "end": partition.high_watermark(),
                        "local_bytes": partition.log.size_bytes(),
                        "problem": *replica.problem.borrow(),
                    });
                    logs.push(json!([key, log]));
                }
                reactor::yield_if_needed().await;
            }
            let access = context.tiering.access.borrow().clone();
            let problem = match (bucket(&context), access) {
                (Err(error), _) => Some(error.to_string()),
                (_, None) => Some("the bucket has not responded yet".to_owned()),
                (_, Some(access)) => access.err(),
            };
            Ok(json!({ "problem": problem, "logs": logs }))
        })
    }
}

/// Returns the state of every node, and one page of the tiered partitions that the client may describe.
async fn status(request: &Request) -> Result<Value> {
    let (context, image) = (&request.context, request.context.shard.image());
    let (remote, view) = (image.remote(), image.view_for(&request.session));
    let (mut first, mut last) = (([0; 16], 0), ([u8::MAX; 16], i32::MAX));
    if let Some(name) = request.body["topic"].as_str() {
        let topic = view.find(TopicRef::Name(name), Operation::Describe).map_err(CommandError::from)?;
        (first.0, last.0) = (topic.id.0, topic.id.0);
    }
    first = serde_json::from_value(request.body["from"].clone()).unwrap_or(first).clamp(first, last);
    let mut pointers = remote.current.range(first..=last).filter(|(_, pointer)| !pointer.is_tombstone());
    let page: Vec<_> = pointers.by_ref().take(REMOTE_STATUS_ROWS_MAX).collect();
    let range = json!(page.last().map(|(last, _)| (first, last)));
    let (mut nodes, mut logs) = (Vec::new(), BTreeMap::new());
    for (ShardAddress { node, shard }, reply) in
        operations::gather_shards(context, "remote/report", &range).await
    {
        let mut report = reply.unwrap_or_else(|error| json!({ "problem": error.message }));
        if shard.0 == 0 {
            nodes.push(json!({ "node": node.0, "problem": report["problem"] }));
        }
        logs.extend(
            serde_json::from_value::<Vec<(PartitionKey, Value)>>(report["logs"].take()).unwrap_or_default(),
        );
    }
    let mut partitions = Vec::new();
    for (key, pointer) in page {
        reactor::yield_if_needed().await;
        let Some(topic) = image.topic_by_id(&Uuid(key.0)) else { continue };
        if view.find(TopicRef::Name(&topic.name), Operation::Describe).is_ok() {
            let log = logs
                .remove(key)
                .unwrap_or_else(|| json!({ "problem": "the partition has no reachable leader" }));
            partitions.push(json!({
                "topic": topic.name.as_str(), "partition": key.1, "start": pointer.start,
                "local_start": log["local_start"], "remote_end": pointer.end, "end": log["end"],
                "claimed_end": remote.claimed_end(key), "remote_bytes": pointer.bytes,
                "local_bytes": log["local_bytes"], "problem": log["problem"],
            }));
        }
    }
    // The number of partitions to add to each topic before its remaining offers can be accepted.
    let (mut missing, mut waiting) = (BTreeMap::new(), 0);
    for key in remote.offers.keys() {
        if let Some(topic) = image.topic_of_pointer(key).filter(|topic| topic.partition(key.1).is_none()) {
            waiting += 1;
            if view.find(TopicRef::Name(&topic.name), Operation::Describe).is_ok() {
                missing.insert(topic.name.as_str(), key.1 + 1 - topic.partitions.len() as i32);
            }
        }
        reactor::yield_if_needed().await;
    }
    let conflicts = remote.offers.values().filter(|offer| offer.state == OfferState::Conflict).count();
    Ok(json!({
        "url": context.shard.bucket().map(|bucket| bucket.url().to_owned()),
        "claim": remote.confirmed_claim.map(|claim| claim.number),
        "adopting": remote.offers.size() - conflicts - waiting,
        "missing_partitions": missing,
        "conflicts": conflicts,
        "nodes": nodes,
        "partitions": partitions,
        "next": pointers.next().map(|(key, _)| key),
    }))
}

/// Checks a partition's objects from an offset on, for a limited time. `next` says where to continue.
async fn check(request: &Request) -> Result<Value> {
    let (bucket, image, body) = (bucket(&request.context)?, request.context.shard.image(), &request.body);
    let topic =
        image.view_for(&request.session).find(TopicRef::Name(request.text("topic")?), Operation::Describe);
    let topic = topic.map_err(CommandError::from)?;
    let pointer = body["partition"]
        .as_i64()
        .and_then(|index| image.remote().pointer(&topic.id, index.try_into().ok()?));
    let pointer = pointer.ok_or_else(|| invalid("The partition is not tiered."))?;
    let mut offset = body["from"].as_i64().unwrap_or(0).max(pointer.start);
    let (started, mut objects, mut bytes, mut problems) = (reactor::now(), 0, 0, Vec::new());
    let page = async {
        let manifest = Manifest::load(&bucket, &pointer.manifest).await?;
        manifest.page(&bucket, manifest.pages.partition_point(|page| page.end <= offset)).await
    };
    let mut entries = match page.await {
        Err(error @ BucketError::Unavailable(_)) => return Err(error.into()),
        Err(error) => return Ok(json!({ "problems": [format!("offsets from {offset}: {error}")] })),
        Ok(entries) => entries,
    };
    entries.retain(|entry| entry.end > offset);
    for entry in &entries {
        if entry.start > offset {
            problems.push(format!("offsets {offset} to {} are in no object", entry.start - 1));
        }
        let checked = if body["full"] == true {
            bucket.verify_object(entry).await.map(drop)
        } else {
            bucket.read_footer(entry).await.map(drop)
        };
        match checked {
            Err(error @ BucketError::Unavailable(_)) => return Err(error.into()),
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
    Ok(
        json!({ "objects": objects, "bytes": bytes, "problems": problems, "next": (offset < pointer.end).then_some(offset) }),
    )
}

/// Lists the cluster's prefixes that have objects but no pointers. Only an operator deletes those.
async fn unknown_prefixes(context: &Context) -> Result<Value> {
    let (bucket, image) = (bucket(context)?, context.shard.image());
    let mut names: std::collections::BTreeSet<_> =
        bucket.list_directories(image.cluster_id()).await?.into_iter().collect();
    names.remove("claims");
    for (topic, _) in image.remote().current.keys() {
        names.remove(&Uuid(*topic).to_string());
        reactor::yield_if_needed().await;
    }
    let mut prefixes = Vec::new();
    for name in names.iter().take(REMOTE_STATUS_ROWS_MAX) {
        let prefix = format!("{}/{name}", image.cluster_id());
        if !bucket.list(&prefix, None).await?.is_empty() {
            prefixes.push(prefix);
        }
    }
    Ok(json!(prefixes))
}

/// Repeats an adoption that lost a race with a claim of this cluster or of another copy.
async fn adopt_with_retries(request: &Request) -> Result<Value> {
    for _ in 1..ADOPTION_ATTEMPTS_MAX {
        match adopt(request).await {
            Err(error) if error.is_outdated() || matches!(error, TieringError::Blocked(_)) => {}
            outcome => return outcome,
        }
    }
    adopt(request).await
}

async fn adopt(request: &Request) -> Result<Value> {
    let on_conflict = match request.body["keep"].as_str() {
        None => OfferState::Compare,
        Some("local") => OfferState::KeepLocal,
        Some("bucket") => OfferState::KeepBucket,
        Some(_) => return Err(invalid("The argument 'keep' must be 'local' or 'bucket'.").into()),
    };
    let (context, image) = (&request.context, request.context.shard.image());
    let last = claims::list(context, &bucket(context)?).await?.pop();
    if last.is_none() && image.remote().current.values().any(|pointer| !pointer.is_empty()) {
        let text = "The bucket has no claim of this cluster, so it is not the one with the tiered records. Check remote.log.storage.url.";
        return Err(invalid(text).into());
    }
    let pointers = if let Some(last) = last { foreign_pointers(context, last).await? } else { Vec::new() };
    let (latest_claim, next_claim) = (image.remote().latest_claim, last.unwrap_or(0) + 1);
    let node = (image.local_node(), claims::identity(context).await?);
    let unknown = request.propose(Adopt { node, latest_claim, next_claim, pointers, on_conflict }).await?;
    claims::confirm_claim(context).await.map_err(TieringError::Blocked)?;
    info!(client = %request.session.address, claim = next_claim, "adopted the bucket at a client's request");
    Ok(json!({ "claim": next_claim, "unknown_partitions": unknown }))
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
