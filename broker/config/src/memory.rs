//! The parts of the configuration that follow from the node's memory. `broker-ledger` chooses their values.

use std::sync::Arc;

use crate::BrokerConfig;

/// The fraction (1/N) of `memory.bytes` that memory topics may use by default.
pub const MEMORY_TOPICS_DIVISOR: u64 = 16;
/// The default `memory.topics.bytes` if the memory of the machine is unknown.
const MEMORY_TOPICS_FALLBACK_BYTES: u64 = 256 << 20;
/// The default number of fetch sessions per shard.
const FETCH_SESSIONS_PER_SHARD: u64 = 500;

/// The size of a node's budgets relative to their standard size, in 64ths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemoryScale(u64);

impl MemoryScale {
    /// The scale at which every budget has its minimum size.
    pub const MIN: Self = Self(1);
    /// The lowest scale at which a node divides its memory among further shards by default.
    pub const ONE_EIGHTH: Self = Self(8);
    /// The scale at which every budget has its standard size.
    pub const STANDARD: Self = Self(64);
    /// The scale at which every budget has its maximum size.
    pub const MAX: Self = Self(16 * 64);

    /// Returns all scales, the smallest first. Those above the standard are a quarter of it apart.
    pub fn ascending() -> impl Iterator<Item = Self> {
        (Self::MIN.0..Self::STANDARD.0).chain((Self::STANDARD.0..=Self::MAX.0).step_by(16)).map(Self)
    }

    /// Scales a standard size.
    pub const fn of(self, standard: u64) -> u64 {
        standard * self.0 / Self::STANDARD.0
    }
}

impl BrokerConfig {
    /// Returns the effective value of `memory.topics.bytes`.
    pub fn memory_topics_bytes(&self) -> u64 {
        self.store.memory_topics_bytes.unwrap_or_else(|| self.default_memory_topics_bytes())
    }

    /// Returns the default of `memory.topics.bytes`, which depends on `memory.bytes`.
    fn default_memory_topics_bytes(&self) -> u64 {
        self.server.memory_bytes.map_or(MEMORY_TOPICS_FALLBACK_BYTES, |bytes| bytes / MEMORY_TOPICS_DIVISOR)
    }

    /// Sets `memory.bytes`, and derives the number of fetch sessions from `shards` unless it is set.
    pub fn set_resources(&mut self, memory_bytes: u64, shards: u64) {
        const SLOTS: &str = "max.incremental.fetch.session.cache.slots";
        self.server.memory_bytes = Some(memory_bytes);
        self.record_derived("memory.bytes", memory_bytes);
        let slots = FETCH_SESSIONS_PER_SHARD * shards;
        if self.settings.explicit(SLOTS).is_none() && slots > self.network.fetch_session_slots as u64 {
            self.network.fetch_session_slots = slots as i32;
            self.record_derived(SLOTS, slots);
        }
    }

    /// Records the value that was derived for a property, so that clients see it. It counts as explicit afterwards.
    pub fn record_derived(&mut self, name: &'static str, value: u64) {
        Arc::make_mut(&mut self.settings).values.entry(name).or_default().0 = value.to_string();
    }
}
