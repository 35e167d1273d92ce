//! Reads the settings of a share group.

use wire::kafka::describe_configs::DescribeConfigsResourceResult as Setting;

use crate::args::ConfigTarget;
use crate::cluster::Cluster;
use crate::configs;
use crate::error::CliError;

/// The group setting that names the dead-letter topic.
pub const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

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

/// Returns the dead-letter topic that a group's settings name, if any.
pub fn dead_letter_topic(settings: &[Setting]) -> Option<&str> {
    let setting = settings.iter().find(|setting| setting.name == DEAD_LETTER_TOPIC)?;
    setting.value.as_deref().filter(|name| !name.is_empty())
}
