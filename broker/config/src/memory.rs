//! Derives the budgets of a shard from the node's memory.
//!
//! Buffers and pools have a full size, beyond which more memory is better left to the page cache. If they do not
//! fit, all shrink by the same [`MemoryScale`].
//!
//! The limits on the state of producers, groups, transactions and queues only grow with memory. That state is
//! proportional to the number of clients and cannot be evicted, so a limit that suits a small container would
//! reject an ordinary fleet on a large machine. It is also durable, so a lower scale after a restart must not
//! leave existing clients above their limit.

use std::sync::Arc;

use crate::BrokerConfig;

/// The most that a derived limit allows per shard. Checkpoints and coordinator loads take time in proportion to
/// this state.
const DERIVED_BYTES_MAX: u64 = 256 << 20;
/// The least that each shard gets of the default `remote.log.cache.bytes`, at full scale.
const REMOTE_CACHE_BYTES_PER_SHARD: u64 = 32 << 20;
/// The fraction (1/N) of `memory.bytes` that memory topics may use by default.
const MEMORY_TOPICS_DIVISOR: u64 = 16;
/// The default `memory.topics.bytes` if the memory of the machine is unknown.
const MEMORY_TOPICS_FALLBACK_BYTES: u64 = 256 << 20;
/// The default number of fetch sessions per shard.
const FETCH_SESSIONS_PER_SHARD: u64 = 500;

/// The part of their full size that a shard's budgets get, in 64ths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemoryScale(u64);

impl MemoryScale {
    /// The scale at which every budget has its full size.
    pub const FULL: Self = Self(64);
    /// The smallest scale, at which batches of the default maximum size are still pipelined.
    pub const MIN: Self = Self(8);

    /// Returns all scales, the largest first.
    pub fn descending() -> impl Iterator<Item = Self> {
        (Self::MIN.0..=Self::FULL.0).rev().map(Self)
    }

    /// Scales a budget whose full size is `full`.
    pub const fn of(self, full: u64) -> u64 {
        full * self.0 / Self::FULL.0
    }

    /// Like [`Self::of`], for a `usize`.
    pub const fn of_usize(self, full: usize) -> usize {
        self.of(full as u64) as usize
    }
}

impl BrokerConfig {
    /// Returns the effective value of `memory.topics.bytes`.
    pub fn memory_topics_bytes(&self) -> u64 {
        self.store.memory_topics_bytes.unwrap_or_else(|| self.default_memory_topics_bytes())
    }

    /// Returns the default of `memory.topics.bytes`, which depends on `memory.bytes`.
    pub fn default_memory_topics_bytes(&self) -> u64 {
        self.server.memory_bytes.map_or(MEMORY_TOPICS_FALLBACK_BYTES, |bytes| bytes / MEMORY_TOPICS_DIVISOR)
    }

    /// Sets `memory.bytes`, and derives the limits that are not set explicitly from it, from `shards` and from
    /// [`Self::memory_scale`]. The derived values count as explicit afterwards.
    pub fn scale_to_memory(&mut self, memory_bytes: u64, shards: u32) {
        let (scale, settings) = (self.memory_scale, Arc::make_mut(&mut self.settings));
        self.server.memory_bytes = Some(memory_bytes);
        settings.values.entry("memory.bytes").or_default().0 = memory_bytes.to_string();
        let mut derive = |name: &'static str, current: u64, from_default: &dyn Fn(u64) -> u64| {
            let value = if settings.explicit(name).is_some() { current } else { from_default(current) };
            if value != current {
                settings.values.insert(name, (value.to_string(), None));
            }
            value
        };
        let part = |divisor: u64| (memory_bytes / u64::from(shards) / divisor).min(DERIVED_BYTES_MAX);
        for (name, at_least, limit) in [
            ("producer.state.bytes", part(16), &mut self.store.producer_state_bytes),
            ("groups.bytes", part(32), &mut self.group.bytes_max),
            ("transactions.bytes", part(64), &mut self.transaction.bytes_max),
            ("queues.bytes", part(16), &mut self.queue.bytes_max),
        ] {
            *limit = derive(name, *limit, &|default| default.max(at_least));
        }
        self.store.dirty_bytes = derive("dirty.bytes", self.store.dirty_bytes, &|default| scale.of(default));
        self.store.tail_bytes = derive("tail.bytes", self.store.tail_bytes, &|default| scale.of(default));
        let cleaner = &mut self.log.cleaner_buffer_bytes;
        *cleaner =
            derive("log.cleaner.dedupe.buffer.size", *cleaner as u64, &|default| scale.of(default)) as i64;
        if self.remote_storage.url.is_some() {
            let scaled =
                |default: u64| scale.of(default.max(REMOTE_CACHE_BYTES_PER_SHARD * u64::from(shards)));
            let cache = &mut self.remote_storage.cache_bytes;
            *cache = derive("remote.log.cache.bytes", *cache, &scaled);
        }
        let slots = &mut self.network.fetch_session_slots;
        let for_shards = |default: u64| default.max(FETCH_SESSIONS_PER_SHARD * u64::from(shards));
        *slots = derive("max.incremental.fetch.session.cache.slots", *slots as u64, &for_shards) as i32;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Settings;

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
