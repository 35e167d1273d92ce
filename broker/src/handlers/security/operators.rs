//! Requests that need one right on the cluster and no other. That is asked before their handler runs, which then
//! [sees all topics](crate::metadata::image::MetadataImage::seen_by_operator). Without it the answer is made here, with the code wherever
//! clients look for one.

use wire::kafka::{
    ApiKey, Str, add_raft_voter, alter_client_quotas, alter_partition_reassignments,
    alter_replica_log_dirs as log_dirs, alter_user_scram_credentials as users, describe_acls,
    describe_client_quotas, describe_log_dirs, describe_quorum, describe_user_scram_credentials,
    elect_leaders, list_config_resources, list_partition_reassignments, remove_raft_voter, unregister_broker,
    update_features,
};

use super::acls;
use crate::handlers::request::decode;
use crate::handlers::response::{Response, answer, answer_long, answer_paced};
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::metadata::view::{Access, Denied};

/// Declares [`check`] and [`refuse`] from one list, so that whatever is refused has an answer.
macro_rules! of_operators {
    (
        whole { $($key:ident needs $access:ident => $module:ident::$response:ident $(with $message:ident)?,)+ }
        by element { $($each_key:ident needs $each_access:ident => $refuse:path $(, by $version:ident)?;)+ }
    ) => {
        /// Whether a request may go to its handler.
        pub fn check(context: &Context, request: &Incoming) -> Result<(), Denied> {
            let access = match request.key {
                $(ApiKey::$key => Access::$access,)+
                $(ApiKey::$each_key => Access::$each_access,)+
                _ => return Ok(()),
            };
            context.shard.with_view(&request.session, |view| view.may_cluster(access))
        }

        /// The answer to one that may not.
        pub async fn refuse(context: &Context, request: &mut Incoming, denied: Denied) -> Result<Response, Refusal> {
            match request.key {
                $(ApiKey::$key => answer(request, &$module::$response {
                    error_code: denied.code.code(),
                    $($message: Some(Str::from_static(denied.message)),)?
                    ..Default::default()
                }),)+
                $(ApiKey::$each_key => {
                    let body = decode(context, request).await?;
                    let response = $refuse(body, denied $(, request.header.$version)?).await;
                    if request.long.is_some() {
                        answer_long(context, request, response).await
                    } else {
                        answer_paced(request, response).await
                    }
                })+
                other => unreachable!("{other} is not refused here"),
            }
        }
    };
}

of_operators! {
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
        CreateAcls needs Alter => acls::none_created;
        DeleteAcls needs Alter => acls::none_deleted;
        ElectLeaders needs Alter => none_elected, by api_version;
        AlterReplicaLogDirs needs Alter => none_moved;
        AlterUserScramCredentials needs Alter => no_user_altered;
        AlterClientQuotas needs AlterConfigs => no_quota_altered;
    }
}

async fn none_elected(
    body: elect_leaders::ElectLeadersRequest,
    denied: Denied,
    version: i16,
) -> elect_leaders::ElectLeadersResponse {
    let (error_code, mut replica_election_results) = (denied.code.code(), Vec::new());
    for asked in body.topic_partitions.unwrap_or_default() {
        let refused =
            |partition_id| elect_leaders::PartitionResult { partition_id, error_code, error_message: None };
        let partition_result = paced::collect(asked.partitions.into_iter().map(refused)).await;
        replica_election_results
            .push(elect_leaders::ReplicaElectionResult { topic: asked.topic, partition_result });
        reactor::give_way().await;
    }
    // The first version has no code for the whole.
    let error_code = if version == 0 { 0 } else { error_code };
    elect_leaders::ElectLeadersResponse { error_code, replica_election_results, ..Default::default() }
}

async fn none_moved(
    body: log_dirs::AlterReplicaLogDirsRequest,
    denied: Denied,
) -> log_dirs::AlterReplicaLogDirsResponse {
    let (error_code, mut results) = (denied.code.code(), Vec::new());
    for dir in body.dirs {
        for topic in dir.topics {
            let refused =
                |partition_index| log_dirs::AlterReplicaLogDirPartitionResult { partition_index, error_code };
            let partitions = paced::collect(topic.partitions.into_iter().map(refused)).await;
            results.push(log_dirs::AlterReplicaLogDirTopicResult { topic_name: topic.name, partitions });
            reactor::give_way().await;
        }
        reactor::give_way().await;
    }
    log_dirs::AlterReplicaLogDirsResponse { results, ..Default::default() }
}

async fn no_user_altered(
    body: users::AlterUserScramCredentialsRequest,
    denied: Denied,
) -> users::AlterUserScramCredentialsResponse {
    let names = body
        .deletions
        .into_iter()
        .map(|each| each.name)
        .chain(body.upsertions.into_iter().map(|each| each.name));
    let refused = |user| users::AlterUserScramCredentialsResult {
        user,
        error_code: denied.code.code(),
        error_message: None,
    };
    users::AlterUserScramCredentialsResponse {
        results: paced::collect(names.map(refused)).await,
        ..Default::default()
    }
}

async fn no_quota_altered(
    body: alter_client_quotas::AlterClientQuotasRequest,
    denied: Denied,
) -> alter_client_quotas::AlterClientQuotasResponse {
    let entries = body.entries.into_iter().map(|entry| alter_client_quotas::EntryOutcome {
        error_code: denied.code.code(),
        error_message: None,
        entity: entry.entity,
    });
    alter_client_quotas::AlterClientQuotasResponse {
        entries: paced::collect(entries).await,
        ..Default::default()
    }
}
