//! Fits the budgets of all shards into `memory.bytes`, by choosing one [`MemoryScale`] for them.

use broker_config::BrokerConfig;
use broker_config::listener::Service;
use broker_config::memory::MemoryScale;

use crate::Budget;
use crate::declaration::{Counts, SPARE_DIVISORS, Scope, Size};

/// The eighths of the memory that the budgets may take. The rest is headroom for partitions, metadata, connections,
/// the messages that exceed a budget, and the budgets that are rarely full.
const BUDGETED_EIGHTHS: u64 = 6;
/// The same including those budgets. It is the only limit once nothing can shrink any further.
const TOTAL_EIGHTHS: u64 = 7;
/// The same for budgets above their standard size, which compete with the page cache.
const GROWN_EIGHTHS: u64 = 4;
/// The memory from which a [`Size::Spare`] is derived if that of the node is unknown.
const ASSUMED_MEMORY_BYTES: u64 = 8 << 30;

/// The sizes of a node's budgets.
#[derive(Clone, Copy)]
pub struct Plan<'a> {
    config: &'a BrokerConfig,
    memory_bytes: Option<u64>,
    shards: u64,
    scale: MemoryScale,
}

impl<'a> Plan<'a> {
    /// Returns the plan that is in effect under `config`.
    pub fn of(config: &'a BrokerConfig, shards: u32) -> Self {
        Self {
            config,
            memory_bytes: config.server.memory_bytes,
            shards: shards.into(),
            scale: config.memory_scale,
        }
    }

    /// Returns the plan with the smallest budgets, whether or not they fit in `memory_bytes`.
    pub fn smallest(config: &'a BrokerConfig, memory_bytes: u64, shards: u32) -> Self {
        Self { config, memory_bytes: Some(memory_bytes), shards: shards.into(), scale: MemoryScale::MIN }
    }

    /// Returns the plan with the largest budgets that fit in `memory_bytes`, or `None` if even the smallest do not.
    pub fn fit(config: &'a BrokerConfig, memory_bytes: u64, shards: u32) -> Option<Self> {
        let smallest = Self::smallest(config, memory_bytes, shards);
        let fits = |plan: &Self| {
            let share = |eighths: u64| memory_bytes / 8 * eighths / plan.shards;
            let budgeted_bytes = plan.sum(|budget| !budget.declaration().is_in_headroom);
            plan.shard_bytes() <= share(TOTAL_EIGHTHS)
                && (plan.scale <= MemoryScale::STANDARD || plan.sum_without_spare() <= share(GROWN_EIGHTHS))
                && (plan.scale == MemoryScale::MIN || budgeted_bytes <= share(BUDGETED_EIGHTHS))
        };
        MemoryScale::ascending().map(|scale| Self { scale, ..smallest }).take_while(fits).last()
    }

    /// Returns the least memory in MiB for which [`Self::fit`] succeeds.
    pub fn required_mib(config: &'a BrokerConfig, shards: u32) -> u64 {
        let (mut too_little, mut enough) = (0, u64::MAX >> 20);
        while too_little + 1 < enough {
            let mib = u64::midpoint(too_little, enough);
            if Self::fit(config, mib << 20, shards).is_some() { enough = mib } else { too_little = mib }
        }
        enough
    }

    /// Returns the scale of the budgets.
    pub fn scale(&self) -> MemoryScale {
        self.scale
    }

    /// Returns the size of a budget in bytes, for one instance of its scope.
    pub fn bytes(&self, budget: Budget) -> u64 {
        let setting = budget.declaration().setting;
        match setting.filter(|setting| self.config.settings.explicit(setting.name).is_some()) {
            Some(setting) => (setting.get)(self.config),
            None => self.default_bytes(budget),
        }
    }

    /// Returns the average memory of a shard in bytes if all budgets are full.
    pub fn shard_bytes(&self) -> u64 {
        self.sum(|_| true)
    }

    fn sum_without_spare(&self) -> u64 {
        self.sum(|budget| !matches!(budget.declaration().size, Size::Spare { .. }))
    }

    fn sum(&self, includes: fn(&Budget) -> bool) -> u64 {
        let counted = |budget: Budget| {
            let bytes = match budget.declaration().counts {
                Counts::AboveDefault => self.bytes(budget).saturating_sub(self.default_bytes(budget)),
                counts if self.applies(counts) => self.bytes(budget),
                _ => 0,
            };
            self.part_of_shard(budget, bytes)
        };
        Budget::ALL.iter().copied().filter(includes).map(counted).fold(0, u64::saturating_add)
    }

    /// Returns the bytes that fall to each shard if `budget` has the size `bytes`.
    pub fn part_of_shard(&self, budget: Budget, bytes: u64) -> u64 {
        match budget.declaration().scope {
            Scope::Shard => bytes,
            Scope::Node => bytes / self.shards,
            Scope::NodeWithShardFloor(floor) => (bytes / self.shards).max(bytes.min(floor.at(self.scale))),
        }
    }

    /// Returns the configuration with the plan's scale, and with its sizes in the properties that were not set. Those
    /// count as set afterwards.
    pub fn to_config(self) -> BrokerConfig {
        let mut config = self.config.clone();
        config.memory_scale = self.scale;
        if let Some(memory_bytes) = self.memory_bytes {
            config.set_resources(memory_bytes, self.shards);
        }
        for &budget in Budget::ALL {
            let (declaration, bytes) = (budget.declaration(), self.bytes(budget));
            if let Some(setting) = declaration.setting
                && self.applies(declaration.counts)
                && bytes != (setting.get)(&config)
            {
                (setting.set)(&mut config, bytes);
                config.record_derived(setting.name, bytes);
            }
        }
        config
    }

    fn default_bytes(&self, budget: Budget) -> u64 {
        let (declaration, scale) = (budget.declaration(), self.scale);
        match declaration.size {
            Size::Scaled(bounds) => bounds.at(scale),
            Size::Tiers(_) => budget.tiers_at(scale).iter().sum(),
            Size::NodeOrShards { node, shard } => node.at(scale).max(shard.at(scale) * self.shards),
            Size::Spare { quarters, max } => {
                let memory_bytes = self.memory_bytes.unwrap_or(ASSUMED_MEMORY_BYTES);
                let others =
                    Self { memory_bytes: Some(memory_bytes), scale: MemoryScale::ONE_EIGHTH, ..*self };
                let share = memory_bytes / 8 * TOTAL_EIGHTHS / self.shards;
                let spare_bytes = share.saturating_sub(others.sum_without_spare()) * self.shards;
                let [least, most] = SPARE_DIVISORS.map(|divisor| memory_bytes / 4 * quarters / divisor);
                (spare_bytes / 4 * quarters).clamp(least, most).min(max)
            }
            Size::Fraction { divisor, min, max } => {
                let parts = if matches!(declaration.scope, Scope::Shard) { self.shards } else { 1 };
                match self.memory_bytes {
                    Some(memory_bytes) => (memory_bytes / parts / divisor).clamp(min, max),
                    None => declaration.setting.map_or(max, |setting| (setting.get)(self.config)),
                }
            }
        }
    }

    fn applies(&self, counts: Counts) -> bool {
        let config = self.config;
        let mut services = config.listeners.iter().map(|listener| listener.protocol.service());
        // A protocol that the node may never see limits the growth of its budgets, but must not shrink them.
        let hosts_for_peers = self.scale > MemoryScale::STANDARD
            && config.cluster.as_ref().is_some_and(|cluster| !cluster.traits.is_voter_only);
        match counts {
            Counts::Always | Counts::AboveDefault => true,
            Counts::WithBucket => config.remote_storage.url.is_some(),
            Counts::WithTiering => config.remote_storage.enable,
            Counts::OnQueueHost | Counts::OnSessionHost if hosts_for_peers => true,
            Counts::OnGateway | Counts::OnQueueHost => services.any(|service| service != Service::Kafka),
            Counts::OnMqttGateway | Counts::OnSessionHost => services.any(|service| service == Service::Mqtt),
        }
    }
}
