//! The table of supported APIs, which drives `ApiVersions`, request dispatch and resource control.
//!
//! Each row declares the resources that its API needs, and there are no defaults. Dispatch acquires them
//! before the handler runs, so a handler only has to [`grow`](IncomingRequest::grow) or
//! [`park`](IncomingRequest::park) its request in exceptional cases.

use std::ops::RangeInclusive;
use std::rc::Rc;

use broker_shard::budgets::requests::RequestClass;
use wire::kafka::api_key::ApiKey;
use wire::kafka::fetch::FetchRequest;
use wire::kafka::message::Request;

use super::cluster::{
    alter_configs, alter_replica_log_dirs, client_quotas, describe_cluster, describe_configs,
    describe_log_dirs, features, list_config_resources, quorum, voters,
};
use super::groups::{self, find_coordinator, offset_commit, offset_delete, offset_fetch};
use super::records::{
    delete_records, describe_producers, fetch, list_offsets, offset_for_leader_epoch, query,
};
use super::request::{decode, decode_body, reserve_for_decoding};
use super::response::Response;
use super::security::{acls, cluster_authorization, sasl, scram_credentials};
use super::share;
use super::topics::{
    create_partitions, create_topics, delete_topics, describe_topic_partitions, elect_leaders, metadata,
    reassignments,
};
use super::{Context, IncomingRequest, RequestError};
use super::{api_versions, management, transactions};
use crate::limits;

/// A supported API, with its versions and the resources that its requests need.
pub struct ApiEntry {
    /// The API key.
    pub key: ApiKey,
    /// The versions that `ApiVersions` advertises.
    pub advertised: RangeInclusive<i16>,
    /// The versions that the broker actually serves.
    pub supported: RangeInclusive<i16>,
    /// What a request may wait for while it holds memory, which selects its pool.
    pub class: RequestClass,
    /// The working memory that a request needs in addition to its frame.
    pub memory: MemoryEstimate,
    /// Whether a request may start before earlier ones on its connection have completed.
    pub pipelining: Pipelining,
    /// How large the response can be.
    pub response: ResponseSize,
}

/// An estimate of the memory for a decoded request and the data that its handler derives from it.
#[derive(Debug, Clone, Copy)]
pub enum MemoryEstimate {
    /// A multiple of the frame size, which is reserved before the request is decoded.
    FromFrame {
        /// Smaller frames reserve nothing.
        threshold_bytes: usize,
        /// The bytes to reserve per byte of the frame.
        factor: usize,
    },
    /// A multiple of the size of the decoded arrays, for frames that consist mostly of records. Only Produce
    /// supports it.
    FromArrays {
        /// Smaller arrays reserve nothing.
        threshold_bytes: usize,
        /// The bytes to reserve per byte of the arrays.
        factor: usize,
    },
}

/// Whether a request may start before earlier ones on its connection have completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pipelining {
    /// The request starts at once if only pipelined requests are ahead of it.
    Pipelined,
    /// The request runs alone, after all earlier ones.
    Serial,
}

/// How large a response can be. A shard builds only one large response at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseSize {
    /// The response is proportional to the request, so the memory estimate covers it.
    Proportional,
    /// The response can be much larger than the request. Dispatch waits for the request's turn before it decodes
    /// the body.
    Large,
    /// The response is usually small and must then not wait. The handler calls
    /// [`IncomingRequest::grow_for_large_response`] when it finds otherwise.
    Varies,
    /// The response refers to records without copying them, and keeps the request's permit until it is sent.
    Records,
}

/// For requests that list topics, partitions or groups. The worst case is a partition that is named in 16 bytes.
const LISTS: MemoryEstimate =
    MemoryEstimate::FromFrame { threshold_bytes: limits::WORK_THRESHOLD_BYTES, factor: 40 };
/// For fetches. They are numerous and keep their lists if they cannot park, so the threshold is lower.
const FETCH: MemoryEstimate = MemoryEstimate::FromFrame { threshold_bytes: 1 << 10, factor: 40 };
/// For requests that become controller commands, in which a few bytes can name a topic.
const COMMANDS: MemoryEstimate = MemoryEstimate::FromFrame { threshold_bytes: 256, factor: 64 };
/// For produce requests.
const BATCHES: MemoryEstimate =
    MemoryEstimate::FromArrays { threshold_bytes: limits::PRODUCE_WORK_THRESHOLD_BYTES, factor: 8 };
/// For requests with a [large](ResponseSize::Large) response, of which only one is decoded at a time.
const NONE: MemoryEstimate = MemoryEstimate::FromFrame { threshold_bytes: usize::MAX, factor: 0 };

const PRODUCE_ROW: ApiEntry = ApiEntry {
    key: ApiKey::Produce,
    // Old librdkafka versions reject a broker whose minimum produce version is above 0.
    advertised: 0..=13,
    supported: 3..=13,
    class: RequestClass::Write,
    memory: BATCHES,
    pipelining: Pipelining::Pipelined,
    response: ResponseSize::Proportional,
};

const FETCH_ROW: ApiEntry = ApiEntry {
    key: ApiKey::Fetch,
    advertised: FetchRequest::VERSIONS,
    supported: FetchRequest::VERSIONS,
    class: RequestClass::Read,
    memory: FETCH,
    pipelining: Pipelining::Serial,
    response: ResponseSize::Records,
};

macro_rules! table {
    ($($class:ident, $memory:ident, $pipelining:ident, $response:ident: $module:ident::$request:ident => $handler:path;)+) => {
        /// All supported APIs, ordered by key.
        const ROWS: &[ApiEntry] = &[
            PRODUCE_ROW,
            FETCH_ROW,
            $(ApiEntry {
                key: wire::kafka::$module::$request::API_KEY,
                advertised: wire::kafka::$module::$request::VERSIONS,
                supported: wire::kafka::$module::$request::VERSIONS,
                class: RequestClass::$class,
                memory: $memory,
                pipelining: Pipelining::$pipelining,
                response: ResponseSize::$response,
            }),+
        ];

        /// Decodes a request and runs its handler. Handlers are boxed to keep the future of every connection small.
        #[allow(clippy::unnecessary_mut_passed, reason = "handlers that grow or park need mutable access to the request")]
        async fn run_handler(context: &Rc<Context>, request: &mut IncomingRequest) -> Result<Response, RequestError> {
            reserve_for_decoding(context, request).await?;
            $(if request.key == wire::kafka::$module::$request::API_KEY {
                let handle = async {
                    let body: wire::kafka::$module::$request = decode_body(request).await?;
                    $handler(context, request, body).await
                };
                return Box::pin(handle).await;
            })+
            Err(RequestError::UnknownApi(request.key as i16))
        }
    };
}

// Produce and Fetch are declared above, because they are dispatched directly.
table! {
    // Class    Memory    Pipelining, response
    Read,       LISTS,    Serial, Proportional: list_offsets::ListOffsetsRequest => list_offsets::handle;
    Describe,   LISTS,    Serial, Varies:       metadata::MetadataRequest => metadata::handle;
    Write,      LISTS,    Serial, Proportional: offset_commit::OffsetCommitRequest => offset_commit::handle;
    Describe,   LISTS,    Serial, Varies:       offset_fetch::OffsetFetchRequest => offset_fetch::handle;
    Describe,   LISTS,    Serial, Proportional: find_coordinator::FindCoordinatorRequest
                                                    => find_coordinator::handle;
    Read,       LISTS,    Serial, Varies:       join_group::JoinGroupRequest => groups::join;
    Read,       LISTS,    Serial, Proportional: heartbeat::HeartbeatRequest => groups::heartbeat;
    Write,      LISTS,    Serial, Proportional: leave_group::LeaveGroupRequest => groups::leave;
    Read,       LISTS,    Serial, Varies:       sync_group::SyncGroupRequest => groups::sync;
    Describe,   NONE,     Serial, Large:        describe_groups::DescribeGroupsRequest => groups::describe;
    Describe,   NONE,     Serial, Large:        list_groups::ListGroupsRequest => groups::list;
    Read,       LISTS,    Serial, Proportional: sasl_handshake::SaslHandshakeRequest
                                                    => sasl::unexpected_handshake;
    Read,       LISTS,    Serial, Proportional: api_versions::ApiVersionsRequest => api_versions::handle;
    Controller, COMMANDS, Serial, Varies:       create_topics::CreateTopicsRequest => create_topics::handle;
    Controller, COMMANDS, Serial, Proportional: delete_topics::DeleteTopicsRequest => delete_topics::handle;
    Write,      LISTS,    Serial, Proportional: delete_records::DeleteRecordsRequest
                                                    => delete_records::handle;
    Write,      LISTS,    Serial, Proportional: init_producer_id::InitProducerIdRequest
                                                    => transactions::producer::init;
    Read,       LISTS,    Serial, Proportional: offset_for_leader_epoch::OffsetForLeaderEpochRequest
                                                    => offset_for_leader_epoch::handle;
    Write,      LISTS,    Serial, Proportional: add_partitions_to_txn::AddPartitionsToTxnRequest
                                                    => transactions::producer::add_partitions;
    Write,      LISTS,    Serial, Proportional: add_offsets_to_txn::AddOffsetsToTxnRequest
                                                    => transactions::producer::add_offsets;
    Write,      LISTS,    Serial, Proportional: end_txn::EndTxnRequest => transactions::producer::end;
    Write,      LISTS,    Serial, Proportional: write_txn_markers::WriteTxnMarkersRequest
                                                    => transactions::write_markers::handle;
    Write,      LISTS,    Serial, Proportional: txn_offset_commit::TxnOffsetCommitRequest
                                                    => transactions::offsets::handle;
    Describe,   NONE,     Serial, Large:        describe_acls::DescribeAclsRequest => acls::describe;
    Controller, COMMANDS, Serial, Proportional: create_acls::CreateAclsRequest => acls::create;
    Controller, COMMANDS, Serial, Varies:       delete_acls::DeleteAclsRequest => acls::delete;
    Describe,   NONE,     Serial, Large:        describe_configs::DescribeConfigsRequest
                                                    => describe_configs::handle;
    Controller, COMMANDS, Serial, Proportional: alter_configs::AlterConfigsRequest => alter_configs::handle;
    Describe,   NONE,     Serial, Large:        alter_replica_log_dirs::AlterReplicaLogDirsRequest
                                                    => alter_replica_log_dirs::handle;
    Describe,   NONE,     Serial, Large:        describe_log_dirs::DescribeLogDirsRequest
                                                    => describe_log_dirs::handle;
    Read,       LISTS,    Serial, Proportional: sasl_authenticate::SaslAuthenticateRequest
                                                    => sasl::unexpected_authenticate;
    Controller, COMMANDS, Serial, Proportional: create_partitions::CreatePartitionsRequest
                                                    => create_partitions::handle;
    Write,      LISTS,    Serial, Proportional: delete_groups::DeleteGroupsRequest => groups::delete;
    Controller, COMMANDS, Serial, Proportional: elect_leaders::ElectLeadersRequest => elect_leaders::handle;
    Controller, COMMANDS, Serial, Proportional: incremental_alter_configs::IncrementalAlterConfigsRequest
                                                    => alter_configs::handle_incremental;
    Controller, COMMANDS, Serial, Proportional:
        alter_partition_reassignments::AlterPartitionReassignmentsRequest => reassignments::alter;
    Describe,   NONE,     Serial, Large:
        list_partition_reassignments::ListPartitionReassignmentsRequest => reassignments::list;
    Write,      LISTS,    Serial, Proportional: offset_delete::OffsetDeleteRequest => offset_delete::handle;
    Describe,   NONE,     Serial, Large:        describe_client_quotas::DescribeClientQuotasRequest
                                                    => client_quotas::describe;
    Controller, COMMANDS, Serial, Proportional: alter_client_quotas::AlterClientQuotasRequest
                                                    => client_quotas::alter;
    Describe,   NONE,     Serial, Large:
        describe_user_scram_credentials::DescribeUserScramCredentialsRequest => scram_credentials::describe;
    Controller, COMMANDS, Serial, Proportional: alter_user_scram_credentials::AlterUserScramCredentialsRequest
                                                    => scram_credentials::alter;
    Describe,   LISTS,    Serial, Proportional: describe_quorum::DescribeQuorumRequest => quorum::describe;
    Controller, COMMANDS, Serial, Proportional: update_features::UpdateFeaturesRequest => features::update;
    Describe,   LISTS,    Serial, Proportional: describe_cluster::DescribeClusterRequest
                                                    => describe_cluster::handle;
    Describe,   NONE,     Serial, Large:        describe_producers::DescribeProducersRequest
                                                    => describe_producers::handle;
    Controller, COMMANDS, Serial, Proportional: unregister_broker::UnregisterBrokerRequest
                                                    => quorum::unregister;
    Describe,   NONE,     Serial, Large:        describe_transactions::DescribeTransactionsRequest
                                                    => transactions::describe::describe;
    Describe,   NONE,     Serial, Large:        list_transactions::ListTransactionsRequest
                                                    => transactions::describe::list;
    Read,       LISTS,    Serial, Varies:       consumer_group_heartbeat::ConsumerGroupHeartbeatRequest
                                                    => groups::consumers::heartbeat;
    Describe,   NONE,     Serial, Large:        consumer_group_describe::ConsumerGroupDescribeRequest
                                                    => groups::consumers::describe;
    Describe,   NONE,     Serial, Large:        list_config_resources::ListConfigResourcesRequest
                                                    => list_config_resources::handle;
    Describe,   NONE,     Serial, Large:        describe_topic_partitions::DescribeTopicPartitionsRequest
                                                    => describe_topic_partitions::handle;
    Read,       LISTS,    Serial, Varies:       share_group_heartbeat::ShareGroupHeartbeatRequest
                                                    => groups::share_groups::heartbeat;
    Describe,   NONE,     Serial, Large:        share_group_describe::ShareGroupDescribeRequest
                                                    => groups::share_groups::describe;
    Read,       FETCH,    Serial, Records:      share_fetch::ShareFetchRequest => share::fetch::handle;
    Write,      LISTS,    Serial, Proportional: share_acknowledge::ShareAcknowledgeRequest
                                                    => share::acknowledge::handle;
    Controller, COMMANDS, Serial, Proportional: add_raft_voter::AddRaftVoterRequest => voters::add;
    Controller, COMMANDS, Serial, Proportional: remove_raft_voter::RemoveRaftVoterRequest => voters::remove;
    Read,       LISTS,    Serial, Varies:       streams_group_heartbeat::StreamsGroupHeartbeatRequest
                                                    => groups::streams::heartbeat;
    Describe,   NONE,     Serial, Large:        streams_group_describe::StreamsGroupDescribeRequest
                                                    => groups::streams::describe;
    Describe,   LISTS,    Serial, Varies:       describe_share_group_offsets::DescribeShareGroupOffsetsRequest
                                                    => groups::share_offsets::describe;
    Write,      LISTS,    Serial, Proportional: alter_share_group_offsets::AlterShareGroupOffsetsRequest
                                                    => groups::share_offsets::alter;
    Write,      LISTS,    Serial, Proportional: delete_share_group_offsets::DeleteShareGroupOffsetsRequest
                                                    => groups::share_offsets::delete;
    Read,       LISTS,    Serial, Varies:       query_records::QueryRecordsRequest => query::search;
    Read,       LISTS,    Serial, Varies:       describe_record::DescribeRecordRequest => query::describe;
    Controller, LISTS,    Serial, Varies:       management::ManagementRequest => management::handle;
}

/// Authorizes, admits and decodes a request other than Produce, and runs its handler.
pub async fn run(context: &Rc<Context>, request: &mut IncomingRequest) -> Result<Response, RequestError> {
    if request.key == ApiKey::ApiVersions && !supports_version(request.key, request.header.api_version) {
        return Ok(api_versions::unsupported(request));
    }
    let mut response = if request.key == ApiKey::Fetch {
        let body = decode(context, request).await?;
        fetch::handle(context, request, body).await?
    } else if let Err(denied) = cluster_authorization::check(context, request) {
        Box::pin(cluster_authorization::reject(context, request, denied)).await?
    } else {
        run_handler(context, request).await?
    };
    request.hand_over_permit(context, &mut response);
    Ok(response)
}

/// Returns the row of an API, or `None` if no version of it is supported.
pub fn row(key: ApiKey) -> Option<&'static ApiEntry> {
    ROWS.iter().find(|row| row.key == key)
}

/// Returns all supported APIs, ordered by key.
pub fn rows() -> &'static [ApiEntry] {
    ROWS
}

/// Returns whether any version of the API is supported.
pub fn supports_api(key: ApiKey) -> bool {
    row(key).is_some()
}

/// Returns whether this version of the API is supported.
pub fn supports_version(key: ApiKey, version: i16) -> bool {
    row(key).is_some_and(|row| row.supported.contains(&version))
}

#[cfg(test)]
mod tests;
