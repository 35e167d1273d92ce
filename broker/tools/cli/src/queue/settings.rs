//! Reads the settings of a share group.

use wire::kafka::describe_configs::DescribeConfigsResourceResult as Setting;

use crate::args::settings::ConfigTarget;
use crate::cluster::Cluster;
use crate::config;
use crate::error::CliError;

/// The group setting that names the dead-letter topic.
pub(super) const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

pub(super) fn target(group: &str) -> ConfigTarget {
    ConfigTarget { group: Some(group.to_owned()), ..ConfigTarget::default() }
}

/// Returns those settings of a group that apply to share groups.
pub(crate) fn fetch(cluster: &mut Cluster, group: &str) -> Result<Vec<Setting>, CliError> {
    let mut settings = config::describe(cluster, &target(group))?;
    settings.retain(|setting| setting.name.starts_with("share.") || setting.name.starts_with("errors."));
    Ok(settings)
}

pub(crate) fn dead_letter_topic(settings: &[Setting]) -> Option<&str> {
    let setting = settings.iter().find(|setting| setting.name == DEAD_LETTER_TOPIC)?;
    setting.value.as_deref().filter(|name| !name.is_empty())
}
