//! The memory ledger: every budget of a node, and who holds how much of it.
//!
//! | module | purpose |
//! |---|---|
//! | [`budgets`] | declares each [`Budget`] |
//! | `declaration` | the terms in which a budget is declared |
//! | `plan` | fits the budgets into `memory.bytes` at startup |
//! | `pool`, `owner` | count the bytes in use, in total and by user and namespace |
//!
//! To add a budget, declare it in [`budgets`], get its pool with [`Ledger::pool`], and keep a [`Charge`] next to the
//! memory. The startup sum and the metrics follow, and a test prints the new table for docs/reference/memory.md.
//!
//! See `design/memory.md` for the design and its reasons.
#![forbid(unsafe_code)]

pub mod budgets;
mod declaration;
mod owner;
mod plan;
mod pool;
#[cfg(test)]
mod tests;

use std::cell::{OnceCell, RefCell};

use broker_config::memory::MemoryScale;
use broker_metrics::MemoryUse;
use reactor::resource::{ClientKey, MemoryPool, Pooling};

pub use self::budgets::Budget;
use self::declaration::{Meter, Size};
pub use self::owner::{Accounts, Owner, Tally};
pub use self::plan::Plan;
pub use self::pool::{Charge, Pool};

/// The pools of one shard, and the accounts of their owners.
pub struct Ledger {
    scale: MemoryScale,
    /// A pool is created on first use, so that unused protocols cost nothing.
    pools: [OnceCell<Pool>; Budget::ALL.len()],
    /// The budgets that are pooled with the other shards.
    poolings: RefCell<Vec<(Budget, Pooling)>>,
    accounts: RefCell<Accounts>,
}

/// The usage of a budget whose state counts itself.
#[derive(Debug, Clone, Copy)]
pub struct Report {
    /// The budget.
    pub budget: Budget,
    /// The bytes that the state holds on this shard.
    pub used_bytes: usize,
    /// The limit in effect on this shard, in bytes.
    pub limit_bytes: usize,
}

impl Ledger {
    /// Creates a ledger in which nothing is charged.
    pub fn new(scale: MemoryScale) -> Self {
        let pools = std::array::from_fn(|_| OnceCell::new());
        Self { scale, pools, poolings: RefCell::default(), accounts: RefCell::default() }
    }

    /// Makes the charges of a budget count towards a total for the node. See [`Pool::fill`].
    ///
    /// # Panics
    /// Panics if the pool is already in use.
    pub fn pool_with_node(&self, budget: Budget, pooling: Pooling) {
        assert!(self.pools[budget as usize].get().is_none(), "{budget:?} is already in use");
        self.poolings.borrow_mut().push((budget, pooling));
    }

    /// Returns the size of a budget in bytes. See [`Budget::bytes_at`].
    pub fn limit(&self, budget: Budget) -> usize {
        budget.bytes_at(self.scale)
    }

    /// Returns the pool of a budget.
    ///
    /// # Panics
    /// Panics if the budget is not declared as a pool.
    #[inline]
    pub fn pool(&self, budget: Budget) -> &Pool {
        self.pools[budget as usize].get_or_init(|| self.create_pool(budget))
    }

    /// Returns the owner for one connection of a user. A namespace has the name of its virtual host.
    pub fn owner(&self, namespace: &str, user: &str, client: ClientKey) -> Owner {
        self.accounts.borrow_mut().user(namespace, user, client)
    }

    /// Returns the owner for a Kafka user, whose requests can span namespaces.
    pub fn owner_without_namespace(&self, user: &str) -> Owner {
        self.owner("", user, ClientKey::UNKNOWN)
    }

    /// Returns the owner of memory that serves several users of a namespace. This allocates only on first use.
    pub fn namespace_owner(&self, namespace: &str) -> Owner {
        self.accounts.borrow_mut().namespace(namespace)
    }

    /// Returns the usage of all metered budgets. A report takes precedence over a pool.
    ///
    /// # Panics
    /// Panics if `reports` lacks a budget whose state counts itself.
    pub fn usage(&self, reports: &[Report]) -> Vec<MemoryUse> {
        let usage = |&budget: &Budget| {
            let report = reports.iter().find(|report| report.budget == budget);
            let (used, limit) = match (report, budget.declaration().meter) {
                (Some(report), _) => (report.used_bytes, report.limit_bytes),
                (None, Meter::Pool) => match self.pools[budget as usize].get() {
                    Some(pool) => (pool.used(), pool.reported_limit()),
                    None => (0, self.limit(budget)),
                },
                (None, Meter::Report) => unreachable!("{budget:?} must be reported"),
                (None, Meter::None) => return None,
            };
            Some(MemoryUse { kind: budget.name(), used_bytes: used as u64, limit_bytes: limit as u64 })
        };
        Budget::ALL.iter().filter_map(usage).collect()
    }

    /// Returns the bytes that are charged to the pool of a budget, or 0 if it has none.
    pub fn used(&self, budget: Budget) -> usize {
        self.pools[budget as usize].get().map_or(0, Pool::used)
    }

    fn create_pool(&self, budget: Budget) -> Pool {
        let declaration = budget.declaration();
        assert_eq!(declaration.meter, Meter::Pool, "{budget:?} has no pool");
        let memory = match declaration.size {
            Size::Tiers(_) => MemoryPool::with_tiers(budget.tiers_at(self.scale).map(|bytes| bytes as usize)),
            _ => MemoryPool::new(self.limit(budget)),
        };
        let poolings = self.poolings.borrow();
        let pooling =
            poolings.iter().find(|(pooled, _)| *pooled == budget).map(|(_, pooling)| pooling.clone());
        Pool::with_pooling(budget, memory, pooling)
    }
}
