//! Reads the settings of a share group.

use std::collections::BTreeMap;

use wire::kafka::Str;
use wire::kafka::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult as Setting,
};

use crate::args::ConfigTarget;
use crate::cluster::Cluster;
use crate::configs;
use crate::error::CliError;
use crate::output::note;

/// The group setting that names the dead-letter topic.
pub const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";
/// The number of groups in one request for their dead-letter topics.
const GROUPS_PER_REQUEST: usize = 500;

/// Returns the target that selects a group's settings.
pub fn target(group: &str) -> ConfigTarget {
    ConfigTarget { group: Some(group.to_owned()), ..ConfigTarget::default() }
}

/// Returns those settings of a group that apply to share groups.
pub fn fetch(cluster: &mut Cluster, group: &str) -> Result<Vec<Setting>, CliError> {
    let mut settings = configs::describe(cluster, &target(group))?;
    settings.retain(|setting| broker_config::share_config::is_share_setting(&setting.name));
    Ok(settings)
}

/// Returns the dead-letter topic of each of `groups` that has one, and whose settings the user may describe.
pub fn dead_letter_topics(cluster: &mut Cluster, groups: &[Str]) -> BTreeMap<Str, String> {
    let resource = |group: &Str| DescribeConfigsResource {
        resource_type: configs::RESOURCE_GROUP,
        resource_name: group.clone(),
        configuration_keys: Some(vec![Str::from_static(DEAD_LETTER_TOPIC)]),
    };
    let responses = groups.chunks(GROUPS_PER_REQUEST).filter_map(|groups| {
        let resources = groups.iter().map(resource).collect();
        let response = cluster.bootstrap().call(&DescribeConfigsRequest { resources, ..Default::default() });
        response.inspect_err(|error| note(&format!("some dead-letter topics are unknown: {error}"))).ok()
    });
    let results = responses.flat_map(|response| response.results);
    results.filter_map(|it| Some((it.resource_name, dead_letter_topic(&it.configs)?.to_owned()))).collect()
}

/// Returns the dead-letter topic that a group's settings name, if any.
pub fn dead_letter_topic(settings: &[Setting]) -> Option<&str> {
    let setting = settings.iter().find(|setting| setting.name == DEAD_LETTER_TOPIC)?;
    setting.value.as_deref().filter(|name| !name.is_empty())
}
