//! What `corelane cluster` must be let see. A topic that ACLs hide from it may be the one for which a node may not stop, so it judges
//! all or nothing.

use std::collections::HashSet;

use wire::kafka::ErrorCode;
use wire::kafka::list_config_resources::ListConfigResourcesRequest;
use wire::kafka::metadata::MetadataResponseTopic;

use super::cluster::{Cluster, Missing};
use super::error::CliError;
use crate::control::commands::alter_configs::RESOURCE_TOPIC;

/// Names that are asked for at once.
const NAMES_A_REQUEST: usize = 1_000;

/// Fails if the code says that a right is missing.
pub(super) fn check(code: i16) -> Result<(), CliError> {
    if matches!(
        ErrorCode::from_code(code),
        Some(ErrorCode::ClusterAuthorizationFailed | ErrorCode::TopicAuthorizationFailed)
    ) {
        let text = "this user may not see all of the cluster; it needs `corelane acl allow USER describe,describe-configs --cluster --topic '*'`";
        return Err(CliError::ShutOut(text.to_owned()));
    }
    Ok(())
}

/// Fails if there are topics beside those that were `told`, and not because they are new.
pub(super) fn check_none_hidden(
    cluster: &mut Cluster,
    told: &[MetadataResponseTopic],
) -> Result<(), CliError> {
    if !cluster.bootstrap().version::<ListConfigResourcesRequest>(i16::MAX).is_ok_and(|version| version > 0) {
        return Ok(());
    }
    let all =
        cluster.bootstrap().call(&ListConfigResourcesRequest { resource_types: vec![RESOURCE_TOPIC] })?;
    check(all.error_code)?;
    let told: HashSet<&str> = told.iter().filter_map(|topic| topic.name.as_deref()).collect();
    let others: Vec<&str> = all
        .config_resources
        .iter()
        .map(|each| &*each.resource_name)
        .filter(|name| !told.contains(name))
        .collect();
    for names in others.chunks(NAMES_A_REQUEST) {
        cluster
            .metadata(Some(names), Missing::Refuse)?
            .topics
            .iter()
            .try_for_each(|topic| check(topic.error_code))?;
    }
    Ok(())
}
