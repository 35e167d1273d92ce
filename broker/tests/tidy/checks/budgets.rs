//! Checks that no memory budget exists outside the ledger.

use std::collections::BTreeSet;

use super::{code_lines, crate_sources};

/// The files that may count or limit bytes by themselves, below `broker/`.
const EXCEPTIONS: &[&str] = &[
    // They enforce a size that the ledger provides.
    "coordinator/src/group/memory.rs",
    "coordinator/src/transaction/runtimes.rs",
    "features/src/queue/group_sizes.rs",
    "features/src/queue/handle.rs",
    "features/src/tiering/upload.rs",
    "node/src/start/shard_lifecycle.rs",
    "shard/src/remote.rs",
    // They divide memory that is already charged to a budget.
    "coordinator/src/runtime/transactions.rs",
    "coordinator/src/runtimes.rs",
    "link/src/copy/mod.rs",
    "messaging/src/publish/outbox.rs",
    "protocols/mqtt/sessions/src/gateway/mod.rs",
    "shard/src/budgets/validation_limiter.rs",
    // They control the flow of a single connection or stream.
    "controller/src/cluster/trunk.rs",
    "messaging/src/host/session.rs",
    "protocols/amqp/src/session.rs",
    "protocols/amqp10/src/peer.rs",
    "protocols/amqp10/src/transport.rs",
    "protocols/gateway/src/output.rs",
    "protocols/rocketmq/src/client.rs",
    "protocols/rocketmq/src/output.rs",
    "replication/src/leader_stream.rs",
];

/// Fields that count traffic or the size of a log, and not memory.
const OTHER_COUNTERS: [&str; 5] =
    ["uncharged_bytes", "record_bytes", "live_bytes", "appended_bytes", "accounted_bytes"];

/// Returns whether a line creates a pool, scales a limit, or declares a hand-released counter or semaphore of bytes.
fn looks_like_budget(line: &str) -> bool {
    let has_any = |patterns: &[&str]| patterns.iter().any(|pattern| line.contains(pattern));
    has_any(&["MemoryPool::new(", "MemoryPool::with_tiers(", "ClientUsage::new(", "PooledUsage::new("])
        || (line.contains("scale.of(") && !line.contains("scale.of(100)"))
        || (line.contains("Semaphore::new(") && has_any(&["BYTES", "bytes"]))
        || (has_any(&["bytes: Cell<usize>", "bytes: Rc<Cell<usize>>"]) && !has_any(&OTHER_COUNTERS))
}

#[test]
fn no_budget_exists_outside_the_ledger() {
    let (sources, mut found) = (crate_sources(), BTreeSet::new());
    for (path, text) in &sources {
        let Some(path) = path.strip_prefix("broker/") else { continue };
        let is_exempt = path.starts_with("ledger/") || path.starts_with("tools/") || path.contains("tests");
        let mut lines = code_lines(text).take_while(|line| *line != "mod tests {");
        if !is_exempt && lines.any(looks_like_budget) {
            found.insert(path);
        }
    }
    let obsolete: Vec<_> = EXCEPTIONS.iter().filter(|path| !found.remove(**path)).collect();
    assert!(
        found.is_empty(),
        "declare a budget in broker/ledger/src/budgets.rs and hold a `Charge`: {found:#?}"
    );
    assert!(obsolete.is_empty(), "remove these exceptions: {obsolete:#?}");
}
