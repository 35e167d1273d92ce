//! Settings for the object storage that tiered storage and cluster backups use.

use std::borrow::Cow;

use crate::definition::{Check, settings};
use crate::security::HIDDEN;
use crate::{ConfigError, Settings, invalid_setting};

/// The prefix of the settings that are passed to the storage library. They are never shown to clients.
pub(crate) const PROPERTY_PREFIX: &str = "rsm.config.";

settings! {
    /// Settings for object storage.
    pub struct RemoteStorageSettings in REMOTE_STORAGE {
        /// Whether topics may use tiered storage. Requires remote.log.storage.url.
        "remote.log.storage.system.enable" => enable: bool = Some("false");
        /// The location of tiered records and cluster backups, which must be the same on all nodes:
        /// `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or `file:///DIRECTORY`. The
        /// endpoint and the credentials come from `rsm.config.*` settings or from the environment.
        "remote.log.storage.url" => url: Option<String> = None;
        /// The node's memory for records that were read from object storage, divided among its shards. It is
        /// part of memory.bytes. The default shrinks with the other budgets, and grows above eight shards.
        "remote.log.cache.bytes" => cache_bytes: u64 = Some("268435456"), check: Check::AtLeast(1 << 20);
        /// The time after which a request to object storage fails. It must suffice to upload one object.
        "remote.log.request.timeout.ms" => request_timeout_ms: u64 = Some("30000"),
            check: Check::Between(100, 3_600_000);
        /// The highest average rate at which the node uploads records, for tiered storage and backups together.
        "remote.log.manager.copy.max.bytes.per.second" => copy_bytes_per_second: u64 = Some("9223372036854775807"),
            check: Check::AtLeast(1);
        /// The highest average rate at which the node downloads records.
        "remote.log.manager.fetch.max.bytes.per.second" => fetch_bytes_per_second: u64 = Some("9223372036854775807"),
            check: Check::AtLeast(1);
    }
}

impl RemoteStorageSettings {
    /// Returns the URL of the object storage, if one is configured.
    pub fn url(&self) -> Option<&str> {
        self.url.as_deref()
    }

    pub(crate) fn from_settings(settings: &Settings) -> Result<Self, ConfigError> {
        let remote = Self::read(|name: &'static str| settings.text(name).map(Cow::Borrowed))
            .map_err(|invalid| invalid_setting(settings, invalid.name, &invalid.value, &invalid.reason))?;
        if remote.url().is_some_and(|url| url.contains(['@', '?', '#'])) {
            let reason = "must not contain a user or a query; put credentials in rsm.config.* settings";
            return Err(invalid_setting(settings, "remote.log.storage.url", HIDDEN, reason));
        }
        if remote.enable && remote.url.is_none() {
            let reason = "requires remote.log.storage.url, such as s3://BUCKET/PREFIX";
            return Err(invalid_setting(settings, "remote.log.storage.system.enable", "true", reason));
        }
        let (name, interval) =
            ("backup.interval.ms", settings.text("backup.interval.ms").unwrap_or_default());
        if super::backup::enables_schedule(name, interval) && remote.url.is_none() {
            return Err(invalid_setting(settings, name, interval, "requires remote.log.storage.url"));
        }
        Ok(remote)
    }
}

impl Settings {
    /// Returns the `rsm.config.*` settings without that prefix. They include credentials.
    pub fn remote_storage_properties(&self) -> Vec<(String, String)> {
        self.remote_properties.clone().into_iter().filter(|(_, value)| !value.is_empty()).collect()
    }
}
