//! The links that mirror topics from other clusters.

use serde_derive::{Deserialize, Serialize};

crate::operations! {
    "link/list": List => Vec<Summary>;
    "link/status": Status => Link;
    "link/create": Create => Probed;
    "link/pause": Pause => Changed;
    "link/resume": Resume => Changed;
    "link/promote": Promote => Promotion;
    "link/failover": FailOver => Link;
    "link/delete": Delete => Changed;
}

/// Lists all links.
#[derive(Debug, Serialize, Deserialize)]
pub struct List {}

/// Describes a link, after waiting a limited time for a new look at its source.
#[derive(Debug, Serialize, Deserialize)]
pub struct Status(pub Mirrors);

/// Creates a link, provided that every live node can connect to its source.
#[derive(Debug, Serialize, Deserialize)]
pub struct Create {
    /// The name of the link.
    pub name: String,
    /// The source's bootstrap servers, separated by commas.
    pub from: String,
    /// The name of a file in `link.config.dir` with the client's properties.
    pub config: Option<String>,
    /// A regular expression for the topics to mirror, or `None` for all.
    pub topics: Option<String>,
    /// A regular expression for the groups whose offsets are copied, or `None` for all.
    pub groups: Option<String>,
    /// The prefix of the mirrors' names.
    pub prefix: Option<String>,
    /// The limit of the bytes copied per second.
    pub rate: Option<u64>,
    /// Whether ACLs are copied too.
    #[serde(default)]
    pub acls: bool,
}

/// Suspends copying.
#[derive(Debug, Serialize, Deserialize)]
pub struct Pause(pub Mirrors);

/// Resumes copying.
#[derive(Debug, Serialize, Deserialize)]
pub struct Resume {
    /// The name of the link.
    pub name: String,
    /// As in [`Mirrors::topics`].
    pub topics: Option<String>,
    /// Whether to continue after records that the source no longer has.
    #[serde(default)]
    pub skip_gap: bool,
}

/// Makes one attempt to turn mirrors into writable topics without losing anything.
#[derive(Debug, Serialize, Deserialize)]
pub struct Promote(pub Mirrors);

/// Makes mirrors writable regardless of the source, and returns their last known status.
#[derive(Debug, Serialize, Deserialize)]
pub struct FailOver(pub Mirrors);

/// Deletes a link, or detaches some of its mirrors.
#[derive(Debug, Serialize, Deserialize)]
pub struct Delete(pub Mirrors);

/// Selects a link or some of its mirrors.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Mirrors {
    /// The name of the link.
    pub name: String,
    /// A regular expression for the names of source topics, or `None` for the whole link.
    pub topics: Option<String>,
}

/// What a new link has found in its source.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Probed {
    /// The ID of the source cluster.
    pub cluster_id: String,
    /// The number of topics that the link selects.
    pub matching: usize,
}

/// The result of a change.
#[derive(Debug, Serialize, Deserialize)]
pub struct Changed {
    /// The source topics whose mirrors have changed.
    pub topics: Vec<String>,
}

/// The result of a [`Promote`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Promotion {
    /// Nothing was promoted.
    Blocked {
        /// The conditions that are not met yet.
        blockers: Vec<String>,
    },
    /// The link, with the topics that were promoted.
    Done(Box<Link>),
}

/// A link with its topics and groups.
#[derive(Debug, Serialize, Deserialize)]
pub struct Link {
    /// The definition and the totals.
    #[serde(flatten)]
    pub summary: Summary,
    /// The selected topics.
    pub topics: Vec<Topic>,
    /// The groups whose offsets the link copies.
    pub groups: Vec<Group>,
}

/// The definition and the totals of a link.
#[derive(Debug, Serialize, Deserialize)]
pub struct Summary {
    /// The name of the link.
    pub link: String,
    /// The source's bootstrap servers.
    pub source: String,
    /// The ID of the source cluster.
    pub source_cluster_id: String,
    /// The state of the link as a whole.
    pub state: State,
    /// The name of the file with the client's properties.
    pub config: Option<String>,
    /// The regular expression that selects topics.
    pub topic_pattern: String,
    /// The regular expression that selects groups.
    pub group_pattern: String,
    /// The prefix of the mirrors' names.
    pub prefix: String,
    /// The limit of the bytes copied per second.
    pub limit_byte_rate: Option<u64>,
    /// Whether ACLs are copied too.
    pub acls: bool,
    /// The number of read-only mirrors.
    pub mirrors: usize,
    /// The number of topics that are [`State::Skipped`].
    pub skipped: usize,
    /// The number of mirrors that are [`State::Stopped`].
    pub stopped: usize,
    /// The number of offsets that the read-only mirrors lack, if that is known.
    pub lag: Option<i64>,
    /// The time since the source's end offsets were read.
    pub last_contact_ms: Option<u64>,
    /// The time since the group offsets that were last copied had been read.
    pub offsets_age_ms: Option<u64>,
    /// Why the last synchronization failed.
    pub error: Option<String>,
}

/// The state of a link or of one of its topics.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// Records are being copied.
    Active,
    /// An operator has suspended copying.
    Paused,
    /// The topic became writable when it had all records of the source.
    Promoted,
    /// The topic became writable regardless of the source.
    FailedOver,
    /// The topic is writable, and the link ignores its source.
    Detached,
    /// A partition of the mirror cannot continue without an operator.
    Stopped,
    /// The topic's mirror could not be created.
    Skipped,
}

/// A topic that a link selects.
#[derive(Debug, Serialize, Deserialize)]
pub struct Topic {
    /// The name in this cluster.
    pub topic: String,
    /// The name in the source.
    pub source_topic: String,
    /// The state.
    pub state: State,
    /// The problems that need an operator's attention.
    pub reason: Option<String>,
    /// The mirror, unless the topic is [`State::Skipped`].
    #[serde(flatten)]
    pub mirror: Option<Mirror>,
}

/// The copy of a topic.
#[derive(Debug, Serialize, Deserialize)]
pub struct Mirror {
    /// The number of partitions.
    pub partitions: usize,
    /// The number of offsets that a read-only mirror lacks, if that is known.
    pub lag: Option<i64>,
    /// The data other than offsets that the mirror lacks.
    pub note: Option<String>,
}

/// A group whose offsets a link copies.
#[derive(Debug, Serialize, Deserialize)]
pub struct Group {
    /// The ID of the group.
    pub group: String,
    /// The result of the last copy.
    pub state: GroupState,
    /// Why the group is not [`GroupState::Synced`].
    pub reason: Option<String>,
}

/// The result of copying a group's offsets.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GroupState {
    /// No offsets have been copied yet.
    Waiting,
    /// The offsets are current.
    Synced,
    /// Newer offsets have been waiting for a mirror for a long time.
    Stale,
    /// The group is used in this cluster, and keeps its own offsets.
    Local,
    /// The commit failed.
    Failed,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{from_json, to_json};

    #[test]
    fn promotion_keeps_null_and_absent_fields() {
        let done = json!({
            "link": "west", "source": "west:9092", "source_cluster_id": "id", "state": "failed-over", "config": null,
            "topic_pattern": ".*", "group_pattern": ".*", "prefix": "", "limit_byte_rate": null, "acls": false,
            "mirrors": 0, "skipped": 1, "stopped": 0, "lag": null, "last_contact_ms": 5, "offsets_age_ms": null,
            "error": null,
            "topics": [
                {
                    "topic": "a", "source_topic": "a", "state": "promoted", "reason": null, "partitions": 1,
                    "lag": null, "note": null,
                },
                { "topic": "b", "source_topic": "b", "state": "skipped", "reason": "it exists" },
            ],
            "groups": [{ "group": "billing", "state": "synced", "reason": null }],
        });
        for json in [done, json!({ "blockers": ["the link is starting"] })] {
            assert_eq!(to_json(&from_json::<Promotion>(json.clone()).unwrap()), json);
        }
    }
}
