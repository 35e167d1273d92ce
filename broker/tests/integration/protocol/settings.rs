//! Tests dynamic broker and group configuration.

use testkit::eventually;
use wire::kafka::batch_builder::{BatchBuilder, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResult};
use wire::kafka::describe_producers::{DescribeProducersRequest, TopicRequest};
use wire::kafka::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use wire::kafka::list_config_resources::ListConfigResourcesRequest;

use super::{Client, batch, build};

const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const LOGGER: i8 = 8;
const GROUP: i8 = 32;

impl Client {
    /// Sets a config, or deletes it if `value` is `None`. Returns the error code and message.
    pub(super) fn alter(
        &mut self,
        resource_type: i8,
        resource: &str,
        name: &str,
        value: Option<&str>,
    ) -> (i16, String) {
        let change = AlterableConfig {
            name: name.into(),
            config_operation: value.is_none().into(),
            value: value.map(Into::into),
        };
        let resources = vec![AlterConfigsResource {
            resource_type,
            resource_name: resource.into(),
            configs: vec![change],
        }];
        let result = self
            .call(1, &IncrementalAlterConfigsRequest { resources, validate_only: false })
            .responses
            .remove(0);
        (result.error_code, result.error_message.unwrap_or_default().to_string())
    }

    fn describe(&mut self, resource_type: i8, resource: &str, name: &str) -> DescribeConfigsResult {
        let configuration_keys = Some(vec![name.into()]);
        let resources = vec![DescribeConfigsResource {
            resource_type,
            resource_name: resource.into(),
            configuration_keys,
        }];
        self.call(4, &DescribeConfigsRequest { resources, include_synonyms: true, ..Default::default() })
            .results
            .remove(0)
    }

    /// Returns a config's synonyms as `source name=value`, in order of precedence.
    fn synonyms(&mut self, resource_type: i8, resource: &str, name: &str) -> Vec<String> {
        let config = self.describe(resource_type, resource, name).configs.remove(0);
        assert_eq!(
            (&config.value, config.config_source),
            (&config.synonyms[0].value, config.synonyms[0].source)
        );
        config
            .synonyms
            .iter()
            .map(|synonym| {
                format!("{} {}={}", synonym.source, synonym.name, synonym.value.as_deref().unwrap())
            })
            .collect()
    }
}

#[test]
fn dynamic_topic_default_applies_immediately_and_survives_kill() {
    let mut client = Client::dedicated(&["message.max.bytes=5000", "log.retention.hours=1"]);
    client.create("t", 1);
    let produce = |client: &mut Client| client.produce("t", -1, Some(batch(&[&"x".repeat(1000)]))).error_code;
    assert_eq!(produce(&mut client), 0);
    assert_eq!(client.alter(BROKER, "", "message.max.bytes", Some("500")).0, 0);
    assert_eq!(produce(&mut client), 10);
    assert_eq!(client.alter(BROKER, "1", "message.max.bytes", Some("2000")).0, 0);
    assert_eq!(produce(&mut client), 0, "the per-broker value overrides the cluster default");
    assert_eq!(client.alter(BROKER, "", "log.retention.ms", Some("86400000")).0, 0);
    let mut client = client.restarted();
    let size_synonyms = ["2 message.max.bytes=2000", "3 message.max.bytes=500", "4 message.max.bytes=5000"];
    assert_eq!(client.synonyms(BROKER, "1", "message.max.bytes")[..3], size_synonyms);
    assert_eq!(client.synonyms(TOPIC, "t", "max.message.bytes")[..3], size_synonyms);
    let retention_synonyms =
        ["3 log.retention.ms=86400000", "4 log.retention.hours=1", "5 log.retention.hours=168"];
    assert_eq!(client.synonyms(BROKER, "1", "log.retention.ms"), retention_synonyms);
    assert_eq!(client.synonyms(BROKER, "1", "log.retention.hours"), retention_synonyms[1..]);
    assert_eq!(client.synonyms(BROKER, "", "log.retention.ms"), retention_synonyms[..1]);
    assert_eq!(client.alter(BROKER, "1", "message.max.bytes", None).0, 0);
    assert_eq!(produce(&mut client), 10);
}

#[test]
fn dynamic_producer_id_expiration_takes_effect() {
    let mut client = Client::dedicated(&["producer.id.expiration.check.interval.ms=10"]);
    client.create("t", 1);
    let builder = BatchBuilder::new(Codec::None).producer(Producer { id: 5, epoch: 0, base_sequence: 0 });
    assert_eq!(client.produce("t", -1, Some(build(builder, &["a"]))).error_code, 0);
    let request = DescribeProducersRequest {
        topics: vec![TopicRequest { name: "t".into(), partition_indexes: vec![0] }],
    };
    let count = |client: &mut Client| client.call(0, &request).topics[0].partitions[0].active_producers.len();
    assert_eq!(count(&mut client), 1);
    assert_eq!(client.alter(BROKER, "", "producer.id.expiration.ms", Some("1")).0, 0);
    eventually("the producer has expired", || count(&mut client) == 0);
}

#[test]
fn static_configs_are_read_only() {
    let mut client = Client::dedicated(&["log.level=info,broker_controller=debug"]);
    let expected = (42, "Cannot update these configs dynamically: [num.partitions]".to_owned());
    assert_eq!(client.alter(BROKER, "", "num.partitions", Some("3")), expected);
    assert!(client.describe(BROKER, "1", "num.partitions").configs[0].read_only);
    assert_eq!(client.alter(BROKER, "1", "log.retention.ms", Some("x")).0, 42);
    let root = client.describe(LOGGER, "1", "root").configs.remove(0);
    assert!(root.read_only && root.config_source == 6);
    assert!(std::env::var_os("RUST_LOG").is_some() || root.value.as_deref() == Some("DEBUG"), "{root:?}");
    assert_eq!(client.describe(LOGGER, "2", "root").error_code, 42);
    assert_eq!(client.alter(LOGGER, "1", "root", Some("WARN")).0, 42);
}

#[test]
fn group_configs_are_validated_persisted_and_listed() {
    const SESSION: &str = "consumer.session.timeout.ms";
    let mut client = Client::dedicated(&[]);
    let too_large = format!("{SESSION} must be less than or equal to group.consumer.max.session.timeout.ms");
    assert_eq!(client.alter(GROUP, "g", SESSION, Some("60001")), (40, too_large));
    assert_eq!(
        client.alter(GROUP, "g", "nope", Some("1")),
        (40, "Unknown group config name: nope".to_owned())
    );
    assert_eq!(client.alter(GROUP, "g", "share.auto.offset.reset", Some("soon")).0, 40);
    assert_eq!(client.alter(GROUP, "", SESSION, Some("50000")).0, 42);
    assert_eq!(client.alter(GROUP, &"g".repeat(1025), SESSION, Some("50000")).0, 42);
    assert_eq!(client.alter(GROUP, "g", SESSION, Some("50000")).0, 0);
    let mut client = client.restarted();
    let expected = [format!("8 {SESSION}=50000"), format!("5 group.{SESSION}=45000")];
    assert_eq!(client.synonyms(GROUP, "g", SESSION), expected);
    assert_eq!(client.synonyms(GROUP, "another", SESSION), expected[1..]);
    let groups = ListConfigResourcesRequest { resource_types: vec![GROUP] };
    assert_eq!(&*client.call(1, &groups).config_resources[0].resource_name, "g");
    assert_eq!(client.alter(GROUP, "g", SESSION, None).0, 0);
    assert_eq!(client.call(1, &groups).config_resources, []);
}
