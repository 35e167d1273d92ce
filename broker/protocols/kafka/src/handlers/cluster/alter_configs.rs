//! `IncrementalAlterConfigs` (KIP-339) and its predecessor, `AlterConfigs`.

use std::rc::Rc;

use broker_config::resource::ResourceType;
use broker_config::topic_config::DELETION_PROTECTION;
use broker_controller::command::{CommandError, Mode};
use broker_controller::commands::alter_configs::{
    AlterConfigs, ConfigChange, ConfigOperation, RESOURCE_BROKER,
};
use broker_features::queue::group_topics;
use broker_metadata::view::Access;
use wire::kafka::Str;
use wire::kafka::alter_configs::{self, AlterConfigsRequest, AlterConfigsResponse};
use wire::kafka::incremental_alter_configs::{
    AlterConfigsResourceResponse, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};

use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};
use crate::limits::RELOAD_ENTRIES_MAX;

/// Handles an `IncrementalAlterConfigs` request.
pub async fn handle_incremental(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: IncrementalAlterConfigsRequest,
) -> Result<Response, RequestError> {
    let changes = body.resources.into_iter().map(|resource| AlterConfigs {
        resource_type: resource.resource_type,
        resource_name: resource.resource_name,
        change: ConfigChange::Incremental(
            resource
                .configs
                .into_iter()
                .map(|config| ConfigOperation {
                    name: config.name,
                    operation: config.config_operation,
                    value: config.value,
                })
                .collect(),
        ),
    });
    let changes = yielding::collect(changes).await;
    let outcomes = alter(context, request, changes, body.validate_only).await?;
    let responses = outcomes.into_iter().map(|outcome| AlterConfigsResourceResponse {
        error_code: outcome.error_code,
        error_message: outcome.error_message,
        resource_type: outcome.resource_type,
        resource_name: outcome.resource_name,
    });
    let responses = yielding::collect(responses).await;
    respond_yielding(request, IncrementalAlterConfigsResponse { responses, ..Default::default() }).await
}

/// Handles an `AlterConfigs` request, which replaces all overrides of each resource.
pub async fn handle(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: AlterConfigsRequest,
) -> Result<Response, RequestError> {
    let changes = body.resources.into_iter().map(|resource| AlterConfigs {
        resource_type: resource.resource_type,
        resource_name: resource.resource_name,
        change: ConfigChange::Replace(resource.configs.into_iter().map(|c| (c.name, c.value)).collect()),
    });
    let changes = yielding::collect(changes).await;
    let outcomes = alter(context, request, changes, body.validate_only).await?;
    let responses = outcomes.into_iter().map(|outcome| alter_configs::AlterConfigsResourceResponse {
        error_code: outcome.error_code,
        error_message: outcome.error_message,
        resource_type: outcome.resource_type,
        resource_name: outcome.resource_name,
    });
    let responses = yielding::collect(responses).await;
    respond_yielding(request, AlterConfigsResponse { responses, ..Default::default() }).await
}

struct ResourceResult {
    error_code: i16,
    error_message: Option<Str>,
    resource_type: i8,
    resource_name: Str,
}

/// Removes the entries that only ask this node to reload a keystore or truststore, which it does by itself.
///
/// The controller cannot recognize them, because it does not know this node's file names. It still authorizes
/// the remaining change, even if that is empty.
fn without_reloads(context: &Context, mut alter: AlterConfigs) -> AlterConfigs {
    let node = alter.resource_name.parse().ok().and_then(|id| context.shard.image().locate_broker(id));
    if alter.resource_type != RESOURCE_BROKER
        || node.is_none_or(|(node, _)| node.0 != context.config.server.node_id)
    {
        return alter;
    }
    let is_reload = |name: &Str, value: &Option<Str>| {
        value.as_ref().is_some_and(|value| context.config.settings.is_store_reload(name, value))
    };
    // Longer lists are left to the controller, so that this does not need to yield.
    match &mut alter.change {
        ConfigChange::Incremental(all) if all.len() <= RELOAD_ENTRIES_MAX => {
            all.retain(|entry| entry.operation != 0 || !is_reload(&entry.name, &entry.value));
        }
        ConfigChange::Replace(all) if all.len() <= RELOAD_ENTRIES_MAX => {
            all.retain(|(name, value)| !is_reload(name, value));
        }
        _ => {}
    }
    alter
}

/// Records the topics of the groups that are about to be protected, or that may read a topic which protects backlogs.
async fn record_group_topics(
    context: &Rc<Context>,
    request: &IncomingRequest,
    changes: &[AlterConfigs],
) -> Result<(), CommandError> {
    let (image, mut groups, mut others) = (context.shard.image(), Vec::new(), Vec::new());
    let view = image.view_for(&request.session).unaudited();
    for AlterConfigs { resource_type, resource_name, change } in changes {
        if *resource_type == ResourceType::Group as i8
            && view.authorize_group(resource_name, Access::AlterConfigs).is_ok()
        {
            let protects = match change {
                ConfigChange::Incremental(all) => {
                    all.iter().any(|it| it.name == DELETION_PROTECTION && it.value.is_some())
                }
                ConfigChange::Replace(all) => all.iter().any(|(name, _)| *name == DELETION_PROTECTION),
            };
            (if protects { &mut groups } else { &mut others }).push(resource_name.to_string());
        }
        reactor::yield_if_needed().await;
    }
    for topic in image.operator_view().iter_unordered().flatten() {
        if others.is_empty() || (topic.config.is_protected && image.protects_backlogs(&topic.id)) {
            groups.append(&mut others);
            break;
        }
        reactor::yield_if_needed().await;
    }
    drop(image);
    group_topics::record(context, groups).await
}

async fn alter(
    context: &Rc<Context>,
    request: &IncomingRequest,
    changes: Vec<AlterConfigs>,
    validate_only: bool,
) -> Result<Vec<ResourceResult>, RequestError> {
    let changes = yielding::collect(changes.into_iter().map(|change| without_reloads(context, change))).await;
    let mode = if validate_only { Mode::ValidateOnly } else { Mode::Apply };
    let resources: Vec<(i8, Str)> =
        yielding::collect(changes.iter().map(|change| (change.resource_type, change.resource_name.clone())))
            .await;
    let outcomes = match Box::pin(record_group_topics(context, request, &changes)).await {
        Ok(()) => {
            request.control(context).propose(changes, mode).await.map_err(|_| RequestError::Stopping)?
        }
        Err(error) => yielding::collect(changes.into_iter().map(|_| Err(error.clone()))).await,
    };
    let altered = resources.into_iter().zip(outcomes).map(|((resource_type, resource_name), outcome)| {
        let (error_code, error_message) = match outcome {
            Ok(()) => (0, None),
            Err(error) => (error.code.code(), Some(Str::from(error.message))),
        };
        ResourceResult { error_code, error_message, resource_type, resource_name }
    });
    Ok(yielding::collect(altered).await)
}
