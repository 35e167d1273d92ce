//! Authorizes requests that need a single permission on the cluster resource and no other.
//!
//! The check runs before the handler, which then [sees all
//! topics](broker_metadata::image::MetadataImage::operator_view). If it fails, the response is built here,
//! with the error code in every field where clients look for it.

use broker_metadata::view::{Access, AccessError};
use wire::kafka::{
    ApiKey, Str, add_raft_voter, alter_client_quotas, alter_partition_reassignments,
    alter_replica_log_dirs as log_dirs, alter_user_scram_credentials as users, describe_acls,
    describe_client_quotas, describe_log_dirs, describe_quorum, describe_user_scram_credentials,
    elect_leaders, list_config_resources, list_partition_reassignments, remove_raft_voter, unregister_broker,
    update_features,
};

use super::acls;
use crate::handlers::request::decode;
use crate::handlers::response::{Response, respond, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};

/// Generates [`check`] and [`reject`] from one list, so that every API that can be denied has an error
/// response.
macro_rules! cluster_apis {
    (
        whole { $($key:ident needs $access:ident => $module:ident::$response:ident $(with $message:ident)?,)+ }
        by element { $($each_key:ident needs $each_access:ident => $refuse:path $(, by $version:ident)?;)+ }
    ) => {
        /// Checks that the client has the cluster permission that the request needs, if any.
        pub fn check(context: &Context, request: &IncomingRequest) -> Result<(), AccessError> {
            let access = match request.key {
                $(ApiKey::$key => Access::$access,)+
                $(ApiKey::$each_key => Access::$each_access,)+
                _ => return Ok(()),
            };
            context.shard.with_view(&request.session, |view| view.authorize_cluster(access))
        }

        /// Builds the error response for a request that [`check`] has denied.
        pub async fn reject(context: &Context, request: &mut IncomingRequest, denied: AccessError) -> Result<Response, RequestError> {
            match request.key {
                $(ApiKey::$key => respond(request, &$module::$response {
                    error_code: denied.code.code(),
                    $($message: Some(Str::from_static(denied.message)),)?
                    ..Default::default()
                }),)+
                $(ApiKey::$each_key => {
                    let body = decode(context, request).await?;
                    let response = $refuse(body, denied $(, request.header.$version)?).await;
                    respond_yielding(request, response).await
                })+
                other => unreachable!("{other} does not require a cluster permission"),
            }
        }
    };
}

cluster_apis! {
    whole {
        DescribeAcls needs Describe => describe_acls::DescribeAclsResponse with error_message,
        DescribeLogDirs needs Describe => describe_log_dirs::DescribeLogDirsResponse,
        DescribeQuorum needs Describe => describe_quorum::DescribeQuorumResponse with error_message,
        DescribeUserScramCredentials needs Describe =>
            describe_user_scram_credentials::DescribeUserScramCredentialsResponse with error_message,
        ListPartitionReassignments needs Describe =>
            list_partition_reassignments::ListPartitionReassignmentsResponse with error_message,
        DescribeClientQuotas needs DescribeConfigs =>
            describe_client_quotas::DescribeClientQuotasResponse with error_message,
        ListConfigResources needs DescribeConfigs => list_config_resources::ListConfigResourcesResponse,
        AlterPartitionReassignments needs Alter =>
            alter_partition_reassignments::AlterPartitionReassignmentsResponse with error_message,
        UpdateFeatures needs Alter => update_features::UpdateFeaturesResponse with error_message,
        UnregisterBroker needs Alter => unregister_broker::UnregisterBrokerResponse with error_message,
        AddRaftVoter needs Alter => add_raft_voter::AddRaftVoterResponse with error_message,
        RemoveRaftVoter needs Alter => remove_raft_voter::RemoveRaftVoterResponse with error_message,
    }
    by element {
        CreateAcls needs Alter => acls::reject_create;
        DeleteAcls needs Alter => acls::reject_delete;
        ElectLeaders needs Alter => reject_elect_leaders, by api_version;
        AlterReplicaLogDirs needs Alter => reject_alter_log_dirs;
        AlterUserScramCredentials needs Alter => reject_alter_credentials;
        AlterClientQuotas needs AlterConfigs => reject_alter_quotas;
    }
}

async fn reject_elect_leaders(
    body: elect_leaders::ElectLeadersRequest,
    denied: AccessError,
    version: i16,
) -> elect_leaders::ElectLeadersResponse {
    let (error_code, mut replica_election_results) = (denied.code.code(), Vec::new());
    for requested in body.topic_partitions.unwrap_or_default() {
        let rejected =
            |partition_id| elect_leaders::PartitionResult { partition_id, error_code, error_message: None };
        let partition_result = yielding::collect(requested.partitions.into_iter().map(rejected)).await;
        replica_election_results
            .push(elect_leaders::ReplicaElectionResult { topic: requested.topic, partition_result });
        reactor::yield_if_needed().await;
    }
    // Version 0 has no top-level error code.
    let error_code = if version == 0 { 0 } else { error_code };
    elect_leaders::ElectLeadersResponse { error_code, replica_election_results, ..Default::default() }
}

async fn reject_alter_log_dirs(
    body: log_dirs::AlterReplicaLogDirsRequest,
    denied: AccessError,
) -> log_dirs::AlterReplicaLogDirsResponse {
    let (error_code, mut results) = (denied.code.code(), Vec::new());
    for dir in body.dirs {
        for topic in dir.topics {
            let rejected =
                |partition_index| log_dirs::AlterReplicaLogDirPartitionResult { partition_index, error_code };
            let partitions = yielding::collect(topic.partitions.into_iter().map(rejected)).await;
            results.push(log_dirs::AlterReplicaLogDirTopicResult { topic_name: topic.name, partitions });
            reactor::yield_if_needed().await;
        }
        reactor::yield_if_needed().await;
    }
    log_dirs::AlterReplicaLogDirsResponse { results, ..Default::default() }
}

async fn reject_alter_credentials(
    body: users::AlterUserScramCredentialsRequest,
    denied: AccessError,
) -> users::AlterUserScramCredentialsResponse {
    let names = body
        .deletions
        .into_iter()
        .map(|deletion| deletion.name)
        .chain(body.upsertions.into_iter().map(|upsertion| upsertion.name));
    let rejected = |user| users::AlterUserScramCredentialsResult {
        user,
        error_code: denied.code.code(),
        error_message: None,
    };
    users::AlterUserScramCredentialsResponse {
        results: yielding::collect(names.map(rejected)).await,
        ..Default::default()
    }
}

async fn reject_alter_quotas(
    body: alter_client_quotas::AlterClientQuotasRequest,
    denied: AccessError,
) -> alter_client_quotas::AlterClientQuotasResponse {
    let entries = body.entries.into_iter().map(|entry| alter_client_quotas::EntryOutcome {
        error_code: denied.code.code(),
        error_message: None,
        entity: entry.entity,
    });
    alter_client_quotas::AlterClientQuotasResponse {
        entries: yielding::collect(entries).await,
        ..Default::default()
    }
}
