//! Alters topic configs and reads them back.

use wire::kafka::Str;
use wire::kafka::alter_configs::{self, AlterConfigsRequest};
use wire::kafka::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use wire::kafka::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};

use crate::checkers::topics;
use crate::client::{Client, Disconnected};
use crate::history::{Settings, Shared};

/// The config that is altered. It has no effect, so any value is safe.
pub(super) const ALTERED_CONFIG: &str = "file.delete.delay.ms";
const TOPIC: i8 = 2;

/// Sends one request that changes [`ALTERED_CONFIG`], and returns its error code. Uses
/// `IncrementalAlterConfigs`, or the legacy `AlterConfigs` with all of `settings`.
pub(super) async fn alter(
    client: &mut Client,
    topic: &str,
    settings: &Settings,
    use_legacy_api: bool,
) -> Result<i16, Disconnected> {
    let resource_name = Str::from(topic.to_owned());
    let text = |value: &String| Some(Str::from(value.clone()));
    if use_legacy_api {
        let configs = settings.iter().map(|(name, value)| alter_configs::AlterableConfig {
            name: Str::from_static(name),
            value: text(value),
        });
        let configs = configs.collect();
        let resource = alter_configs::AlterConfigsResource { resource_type: TOPIC, resource_name, configs };
        let request = AlterConfigsRequest { resources: vec![resource], ..Default::default() };
        return client.call(2, &request).await.map(|response| response.responses[0].error_code);
    }
    let name = Str::from_static(ALTERED_CONFIG);
    let altered =
        AlterableConfig { name, value: settings.get(ALTERED_CONFIG).and_then(text), ..Default::default() };
    let resource = AlterConfigsResource { resource_type: TOPIC, resource_name, configs: vec![altered] };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
    client.call(1, &request).await.map(|response| response.responses[0].error_code)
}

/// Describes a topic's configs and verifies them. The topic must not be altered concurrently.
pub(super) async fn check(shared: &Shared, client: &mut Client, topic: usize) -> Result<(), Disconnected> {
    let (name, expected) = {
        let history = shared.history();
        (history.topics[topic].name.clone(), history.topics[topic].settings.clone())
    };
    let keys = expected.keys().map(|name| Str::from_static(name)).collect();
    let resource = DescribeConfigsResource {
        resource_type: TOPIC,
        resource_name: Str::from(name),
        configuration_keys: Some(keys),
    };
    let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
    let response = client.call(4, &request).await?;
    let described = |name: &&'static str| {
        let found = response.results[0].configs.iter().find(|config| &*config.name == *name)?;
        Some((*name, found.value.as_ref()?.to_string()))
    };
    let actual: Settings = expected.keys().filter_map(described).collect();
    let mut history = shared.history_mut();
    history.counts.add("settings read", 1);
    let label = history.partition_label(topic, 0);
    history.record_verdict(
        topics::check_configs(&expected, &actual).map_err(|reason| format!("{label}: {reason}")),
    );
    Ok(())
}
