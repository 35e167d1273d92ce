//! Estimates the memory that client-supplied metadata takes: names, configuration overrides, quotas and AMQP
//! definitions. Partitions are limited by count instead.
//!
//! Sizes are computed from string lengths and fixed overheads, not measured.

use broker_config::topic_config::Overrides;
use broker_filter::regex::FILTER_COMPILED_BYTES_MAX;

use crate::client_quotas::{QuotaEntity, Quotas};
use crate::image::Topic;
use crate::messaging::footprint;
use crate::records::messaging::MessagingRecord;
use crate::view_topic::VIEW_FILTER;

/// How many copies of a string can be in memory at once: at startup, one each in the log's bytes, the decoded
/// records and the image, plus one in the previous image while the next is built.
const STRING_COPIES: u64 = 4;
/// The overhead of having any overrides: their map and the resolved configuration. Topics with equal
/// overrides share it. Their strings still count for each topic, because snapshots repeat them.
pub(crate) const OVERRIDES_OVERHEAD_BYTES: u64 = 1_200;
/// The overhead of one override, excluding its strings.
const SETTING_OVERHEAD_BYTES: u64 = 64;
/// The overhead of one quota entity, excluding its names.
const QUOTA_ENTITY_OVERHEAD_BYTES: u64 = 256;
/// The size of one topic in the list of a group, with its index entry.
const GROUP_TOPIC_BYTES: u64 = 192;
/// The size of the exchanges that a new virtual host has.
const PREDECLARED_EXCHANGES_BYTES: usize = 2 << 10;

/// Returns the bytes charged for a topic's name and overrides.
pub(crate) fn topic_bytes(topic: &Topic) -> u64 {
    // Each regular expression in a filter follows a tilde, and is held in compiled form.
    let expressions = topic.overrides.get(VIEW_FILTER).map_or(0, |filter| filter.matches('~').count());
    string_bytes(&topic.name)
        + overrides_bytes(&topic.overrides)
        + (expressions * FILTER_COMPILED_BYTES_MAX) as u64
}

/// Returns the bytes charged for a group's overrides, or 0 if it has none.
pub(crate) fn group_bytes(id: &str, overrides: &Overrides) -> u64 {
    if overrides.is_empty() { 0 } else { string_bytes(id) + overrides_bytes(overrides) }
}

/// Returns the bytes charged for the list of a group's topics.
pub(crate) fn group_topics_bytes(id: &str, topic_count: usize) -> u64 {
    string_bytes(id) + (1 + topic_count as u64) * GROUP_TOPIC_BYTES
}

/// Returns the bytes charged for an entity's quotas, or 0 if it has none.
pub(crate) fn quota_bytes(entity: QuotaEntity<'_>, quotas: Option<&Quotas>) -> u64 {
    quotas.map_or(0, |_| QUOTA_ENTITY_OVERHEAD_BYTES + entity.name_bytes() as u64 * STRING_COPIES)
}

/// Returns the bytes charged for the definition that a record creates, except for its compiled patterns.
pub(crate) fn definition_bytes(record: &MessagingRecord) -> u64 {
    let derived = match record {
        MessagingRecord::Namespace { .. } => PREDECLARED_EXCHANGES_BYTES,
        MessagingRecord::Exchange(exchange) => footprint::table_bytes(&exchange.arguments),
        MessagingRecord::Queue(queue) => footprint::table_bytes(&queue.arguments),
        MessagingRecord::Policy { definition, .. } => footprint::table_bytes(definition),
        MessagingRecord::Binding(binding) => {
            footprint::binding_bytes(&binding.routing_key, &binding.arguments)
        }
        _ => 0,
    };
    (footprint::DEFINITION_BYTES + derived) as u64 + record.bytes() as u64 * STRING_COPIES
}

fn overrides_bytes(overrides: &Overrides) -> u64 {
    let setting =
        |(name, value): (&String, &String)| SETTING_OVERHEAD_BYTES + string_bytes(name) + string_bytes(value);
    let overhead = if overrides.is_empty() { 0 } else { OVERRIDES_OVERHEAD_BYTES };
    overhead + overrides.iter().map(setting).sum::<u64>()
}

fn string_bytes(text: &str) -> u64 {
    text.len() as u64 * STRING_COPIES
}
