//! The one table of APIs: `ApiVersions` answers from it and dispatch follows it.

use std::ops::RangeInclusive;
use std::rc::Rc;

use wire::kafka::api_key::ApiKey;
use wire::kafka::message::{Message, Request};

use super::reply::Response;
use super::{Context, Incoming, Refusal};
use super::{
    alter_configs, api_versions, client_quotas, create_partitions, create_topics, delete_records,
    delete_topics, describe_cluster, describe_configs, describe_log_dirs, describe_topic_partitions, fetch,
    find_coordinator, groups, init_producer_id, list_offsets, metadata, missing, offset_commit, offset_fetch,
    offset_for_leader_epoch,
};
use crate::limits;
use crate::shard::budget::{Charge, Of};
use crate::shard::turn::Turn;

/// One row: an API, the versions that are spoken, and whether `ApiVersions` names it.
pub struct Row {
    /// Which API.
    pub key: ApiKey,
    /// What `ApiVersions` says.
    pub advertised: RangeInclusive<i16>,
    /// What is decoded and answered.
    pub spoken: RangeInclusive<i16>,
}

macro_rules! table {
    ($($request:ty => $handler:path),+ $(,)?) => {
        /// Every API but produce, which `begin` serves by itself, in order of key.
        const ROWS: &[Row] = &[
            // Old librdkafka refuses a broker whose lowest produce version is above 0.
            Row { key: ApiKey::Produce, advertised: 0..=13, spoken: 3..=13 },
            $(Row {
                key: <$request as Request>::API_KEY,
                advertised: <$request as Request>::VERSIONS,
                spoken: <$request as Request>::VERSIONS,
            }),+
        ];

        /// Decodes the request and runs its handler.
        #[allow(clippy::unnecessary_mut_passed, reason = "those that wait give up what the request holds")]
        pub async fn run(context: &Rc<Context>, request: &mut Incoming) -> Result<Response, Refusal> {
            let version = request.header.api_version;
            if request.key == ApiKey::ApiVersions && !speaks(request.key, version) {
                return Ok(api_versions::unsupported(request));
            }
            $(if request.key == <$request as Request>::API_KEY {
                let body: $request = decode(context, request).await?;
                return $handler(context, request, body).await;
            })+
            Err(Refusal::UnknownApi(request.key as i16))
        }
    };
}

table! {
    wire::kafka::fetch::FetchRequest => fetch::handle,
    wire::kafka::list_offsets::ListOffsetsRequest => list_offsets::handle,
    wire::kafka::metadata::MetadataRequest => metadata::handle,
    wire::kafka::offset_commit::OffsetCommitRequest => offset_commit::handle,
    wire::kafka::offset_fetch::OffsetFetchRequest => offset_fetch::handle,
    wire::kafka::find_coordinator::FindCoordinatorRequest => find_coordinator::handle,
    wire::kafka::join_group::JoinGroupRequest => groups::join,
    wire::kafka::heartbeat::HeartbeatRequest => groups::heartbeat,
    wire::kafka::leave_group::LeaveGroupRequest => groups::leave,
    wire::kafka::sync_group::SyncGroupRequest => groups::sync,
    wire::kafka::describe_groups::DescribeGroupsRequest => groups::describe,
    wire::kafka::list_groups::ListGroupsRequest => groups::list,
    wire::kafka::sasl_handshake::SaslHandshakeRequest => missing::sasl_handshake,
    wire::kafka::api_versions::ApiVersionsRequest => api_versions::handle,
    wire::kafka::create_topics::CreateTopicsRequest => create_topics::handle,
    wire::kafka::delete_topics::DeleteTopicsRequest => delete_topics::handle,
    wire::kafka::delete_records::DeleteRecordsRequest => delete_records::handle,
    wire::kafka::init_producer_id::InitProducerIdRequest => init_producer_id::handle,
    wire::kafka::offset_for_leader_epoch::OffsetForLeaderEpochRequest => offset_for_leader_epoch::handle,
    wire::kafka::describe_configs::DescribeConfigsRequest => describe_configs::handle,
    wire::kafka::alter_configs::AlterConfigsRequest => alter_configs::handle,
    wire::kafka::describe_log_dirs::DescribeLogDirsRequest => describe_log_dirs::handle,
    wire::kafka::create_partitions::CreatePartitionsRequest => create_partitions::handle,
    wire::kafka::incremental_alter_configs::IncrementalAlterConfigsRequest => alter_configs::handle_incremental,
    wire::kafka::delete_groups::DeleteGroupsRequest => groups::delete,
    wire::kafka::describe_client_quotas::DescribeClientQuotasRequest => client_quotas::describe,
    wire::kafka::alter_client_quotas::AlterClientQuotasRequest => client_quotas::alter,
    wire::kafka::describe_cluster::DescribeClusterRequest => describe_cluster::handle,
    wire::kafka::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest => missing::consumer_group_heartbeat,
    wire::kafka::describe_topic_partitions::DescribeTopicPartitionsRequest => describe_topic_partitions::handle,
    wire::kafka::share_group_heartbeat::ShareGroupHeartbeatRequest => missing::share_group_heartbeat,
}

/// What the arrays of a request may take. Those of a produce request take little more than its frame, unless it names partitions
/// without records.
pub fn heap_bytes_max(key: ApiKey, frame_bytes: usize) -> usize {
    let own = if key == ApiKey::Produce {
        2 * frame_bytes + limits::PRODUCE_WORK_FROM_HEAP_BYTES
    } else {
        usize::MAX
    };
    own.min(limits::REQUEST_HEAP_BYTES_MAX)
}

/// The body of a request, when there is room for what it is taken apart into ([`crate::shard::memory::Work`]). A long one is
/// read with rests, in which others of the shard run.
pub async fn decode<M: Message>(context: &Context, request: &mut Incoming) -> Result<M, Refusal> {
    let work = context.shard.memory.work_of(request.key.into());
    if request.key != ApiKey::Produce {
        if request.frame_bytes >= limits::WORK_FROM_BYTES || will_be_work(context, request) {
            if has_long_answer(request.key) {
                // One at a time, so it needs no work: others may hold that while they wait for this turn.
                let things = request.frame_bytes / limits::THING_NAMED_BYTES;
                request.long = request.long_turn(context, things).await?;
            } else {
                begin_work(context, request, request.frame_bytes * limits::WORK_A_BYTE).await?;
            }
        }
        let is_uncounted = Of::from(request.key) == Of::Change && request.work.is_none();
        let unread = is_uncounted.then(|| request.body.clone());
        let body = take_apart(request).await?;
        let may_wait = matches!(Of::from(request.key), Of::Admin | Of::Change);
        if may_wait && request.frame_bytes < limits::FRAME_TINY_BYTES {
            // It was charged with what those need who wait for nobody.
            request.charge = Charge::default();
        }
        let heap_bytes = request.body.heap_bytes();
        let Some(unread) = unread.filter(|_| heap_bytes >= limits::CHANGE_WORK_FROM_HEAP_BYTES) else {
            return Ok(body);
        };
        // It waits as it came.
        drop(body);
        request.body = unread;
        begin_work(context, request, heap_bytes * limits::PRODUCE_WORK_A_HEAP_BYTE).await?;
        return take_apart(request).await;
    }
    let body = take_apart(request).await?;
    let heap_bytes = request.body.heap_bytes();
    if heap_bytes >= limits::PRODUCE_WORK_FROM_HEAP_BYTES {
        let work_bytes = heap_bytes * limits::PRODUCE_WORK_A_HEAP_BYTE;
        request.work = Some(work.begin(request.origin(context), work_bytes).await);
    }
    Ok(body)
}

/// Whether it is a fetch that may find no room to wait in. It then waits for work as it came: its lists are five times as large.
fn will_be_work(context: &Context, request: &Incoming) -> bool {
    let keeps = request.frame_bytes * limits::WORK_A_BYTE;
    request.key == ApiKey::Fetch
        && request.frame_bytes >= limits::FRAME_TINY_BYTES
        && context.shard.memory.parked.hold(request.origin(context), keeps).is_none()
}

/// Waits for room for what a request that does not produce is taken apart into.
async fn begin_work(context: &Context, request: &mut Incoming, bytes: usize) -> Result<(), Refusal> {
    let (kind, origin) = (Of::from(request.key), request.origin(context));
    if kind == Of::Change {
        request.change = Some(request.in_turn(context.shard.large_changes.begin(origin)).await?);
    }
    request.work = Some(request.in_turn(context.shard.memory.work_of(kind).begin(origin, bytes)).await?);
    Ok(())
}

/// Whether the answer to a long request is a long one ([`answer_long`]).
fn has_long_answer(key: ApiKey) -> bool {
    matches!(
        key,
        ApiKey::DescribeConfigs
            | ApiKey::DescribeLogDirs
            | ApiKey::DescribeTopicPartitions
            | ApiKey::DescribeGroups
            | ApiKey::ListGroups
            | ApiKey::OffsetFetch
    )
}

async fn take_apart<M: Message>(request: &mut Incoming) -> Result<M, Refusal> {
    let version = request.header.api_version;
    let decoded = if request.body.left() > limits::DECODE_STEP_BYTES {
        let mut turn = Turn::default();
        // In a box: the state of so deep a walk would else be part of every connection.
        Box::pin(M::decode_paced(&mut request.body, version, &mut turn)).await
    } else {
        M::decode(&mut request.body, version)
    };
    decoded.map_err(|error| Refusal::Body(request.key, version, error))
}

/// All rows, in order of key.
pub fn rows() -> &'static [Row] {
    ROWS
}

/// Whether the API is served at all.
pub fn knows(key: ApiKey) -> bool {
    ROWS.iter().any(|row| row.key == key)
}

/// Whether this version of the API is decoded and answered.
pub fn speaks(key: ApiKey, version: i16) -> bool {
    ROWS.iter().any(|row| row.key == key && row.spoken.contains(&version))
}

/// The answer to `request` when its handler has a body and no records.
pub fn answer<M: Message>(request: &Incoming, body: &M) -> Result<Response, Refusal> {
    Ok(Response::encode(request.key, &request.header, body, &mut []))
}

/// [`answer_paced`] for what may be much longer than its request. Who calls it has the turn of long answers
/// ([`Shard::long_answers`](crate::shard::shard::Shard::long_answers)), and so nobody makes another one before there is
/// [room](crate::shard::made_answers) for this one among those that are being sent.
pub async fn answer_long<M: Message>(
    context: &Context,
    request: &Incoming,
    body: M,
) -> Result<Response, Refusal> {
    let mut response = answer_paced(request, body).await?;
    if response.bytes() > limits::ANSWER_SHORT_BYTES {
        response.made = Some(context.shard.made_answers.hold(response.bytes()).await);
    }
    Ok(response)
}

/// [`answer`] for bodies with very many elements: others of the shard run in between.
pub async fn answer_paced<M: Message>(request: &Incoming, body: M) -> Result<Response, Refusal> {
    Ok(Response::encode_paced(request.key, &request.header, body, &mut []).await)
}
