//! The settings of a broker as they hold now: what was changed while running, for this broker or else for all, before what it was
//! started with.
//!
//! **To let a setting change while running**: `scope: Scope::ClusterWide` in its line, and read it by `shard.running()` each time that it
//! is used. The tidy test says where it is still read from what the broker was started with. A change is answered when every shard has
//! it. The default of a topic setting needs no reader: topics follow by themselves.

use std::borrow::Cow;

use super::definition::Invalid;
use super::group::GroupSettings;
use super::log::LogSettings;
use super::network::NetworkSettings;
use super::store::StoreSettings;
use super::topic_config::Layers;

/// The tables that may have such settings.
#[derive(Debug, Clone, PartialEq)]
pub struct RunningSettings {
    /// Connections, requests, fetches.
    pub network: NetworkSettings,
    /// Topics and their defaults.
    pub log: LogSettings,
    /// Consumer groups.
    pub group: GroupSettings,
    /// Storage.
    pub store: StoreSettings,
}

impl RunningSettings {
    /// From the layers of the broker; that of a topic is not looked at.
    ///
    /// # Errors
    /// A stored text that is not of its type, such as one written by a newer version.
    pub fn of(layers: Layers<'_>) -> Result<Self, Invalid> {
        let lookup = |name: &'static str| {
            let changed = layers.node.get(name).or_else(|| layers.cluster.get(name));
            changed.map(String::as_str).or_else(|| layers.started.text(name)).map(Cow::Borrowed)
        };
        Ok(Self {
            network: NetworkSettings::read(lookup)?,
            log: LogSettings::read(lookup)?,
            group: GroupSettings::read(lookup)?,
            store: StoreSettings::read(lookup)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;
    use crate::config::topic_config::Overrides;

    #[test]
    fn a_change_for_this_broker_is_stronger_than_one_for_all_and_that_than_the_start() {
        let name = "producer.id.expiration.ms";
        let mut started = Settings::default();
        started.set(name, "1", None).unwrap();
        let set = |value: &str| Overrides::from([(name.to_owned(), value.to_owned())]);
        let none = Overrides::new();
        let holds = |node: &Overrides, cluster: &Overrides| {
            let layers = Layers { topic: &none, node, cluster, started: &started };
            RunningSettings::of(layers).unwrap().log.producer_id_expiration_ms
        };
        assert_eq!([holds(&none, &none), holds(&none, &set("2")), holds(&set("3"), &set("2"))], [1, 2, 3]);
    }
}
