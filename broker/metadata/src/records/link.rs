//! The stored form of links, which copy topics from another cluster. It holds no credential.

use rkyv::{Archive, Deserialize, Serialize};

use super::acl::Acl;

/// A change to one link.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct LinkRecord {
    /// The name of the link.
    pub name: String,
    /// The change to apply.
    pub change: LinkChange,
}

/// The content of a [`LinkRecord`].
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum LinkChange {
    /// Creates the link or replaces its definition.
    Define(LinkDefinition),
    /// Deletes the link. Its topics and ACLs remain.
    Remove,
    /// Sets or removes the mirror of the source topic with this name.
    Mirror(String, Option<Mirror>),
    /// Notes that the link has created an ACL, and must delete it when the source does.
    CopiedAcl(Acl),
    /// Reverts [`Self::CopiedAcl`].
    RevokedAcl(Acl),
}

/// The source and filters of a link.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct LinkDefinition {
    /// The source's bootstrap servers, as a comma-separated list of `host:port`.
    pub bootstrap: String,
    /// The name of the client properties file in `link.config.dir`.
    pub config: Option<String>,
    /// The source's cluster ID when the link was created.
    pub cluster_id: String,
    /// The regular expression that selects topics.
    pub topics: String,
    /// The regular expression that selects groups.
    pub groups: String,
    /// The text that precedes the source topic's name in the name of a mirror.
    pub prefix: String,
    /// The limit on the bytes fetched per second by the whole cluster.
    pub byte_rate: Option<u64>,
    /// Whether ACLs are copied.
    pub copies_acls: bool,
    /// The state of the link as a whole. Only an active link creates mirrors.
    pub state: LinkState,
}

/// The state of a link or of one of its mirrors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum LinkState {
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
}

/// The relation between a source topic and its local copy.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Mirror {
    /// The ID of the local topic, which may have been deleted since.
    pub topic: [u8; 16],
    /// The ID of the source topic, or zero if the source has no topic IDs.
    pub source_id: [u8; 16],
    /// Whether the topic is being copied.
    pub state: LinkState,
    /// Increases with each change by an operator, and so fences the findings that preceded it.
    pub generation: u32,
    /// The partitions that have stopped, with the reasons. The index -1 stands for all partitions.
    pub stopped: Vec<(i32, String)>,
    /// Whether records that the source no longer has may be skipped, until the mirror has caught up.
    pub skips_gaps: bool,
    /// For a compacted topic, a time before which it has missed no tombstone, in milliseconds since the Unix epoch.
    pub caught_up_ms: i64,
    /// The sum of the source's end offsets at the promotion.
    pub promoted_end: i64,
}

impl LinkRecord {
    /// Describes the record for the audit log, unless it only accompanies another.
    pub fn describe(&self) -> Option<String> {
        let name = &self.name;
        match &self.change {
            LinkChange::Define(link) => {
                Some(format!("link {name} from {} is {}", link.bootstrap, link.state.name()))
            }
            LinkChange::Remove => Some(format!("deleted link {name}")),
            LinkChange::Mirror(topic, mirror) => {
                Some(format!("topic {topic} of link {name} is {}", mirror.as_ref()?.state.name()))
            }
            LinkChange::CopiedAcl(_) | LinkChange::RevokedAcl(_) => None,
        }
    }

    /// Returns the size of the record's variable-length content in bytes.
    pub fn bytes(&self) -> usize {
        let content = match &self.change {
            LinkChange::Define(link) => {
                let texts = [&link.bootstrap, &link.cluster_id, &link.topics, &link.groups, &link.prefix];
                texts.into_iter().chain(&link.config).map(String::len).sum()
            }
            LinkChange::Remove => 0,
            LinkChange::Mirror(topic, mirror) => {
                let stopped = mirror.iter().flat_map(|mirror| &mirror.stopped);
                topic.len() + stopped.map(|entry| size_of_val(entry) + entry.1.len()).sum::<usize>()
            }
            LinkChange::CopiedAcl(acl) | LinkChange::RevokedAcl(acl) => acl.text_bytes(),
        };
        size_of::<Self>() + self.name.len() + content
    }
}

impl LinkState {
    /// Returns whether the topic is still a read-only mirror.
    pub fn is_read_only(self) -> bool {
        matches!(self, Self::Active | Self::Paused)
    }

    /// Returns the word by which operators know the state.
    pub fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Paused => "paused",
            Self::Promoted => "promoted",
            Self::FailedOver => "failed-over",
            Self::Detached => "detached",
        }
    }
}

impl Mirror {
    /// The partition index in [`Self::stopped`] that stands for all partitions.
    pub const ALL_PARTITIONS: i32 = -1;

    /// Returns whether a partition has stopped.
    pub fn is_stopped(&self, index: i32) -> bool {
        self.stopped.iter().any(|(stopped, _)| [index, Self::ALL_PARTITIONS].contains(stopped))
    }
}
