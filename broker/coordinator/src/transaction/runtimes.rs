//! The transaction runtimes of one shard: one for each `__transaction_state` partition that the shard leads.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use async_channel::{Receiver, Sender};
use broker_config::transaction::TransactionSettings;
use broker_shard::partition::Partition;
use broker_shard::shard::Shard;
use reactor::resource::ClientUsage;
use reactor::resource::FairSemaphore;
use wire::kafka::Str;

use super::deferral::CommitDeferral;
use super::limits::{PARKED_REQUESTS_MAX, VERIFICATIONS_MAX};
use super::runtime::TransactionRuntime;

/// A prepared transaction whose markers must be sent. Each transactional ID has at most one.
pub type PreparedTransaction = (Rc<TransactionRuntime>, Str);

/// State shared by the transaction runtimes of a shard.
pub(super) struct Shared {
    pub(super) shard: Rc<Shard>,
    pub(super) expiration_ms: i64,
    pub(super) memory: ClientUsage,
    pub(super) parked: Rc<FairSemaphore>,
    pub(super) prepared: Sender<PreparedTransaction>,
    pub(super) deferral: CommitDeferral,
}

/// The transaction runtimes of one shard, by partition index.
pub struct TransactionRuntimes {
    shared: Rc<Shared>,
    runtimes: RefCell<BTreeMap<i32, Rc<TransactionRuntime>>>,
    /// Receives the prepared transactions of all runtimes.
    pub prepared: Receiver<PreparedTransaction>,
    /// Limits concurrent verification calls to other nodes. See [`VERIFICATIONS_MAX`].
    pub verifications: Rc<FairSemaphore>,
}

impl TransactionRuntimes {
    /// Creates an empty set of runtimes.
    pub fn new(shard: Rc<Shard>, settings: &TransactionSettings) -> Self {
        let ((sender, prepared), memory) =
            (async_channel::unbounded(), ClientUsage::new(settings.bytes_max as usize));
        let shared = Rc::new(Shared {
            shard,
            expiration_ms: settings.expiration_ms.into(),
            memory,
            parked: FairSemaphore::new(PARKED_REQUESTS_MAX),
            prepared: sender,
            deferral: CommitDeferral::default(),
        });
        Self {
            shared,
            runtimes: RefCell::default(),
            prepared,
            verifications: FairSemaphore::new(VERIFICATIONS_MAX),
        }
    }

    /// Starts a runtime for `partition` unless one is running. `version` is the metadata version that made
    /// this shard the leader.
    pub fn start(&self, partition: &Rc<Partition>, version: u64) {
        let start = || TransactionRuntime::start(Rc::clone(partition), Rc::clone(&self.shared), version);
        self.runtimes.borrow_mut().entry(partition.id.index).or_insert_with(start);
    }

    /// Returns the runtime of a partition, if this shard leads it.
    pub fn get(&self, index: i32) -> Option<Rc<TransactionRuntime>> {
        self.runtimes.borrow().get(&index).cloned()
    }

    /// Returns the switch with which a backup defers the commits of all runtimes.
    pub fn deferral(&self) -> &CommitDeferral {
        &self.shared.deferral
    }

    /// Returns all runtimes.
    pub fn all(&self) -> Vec<Rc<TransactionRuntime>> {
        self.runtimes.borrow().values().cloned().collect()
    }

    /// Returns the limit on [`Self::used_bytes`].
    pub fn limit_bytes(&self) -> usize {
        self.shared.memory.limit()
    }

    /// Returns the memory used by all transactional IDs, in bytes.
    pub fn used_bytes(&self) -> usize {
        self.shared.memory.used()
    }

    /// Stops the runtime of a partition, if there is one, after leadership loss.
    pub fn stop(&self, index: i32) {
        self.runtimes.borrow_mut().remove(&index).inspect(|runtime| runtime.log.stop());
    }

    /// Stops all runtimes when the shard shuts down.
    pub fn stop_all(&self) {
        self.runtimes.take().values().for_each(|runtime| runtime.log.stop());
    }
}
