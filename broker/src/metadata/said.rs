//! How much memory metadata takes for what clients say in it: names, settings, quotas. Partitions are bounded by their number.
//!
//! Bytes are counted by size and kind, not measured.

use crate::config::topic_config::Overrides;
use crate::metadata::client_quotas::{Entity, Quotas};
use crate::metadata::image::Topic;

/// How often a text may be in memory at once: at a start in the log's bytes, in its records and in the image, and in the image
/// before while another one is made.
const COPIES_OF_A_TEXT: u64 = 4;
/// What a topic has more when any setting is its own: a tree of them, and what they come to.
const OWN_SETTINGS_BYTES: u64 = 1_200;
/// A setting, its texts not counted.
const SETTING_BYTES: u64 = 64;
/// An entity with quotas, its name not counted.
const QUOTAS_BYTES: u64 = 256;

/// Name and settings of a topic.
pub(super) fn of_topic(topic: &Topic) -> u64 {
    text(&topic.name) + of_settings(&topic.overrides)
}

/// The settings of a group, if it has any.
pub(super) fn of_group(id: &str, overrides: &Overrides) -> u64 {
    if overrides.is_empty() { 0 } else { text(id) + of_settings(overrides) }
}

/// The quotas of one entity, if it has any.
pub(super) fn of_quotas(entity: Entity<'_>, quotas: Option<&Quotas>) -> u64 {
    quotas.map_or(0, |_| QUOTAS_BYTES + entity.name_bytes() as u64 * COPIES_OF_A_TEXT)
}

fn of_settings(overrides: &Overrides) -> u64 {
    let setting = |(name, value): (&String, &String)| SETTING_BYTES + text(name) + text(value);
    let own = if overrides.is_empty() { 0 } else { OWN_SETTINGS_BYTES };
    own + overrides.iter().map(setting).sum::<u64>()
}

fn text(text: &str) -> u64 {
    text.len() as u64 * COPIES_OF_A_TEXT
}
