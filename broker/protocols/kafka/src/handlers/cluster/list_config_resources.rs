//! `ListConfigResources` (KIP-1142): lists the resources that `DescribeConfigs` can describe. Version 0 lists
//! client metrics subscriptions, of which there are none.

use std::collections::BTreeSet;
use std::rc::Rc;

use broker_config::resource::ResourceType;
use wire::kafka::list_config_resources::{
    ConfigResource, ListConfigResourcesRequest, ListConfigResourcesResponse,
};
use wire::kafka::{ErrorCode, Str};

use crate::handlers::response::{Response, respond, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};

/// Handles a `ListConfigResources` request from the shard's metadata image.
pub async fn handle(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: ListConfigResourcesRequest,
) -> Result<Response, RequestError> {
    let mut requested_types = BTreeSet::new();
    yielding::for_each(body.resource_types, |code| _ = requested_types.insert(ResourceType::from_code(code)))
        .await;
    if requested_types.contains(&None) {
        let error_code = ErrorCode::UnsupportedVersion.code();
        return respond(request, &ListConfigResourcesResponse { error_code, ..Default::default() });
    }
    let is_requested = |kind| {
        request.header.api_version > 0
            && (requested_types.is_empty() || requested_types.contains(&Some(kind)))
    };
    let image = context.shard.image();
    let mut config_resources = Vec::new();
    let mut add = |kind: ResourceType, resource_name: Str| {
        config_resources.push(ConfigResource { resource_name, resource_type: kind as i8 });
    };
    if is_requested(ResourceType::Group) {
        yielding::for_each(image.configured_groups(), |(group, _)| add(ResourceType::Group, group.clone()))
            .await;
    }
    for kind in
        [ResourceType::BrokerLogger, ResourceType::Broker].into_iter().filter(|kind| is_requested(*kind))
    {
        for broker in request.brokers().all(&image) {
            add(kind, Str::from(broker.id.to_string()));
        }
    }
    if is_requested(ResourceType::Topic) {
        let topics = image.operator_view().iter_from("").flatten();
        yielding::for_each(topics, |topic| add(ResourceType::Topic, topic.name.clone())).await;
    }
    respond_yielding(request, ListConfigResourcesResponse { config_resources, ..Default::default() }).await
}
