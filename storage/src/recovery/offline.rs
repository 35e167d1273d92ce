//! The state of a store whose disk is unavailable: no logs, and a commit log without files.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use reactor::SyncMethod;
use reactor::sync::Notify;

use super::{Recovered, budgets, limits};
use crate::checkpoint::{CheckpointSlots, RingSummary};
use crate::commit_log::ring::Ring;
use crate::commit_log::{CommitLog, InitialState};
use crate::commit_rate::CommitRate;
use crate::data_dir::age_clock::AgeClock;
use crate::dir_listing::Orphans;
use crate::options::StoreOptions;
use crate::shard_state::SyncProbe;
use crate::shard_state::handovers::Handovers;

/// Returns the state for [`Store::offline`](crate::Store::offline).
pub(crate) async fn empty(clock_dir: &Path) -> Recovered {
    // No file can be created below this path.
    let options = StoreOptions::new("/dev/null", 0);
    let (pressure, method) = (Rc::new(Notify::new()), SyncMethod::LinkedFdatasync);
    let initial = InitialState {
        ring: Ring::default(),
        ring_id: 0,
        incarnation: 0,
        durable: 0,
        previous_crc: 0,
        checkpoint: 0,
        retained: Vec::new(),
        rate: CommitRate::new(Arc::default()),
    };
    let (budget, index_memory) = budgets(&options);
    Recovered {
        age_clock: AgeClock::load(clock_dir).await,
        commit: CommitLog::start(initial, limits(&options, method, u64::MAX), Rc::clone(&pressure)),
        pressure,
        probe: SyncProbe { method, latency: Duration::ZERO },
        logs: BTreeMap::new(),
        orphans: Orphans::default(),
        handovers: Handovers::new(BTreeMap::new(), Vec::new()),
        leftovers: Vec::new(),
        budget,
        index_memory,
        slots: CheckpointSlots::new(&options.shard_dir(), None),
        summary: RingSummary::default(),
        options,
    }
}
