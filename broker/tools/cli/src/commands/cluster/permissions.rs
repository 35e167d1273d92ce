//! Permission checks for `corelane cluster`. A topic hidden by ACLs could be the one that makes stopping a
//! node unsafe, so these commands fail unless they can see the whole cluster.

use std::collections::HashSet;

use broker_client::cluster::{Cluster, IfMissing};
use broker_client::error::CliError;
use broker_controller::commands::alter_configs::RESOURCE_TOPIC;
use wire::kafka::ErrorCode;
use wire::kafka::list_config_resources::ListConfigResourcesRequest;
use wire::kafka::metadata::MetadataResponse;

/// Maximum number of topic names in one request.
const NAMES_PER_REQUEST: usize = 1_000;

/// Fails if `code` is a cluster or topic authorization error.
pub(crate) fn check(code: i16) -> Result<(), CliError> {
    if matches!(
        ErrorCode::from_code(code),
        Some(ErrorCode::ClusterAuthorizationFailed | ErrorCode::TopicAuthorizationFailed)
    ) {
        let text = "not authorized to describe the whole cluster; grant access with `corelane acl allow USER \
         describe,describe-configs --cluster --topic '*'`";
        return Err(CliError::AccessDenied(text.to_owned()));
    }
    Ok(())
}

/// Fails if ACLs hide any topic from the listing `visible`. Topics that were merely created in the meantime do
/// not count.
pub(crate) fn check_none_hidden(cluster: &mut Cluster, visible: &MetadataResponse) -> Result<(), CliError> {
    match visible.listing.has_hidden_topics {
        0 => return Ok(()),
        1 => return check(ErrorCode::TopicAuthorizationFailed.code()),
        _ => {}
    }
    if !cluster.bootstrap().version::<ListConfigResourcesRequest>(i16::MAX).is_ok_and(|version| version > 0) {
        return Ok(());
    }
    let listed =
        cluster.bootstrap().call(&ListConfigResourcesRequest { resource_types: vec![RESOURCE_TOPIC] })?;
    check(listed.error_code)?;
    let visible: HashSet<&str> = visible.topics.iter().filter_map(|topic| topic.name.as_deref()).collect();
    let others: Vec<&str> = listed
        .config_resources
        .iter()
        .map(|resource| &*resource.resource_name)
        .filter(|name| !visible.contains(name))
        .collect();
    for names in others.chunks(NAMES_PER_REQUEST) {
        cluster
            .metadata(Some(names), IfMissing::Fail)?
            .topics
            .iter()
            .try_for_each(|topic| check(topic.error_code))?;
    }
    Ok(())
}
