//! Defaults that grow with the node's memory.
//!
//! The state of producers, groups, transactions and queues is proportional to the number of clients and cannot be
//! evicted, so clients are rejected when its memory is full. A fixed limit that suits a small container would
//! reject an ordinary fleet on a large machine.

use std::sync::Arc;

use super::BrokerConfig;

/// The most that a derived limit allows per shard. Checkpoints and coordinator loads take time in proportion to
/// this state.
const DERIVED_BYTES_MAX: u64 = 256 << 20;

impl BrokerConfig {
    /// Raises the per-shard limits on client state that are not set explicitly, each to a fraction of a shard's
    /// part of `memory_bytes`.
    pub fn scale_to_memory(&mut self, memory_bytes: u64, shards: u32) {
        let limits = [
            ("producer.state.bytes", 16, &mut self.store.producer_state_bytes),
            ("groups.bytes", 32, &mut self.group.bytes_max),
            ("transactions.bytes", 64, &mut self.transaction.bytes_max),
            ("queues.bytes", 16, &mut self.queue.bytes_max),
        ];
        for (name, divisor, limit) in limits {
            let derived = (memory_bytes / u64::from(shards) / divisor).min(DERIVED_BYTES_MAX);
            if self.settings.explicit(name).is_none() && derived > *limit {
                *limit = derived;
                Arc::make_mut(&mut self.settings).values.insert(name, (derived.to_string(), None));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    #[test]
    fn only_default_limits_grow_with_memory() {
        let limits_mib = |memory_mib: u64| {
            let mut settings = Settings::default();
            settings.set("groups.bytes", "2097152", None).unwrap();
            let mut config = BrokerConfig::new(settings).unwrap();
            config.scale_to_memory(memory_mib << 20, 2);
            let producers = config.store.producer_state_bytes;
            assert_eq!(config.settings.text("producer.state.bytes"), Some(&*producers.to_string()));
            [producers, config.group.bytes_max, config.transaction.bytes_max].map(|bytes| bytes >> 20)
        };
        assert_eq!([512, 4096, 1 << 20].map(limits_mib), [[24, 2, 16], [128, 2, 32], [256, 2, 256]]);
    }
}
