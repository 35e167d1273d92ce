//! Answers what the admin port asks of a shard, and says when a task held its core.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use async_channel::Receiver;

use crate::handlers::Context;
use crate::handlers::groups::lag;
use crate::limits::{STALL_LOGGED_EVERY, STALL_LOGGED_FROM};
use crate::metrics::{Ask, BudgetSnapshot, Lags, MemoryUse, Metrics, ShardSnapshot};
use crate::net::connections::Connections;
use crate::shard::shard::Shard;

/// Answers until nobody can ask any more.
pub(super) async fn answer(context: Rc<Context>, connections: Rc<Connections>, asks: Receiver<Ask>) {
    let lags = Rc::<RefCell<Arc<Lags>>>::default();
    if context.config.admin_address.is_some() && context.config.operation.lag_series_max > 0 {
        reactor::spawn(reactor::Priority::Background, "lag", lag::keep(context.clone(), lags.clone()))
            .detach();
    }
    while let Ok(ask) = asks.recv().await {
        // Whoever asked may have given up.
        let _ = ask.try_send(Box::new(snapshot(&context, &connections, lags.borrow().clone())));
    }
}

/// Says which task held the core for longest, if that was long, and at most once in [`STALL_LOGGED_EVERY`].
pub(super) async fn log_stalls(context: Rc<Context>) {
    loop {
        reactor::sleep(STALL_LOGGED_EVERY).await;
        let longest = reactor::take_longest_poll().filter(|(_, held)| *held >= STALL_LOGGED_FROM);
        if let Some((task, held)) = longest {
            let ms = held.as_secs_f64() * 1e3;
            tracing::warn!(shard = %context.shard.index, task, ms, "a task held the core");
        }
    }
}

fn snapshot(context: &Context, connections: &Connections, lags: Arc<Lags>) -> ShardSnapshot {
    let shard = &context.shard;
    // Those of the node are added up like all others.
    if shard.index.index() == 0 {
        let Metrics { open_listeners, certificate_us, .. } = &shard.metrics;
        open_listeners
            .change(open_listeners.get(), context.gates.iter().filter(|gate| gate.is_open).count() as u64);
        let left = context
            .gates
            .iter()
            .filter_map(|gate| Some(gate.certificates.as_ref()?.seconds_left().max(1) * 1_000_000));
        certificate_us.change(certificate_us.get(), left.min().unwrap_or(0));
    }
    let queued = |lengths: &mut dyn Iterator<Item = usize>| lengths.sum::<usize>() as u64;
    let calls = queued(&mut context.lane.incoming().iter().map(Receiver::len));
    let appends = queued(&mut context.produce_lane.incoming().iter().map(Receiver::len));
    ShardSnapshot {
        counters: shard.metrics.copy(),
        reactor: reactor::stats(),
        store: shard.store.stats(),
        poisoned: shard.store.poisoned(),
        is_cut_off: context.is_cut_off(),
        connections: connections.count() as u64,
        mesh_queued: calls + appends,
        requests: requests(shard),
        memory: memory(context),
        partitions: shard.partition_count() as u64,
        groups: context.groups.group_count() as u64,
        lags,
    }
}

/// Also those closed for their answers count as closed for memory.
fn requests(shard: &Shard) -> BudgetSnapshot {
    let requests = shard.request_budget.snapshot();
    BudgetSnapshot { evicted: requests.evicted + shard.memory.answers.closed(), ..requests }
}

/// Each kind of memory that clients can make the shard hold; docs/operations.md explains them.
fn memory(context: &Context) -> Vec<MemoryUse> {
    let BudgetSnapshot { used_bytes, limit_bytes, .. } = context.shard.request_budget.snapshot();
    let mut all = vec![MemoryUse { kind: "requests", used_bytes, limit_bytes }];
    all.extend(context.shard.memory.copy());
    let groups = context.groups.memory();
    let (used_bytes, limit_bytes) = (groups.used() as u64, groups.limit() as u64);
    all.push(MemoryUse { kind: "groups", used_bytes, limit_bytes });
    let store = context.shard.store.stats();
    let (used_bytes, limit_bytes) = (store.producer_bytes, store.producer_bytes_max);
    all.push(MemoryUse { kind: "producers", used_bytes, limit_bytes });
    let (used_bytes, limit_bytes) = (store.index_bytes, store.index_bytes_max);
    all.push(MemoryUse { kind: "indexes", used_bytes, limit_bytes });
    all
}
