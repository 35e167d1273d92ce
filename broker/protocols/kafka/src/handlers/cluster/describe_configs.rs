//! `DescribeConfigs` (KIP-226): lists each setting with its value, its source and its synonyms.
//!
//! A response that covers all topics is hundreds of times larger than the request, so it is never held in
//! memory as a whole. Resources are encoded one at a time in two passes: first to compute the response
//! length, then again as the client reads ([`StreamedConfigs`]). A small response is kept from the first
//! pass.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;

use broker_config::listener::ListenerId;
use broker_config::resource::ResourceType;
use broker_config::topic_config::Overrides;
use broker_metadata::describe::{self, DescribedConfig};
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::session::Session;
use broker_metadata::topic_name;
use broker_metadata::view::{Access, Operation, TopicRef, View};
use broker_metrics::ErrorCounts;
use bytes::Bytes;
use reactor::YieldBudget;
use wire::kafka::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResult,
    DescribeConfigsSynonym,
};
use wire::kafka::{ErrorCode, Message, Str, Writer, frame};

use super::streamed_configs::StreamedConfigs;
use crate::handlers::response::Response;
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};
use crate::limits;

/// The number of requested keys up to which the description of a topic is kept for the next one.
const CACHED_KEYS_MAX: usize = 256;

/// Handles a `DescribeConfigs` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: DescribeConfigsRequest,
) -> Result<Response, RequestError> {
    let image = context.shard.image();
    // Broker IDs are the same on every listener.
    let brokers = request.protocol.brokers(ListenerId::FIRST);
    let describer = ConfigDescriber {
        session: request.session.clone(),
        version: request.header.api_version,
        synonyms: body.include_synonyms,
        documentation: body.include_documentation,
        own_id: brokers.local_broker(&image, context.shard.index).id,
        brokers: brokers.all(&image).iter().map(|broker| broker.id).collect(),
        remaining_bytes: limits::CONFIGS_RESPONSE_BYTES_MAX,
        last_topic: None,
    };
    let resources = deduplicate(body.resources).await;
    let Measured { lengths, bytes, buffered, errors } =
        describer.clone().measure_all(&image, &resources).await;
    let header = &request.header;
    let mut throttle_time_at = None;
    let throttle = |w: &mut Writer| {
        throttle_time_at = Some(w.len());
        w.put_i32(0);
    };
    let (prefix, suffix) = frame::response_prefix_and_suffix(
        request.key,
        header.api_version,
        header.correlation_id,
        throttle,
        resources.len(),
        bytes,
    );
    let bytes = prefix.len() + bytes + suffix.len();
    let mut parts = vec![prefix];
    if let Some(buffered) = buffered {
        parts.extend(buffered);
        parts.push(suffix);
        return Ok(Response { throttle_time_at, ..Response::from_parts(parts, bytes, errors, None) });
    }
    let retained_bytes =
        request.frame_bytes + request.body.heap_bytes() + limits::STREAMED_RESPONSE_CHUNK_BYTES;
    let streamed = StreamedConfigs::new(describer, image, resources, lengths, suffix, retained_bytes);
    Ok(Response { throttle_time_at, ..Response::from_parts(parts, bytes, errors, Some(Box::new(streamed))) })
}

/// Removes duplicate resources, keeping the first occurrence.
async fn deduplicate(resources: Vec<DescribeConfigsResource>) -> Vec<DescribeConfigsResource> {
    let (mut seen, mut unique) =
        (HashSet::with_capacity(resources.len()), Vec::with_capacity(resources.len()));
    yielding::for_each(resources, |resource| {
        // "1", "01" and "+1" refer to the same broker.
        let broker_id = resource
            .resource_name
            .parse::<i32>()
            .ok()
            .filter(|_| resource.resource_type == ResourceType::Broker as i8);
        let name = if broker_id.is_some() { Str::default() } else { resource.resource_name.clone() };
        if seen.insert((resource.resource_type, broker_id, name)) {
            unique.push(resource);
        }
    })
    .await;
    yielding::for_each(seen, drop).await;
    unique
}

/// Encodes the result for one resource at a time. Two passes produce the same bytes as long as the metadata
/// is unchanged.
#[derive(Clone)]
pub struct ConfigDescriber {
    session: Session,
    version: i16,
    synonyms: bool,
    documentation: bool,
    /// The ID of the broker that received the request. `brokers` holds the IDs of all brokers.
    own_id: i32,
    brokers: Vec<i32>,
    /// How many more bytes the response may contain.
    remaining_bytes: usize,
    /// The inputs and result of the previous topic, cached because most topics have no overrides.
    last_topic: Option<(TopicInputs, Vec<DescribeConfigsResourceResult>)>,
}

/// The inputs of a topic description: its overrides, its derived `min.insync.replicas` and the requested keys.
type TopicInputs = (Arc<Overrides>, Option<i32>, Vec<Str>);

/// The result of the first pass over all resources.
struct Measured {
    lengths: Vec<u32>,
    bytes: usize,
    /// The encoded results, if the response is small enough to keep.
    buffered: Option<Vec<Bytes>>,
    errors: ErrorCounts,
}

type ResourceError = (ErrorCode, String);

impl ConfigDescriber {
    async fn measure_all(mut self, image: &MetadataImage, resources: &[DescribeConfigsResource]) -> Measured {
        let lengths = Vec::with_capacity(resources.len());
        let mut measured =
            Measured { lengths, bytes: 0, buffered: Some(Vec::new()), errors: ErrorCounts::default() };
        for resource in resources {
            let (bytes, code) = self.encode_resource(image, resource).await;
            measured.lengths.push(bytes.len() as u32);
            measured.bytes += bytes.len();
            if code != 0 {
                measured.errors.record(code);
            }
            if measured.bytes > limits::SMALL_RESPONSE_BYTES {
                measured.buffered = None;
            } else if let Some(buffered) = &mut measured.buffered {
                buffered.push(bytes);
            }
            reactor::yield_if_needed().await;
        }
        measured
    }

    /// Returns the encoded result for one resource, and its error code.
    pub async fn encode_resource(
        &mut self,
        image: &MetadataImage,
        resource: &DescribeConfigsResource,
    ) -> (Bytes, i16) {
        let mut inputs = None;
        let settings = self.settings(image, resource, &mut inputs).await;
        let (mut bytes, mut code, configs) = self.encode(resource, settings);
        if bytes.len() > self.remaining_bytes {
            let text = "The response would be too large. Request the configs of fewer resources at a time.";
            (bytes, code, _) = self.encode(resource, Err((ErrorCode::PolicyViolation, text.to_owned())));
        }
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes.len());
        if let Some(inputs) = inputs {
            self.last_topic = Some((inputs, configs));
        }
        (bytes, code)
    }

    fn encode(
        &self,
        resource: &DescribeConfigsResource,
        settings: Result<Vec<DescribeConfigsResourceResult>, ResourceError>,
    ) -> (Bytes, i16, Vec<DescribeConfigsResourceResult>) {
        let mut result = DescribeConfigsResult {
            resource_type: resource.resource_type,
            resource_name: resource.resource_name.clone(),
            ..Default::default()
        };
        match settings {
            Ok(settings) => result.configs = settings,
            Err((code, message)) => {
                (result.error_code, result.error_message) = (code.code(), Some(Str::from(message)));
            }
        }
        let mut w = Writer::new();
        result.encode(&mut w, self.version);
        (w.finish().into_contiguous(), result.error_code, result.configs)
    }

    /// Returns the requested settings of a resource. Sets `inputs` if the caller may cache them.
    async fn settings(
        &mut self,
        image: &MetadataImage,
        resource: &DescribeConfigsResource,
        inputs: &mut Option<TopicInputs>,
    ) -> Result<Vec<DescribeConfigsResourceResult>, ResourceError> {
        let keys = resource.configuration_keys.as_deref().unwrap_or_default();
        let name = resource.resource_name.as_str();
        let invalid = |text: String| Err((ErrorCode::InvalidRequest, text));
        let kind = ResourceType::from_code(resource.resource_type);
        let allowed = image.view_for(&self.session).authorize_config(kind, name, Access::DescribeConfigs);
        allowed.map_err(|denied| (denied.code, denied.message.to_owned()))?;
        let entries = match kind {
            Some(ResourceType::Topic) => {
                let topic = find_topic(image.view_for(&self.session), name)?;
                let min_isr = image.derived_min_isr_of(topic);
                *inputs = (keys.len() <= CACHED_KEYS_MAX)
                    .then(|| (Arc::clone(&topic.overrides), min_isr, keys.to_vec()));
                if let Some((_, configs)) = self.last_topic.take_if(|last| inputs.as_ref() == Some(&last.0)) {
                    return Ok(configs);
                }
                describe::topic(image, &topic.overrides, min_isr)
            }
            Some(ResourceType::Broker) => self.broker(image, name)?,
            Some(ResourceType::BrokerLogger) if name.is_empty() => {
                return invalid("Broker id must not be empty".to_owned());
            }
            Some(ResourceType::BrokerLogger) if self.is_broker(name) => describe::loggers(),
            Some(ResourceType::BrokerLogger) => {
                return invalid(format!(
                    "Unexpected broker id, expected {} but received {name}",
                    self.own_id
                ));
            }
            Some(ResourceType::Group) if name.is_empty() => {
                return invalid("Group name must not be empty".to_owned());
            }
            Some(ResourceType::Group) => describe::group(image, name),
            Some(ResourceType::ClientMetrics) | None => {
                return invalid(format!("Unsupported resource type: {}", resource.resource_type));
            }
        };
        Ok(filter_by_name(entries, keys).await.into_iter().map(|entry| self.to_result(entry)).collect())
    }

    /// Describes a broker. Settings belong to the node, so any of its brokers reports all of them.
    fn broker(&self, image: &MetadataImage, name: &str) -> Result<Vec<DescribedConfig>, ResourceError> {
        if name.is_empty() {
            return Ok(describe::broker(image, None));
        }
        if !self.is_broker(name) {
            let own_id = self.own_id;
            let message =
                format!("Unexpected broker id, expected {own_id} or empty string, but received {name}");
            return Err((ErrorCode::InvalidRequest, message));
        }
        Ok(describe::broker(image, Some(image.local_node())))
    }

    fn is_broker(&self, name: &str) -> bool {
        name.parse().is_ok_and(|id: i32| self.brokers.contains(&id))
    }

    fn to_result(&self, entry: DescribedConfig) -> DescribeConfigsResourceResult {
        let synonyms = if self.synonyms { entry.synonyms } else { Vec::new() };
        DescribeConfigsResourceResult {
            name: Str::from_static(entry.name),
            value: entry.value.map(Str::from),
            read_only: entry.read_only,
            config_source: entry.source as i8,
            is_sensitive: entry.sensitive,
            synonyms: synonyms
                .into_iter()
                .map(|synonym| DescribeConfigsSynonym {
                    name: Str::from_static(synonym.name),
                    value: synonym.value.map(Str::from),
                    source: synonym.source as i8,
                })
                .collect(),
            config_type: entry.kind,
            documentation: self.documentation.then(|| Str::from_static(entry.documentation)),
        }
    }
}

fn find_topic<'a>(view: View<'a>, name: &str) -> Result<&'a Topic, ResourceError> {
    topic_name::check(name).map_err(|message| (ErrorCode::InvalidTopicException, message))?;
    let topic = view
        .find(TopicRef::Name(name), Operation::DescribeConfigs)
        .map_err(|denied| (denied.code, String::new()))?;
    Ok(topic)
}

/// Keeps only the entries in `names`, or all if `names` is empty. Yields periodically, because the list can
/// be very long.
async fn filter_by_name(mut entries: Vec<DescribedConfig>, names: &[Str]) -> Vec<DescribedConfig> {
    if names.is_empty() {
        return entries;
    }
    let index_by_name: HashMap<&str, usize> =
        entries.iter().enumerate().map(|(index, entry)| (entry.name, index)).collect();
    let mut wanted = vec![false; entries.len()];
    let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for name in names {
        if let Some(index) = index_by_name.get(name.as_str()) {
            wanted[*index] = true;
        }
        yield_budget.step().await;
    }
    let mut wanted = wanted.into_iter();
    entries.retain(|_| wanted.next().unwrap_or(false));
    entries
}

#[cfg(test)]
pub(super) mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use broker_config::ids::NodeId;
    use broker_metadata::image::LocalContext;
    use broker_metadata::records::Record;

    /// Returns an image with topics `t0` to `t39`. The odd ones override `retention.ms` with `retention_ms`.
    pub(in crate::handlers) fn image(retention_ms: &str) -> MetadataImage {
        let local = LocalContext { node: NodeId(1), settings: Arc::default() };
        let topic = |number: u8| {
            let topic = [number + 1; 16];
            let create = Record::Topic { topic, name: format!("t{number}") };
            let set = Record::TopicConfig {
                topic,
                name: "retention.ms".to_owned(),
                value: Some(retention_ms.to_owned()),
            };
            std::iter::once(create).chain((number % 2 == 1).then_some(set))
        };
        MetadataImage::empty(local)
            .unwrap()
            .apply(&(0..40).flat_map(topic).collect::<Vec<_>>())
            .unwrap()
            .image
    }

    /// Returns a describer that includes synonyms and documentation, limited to `remaining_bytes`.
    pub(in crate::handlers) fn describer(remaining_bytes: usize) -> ConfigDescriber {
        let (synonyms, documentation, own_id, brokers) = (true, true, 1, vec![1]);
        ConfigDescriber {
            session: Session::INTERNAL,
            version: 4,
            synonyms,
            documentation,
            own_id,
            brokers,
            remaining_bytes,
            last_topic: None,
        }
    }

    /// Returns resources for the first `count` topics.
    pub(in crate::handlers) fn topics(count: usize) -> Vec<DescribeConfigsResource> {
        let topic = |number| DescribeConfigsResource {
            resource_type: ResourceType::Topic as i8,
            resource_name: Str::from(format!("t{number}")),
            configuration_keys: None,
        };
        (0..count).map(topic).collect()
    }

    #[test]
    fn topic_result_is_independent_of_previous_resource() {
        let image = image("5");
        let mut describer = describer(1 << 20);
        let mut resources = topics(41);
        resources[4].configuration_keys = Some(vec!["retention.ms".into()]);
        for (index, key) in [(0, "segment.ms"), (2, "segment.ms"), (2, "none"), (4, "none"), (1, "none")] {
            let configuration_keys = Some(vec![key.into()]);
            resources.push(DescribeConfigsResource { configuration_keys, ..resources[index].clone() });
        }
        for resource in resources {
            let uncached =
                self::describer(1 << 20).encode_resource(&image, &resource).now_or_never().unwrap();
            assert_eq!(describer.encode_resource(&image, &resource).now_or_never().unwrap(), uncached);
            assert_eq!(uncached.1 != 0, &*resource.resource_name == "t40");
        }
    }

    #[test]
    fn resources_beyond_response_limit_are_rejected() {
        let (image, mut describer) = (image("5"), describer(40_000));
        let results: Vec<_> = topics(10)
            .iter()
            .map(|resource| describer.encode_resource(&image, resource).now_or_never().unwrap())
            .collect();
        let rejected = results.iter().filter(|(_, code)| *code == ErrorCode::PolicyViolation.code()).count();
        assert!((1..10).contains(&rejected), "{rejected}");
        assert!(results.iter().map(|(bytes, _)| bytes.len()).sum::<usize>() < 42_000);
    }
}
