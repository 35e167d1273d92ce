//! The quotas and topic defaults of a namespace, and their stored form.

use std::collections::BTreeMap;

use broker_config::topic_config::Overrides;

use crate::messaging::vhost::Vhost;
use crate::records::messaging::MessagingRecord;

/// The setting that makes a virtual host a namespace. The names of its other settings start with this one.
const MARKER: &str = "namespace";
const QUOTA_PREFIX: &str = "namespace.quota.";
const DEFAULT_PREFIX: &str = "namespace.default.";

/// A type of namespace quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NamespaceQuota {
    /// The number of partitions in the cluster.
    Partitions,
    /// The estimated memory of names, settings and AMQP definitions.
    MetadataBytes,
    /// The size of one copy of all records, whether local or tiered.
    StorageBytes,
    /// The bytes per second that clients write through one node.
    ProducerByteRate,
    /// The bytes per second that clients read through one node.
    ConsumerByteRate,
}

impl NamespaceQuota {
    /// All quota types.
    pub const ALL: [Self; 5] = [
        Self::Partitions,
        Self::MetadataBytes,
        Self::StorageBytes,
        Self::ProducerByteRate,
        Self::ConsumerByteRate,
    ];

    /// Returns the name in the metadata and in JSON documents.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Partitions => "max_partitions",
            Self::MetadataBytes => "max_metadata_bytes",
            Self::StorageBytes => "max_storage_bytes",
            Self::ProducerByteRate => "producer_byte_rate",
            Self::ConsumerByteRate => "consumer_byte_rate",
        }
    }

    /// Returns the quota with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|quota| quota.name() == name)
    }
}

/// The settings of a namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NamespaceSettings {
    /// The quotas that are set.
    pub quotas: BTreeMap<NamespaceQuota, u64>,
    /// The settings that are copied into new topics.
    pub defaults: Overrides,
}

impl NamespaceSettings {
    /// Returns a quota, or `None` if there is no limit.
    pub fn quota(&self, quota: NamespaceQuota) -> Option<u64> {
        self.quotas.get(&quota).copied()
    }

    /// Returns the record that makes `vhost` a namespace with these settings.
    pub fn to_record(&self, vhost: &Vhost) -> MessagingRecord {
        let mut record = vhost.to_record(&vhost.attributes);
        if let MessagingRecord::Namespace { settings, .. } = &mut record {
            settings.retain(|(name, _)| !name.starts_with(MARKER));
            settings.push((MARKER.to_owned(), true.to_string()));
            settings.extend(
                self.quotas
                    .iter()
                    .map(|(quota, value)| ([QUOTA_PREFIX, quota.name()].concat(), value.to_string())),
            );
            settings.extend(
                self.defaults.iter().map(|(name, value)| (format!("{DEFAULT_PREFIX}{name}"), value.clone())),
            );
        }
        record
    }

    /// Reads the settings in the record of a virtual host. Returns `None` if it is not a namespace.
    pub fn decode(stored: &[(String, String)]) -> Option<Self> {
        let quotas = stored.iter().filter_map(|(name, value)| {
            Some((
                NamespaceQuota::from_name(name.strip_prefix(QUOTA_PREFIX)?)?,
                value.parse::<u64>().ok()?.max(1),
            ))
        });
        let defaults = stored
            .iter()
            .filter_map(|(name, value)| Some((name.strip_prefix(DEFAULT_PREFIX)?.to_owned(), value.clone())));
        stored
            .iter()
            .any(|(name, _)| name == MARKER)
            .then(|| Self { quotas: quotas.collect(), defaults: defaults.collect() })
    }
}
