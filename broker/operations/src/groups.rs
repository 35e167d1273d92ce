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
    /// The number of members, if there are any and `parts` has all topics that are assigned to them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub members: Option<usize>,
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
        let mut sum = Self { topic: parts.first()?.topic.clone(), messages: Some(0), ..Self::default() };
        for part in parts {
            sum.add(part);
        }
        Some(sum)
    }

    /// Adds another part to a sum.
    pub fn add(&mut self, part: &Self) {
        self.messages = self.messages.zip(part.messages).map(|(sum, more)| sum + more);
        self.seconds = self.messages.and(self.seconds.max(part.seconds));
        self.committed_at_ms = self.committed_at_ms.max(part.committed_at_ms);
    }
}
