//! The lag of consumer groups, as their coordinators measure it.

use serde_derive::{Deserialize, Serialize};

crate::operations! {
    "groups/lag": DescribeLag => Vec<GroupLag>;
}

/// Measures the lag of consumer groups. Groups and topics that do not exist or that the caller may not describe are
/// omitted.
#[derive(Serialize, Deserialize)]
pub struct DescribeLag {
    /// The group IDs.
    pub groups: Vec<String>,
    /// Whether to return each partition, instead of the sum of each topic.
    pub by_partition: bool,
}

/// The lag of one group.
#[derive(Serialize, Deserialize)]
pub struct GroupLag {
    /// The group ID.
    pub group: String,
    /// The partitions or topics, in order.
    pub parts: Vec<Lag>,
}

/// The lag of a group in a partition or a topic.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lag {
    /// The name of the topic.
    pub topic: String,
    /// The index of the partition, unless this is a sum.
    pub partition: Option<i32>,
    /// The high watermark of the partition.
    pub end: Option<i64>,
    /// The number of offsets from the first unprocessed record on, or `None` if a leader did not respond.
    pub messages: Option<u64>,
    /// The age of that record, if it is known.
    pub seconds: Option<u64>,
    /// The time of the last commit, in milliseconds since the Unix epoch.
    pub committed_at_ms: Option<i64>,
}

impl Lag {
    /// Returns the sum of `parts` under the topic of the first, or `None` if there are none.
    pub fn sum(parts: &[Self]) -> Option<Self> {
        let messages: Option<u64> = parts.iter().map(|part| part.messages).sum();
        Some(Self {
            topic: parts.first()?.topic.clone(),
            partition: None,
            end: None,
            messages,
            seconds: messages.and_then(|_| parts.iter().filter_map(|part| part.seconds).max()),
            committed_at_ms: parts.iter().filter_map(|part| part.committed_at_ms).max(),
        })
    }
}
