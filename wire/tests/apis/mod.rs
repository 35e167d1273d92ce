//! The list of APIs and other helpers shared by the tests.

use std::ops::RangeInclusive;

use wire::kafka::Request;

/// Invokes `$each!(module Request Response)` for every API of the crate.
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
        $each!(alter_share_group_offsets AlterShareGroupOffsetsRequest AlterShareGroupOffsetsResponse);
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
        $each!(delete_share_group_offsets DeleteShareGroupOffsetsRequest DeleteShareGroupOffsetsResponse);
        $each!(delete_topics DeleteTopicsRequest DeleteTopicsResponse);
        $each!(describe_acls DescribeAclsRequest DescribeAclsResponse);
        $each!(describe_client_quotas DescribeClientQuotasRequest DescribeClientQuotasResponse);
        $each!(describe_cluster DescribeClusterRequest DescribeClusterResponse);
        $each!(describe_configs DescribeConfigsRequest DescribeConfigsResponse);
        $each!(describe_groups DescribeGroupsRequest DescribeGroupsResponse);
        $each!(describe_log_dirs DescribeLogDirsRequest DescribeLogDirsResponse);
        $each!(describe_producers DescribeProducersRequest DescribeProducersResponse);
        $each!(describe_quorum DescribeQuorumRequest DescribeQuorumResponse);
        $each!(describe_share_group_offsets DescribeShareGroupOffsetsRequest DescribeShareGroupOffsetsResponse);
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
        $each!(share_acknowledge ShareAcknowledgeRequest ShareAcknowledgeResponse);
        $each!(share_fetch ShareFetchRequest ShareFetchResponse);
        $each!(share_group_describe ShareGroupDescribeRequest ShareGroupDescribeResponse);
        $each!(share_group_heartbeat ShareGroupHeartbeatRequest ShareGroupHeartbeatResponse);
        $each!(sync_group SyncGroupRequest SyncGroupResponse);
        $each!(txn_offset_commit TxnOffsetCommitRequest TxnOffsetCommitResponse);
        $each!(write_txn_markers WriteTxnMarkersRequest WriteTxnMarkersResponse);
        $each!(unregister_broker UnregisterBrokerRequest UnregisterBrokerResponse);
        $each!(update_features UpdateFeaturesRequest UpdateFeaturesResponse);
    };
}

/// Returns the valid versions of a request and its response.
pub(crate) fn versions<R: Request>() -> RangeInclusive<i16> {
    R::VERSIONS
}

/// Returns the `SEED` environment variable, or a fixed default.
pub(crate) fn seed() -> u64 {
    std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(20_260_101)
}

/// Prints the command to reproduce a run if the test panics.
pub(crate) struct ReproGuard {
    /// The seed of the run.
    pub(crate) seed: u64,
    /// The name of the test binary.
    pub(crate) test: &'static str,
    /// A description of the current case.
    pub(crate) doing: String,
}

impl Drop for ReproGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "while {}\nto reproduce: SEED={} cargo test -p wire --test {}",
                self.doing, self.seed, self.test
            );
        }
    }
}
