//! Ensures that only one copy of a cluster writes to its bucket.
//!
//! A *claim* is a numbered object with a random token and all pointers. It is created only if it is absent, so of two
//! copies that continue from the same metadata, one finds a foreign claim and is fenced. That alone would let a clone
//! win while the original is stopped. A node therefore also has to be an *owner*: the metadata must list its
//! [`NodeIdentity`], which only a running owner or `corelane remote adopt` can add.
//!
//! A bucket with versioning keeps a delete marker for each pruned claim, and a listing has to step over those. Listings
//! therefore start near the latest claim.

use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use broker_bucket::limits::LIST_KEYS_MAX;
use broker_bucket::{Bucket, BucketError, Listed, seal, unseal};
use broker_config::ids::ShardId;
use broker_controller::commands::tiering::ChangeOwnership;
use broker_metadata::records::remote::{ClaimId, NodeIdentity, PartitionKey, RemotePointer};
use broker_metadata::remote::RemoteState;
use broker_server::context::Context;
use broker_server::operations::is_coordinator;
use bytes::Bytes;
use reactor::injected_bugs::{InjectedBug, is_injected};
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize, rancor};
use tracing::{info, warn};

use super::{Result, TieringError, bucket, propose};
use crate::Features;
use crate::limits::{CLAIMS_KEPT, CLAIMS_PRUNED_MAX, TIERING_RETRY_DELAY};

/// The format version. A claim has two checksummed parts: this byte with the token, and an archive of the pointers.
const FORMAT: u8 = 1;
/// The time without a successful check after which a failure is logged. A new node first waits for its admission.
const WARNING_DELAY: Duration = Duration::from_secs(15);
/// How long [`confirm_claim`] retries. A new node has to be admitted first, and another node's claim can interfere.
const CONFIRM_RETRY_TIME: Duration = Duration::from_secs(5);

/// The second part of a claim.
#[derive(Archive, Serialize, Deserialize)]
struct ClaimedPointers(Vec<(PartitionKey, RemotePointer)>);

/// Periodically checks this node's access to the bucket, claims new pointers, and tells all shards the outcome.
pub(super) async fn run(features: Rc<Features>) {
    let context = &features.context;
    let interval = Duration::from_millis(context.config.tiering.claim_interval_ms);
    let (metrics, mut seen_claim, mut is_probed) = (&context.shard.metrics, None, false);
    let (mut succeeded_at, mut has_warned) = (reactor::now(), false);
    loop {
        let outcome = check(context, seen_claim, &mut is_probed).await;
        seen_claim = state(context).latest_claim;
        match &outcome {
            Ok(()) => {
                succeeded_at = reactor::now();
                if std::mem::take(&mut has_warned) {
                    info!("this node can write to the bucket again");
                }
            }
            Err(error) if !has_warned && succeeded_at.elapsed() >= WARNING_DELAY => {
                has_warned = true;
                warn!(%error, "this node cannot write to the bucket");
            }
            Err(_) => {}
        }
        let has_failed = outcome.is_err();
        let is_fenced = matches!(outcome, Err(TieringError::Fenced(_)));
        for (gauge, is_set) in
            [(&metrics.tiering_fenced, is_fenced), (&metrics.tiering_unavailable, has_failed && !is_fenced)]
        {
            gauge.change(gauge.get(), is_set.into());
        }
        publish(&features, outcome.map_err(|error| error.to_string())).await;
        let next_check = reactor::now() + interval;
        loop {
            reactor::sleep(next_check.since(reactor::now()).min(TIERING_RETRY_DELAY)).await;
            let remote = state(context);
            let has_news =
                !remote.candidates.is_empty() || remote.confirmed_claim.is_none() || remote.fence.is_some();
            if has_failed || has_news || reactor::now() >= next_check {
                break;
            }
        }
    }
}

/// Makes a new claim, which proves that this copy of the cluster owned the bucket after the call began.
///
/// # Errors
/// Returns the reason if this node is fenced or cannot use the bucket.
pub async fn confirm_claim(context: &Rc<Context>) -> Result<(), String> {
    let confirm = || async {
        let bucket = bucket(context)?;
        check_owner(context).await?;
        check_latest(context, &bucket).await?;
        probe(context, &bucket).await?;
        let remote = state(context);
        if remote.latest_claim != remote.confirmed_claim {
            claim(context, &bucket).await?;
        }
        claim(context, &bucket).await
    };
    let started = reactor::now();
    loop {
        match Box::pin(confirm()).await {
            Err(_) if started.elapsed() < CONFIRM_RETRY_TIME => reactor::sleep(TIERING_RETRY_DELAY).await,
            outcome => return outcome.map_err(|error| error.to_string()),
        }
    }
}

/// Fails unless the bucket has the cluster's latest claim, so that an upload to any other place is never committed.
pub(super) async fn check_same_bucket(context: &Context, bucket: &Bucket) -> Result<()> {
    let claim = state(context).confirmed_claim.ok_or_else(no_claim_yet)?;
    bucket.size(&key(context, claim.number)).await?;
    Ok(())
}

/// Returns the identity of this node.
pub(super) async fn identity(context: &Context) -> Result<NodeIdentity> {
    let dir = context.config.data_dir().join("metadata");
    let file = reactor::fs::metadata(&dir).await.map_err(TieringError::log)?.identity;
    // Every machine has the loopback addresses, so they count only if there are no others.
    let is_loopback =
        |host: &str| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let listeners = context.config.kafka_listeners();
    let is_local = listeners.iter().all(|listener| is_loopback(&listener.advertised_host));
    let addresses = listeners
        .iter()
        .filter(|listener| is_local || !is_loopback(&listener.advertised_host))
        .map(|listener| format!("{}:{}", listener.advertised_host, listener.advertised_port));
    Ok(NodeIdentity { inode: file.inode, created_ns: file.created_ns, addresses: addresses.collect() })
}

/// Returns the number of the bucket's last claim, even if the metadata is ahead of it.
pub(super) async fn find_last(context: &Context, bucket: &Bucket) -> Result<Option<u64>> {
    match last_from(context, bucket, first_relevant(&state(context))).await? {
        None => last_from(context, bucket, 0).await,
        found => Ok(found),
    }
}

/// Reads the token of a claim.
pub(super) async fn read_id(context: &Context, bucket: &Bucket, number: u64) -> Result<ClaimId> {
    let key = key(context, number);
    let header = unseal(&key, bucket.get_range(&key, 0..header(0).len() as u64).await?)?;
    match header.split_last_chunk() {
        Some(([FORMAT], token)) => Ok(ClaimId { number, token: u64::from_be_bytes(*token) }),
        _ => Err(TieringError::Blocked(format!("claim {number} has an unknown format"))),
    }
}

/// Reads the pointers of a claim.
pub(super) async fn read_pointers(
    context: &Context,
    bucket: &Bucket,
    number: u64,
) -> Result<Vec<(PartitionKey, RemotePointer)>> {
    let key = key(context, number);
    let bytes = bucket.get(&key).await?;
    let mut archive = AlignedVec::<16>::new();
    archive.extend_from_slice(&unseal(&key, bytes.slice(header(0).len().min(bytes.len())..))?);
    let pointers = rkyv::from_bytes::<ClaimedPointers, rancor::Error>(&archive);
    Ok(pointers.map_err(|error| TieringError::Blocked(format!("claim {number} is malformed: {error}")))?.0)
}

async fn check(context: &Context, seen_claim: Option<ClaimId>, is_probed: &mut bool) -> Result<()> {
    let bucket = bucket(context)?;
    check_owner(context).await?;
    let remote = state(context);
    // If each node made the first claim, nodes with different directories would not notice that.
    if remote.confirmed_claim.is_none() && !is_coordinator(context) {
        return Err(no_claim_yet());
    }
    check_latest(context, &bucket).await?;
    if !*is_probed {
        probe(context, &bucket).await?;
        *is_probed = true;
    }
    // Any node makes the later claims, unless another one has done so since its last check.
    let has_changes =
        !remote.claimed.ptr_eq(&remote.current) || remote.latest_claim != remote.confirmed_claim;
    if remote.confirmed_claim.is_none() || (has_changes && remote.latest_claim == seen_claim) {
        claim(context, &bucket).await?;
    }
    Ok(())
}

/// Fails unless this node is an owner. It asks to become one, or admits the nodes that have asked.
async fn check_owner(context: &Context) -> Result<()> {
    check_fence(context)?;
    let (node, identity) = (context.shard.image().local_node(), identity(context).await?);
    let remote = state(context);
    let is_registered = if remote.is_owner(node, &identity) {
        remote.owners.get(&node) == Some(&identity) && remote.candidates.is_empty()
    } else {
        remote.candidates.get(&node) == Some(&identity)
    };
    if !is_registered {
        propose(context, ChangeOwnership::Register(node, identity.clone())).await?;
    }
    if state(context).is_owner(node, &identity) {
        return Ok(());
    }
    let reason = "this node has a new data directory or address, and no unchanged node has admitted it";
    Err(TieringError::Fenced(reason.to_owned()))
}

fn check_fence(context: &Context) -> Result<()> {
    state(context).fence.map_or(Ok(()), |reason| Err(TieringError::Fenced(reason.to_string())))
}

/// Fails unless the bucket's last claim is this cluster's. Returns its number.
async fn check_latest(context: &Context, bucket: &Bucket) -> Result<Option<u64>> {
    let remote = state(context);
    let last = last_from(context, bucket, first_relevant(&remote)).await?;
    if let Some(claim) = remote.confirmed_claim.filter(|claim| last < Some(claim.number)) {
        return Err(missing(claim));
    }
    if let Some(number) = last.filter(|number| *number >= state(context).adopted_at) {
        let found = read_id(context, bucket, number).await?;
        if state(context).is_foreign(found) && !is_injected(InjectedBug::ForeignClaimAccepted) {
            // The controller decides, because this shard's image may merely be out of date.
            propose(context, ChangeOwnership::FoundClaim(found)).await?;
        }
    }
    check_fence(context).map(|()| last)
}

/// Returns the number below which no claim can show who owns the bucket.
fn first_relevant(remote: &RemoteState) -> u64 {
    remote.confirmed_claim.map_or(remote.adopted_at, |claim| claim.number)
}

/// Returns the number of the bucket's last claim, unless that is below `first`.
async fn last_from(context: &Context, bucket: &Bucket, first: u64) -> Result<Option<u64>> {
    let (mut after, mut last) = (key(context, first.saturating_sub(1)), None);
    loop {
        let page = bucket.list(&dir(context), Some(&after)).await?;
        last = page.iter().rev().find_map(number_of).or(last);
        let Some(end) = page.get(LIST_KEYS_MAX - 1) else { return Ok(last) };
        after.clone_from(&end.key);
    }
}

/// Fails if the store overwrites an object that is to be created only if it is absent.
async fn probe(context: &Context, bucket: &Bucket) -> Result<()> {
    let key = format!("{}/probe", context.shard.image().cluster_id());
    for _ in 0..2 {
        match bucket.create(&key, header(0)).await {
            Err(BucketError::AlreadyExists(_)) => return Ok(()),
            created => created?,
        }
    }
    Err(TieringError::Blocked(
        "the object store ignores conditional writes, which tiered storage requires".to_owned(),
    ))
}

/// Completes the claim that is in progress, or else makes the next one.
async fn claim(context: &Context, bucket: &Bucket) -> Result<()> {
    propose(context, ChangeOwnership::BeginClaim(reactor::random_u64())).await?;
    let remote = state(context);
    let claim = remote.latest_claim.ok_or_else(no_claim_yet)?;
    match bucket.create(&key(context, claim.number), encode(claim, &remote).await?).await {
        Ok(()) | Err(BucketError::AlreadyExists(_)) => {}
        Err(error) => return Err(error.into()),
    }
    // Success proves nothing by itself, because a stale copy can create a claim again that was pruned.
    if check_latest(context, bucket).await? < Some(claim.number) {
        return Err(missing(claim));
    }
    propose(context, ChangeOwnership::ConfirmClaim(claim)).await?;
    if let Err(error) = prune(context, bucket, claim.number).await
        && context.shard.log_limiter.allows()
    {
        warn!(%error, "failed to delete old claims; check that the node may delete objects");
    }
    Ok(())
}

/// Deletes old claims, the oldest first, so that the remaining ones stay consecutive.
async fn prune(context: &Context, bucket: &Bucket, latest: u64) -> Result<()> {
    // After failed deletions, the listing has to reach further back, until it starts before the oldest claim.
    let mut distance = 2 * CLAIMS_KEPT;
    let page = loop {
        let after = latest.saturating_sub(distance);
        let page = bucket.list(&dir(context), Some(&key(context, after))).await?;
        if after == 0 || page.iter().find_map(number_of) != Some(after + 1) {
            break page;
        }
        distance = distance.saturating_mul(2);
    };
    let old =
        page.iter().filter_map(number_of).filter(|number| *number <= latest.saturating_sub(CLAIMS_KEPT));
    for number in old.take(CLAIMS_PRUNED_MAX) {
        bucket.delete(&key(context, number)).await?;
    }
    Ok(())
}

async fn encode(claim: ClaimId, remote: &RemoteState) -> Result<Bytes> {
    // An undecided offer takes precedence, so that the next adoption finds it too.
    let mut pointers: Vec<_> =
        remote.offers.iter().map(|(partition, offer)| (*partition, offer.pointer.clone())).collect();
    for (partition, pointer) in
        remote.pending.iter().filter(|(partition, _)| !remote.offers.contains_key(*partition))
    {
        pointers.push((*partition, pointer.as_ref().clone()));
        reactor::yield_if_needed().await;
    }
    let archive = rkyv::to_bytes::<rancor::Error>(&ClaimedPointers(pointers));
    let archive =
        archive.map_err(|error| TieringError::Blocked(format!("cannot encode a claim: {error}")))?;
    Ok([header(claim.token), seal(&archive)].concat().into())
}

fn header(token: u64) -> Bytes {
    seal(&[&[FORMAT][..], &token.to_be_bytes()].concat())
}

async fn publish(features: &Rc<Features>, outcome: Result<(), String>) {
    if features.tiering.access.borrow().as_ref() == Some(&outcome) {
        return;
    }
    for shard in (0..features.context.mesh.shards()).map(ShardId) {
        let outcome = Some(outcome.clone());
        // A shard that has stopped uploads nothing.
        let _ = features
            .on_shard_uncounted(shard, |other| async move { other.tiering.access.replace(outcome) })
            .await;
    }
}

fn state(context: &Context) -> RemoteState {
    context.shard.image().remote().clone()
}

fn dir(context: &Context) -> String {
    format!("{}/claims", context.shard.image().cluster_id())
}

fn key(context: &Context, number: u64) -> String {
    format!("{}/{number:020}", dir(context))
}

fn number_of(claim: &Listed) -> Option<u64> {
    claim.key.rsplit('/').next()?.parse().ok()
}

fn no_claim_yet() -> TieringError {
    TieringError::Blocked("the cluster has not claimed the bucket yet".to_owned())
}

fn missing(claim: ClaimId) -> TieringError {
    TieringError::Blocked(format!(
        "the bucket lacks claim {}; check that remote.log.storage.url names the same place on every node, \
         or run `corelane remote adopt` if you have moved to a new bucket",
        claim.number
    ))
}
