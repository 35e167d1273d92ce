//! The one list of APIs that the tests go through.

use std::ops::RangeInclusive;

use wire::kafka::Request;

/// Calls `$each!(module Request Response)` for every API of the crate.
#[macro_export]
macro_rules! for_each_api {
    ($each:ident) => {
        $each!(add_offsets_to_txn AddOffsetsToTxnRequest AddOffsetsToTxnResponse);
        $each!(add_partitions_to_txn AddPartitionsToTxnRequest AddPartitionsToTxnResponse);
        $each!(add_raft_voter AddRaftVoterRequest AddRaftVoterResponse);
        $each!(alter_client_quotas AlterClientQuotasRequest AlterClientQuotasResponse);
        $each!(alter_configs AlterConfigsRequest AlterConfigsResponse);
        $each!(alter_partition_reassignments AlterPartitionReassignmentsRequest AlterPartitionReassignmentsResponse);
        $each!(alter_replica_log_dirs AlterReplicaLogDirsRequest AlterReplicaLogDirsResponse);
        $each!(alter_user_scram_credentials AlterUserScramCredentialsRequest AlterUserScramCredentialsResponse);
        $each!(api_versions ApiVersionsRequest ApiVersionsResponse);
        $each!(consumer_group_describe ConsumerGroupDescribeRequest ConsumerGroupDescribeResponse);
        $each!(consumer_group_heartbeat ConsumerGroupHeartbeatRequest ConsumerGroupHeartbeatResponse);
        $each!(create_acls CreateAclsRequest CreateAclsResponse);
        $each!(create_partitions CreatePartitionsRequest CreatePartitionsResponse);
        $each!(create_topics CreateTopicsRequest CreateTopicsResponse);
        $each!(delete_acls DeleteAclsRequest DeleteAclsResponse);
        $each!(delete_groups DeleteGroupsRequest DeleteGroupsResponse);
        $each!(delete_records DeleteRecordsRequest DeleteRecordsResponse);
        $each!(delete_topics DeleteTopicsRequest DeleteTopicsResponse);
        $each!(describe_acls DescribeAclsRequest DescribeAclsResponse);
        $each!(describe_client_quotas DescribeClientQuotasRequest DescribeClientQuotasResponse);
        $each!(describe_cluster DescribeClusterRequest DescribeClusterResponse);
        $each!(describe_configs DescribeConfigsRequest DescribeConfigsResponse);
        $each!(describe_groups DescribeGroupsRequest DescribeGroupsResponse);
        $each!(describe_log_dirs DescribeLogDirsRequest DescribeLogDirsResponse);
        $each!(describe_producers DescribeProducersRequest DescribeProducersResponse);
        $each!(describe_quorum DescribeQuorumRequest DescribeQuorumResponse);
        $each!(describe_topic_partitions DescribeTopicPartitionsRequest DescribeTopicPartitionsResponse);
        $each!(describe_transactions DescribeTransactionsRequest DescribeTransactionsResponse);
        $each!(describe_user_scram_credentials DescribeUserScramCredentialsRequest DescribeUserScramCredentialsResponse);
        $each!(elect_leaders ElectLeadersRequest ElectLeadersResponse);
        $each!(end_txn EndTxnRequest EndTxnResponse);
        $each!(fetch FetchRequest FetchResponse);
        $each!(find_coordinator FindCoordinatorRequest FindCoordinatorResponse);
        $each!(heartbeat HeartbeatRequest HeartbeatResponse);
        $each!(incremental_alter_configs IncrementalAlterConfigsRequest IncrementalAlterConfigsResponse);
        $each!(init_producer_id InitProducerIdRequest InitProducerIdResponse);
        $each!(join_group JoinGroupRequest JoinGroupResponse);
        $each!(leave_group LeaveGroupRequest LeaveGroupResponse);
        $each!(list_config_resources ListConfigResourcesRequest ListConfigResourcesResponse);
        $each!(list_groups ListGroupsRequest ListGroupsResponse);
        $each!(list_offsets ListOffsetsRequest ListOffsetsResponse);
        $each!(list_partition_reassignments ListPartitionReassignmentsRequest ListPartitionReassignmentsResponse);
        $each!(list_transactions ListTransactionsRequest ListTransactionsResponse);
        $each!(metadata MetadataRequest MetadataResponse);
        $each!(offset_commit OffsetCommitRequest OffsetCommitResponse);
        $each!(offset_delete OffsetDeleteRequest OffsetDeleteResponse);
        $each!(offset_fetch OffsetFetchRequest OffsetFetchResponse);
        $each!(offset_for_leader_epoch OffsetForLeaderEpochRequest OffsetForLeaderEpochResponse);
        $each!(produce ProduceRequest ProduceResponse);
        $each!(remove_raft_voter RemoveRaftVoterRequest RemoveRaftVoterResponse);
        $each!(sasl_authenticate SaslAuthenticateRequest SaslAuthenticateResponse);
        $each!(sasl_handshake SaslHandshakeRequest SaslHandshakeResponse);
        $each!(share_group_heartbeat ShareGroupHeartbeatRequest ShareGroupHeartbeatResponse);
        $each!(sync_group SyncGroupRequest SyncGroupResponse);
        $each!(txn_offset_commit TxnOffsetCommitRequest TxnOffsetCommitResponse);
        $each!(write_txn_markers WriteTxnMarkersRequest WriteTxnMarkersResponse);
        $each!(unregister_broker UnregisterBrokerRequest UnregisterBrokerResponse);
        $each!(update_features UpdateFeaturesRequest UpdateFeaturesResponse);
    };
}

/// The versions of a request, which are also its response's.
pub(crate) fn versions<R: Request>() -> RangeInclusive<i16> {
    R::VERSIONS
}

/// The seed of this run: `SEED` from the environment, or one that is always the same.
pub(crate) fn seed() -> u64 {
    std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(20_260_101)
}

/// Says how to repeat a run that panics.
pub(crate) struct Repeat {
    /// The run's seed.
    pub(crate) seed: u64,
    /// The test binary.
    pub(crate) test: &'static str,
    /// What was being tried.
    pub(crate) doing: String,
}

impl Drop for Repeat {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "while {}\nrepeat: SEED={} cargo test -p wire --test {}",
                self.doing, self.seed, self.test
            );
        }
    }
}
