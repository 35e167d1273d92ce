//! The table of supported APIs, which drives both `ApiVersions` and request dispatch.

use std::ops::RangeInclusive;
use std::rc::Rc;

use wire::kafka::api_key::ApiKey;
use wire::kafka::message::Request;

use super::cluster::{
    alter_configs, alter_replica_log_dirs, client_quotas, describe_cluster, describe_configs,
    describe_log_dirs, features, list_config_resources, quorum, voters,
};
use super::groups::{self, find_coordinator, offset_commit, offset_delete, offset_fetch};
use super::records::{delete_records, describe_producers, fetch, list_offsets, offset_for_leader_epoch};
use super::request::decode;
use super::response::Response;
use super::security::{acls, cluster_authorization, sasl, scram_credentials};
use super::topics::{
    create_partitions, create_topics, delete_topics, describe_topic_partitions, elect_leaders, metadata,
    reassignments,
};
use super::{Context, IncomingRequest, RequestError};
use super::{api_versions, transactions, unsupported};

/// A supported API and its version ranges.
pub struct ApiEntry {
    /// The API key.
    pub key: ApiKey,
    /// The versions that `ApiVersions` advertises.
    pub advertised: RangeInclusive<i16>,
    /// The versions that the broker actually serves.
    pub supported: RangeInclusive<i16>,
}

macro_rules! table {
    ($($request:ty => $handler:path),+ $(,)?) => {
        /// All supported APIs, ordered by key. Produce has no handler here because dispatch serves it
        /// directly.
        const ROWS: &[ApiEntry] = &[
            // Old librdkafka versions reject a broker whose minimum produce version is above 0.
            ApiEntry { key: ApiKey::Produce, advertised: 0..=13, supported: 3..=13 },
            $(ApiEntry {
                key: <$request as Request>::API_KEY,
                advertised: <$request as Request>::VERSIONS,
                supported: <$request as Request>::VERSIONS,
            }),+
        ];

        /// Authorizes and decodes a request, and runs its handler.
        #[allow(clippy::unnecessary_mut_passed, reason = "handlers that park need mutable access to release the request's memory")]
        pub async fn run(context: &Rc<Context>, request: &mut IncomingRequest) -> Result<Response, RequestError> {
            let version = request.header.api_version;
            if request.key == ApiKey::ApiVersions && !supports_version(request.key, version) {
                return Ok(api_versions::unsupported(request));
            }
            if let Err(denied) = cluster_authorization::check(context, request) {
                return Box::pin(cluster_authorization::reject(context, request, denied)).await;
            }
            $(if request.key == <$request as Request>::API_KEY {
                let body: $request = decode(context, request).await?;
                return $handler(context, request, body).await;
            })+
            Err(RequestError::UnknownApi(request.key as i16))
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
    wire::kafka::sasl_handshake::SaslHandshakeRequest => sasl::unexpected_handshake,
    wire::kafka::api_versions::ApiVersionsRequest => api_versions::handle,
    wire::kafka::create_topics::CreateTopicsRequest => create_topics::handle,
    wire::kafka::delete_topics::DeleteTopicsRequest => delete_topics::handle,
    wire::kafka::delete_records::DeleteRecordsRequest => delete_records::handle,
    wire::kafka::init_producer_id::InitProducerIdRequest => transactions::producer::init,
    wire::kafka::offset_for_leader_epoch::OffsetForLeaderEpochRequest => offset_for_leader_epoch::handle,
    wire::kafka::add_partitions_to_txn::AddPartitionsToTxnRequest => transactions::producer::add_partitions,
    wire::kafka::add_offsets_to_txn::AddOffsetsToTxnRequest => transactions::producer::add_offsets,
    wire::kafka::end_txn::EndTxnRequest => transactions::producer::end,
    wire::kafka::write_txn_markers::WriteTxnMarkersRequest => transactions::write_markers::handle,
    wire::kafka::txn_offset_commit::TxnOffsetCommitRequest => transactions::offsets::handle,
    wire::kafka::describe_acls::DescribeAclsRequest => acls::describe,
    wire::kafka::create_acls::CreateAclsRequest => acls::create,
    wire::kafka::delete_acls::DeleteAclsRequest => acls::delete,
    wire::kafka::describe_configs::DescribeConfigsRequest => describe_configs::handle,
    wire::kafka::alter_configs::AlterConfigsRequest => alter_configs::handle,
    wire::kafka::alter_replica_log_dirs::AlterReplicaLogDirsRequest => alter_replica_log_dirs::handle,
    wire::kafka::describe_log_dirs::DescribeLogDirsRequest => describe_log_dirs::handle,
    wire::kafka::sasl_authenticate::SaslAuthenticateRequest => sasl::unexpected_authenticate,
    wire::kafka::create_partitions::CreatePartitionsRequest => create_partitions::handle,
    wire::kafka::delete_groups::DeleteGroupsRequest => groups::delete,
    wire::kafka::elect_leaders::ElectLeadersRequest => elect_leaders::handle,
    wire::kafka::incremental_alter_configs::IncrementalAlterConfigsRequest => alter_configs::handle_incremental,
    wire::kafka::alter_partition_reassignments::AlterPartitionReassignmentsRequest => reassignments::alter,
    wire::kafka::list_partition_reassignments::ListPartitionReassignmentsRequest => reassignments::list,
    wire::kafka::offset_delete::OffsetDeleteRequest => offset_delete::handle,
    wire::kafka::describe_client_quotas::DescribeClientQuotasRequest => client_quotas::describe,
    wire::kafka::alter_client_quotas::AlterClientQuotasRequest => client_quotas::alter,
    wire::kafka::describe_user_scram_credentials::DescribeUserScramCredentialsRequest => scram_credentials::describe,
    wire::kafka::alter_user_scram_credentials::AlterUserScramCredentialsRequest => scram_credentials::alter,
    wire::kafka::describe_quorum::DescribeQuorumRequest => quorum::describe,
    wire::kafka::update_features::UpdateFeaturesRequest => features::update,
    wire::kafka::describe_cluster::DescribeClusterRequest => describe_cluster::handle,
    wire::kafka::describe_producers::DescribeProducersRequest => describe_producers::handle,
    wire::kafka::unregister_broker::UnregisterBrokerRequest => quorum::unregister,
    wire::kafka::describe_transactions::DescribeTransactionsRequest => transactions::describe::describe,
    wire::kafka::list_transactions::ListTransactionsRequest => transactions::describe::list,
    wire::kafka::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest => groups::consumers::heartbeat,
    wire::kafka::consumer_group_describe::ConsumerGroupDescribeRequest => groups::consumers::describe,
    wire::kafka::list_config_resources::ListConfigResourcesRequest => list_config_resources::handle,
    wire::kafka::describe_topic_partitions::DescribeTopicPartitionsRequest => describe_topic_partitions::handle,
    wire::kafka::share_group_heartbeat::ShareGroupHeartbeatRequest => unsupported::share_group_heartbeat,
    wire::kafka::add_raft_voter::AddRaftVoterRequest => voters::add,
    wire::kafka::remove_raft_voter::RemoveRaftVoterRequest => voters::remove,
}

/// Returns all supported APIs, ordered by key.
pub fn rows() -> &'static [ApiEntry] {
    ROWS
}

/// Returns whether any version of the API is supported.
pub fn supports_api(key: ApiKey) -> bool {
    ROWS.iter().any(|row| row.key == key)
}

/// Returns whether this version of the API is supported.
pub fn supports_version(key: ApiKey, version: i16) -> bool {
    ROWS.iter().any(|row| row.key == key && row.supported.contains(&version))
}
