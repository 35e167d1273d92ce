//! The coordinators of transactions of one shard: one for each partition of `__transaction_state` that it leads.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use async_channel::{Receiver, Sender};
use storage::Shares;
use storage::fair_turns::FairTurns;
use wire::kafka::Str;

use super::host::TransactionHost;
use super::limits::{ADMISSIONS_MAX, PARKED_ASKS_MAX};
use crate::config::transaction::TransactionSettings;
use crate::shard::partition::Partition;
use crate::shard::shard::Shard;

/// A transaction that is decided, and whose markers somebody has to send. Each id has one at most.
pub type Decided = (Rc<TransactionHost>, Str);

/// What they share.
pub(super) struct Shared {
    pub(super) shard: Rc<Shard>,
    pub(super) expiration_ms: i64,
    pub(super) memory: Shares,
    pub(super) parked: Rc<FairTurns>,
    pub(super) decided: Sender<Decided>,
}

/// See the module.
pub struct TransactionHosts {
    shared: Rc<Shared>,
    hosts: RefCell<BTreeMap<i32, Rc<TransactionHost>>>,
    /// Of all of them.
    pub decided: Receiver<Decided>,
    /// See [`ADMISSIONS_MAX`].
    pub admissions: Rc<FairTurns>,
}

impl TransactionHosts {
    /// None yet.
    pub fn new(shard: Rc<Shard>, settings: &TransactionSettings) -> Self {
        let ((sender, decided), memory) =
            (async_channel::unbounded(), Shares::new(settings.bytes_max as usize));
        let shared = Rc::new(Shared {
            shard,
            expiration_ms: settings.expiration_ms.into(),
            memory,
            parked: FairTurns::new(PARKED_ASKS_MAX),
            decided: sender,
        });
        Self { shared, hosts: RefCell::default(), decided, admissions: FairTurns::new(ADMISSIONS_MAX) }
    }

    /// Begins with a partition that this shard leads by the image of some version, unless it has.
    pub fn take(&self, partition: &Rc<Partition>, version: u64) {
        let start = || TransactionHost::start(Rc::clone(partition), Rc::clone(&self.shared), version);
        self.hosts.borrow_mut().entry(partition.id.index).or_insert_with(start);
    }

    /// That of a partition.
    pub fn get(&self, index: i32) -> Option<Rc<TransactionHost>> {
        self.hosts.borrow().get(&index).cloned()
    }

    /// All of them.
    pub fn all(&self) -> Vec<Rc<TransactionHost>> {
        self.hosts.borrow().values().cloned().collect()
    }

    /// Bytes that their ids hold.
    pub fn used_bytes(&self) -> usize {
        self.shared.memory.used()
    }

    /// Its leadership has ended, if there was one.
    pub fn stop(&self, index: i32) {
        self.hosts.borrow_mut().remove(&index).inspect(|host| host.stop());
    }

    /// The shard stops.
    pub fn stop_all(&self) {
        self.hosts.take().values().for_each(|host| host.stop());
    }
}
