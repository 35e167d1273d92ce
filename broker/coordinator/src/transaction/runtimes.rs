//! The transaction runtimes of one shard: one for each `__transaction_state` partition that the shard leads.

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
use crate::leaders::Leaders;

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
    /// The running coordinators.
    pub leaders: Leaders<TransactionRuntime>,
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
            leaders: Leaders::default(),
            prepared,
            verifications: FairSemaphore::new(VERIFICATIONS_MAX),
        }
    }

    /// Starts a runtime for `partition` unless one is running. `version` is the metadata version that made
    /// this shard the leader.
    pub fn start(&self, partition: &Rc<Partition>, version: u64) {
        let create = |log| TransactionRuntime::new(log, Rc::clone(&self.shared));
        self.leaders.start(&self.shared.shard, partition, version, create);
    }

    /// Returns the switch with which a backup defers the commits of all runtimes.
    pub fn deferral(&self) -> &CommitDeferral {
        &self.shared.deferral
    }

    /// Returns the limit on [`Self::used_bytes`].
    pub fn limit_bytes(&self) -> usize {
        self.shared.memory.limit()
    }

    /// Returns the memory used by all transactional IDs, in bytes.
    pub fn used_bytes(&self) -> usize {
        self.shared.memory.used()
    }
}
