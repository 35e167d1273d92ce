//! Adapts the configuration to the machine: the number of shards, their CPUs, and their budgets. See
//! docs/operate/tuning.md.

mod host_memory;
mod placement;
#[cfg(test)]
mod tests;
mod topology;

use std::path::Path;

use broker_config::cpu_list::CpuList;
use broker_config::memory::MemoryScale;
use broker_config::{BrokerConfig, ConfigError, LoadedConfig};
use broker_ledger::Plan;

use self::topology::Cpu;
use crate::limits::{COMMIT_LOG_DISK_DIVISOR, COMMIT_LOG_TARGET_BYTES_MIN, COMMIT_LOGS_BYTES_MIN};

const SYSFS: &str = "/sys";

/// Where the threads of one shard run.
#[derive(Debug, Clone, Default)]
pub(crate) struct ShardAffinity {
    /// The CPU of the shard's thread, or `None` if it is not pinned.
    pub(crate) cpu: Option<usize>,
    /// The CPUs of its kernel workers. It is empty if they may run anywhere.
    pub(crate) worker_cpus: Vec<usize>,
}

/// The resources that the process may use.
pub(crate) struct Machine {
    cpus: Vec<Cpu>,
    /// The other CPUs of the cpuset, such as those in `isolcpus`. Shards use them only if `cpus` lists them.
    isolated: Vec<Cpu>,
    /// The number of CPUs, or the CPU quota of the cgroup if that is lower.
    parallelism: u32,
    memory_bytes: Option<u64>,
}

impl Machine {
    /// Inspects the machine. The calling thread must not be pinned.
    pub(crate) fn detect() -> Self {
        let inherited: CpuList = reactor::allowed_cpus().into_iter().collect();
        let cpuset = reactor::on_whole_cpuset(reactor::allowed_cpus).unwrap_or_default();
        let isolated: CpuList = cpuset.into_iter().filter(|id| !inherited.0.contains(id)).collect();
        Self {
            cpus: topology::read_cpus(Path::new(SYSFS), &inherited),
            isolated: topology::read_cpus(Path::new(SYSFS), &isolated),
            parallelism: available_cores(),
            memory_bytes: host_memory::usable_bytes(),
        }
    }

    /// Sets `cores` and all budgets that are not set explicitly.
    ///
    /// # Errors
    /// Fails if `cpus` or `memory.bytes` is set and cannot be honored.
    pub(crate) fn adapt(&self, loaded: LoadedConfig) -> Result<LoadedConfig, ConfigError> {
        let LoadedConfig { mut config, mut warnings } = loaded;
        self.check_cpus(&config)?;
        let configured = config.server.memory_bytes;
        let memory_bytes = configured.into_iter().chain(self.memory_bytes).min();
        if config.server.cores.is_none() {
            config.server.cores = Some(self.default_shards(&config, memory_bytes));
            // Only a value that the operator has set gets a warning about rounding.
            config.server.cores = Some(shard_count(&config));
        }
        let shards = shard_count(&config);
        if config.settings.explicit("commit.log.bytes").is_none() {
            config.commit_log_target_bytes = commit_log_target_bytes(&config, shards);
        }
        let Some(memory_bytes) = memory_bytes else { return Ok(LoadedConfig { config, warnings }) };
        let available = format!("this process can use only {} MiB of memory", memory_bytes >> 20);
        if let Some(configured) = configured.filter(|configured| *configured > memory_bytes) {
            warnings.push(format!("memory.bytes={configured}, but {available}; the lower value applies"));
        }
        if let Some(plan) = Plan::fit(&config, memory_bytes, shards) {
            return Ok(LoadedConfig { config: plan.to_config(), warnings });
        }
        let needed = format!(
            "the budgets for cores={shards} need at least {} MiB",
            Plan::required_mib(&config, shards)
        );
        let remedy = "allow more memory, or lower cores or per-shard settings such as dirty.bytes";
        if configured == Some(memory_bytes) {
            return Err(config.reject("memory.bytes", &format!("{needed}; {remedy}")));
        }
        warnings.push(format!("{needed}, but {available}, which a heavy load can exhaust; {remedy}"));
        Ok(LoadedConfig { config: Plan::smallest(&config, memory_bytes, shards).to_config(), warnings })
    }

    /// Returns the affinity of each shard, or nothing if shards are not pinned.
    pub(crate) fn affinities(&self, config: &BrokerConfig) -> Vec<ShardAffinity> {
        let server = &config.server;
        if !server.pin_cores.unwrap_or_else(|| server.cpus.is_some() || self.is_filled_by(config)) {
            return Vec::new();
        }
        let cpus: Vec<Cpu> = match &server.cpus {
            Some(list) => self.cpuset().filter(|cpu| list.0.contains(&cpu.id)).collect(),
            None => self.cpus.clone(),
        };
        let disk_nodes: Vec<_> = server
            .data_dirs
            .iter()
            .map(|dir| topology::disk_node(Path::new(SYSFS), Path::new(dir)))
            .collect();
        let affinity = |cpu: Cpu| {
            let is_numa = self.cpuset().any(|other| other.node != cpu.node);
            // The workers of all isolated shards would overload the few CPUs that the process has inherited.
            let own = self.isolated.iter().find(|isolated| **isolated == cpu);
            let near = self.cpus.iter().filter(|other| (is_numa || own.is_some()) && other.node == cpu.node);
            ShardAffinity { cpu: Some(cpu.id), worker_cpus: near.chain(own).map(|other| other.id).collect() }
        };
        placement::place(&cpus, shard_count(config) as usize, &disk_nodes).into_iter().map(affinity).collect()
    }

    /// Describes the shards and budgets of an adapted configuration to the operator.
    pub(crate) fn describe(&self, config: &BrokerConfig) -> String {
        let shards = shard_count(config);
        let used: CpuList = self.affinities(config).iter().filter_map(|affinity| affinity.cpu).collect();
        let spare: CpuList = self.cpus.iter().map(|cpu| cpu.id).filter(|id| !used.0.contains(id)).collect();
        let cpus = match (used.0.is_empty(), spare.0.is_empty()) {
            (true, _) => "not pinned".to_owned(),
            (_, true) => format!("on CPUs {used}"),
            _ => format!("on CPUs {used} (spare: {spare})"),
        };
        let memory =
            config.server.memory_bytes.map_or("unknown".to_owned(), |bytes| format!("{} MiB", bytes >> 20));
        let (shard_mib, percent) =
            (Plan::of(config, shards).shard_bytes() >> 20, config.memory_scale.of(100));
        format!(
            "shards: {shards}, {cpus}; memory: {memory}, with budgets of {shard_mib} MiB per shard (scale {percent}%)"
        )
    }

    /// Returns every CPU to which the kernel lets the process pin a thread.
    fn cpuset(&self) -> impl Iterator<Item = Cpu> {
        self.cpus.iter().chain(&self.isolated).copied()
    }

    /// Returns whether the shards take all CPUs that suit them. Otherwise other processes probably use the rest, and
    /// only the kernel knows which CPUs are free: brokers in separate containers cannot see each other.
    fn is_filled_by(&self, config: &BrokerConfig) -> bool {
        let (disks, has_quota) = (config.disk_count(), (self.parallelism as usize) < self.cpus.len());
        !has_quota && shard_count(config) / disks >= placement::preferred_shards(&self.cpus, disks) / disks
    }

    fn check_cpus(&self, config: &BrokerConfig) -> Result<(), ConfigError> {
        let Some(list) = &config.server.cpus else { return Ok(()) };
        let allowed: CpuList = self.cpuset().map(|cpu| cpu.id).collect();
        let reason = if config.server.pin_cores == Some(false) {
            "a CPU list has no effect with cores.pin=false; remove one of the two".to_owned()
        } else if !list.0.is_subset(&allowed.0) {
            format!("this process may run only on CPUs {allowed}")
        } else if let Some(cores) = config.server.cores.filter(|cores| *cores as usize > list.0.len()) {
            format!("cores={cores} needs a CPU for each shard")
        } else {
            return Ok(());
        };
        Err(config.reject("cpus", &reason))
    }

    fn default_shards(&self, config: &BrokerConfig, memory_bytes: Option<u64>) -> u32 {
        if let Some(list) = &config.server.cpus {
            return list.0.len() as u32;
        }
        let by_cpus = if self.cpus.is_empty() {
            self.parallelism
        } else {
            placement::preferred_shards(&self.cpus, config.disk_count())
        };
        let fits = |shards: &u32| {
            memory_bytes.is_none_or(|bytes| {
                Plan::fit(config, bytes, *shards).is_some_and(|plan| plan.scale() >= MemoryScale::ONE_EIGHTH)
            })
        };
        let preferred = (1..=by_cpus).rev().find(fits).unwrap_or(1);
        placement::default_shards(preferred, self.parallelism, existing_shards(config))
    }
}

/// Returns the number of shards of a node, rounded so that all disks have equally many, and at least one.
pub(crate) fn shard_count(config: &BrokerConfig) -> u32 {
    let cores = config.server.cores.unwrap_or_else(available_cores);
    (cores / config.disk_count()).max(1) * config.disk_count()
}

/// Returns the number of CPUs that the shards can keep busy, which includes isolated ones if `cpus` is set.
pub(crate) fn usable_cores(config: &BrokerConfig) -> u32 {
    let in_cpuset = config.server.cpus.as_ref().and_then(|_| reactor::on_whole_cpuset(available_cores));
    in_cpuset.unwrap_or_else(available_cores)
}

/// Returns the number of CPUs that the calling thread's affinity and the CPU quota allow.
fn available_cores() -> u32 {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32)
}

/// Returns the number of shards that the data directories are laid out for, unless they are new or a change is
/// under way. Each records its own, equal number of shards.
fn existing_shards(config: &BrokerConfig) -> Option<u32> {
    let per_dir: u32 = std::fs::read_to_string(config.data_dir().join("shards")).ok()?.trim().parse().ok()?;
    per_dir.checked_mul(config.server.data_dirs.len() as u32)
}

fn commit_log_target_bytes(config: &BrokerConfig, shards: u32) -> u64 {
    let disks = if config.store.commit_log_dir.is_some() { 1 } else { config.server.data_dirs.len() as u32 };
    let space =
        reactor::fs::nearest_existing_path(config.commit_log_dir()).and_then(|dir| reactor::fs::space(&dir));
    space.map_or(u64::MAX, |space| commit_log_share_bytes(space.total_bytes, shards.div_ceil(disks)))
}

/// Returns the target size of each commit log, if `shards` of them share a disk of `disk_bytes`.
fn commit_log_share_bytes(disk_bytes: u64, shards: u32) -> u64 {
    let total = (disk_bytes / COMMIT_LOG_DISK_DIVISOR).max(COMMIT_LOGS_BYTES_MIN);
    (total / u64::from(shards)).max(COMMIT_LOG_TARGET_BYTES_MIN)
}
