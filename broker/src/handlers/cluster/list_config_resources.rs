//! `ListConfigResources` (KIP-1142): all that `DescribeConfigs` can tell of. Version 0 asks for subscriptions of client metrics, of
//! which there are none.

use std::collections::BTreeSet;
use std::rc::Rc;

use wire::kafka::list_config_resources::{
    ConfigResource, ListConfigResourcesRequest, ListConfigResourcesResponse,
};
use wire::kafka::{ErrorCode, Str};

use crate::config::resource::ResourceType;
use crate::handlers::response::{Response, answer, answer_long};
use crate::handlers::{Context, Incoming, Refusal, paced};

/// Answers from the shard's image.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: ListConfigResourcesRequest,
) -> Result<Response, Refusal> {
    let mut wanted = BTreeSet::new();
    paced::each(body.resource_types, |code| _ = wanted.insert(ResourceType::of_code(code))).await;
    if wanted.contains(&None) {
        let error_code = ErrorCode::UnsupportedVersion.code();
        return answer(request, &ListConfigResourcesResponse { error_code, ..Default::default() });
    }
    let is_wanted =
        |kind| request.header.api_version > 0 && (wanted.is_empty() || wanted.contains(&Some(kind)));
    let things = context.shard.image().topic_count() + context.shard.image().configured_groups().len();
    let _long = request.long_turn(context, things).await?;
    let image = context.shard.image();
    let mut config_resources = Vec::new();
    let mut tell = |kind: ResourceType, resource_name: Str| {
        config_resources.push(ConfigResource { resource_name, resource_type: kind as i8 });
    };
    if is_wanted(ResourceType::Group) {
        paced::each(image.configured_groups(), |(group, _)| tell(ResourceType::Group, group.clone())).await;
    }
    for kind in [ResourceType::BrokerLogger, ResourceType::Broker].into_iter().filter(|kind| is_wanted(*kind))
    {
        for broker in context.brokers(request.session.listener).all(&image) {
            tell(kind, Str::from(broker.id.to_string()));
        }
    }
    if is_wanted(ResourceType::Topic) {
        let topics = image.seen_by_operator().all_from("").flatten();
        paced::each(topics, |topic| tell(ResourceType::Topic, topic.name.clone())).await;
    }
    answer_long(context, request, ListConfigResourcesResponse { config_resources, ..Default::default() })
        .await
}
