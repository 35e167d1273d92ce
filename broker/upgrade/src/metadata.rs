//! Converts the metadata log and its snapshot from the record formats 1 and 2 to 3.
//!
//! Frames, batches and Raft entries keep their numbers, and each record is converted without regard to the others. The
//! nodes of a cluster therefore still agree on every entry, whichever snapshots they have taken.

mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use broker_consensus::quorum::EntryBody;
use broker_controller::metadata_log::frame::{FileHeader, HEADER_BYTES};
use broker_filter::regex::NameRegex;
use broker_metadata::records::access::AccessRecord;
use broker_metadata::records::local::LocalRecord;
use broker_metadata::records::messaging::MessagingRecord;
use broker_metadata::records::{Record, TopicIdBytes, encode};
use broker_metadata::topic_name::MQTT_SESSIONS_TOPIC;
use wire_rocketmq::names::stored_topic;

use crate::dirs::{has_extension, list};
use crate::error::{Result, UpgradeError};
use crate::staging::Staging;
use records::{NO_OP, OldRecord};

/// The cluster version of b8b00ef0.
const OLD_CLUSTER_VERSION: u8 = 20;
/// A pattern that selects no name.
const NO_NAME: &str = "^$";

/// What the conversion has learned about the latest metadata.
#[derive(Default)]
pub(crate) struct Summary {
    pub(crate) warnings: BTreeSet<String>,
    /// The number of partitions of `__mqtt_sessions`.
    pub(crate) session_partitions: i32,
    sessions_topic: Option<TopicIdBytes>,
    /// The cluster version that the old build has reached.
    reached_version: u8,
    last_node: Option<i32>,
    has_backup_operation: bool,
    /// The virtual hosts and names of the policies whose patterns b8b00ef0 could not evaluate.
    invalid_policies: BTreeSet<(String, String)>,
    /// The names and configs of the topics that a RocketMQ client can no longer reach by the same name.
    escaped_topics: BTreeMap<TopicIdBytes, (String, BTreeMap<String, String>)>,
}

/// Stages the latest snapshot in `dir`, and the log that follows it. The broker removes any older files.
pub(crate) fn convert(dir: &Path, staging: &Staging<'_>) -> Result<Summary> {
    let files = list(dir)?;
    let [snapshot, log] =
        ["snapshot", "log"].map(|kind| files.iter().rfind(|path| has_extension(path, kind)));
    let Some(log) = log.filter(|log| snapshot.is_none_or(|snapshot| snapshot.file_stem() == log.file_stem()))
    else {
        return Err(UpgradeError::UncleanStop(dir.to_owned()));
    };
    let mut summary = Summary::default();
    for path in snapshot.into_iter().chain([log]) {
        summary.convert_file(path, staging)?;
    }
    let reason = if summary.reached_version != OLD_CLUSTER_VERSION {
        format!(
            "has cluster version {}: run build b8b00ef0 on all nodes, without cluster.version.max, until the version is \
             {OLD_CLUSTER_VERSION}",
            summary.reached_version
        )
    } else if summary.has_backup_operation {
        "has an unfinished backup operation: let build b8b00ef0 finish or cancel it".to_owned()
    } else if let Some((vhost, name)) = summary.invalid_policies.first() {
        format!(
            "has the policy '{name}' in vhost '{vhost}' with an unsupported pattern: replace it with build b8b00ef0"
        )
    } else if let Some(name) = summary.unreachable_rocketmq_topic() {
        format!(
            "has the RocketMQ topic '{name}', whose ending is now reserved: with build b8b00ef0, consume and delete it, \
             or set index.keys=false on it to keep it for Kafka clients"
        )
    } else {
        return Ok(summary);
    };
    Err(UpgradeError::Refused(dir.to_owned(), reason))
}

impl Summary {
    /// Returns an escaped topic with the configs that b8b00ef0 gave RocketMQ's topics, unless it belongs to a group.
    fn unreachable_rocketmq_topic(&self) -> Option<&str> {
        let (name, _) = self.escaped_topics.values().find(|(_, configs)| {
            let is_set = |config: &&str| configs.get(*config).is_some_and(|value| value == "true");
            ["delay.enable", "index.keys"].iter().all(is_set) && !configs.contains_key("rocketmq.group")
        })?;
        Some(name)
    }

    fn convert_file(&mut self, path: &Path, staging: &Staging<'_>) -> Result<()> {
        let bytes = fs::read(path).map_err(UpgradeError::io(path))?;
        let header =
            FileHeader::decode(&bytes).map_err(|error| UpgradeError::corrupt(path, &error.to_string()))?;
        let mut file = staging.create(path)?;
        file.append(&bytes[..HEADER_BYTES])?;
        let mut rest = &bytes[HEADER_BYTES..];
        while let Some(frame) = header.decode_frame(rest) {
            let payload = self.convert_batches(frame.payload);
            let payload =
                payload.ok_or_else(|| UpgradeError::corrupt(path, "a batch of records is malformed"))?;
            let mut converted = Vec::new();
            header.encode_frame(&mut converted, frame.sequence, &payload);
            file.append(&converted)?;
            rest = &rest[frame.size()..];
        }
        if rest.iter().any(|byte| *byte != 0) {
            return Err(UpgradeError::UncleanStop(path.to_owned()));
        }
        file.finish()
    }

    /// Converts batches that each have a length prefix. Returns `None` if one is malformed.
    fn convert_batches(&mut self, mut payload: &[u8]) -> Option<Vec<u8>> {
        let mut converted = Vec::new();
        while !payload.is_empty() {
            let (length, rest) = payload.split_first_chunk()?;
            let (batch, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            payload = rest;
            let mut records = Vec::new();
            for record in records::decode(batch)? {
                if let OldRecord::Version { version } = record {
                    self.reached_version = self.reached_version.max(version);
                }
                let mut record = record.convert(self.last_node)?;
                self.adapt(&mut record)?;
                records.push(record);
            }
            let batch = encode(&records).ok()?;
            converted.extend((batch.len() as u32).to_le_bytes());
            converted.extend(batch);
        }
        Some(converted)
    }

    /// Takes note of a record, and changes it if its meaning differs between the formats.
    fn adapt(&mut self, record: &mut Record) -> Option<()> {
        match record {
            Record::Local(local) => {
                let LocalRecord::Raft(write) = &mut **local else { return Some(()) };
                for entry in &mut write.entries {
                    if let EntryBody::Records(batches) = &mut entry.body {
                        *batches = self.convert_batches(batches)?.into();
                    }
                }
            }
            Record::Topic { topic, name } if name == MQTT_SESSIONS_TOPIC => {
                self.sessions_topic = Some(*topic);
                self.session_partitions = 0;
            }
            Record::Topic { topic, name } if stored_topic(name).is_ok_and(|stored| stored != **name) => {
                self.escaped_topics.insert(*topic, (name.clone(), BTreeMap::new()));
            }
            Record::TopicConfig { topic, name, value } => {
                if let Some((_, configs)) = self.escaped_topics.get_mut(topic) {
                    configs.remove(name);
                    configs.extend(value.clone().map(|value| (name.clone(), value)));
                }
            }
            Record::RemoveTopic { topic } => _ = self.escaped_topics.remove(topic),
            Record::Partition { topic, index, .. } if self.sessions_topic == Some(*topic) => {
                self.session_partitions = self.session_partitions.max(index.saturating_add(1));
            }
            Record::Backup(state) => {
                self.has_backup_operation = state.running.is_some();
                // The next backup must not reuse objects with MQTT records of format 2.
                state.base = None;
            }
            Record::Access(access) => {
                // The name was literal, and would now be a prefix. b8b00ef0 itself refused to grant such a name.
                if let AccessRecord::Grant { user, object, .. } = &**access
                    && object.prefix().is_some()
                {
                    self.warnings.insert(format!(
                        "Dropped the grant of user '{user}' on {object}, which is now a prefix."
                    ));
                    *record = NO_OP;
                }
            }
            Record::Messaging(definition) => self.adapt_patterns(definition),
            Record::Node { node, .. } => self.last_node = Some(*node),
            _ => {}
        }
        Some(())
    }

    /// Replaces the patterns that b8b00ef0 kept although it could not evaluate them, and that format 7 does not load.
    fn adapt_patterns(&mut self, record: &mut MessagingRecord) {
        match record {
            MessagingRecord::Permissions { vhost, user, patterns } => {
                for pattern in patterns.iter_mut().filter(|pattern| NameRegex::new(pattern).is_err()) {
                    self.warnings.insert(format!(
                        "Replaced the unsupported pattern '{pattern}' of user '{user}' in vhost '{vhost}', which granted \
                         nothing, with '{NO_NAME}'."
                    ));
                    NO_NAME.clone_into(pattern);
                }
            }
            MessagingRecord::Policy { vhost, name, pattern, .. } if NameRegex::new(pattern).is_err() => {
                self.invalid_policies.insert((vhost.clone(), name.clone()));
                NO_NAME.clone_into(pattern);
            }
            MessagingRecord::Policy { vhost, name, .. } | MessagingRecord::RemovePolicy { vhost, name } => {
                self.invalid_policies.remove(&(vhost.clone(), name.clone()));
            }
            MessagingRecord::RemoveNamespace { name } => {
                self.invalid_policies.retain(|(vhost, _)| vhost != name);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use broker_metadata::records::access::{Object, Rights, SERVER_NAMED_QUEUES};
    use broker_metadata::records::backup::BackupState;

    use super::*;

    const UNSUPPORTED: &str = "(unclosed";

    fn adapted(summary: &mut Summary, mut record: Record) -> Record {
        summary.adapt(&mut record).unwrap();
        record
    }

    #[test]
    fn grant_that_would_become_a_prefix_is_dropped() {
        let grant = |name: &str| {
            let object = Object::Queue { vhost: "/".to_owned(), name: name.to_owned() };
            Record::from(AccessRecord::Grant { user: "alice".to_owned(), object, rights: Rights::READ })
        };
        let mut summary = Summary::default();
        for name in ["jobs", "a*b", SERVER_NAMED_QUEUES] {
            assert_eq!(adapted(&mut summary, grant(name)), grant(name));
        }
        assert!(summary.warnings.is_empty());
        assert_eq!(adapted(&mut summary, grant("jobs*")), NO_OP);
        assert!(summary.warnings.first().unwrap().contains("jobs*"));
    }

    #[test]
    fn unsupported_pattern_of_a_permission_still_grants_nothing() {
        let permissions = |write: &str| {
            let patterns = [".*", write, "^a"].map(str::to_owned);
            Record::from(MessagingRecord::Permissions {
                vhost: "/".to_owned(),
                user: "alice".to_owned(),
                patterns,
            })
        };
        assert_eq!(adapted(&mut Summary::default(), permissions(UNSUPPORTED)), permissions(NO_NAME));
    }

    #[test]
    fn policy_with_an_unsupported_pattern_counts_until_it_is_replaced() {
        let policy = |pattern: &str| {
            Record::from(MessagingRecord::Policy {
                vhost: "/".to_owned(),
                name: "limits".to_owned(),
                pattern: pattern.to_owned(),
                apply_to: "all".to_owned(),
                priority: 0,
                definition: Vec::new(),
            })
        };
        let mut summary = Summary::default();
        assert_eq!(adapted(&mut summary, policy(UNSUPPORTED)), policy(NO_NAME));
        assert_eq!(summary.invalid_policies.len(), 1);
        assert_eq!(adapted(&mut summary, policy("^a")), policy("^a"));
        assert!(summary.invalid_policies.is_empty());
    }

    #[test]
    fn only_a_rocketmq_topic_with_a_reserved_ending_is_unreachable() {
        let topic = TopicIdBytes::default();
        let is_unreachable = |name: &str, configs: &[&str]| {
            let mut summary = Summary::default();
            adapted(&mut summary, Record::Topic { topic, name: name.to_owned() });
            for config in configs {
                let (name, value) = ((*config).to_owned(), Some("true".to_owned()));
                adapted(&mut summary, Record::TopicConfig { topic, name, value });
            }
            let found = summary.unreachable_rocketmq_topic().is_some();
            adapted(&mut summary, Record::RemoveTopic { topic });
            assert_eq!(summary.unreachable_rocketmq_topic(), None);
            found
        };
        let of_rocketmq = ["delay.enable", "index.keys"];
        assert!(
            ["shop.DLQ", "shop.RETRY_", "t-half-parked"]
                .iter()
                .all(|name| is_unreachable(name, &of_rocketmq))
        );
        assert!(!is_unreachable("shop.orders", &of_rocketmq));
        assert!(!is_unreachable("shop.DLQ", &["index.keys"]));
        assert!(!is_unreachable("shop.DLQ", &["delay.enable", "index.keys", "rocketmq.group"]));
    }

    #[test]
    fn next_backup_has_no_base() {
        let state = |base| {
            Record::Backup(Box::new(BackupState { base, last_backup_id: 3, ..BackupState::default() }))
        };
        assert_eq!(adapted(&mut Summary::default(), state(Some("index".to_owned()))), state(None));
    }
}
