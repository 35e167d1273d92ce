//! `DescribeConfigs`: every setting with its value, where that comes from, and what else could give it (KIP-226).
//!
//! A name is short and its settings are long: the answer to a request that names all topics is hundreds of times as long as that.
//! So it is never in memory as a whole. Resources are told one after the other: first only for the length of the answer, then again
//! when the client takes it ([`SettingsLeft`]). A short answer is kept the first time.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use reactor::Pace;
use wire::kafka::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResult,
    DescribeConfigsSynonym,
};
use wire::kafka::{ErrorCode, Message, Str, Writer, frame};

use super::settings_left::SettingsLeft;
use crate::config::listener::ListenerId;
use crate::config::resource::ResourceType;
use crate::config::topic_config::Overrides;
use crate::handlers::response::Response;
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits;
use crate::metadata::describe::{self, Described};
use crate::metadata::image::MetadataImage;
use crate::metadata::topic_name;
use crate::metadata::view::{Access, Operation, TopicRef, View};
use crate::metrics::ErrorCounts;
use crate::session::Session;

/// Answers a `DescribeConfigs` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: DescribeConfigsRequest,
) -> Result<Response, Refusal> {
    let _long = request.long_turn(context, body.resources.len()).await?;
    let image = context.shard.image();
    // Numbers are the same whichever listener is asked.
    let brokers = context.brokers(ListenerId::FIRST);
    let describer = Describer {
        session: request.session.clone(),
        version: request.header.api_version,
        synonyms: body.include_synonyms,
        documentation: body.include_documentation,
        own: brokers.of_shard(&image, context.shard.index).id,
        brokers: brokers.all(&image).iter().map(|each| each.id).collect(),
        left_bytes: limits::ANSWER_SETTINGS_BYTES_MAX,
        last: None,
    };
    let resources = each_once(body.resources).await;
    let Measured { lengths, bytes, short, errors } = describer.clone().measure_all(&image, &resources).await;
    let header = &request.header;
    let sizes = (resources.len(), bytes);
    let throttle = |w: &mut Writer| w.put_i32(0);
    let (begin, end) =
        frame::response_around((request.key, header.api_version), header.correlation_id, throttle, sizes);
    let bytes = begin.len() + bytes + end.len();
    let mut parts = vec![begin];
    if let Some(short) = short {
        parts.extend(short);
        parts.push(end);
        return Ok(Response::begun(parts, bytes, errors, None));
    }
    let kept_bytes = request.frame_bytes + request.body.heap_bytes() + limits::ANSWER_PIECE_BYTES;
    let left = SettingsLeft::new((describer, image), (resources, lengths), end, kept_bytes);
    let mut response = Response::begun(parts, bytes, errors, Some(Box::new(left)));
    response.made = Some(context.shard.made_answers.hold(kept_bytes).await);
    Ok(response)
}

/// A resource is told once, however often it is named.
async fn each_once(resources: Vec<DescribeConfigsResource>) -> Vec<DescribeConfigsResource> {
    let (mut seen, mut once) = (HashSet::with_capacity(resources.len()), Vec::with_capacity(resources.len()));
    paced::each(resources, |resource| {
        // "1", "01" and "+1" are one broker.
        let number = resource
            .resource_name
            .parse::<i32>()
            .ok()
            .filter(|_| resource.resource_type == ResourceType::Broker as i8);
        let name = if number.is_some() { Str::default() } else { resource.resource_name.clone() };
        if seen.insert((resource.resource_type, number, name)) {
            once.push(resource);
        }
    })
    .await;
    paced::each(seen, drop).await;
    once
}

/// Tells of one resource after the other, twice the same if nothing has changed.
#[derive(Clone)]
pub struct Describer {
    session: Session,
    version: i16,
    synonyms: bool,
    documentation: bool,
    /// The number of the broker that is asked, and of all.
    own: i32,
    brokers: Vec<i32>,
    /// Of what may be told.
    left_bytes: usize,
    /// What was told of the last topic: most have no settings of their own.
    last: Option<(Arc<Overrides>, Vec<DescribeConfigsResourceResult>)>,
}

/// All resources, told.
struct Measured {
    lengths: Vec<u32>,
    bytes: usize,
    /// If it is short.
    short: Option<Vec<Bytes>>,
    errors: ErrorCounts,
}

type Refused = (ErrorCode, String);

impl Describer {
    async fn measure_all(mut self, image: &MetadataImage, resources: &[DescribeConfigsResource]) -> Measured {
        let lengths = Vec::with_capacity(resources.len());
        let mut told =
            Measured { lengths, bytes: 0, short: Some(Vec::new()), errors: ErrorCounts::default() };
        for resource in resources {
            let (bytes, code) = self.result_of(image, resource).await;
            told.lengths.push(bytes.len() as u32);
            told.bytes += bytes.len();
            if code != 0 {
                told.errors.note(code);
            }
            if told.bytes > limits::ANSWER_SHORT_BYTES {
                told.short = None;
            } else if let Some(short) = &mut told.short {
                short.push(bytes);
            }
            reactor::give_way().await;
        }
        told
    }

    /// The element of the answer for one resource, and its code.
    pub async fn result_of(
        &mut self,
        image: &MetadataImage,
        resource: &DescribeConfigsResource,
    ) -> (Bytes, i16) {
        let settings = self.settings(image, resource).await;
        let (mut bytes, mut code, configs) = self.encode(resource, settings);
        if bytes.len() > self.left_bytes {
            let text = "The answer would be too long: ask for the settings of fewer resources at a time.";
            (bytes, code, _) = self.encode(resource, Err((ErrorCode::PolicyViolation, text.to_owned())));
        }
        self.left_bytes = self.left_bytes.saturating_sub(bytes.len());
        // Only those of a whole topic are kept.
        if let Some((_, last)) = self.last.as_mut().filter(|(_, last)| last.is_empty()) {
            *last = configs;
        }
        (bytes, code)
    }

    fn encode(
        &self,
        resource: &DescribeConfigsResource,
        settings: Result<Vec<DescribeConfigsResourceResult>, Refused>,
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

    async fn settings(
        &mut self,
        image: &MetadataImage,
        resource: &DescribeConfigsResource,
    ) -> Result<Vec<DescribeConfigsResourceResult>, Refused> {
        let keys = resource.configuration_keys.as_deref().unwrap_or_default();
        let name = resource.resource_name.as_str();
        let invalid = |text: String| Err((ErrorCode::InvalidRequest, text));
        let kind = ResourceType::of_code(resource.resource_type);
        let allowed = image.seen_by(&self.session).may_settings(kind, name, Access::DescribeConfigs);
        allowed.map_err(|denied| (denied.code, denied.message.to_owned()))?;
        let entries = match kind {
            Some(ResourceType::Topic) => {
                let overrides = topic(image.seen_by(&self.session), name)?.clone();
                if keys.is_empty() {
                    return Ok(self.all_of_topic(image, &overrides));
                }
                describe::topic(image, &overrides)
            }
            Some(ResourceType::Broker) => self.broker(image, name)?,
            Some(ResourceType::BrokerLogger) if name.is_empty() => {
                return invalid("Broker id must not be empty".to_owned());
            }
            Some(ResourceType::BrokerLogger) if self.is_broker(name) => describe::loggers(),
            Some(ResourceType::BrokerLogger) => {
                return invalid(format!("Unexpected broker id, expected {} but received {name}", self.own));
            }
            Some(ResourceType::Group) if name.is_empty() => {
                return invalid("Group name must not be empty".to_owned());
            }
            Some(ResourceType::Group) => describe::group(image, name),
            Some(ResourceType::ClientMetrics) | None => {
                return invalid(format!("Unsupported resource type: {}", resource.resource_type));
            }
        };
        Ok(only(entries, keys).await.into_iter().map(|entry| self.described(entry)).collect())
    }

    fn all_of_topic(
        &mut self,
        image: &MetadataImage,
        overrides: &Arc<Overrides>,
    ) -> Vec<DescribeConfigsResourceResult> {
        if let Some((known, last)) = &mut self.last
            && known == overrides
        {
            return std::mem::take(last);
        }
        self.last = Some((Arc::clone(overrides), Vec::new()));
        describe::topic(image, overrides).into_iter().map(|entry| self.described(entry)).collect()
    }

    /// The settings are the node's, so each of its brokers describes all of them.
    fn broker(&self, image: &MetadataImage, name: &str) -> Result<Vec<Described>, Refused> {
        if name.is_empty() {
            return Ok(describe::broker(image, None));
        }
        if !self.is_broker(name) {
            let own = self.own;
            let message =
                format!("Unexpected broker id, expected {own} or empty string, but received {name}");
            return Err((ErrorCode::InvalidRequest, message));
        }
        Ok(describe::broker(image, Some(image.local_node())))
    }

    fn is_broker(&self, name: &str) -> bool {
        name.parse().is_ok_and(|id: i32| self.brokers.contains(&id))
    }

    fn described(&self, entry: Described) -> DescribeConfigsResourceResult {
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

fn topic<'a>(view: View<'a>, name: &str) -> Result<&'a Arc<Overrides>, Refused> {
    topic_name::check(name).map_err(|message| (ErrorCode::InvalidTopicException, message))?;
    let topic = view
        .find(TopicRef::Name(name), Operation::DescribeConfigs)
        .map_err(|denied| (denied.code, String::new()))?;
    Ok(&topic.overrides)
}

/// Those that are asked for, or all. A request may name very many.
async fn only(mut entries: Vec<Described>, names: &[Str]) -> Vec<Described> {
    if names.is_empty() {
        return entries;
    }
    let known: HashMap<&str, usize> =
        entries.iter().enumerate().map(|(index, entry)| (entry.name, index)).collect();
    let mut wanted = vec![false; entries.len()];
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for name in names {
        if let Some(index) = known.get(name.as_str()) {
            wanted[*index] = true;
        }
        pace.step().await;
    }
    let mut wanted = wanted.into_iter();
    entries.retain(|_| wanted.next().unwrap_or(false));
    entries
}

#[cfg(test)]
pub(super) mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::ids::NodeId;
    use crate::metadata::image::Local;
    use crate::metadata::records::Record;

    /// With topics `t0` to `t39`, of which the odd ones keep records for `retention_ms`.
    pub(in crate::handlers) fn image(retention_ms: &str) -> MetadataImage {
        let local = Local { node: NodeId(1), settings: Arc::default() };
        let topic = |number: u8| {
            let topic = [number + 1; 16];
            let made = Record::Topic { topic, name: format!("t{number}") };
            let set = Record::TopicConfig {
                topic,
                name: "retention.ms".to_owned(),
                value: Some(retention_ms.to_owned()),
            };
            std::iter::once(made).chain((number % 2 == 1).then_some(set))
        };
        MetadataImage::empty(local)
            .unwrap()
            .apply(&(0..40).flat_map(topic).collect::<Vec<_>>())
            .unwrap()
            .image
    }

    /// Tells everything, in so many bytes.
    pub(in crate::handlers) fn describer(left_bytes: usize) -> Describer {
        let (synonyms, documentation, own, brokers) = (true, true, 1, vec![1]);
        Describer {
            session: Session::OWN,
            version: 4,
            synonyms,
            documentation,
            own,
            brokers,
            left_bytes,
            last: None,
        }
    }

    /// So many of them.
    pub(in crate::handlers) fn topics(count: usize) -> Vec<DescribeConfigsResource> {
        let topic = |number| DescribeConfigsResource {
            resource_type: ResourceType::Topic as i8,
            resource_name: Str::from(format!("t{number}")),
            configuration_keys: None,
        };
        (0..count).map(topic).collect()
    }

    #[test]
    fn a_topic_is_told_alike_whatever_was_told_before_it() {
        let image = image("5");
        let mut describer = describer(1 << 20);
        let mut resources = topics(41);
        resources[4].configuration_keys = Some(vec!["retention.ms".into()]);
        for resource in resources {
            let alone = self::describer(1 << 20).result_of(&image, &resource).now_or_never().unwrap();
            assert_eq!(describer.result_of(&image, &resource).now_or_never().unwrap(), alone);
            assert_eq!(alone.1 != 0, &*resource.resource_name == "t40");
        }
    }

    #[test]
    fn what_would_make_the_answer_too_long_is_refused() {
        let (image, mut describer) = (image("5"), describer(40_000));
        let told: Vec<_> =
            topics(10).iter().map(|one| describer.result_of(&image, one).now_or_never().unwrap()).collect();
        let refused = told.iter().filter(|(_, code)| *code == ErrorCode::PolicyViolation.code()).count();
        assert!((1..10).contains(&refused), "{refused}");
        assert!(told.iter().map(|(bytes, _)| bytes.len()).sum::<usize>() < 42_000);
    }
}
