//! Checks that no shard exceeds its budgets for the commit log, dirty bytes and client memory, and that all
//! client memory is released once the clients have disconnected.

use broker_config::BrokerConfig;
use broker_ledger::Budget;
use broker_shard::shard::Shard;

use super::Verdict;

/// Maximum encoded size of one response.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Maximum size of one append. An append is admitted while any budget remains, so it may overshoot by this
/// much.
const APPEND_BYTES_MAX: u64 = 1 << 20;
/// Minimum size of a commit log: four files of 64 KiB.
const COMMIT_LOG_BYTES_MIN: u64 = 4 * (64 << 10);

/// The pools that Kafka clients use in addition to the request pools.
const CLIENT_POOLS: [Budget; 5] =
    [Budget::Parked, Budget::Replicating, Budget::Sessions, Budget::Responses, Budget::Unread];

/// Checks that `shard` is within all of its budgets.
pub(crate) fn check(config: &BrokerConfig, shard: &Shard) -> Verdict {
    let stats = shard.store.stats();
    let commit_log_max = config.store.commit_log_bytes.max(COMMIT_LOG_BYTES_MIN);
    if stats.ring_bytes > commit_log_max {
        return Err(format!(
            "shard {}: the commit log has {} bytes, limit {commit_log_max}",
            shard.index, stats.ring_bytes
        ));
    }
    if stats.ring_free_bytes > stats.ring_bytes {
        return Err(format!(
            "shard {}: the commit log has more free space than its size: {stats:?}",
            shard.index
        ));
    }
    let dirty_max = config.store.dirty_bytes + APPEND_BYTES_MAX;
    if stats.dirty_bytes > dirty_max {
        return Err(format!("shard {}: {} dirty bytes, limit {dirty_max}", shard.index, stats.dirty_bytes));
    }
    let requests = shard.request_budget.snapshot();
    if requests.used_bytes > requests.limit_bytes {
        return Err(format!("shard {}: {requests:?}", shard.index));
    }
    // Each connection may exceed the limit by one unread response until it is closed.
    let slack = shard.request_budget.connections() * RESPONSE_BYTES_MAX;
    check_pools(shard, &CLIENT_POOLS, |limit| limit + slack)
}

/// Checks that `shard` holds no client connections and no client memory.
pub(crate) fn check_released(shard: &Shard) -> Verdict {
    let (requests, connections) = (shard.request_budget.snapshot(), shard.request_budget.connections());
    if requests.used_bytes > 0 || connections > 0 {
        return Err(format!("shard {} has {connections} connections, {requests:?}", shard.index));
    }
    check_pools(shard, &CLIENT_POOLS, |_| 0)
}

/// Checks that `shard` holds no memory for AMQP clients and their messages.
pub(crate) fn check_messages_released(shard: &Shard) -> Verdict {
    let budgets: Vec<_> =
        Budget::ALL.iter().copied().filter(|budget| budget.name().starts_with("messaging_")).collect();
    check_pools(shard, &budgets, |_| 0)
}

/// Checks that no pool holds more than `allowed_bytes` returns for its limit.
fn check_pools(shard: &Shard, budgets: &[Budget], allowed_bytes: impl Fn(usize) -> usize) -> Verdict {
    shard.memory.reads.apply_releases();
    for &budget in budgets.iter().filter(|budget| shard.ledger.used(**budget) > 0) {
        let pool = shard.ledger.pool(budget);
        let (used, allowed) = (pool.used(), allowed_bytes(pool.limit()));
        if used > allowed {
            return Err(format!("shard {}: {budget:?} holds {used} bytes, limit {allowed}", shard.index));
        }
    }
    Ok(())
}
