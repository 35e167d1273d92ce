//! Waits for the crash point at which an incarnation should end, regardless of its planned duration.

use std::cell::Cell;
use std::time::Duration;

use reactor::sim::{MachineId, Simulation};

use crate::plan::CrashPoint;

/// How long an incarnation is extended while waiting for its crash point.
const MAX_WAIT: Duration = Duration::from_millis(100);

/// Detects a crash point by observing the simulated disk.
pub(crate) struct CrashPointWatcher {
    /// The number of occurrences still to wait for, or `None` if there is no crash point.
    remaining: Cell<Option<u32>>,
    is_unsynced: Cell<bool>,
    /// If set, count completed checkpoints instead of started ones, and only once the disk's failure count
    /// has reached this value.
    failures: Option<u64>,
}

impl CrashPointWatcher {
    /// Creates a watcher for an incarnation that starts now.
    pub(crate) fn new(crash_point: CrashPoint, simulation: &Simulation, machine: MachineId) -> Self {
        let (remaining, failures) = match crash_point {
            CrashPoint::Any => (None, None),
            CrashPoint::Checkpoint(count) => (Some(count), None),
            CrashPoint::CheckpointsSinceFailure(count) => {
                (Some(count), Some(simulation.disk_stats(machine).failed + 1))
            }
        };
        Self { remaining: Cell::new(remaining), is_unsynced: Cell::new(false), failures }
    }

    /// Returns whether the crash point has been reached. Must be called after every simulation step.
    pub(crate) fn is_reached(&self, simulation: &Simulation, machine: MachineId) -> bool {
        let Some(remaining) = self.remaining.get() else { return false };
        if self.failures.is_some_and(|failures| simulation.disk_stats(machine).failed < failures) {
            return false;
        }
        let is_unsynced = simulation.is_unsynced(machine, "/checkpoint-");
        let was_unsynced = self.is_unsynced.replace(is_unsynced);
        let occurred = is_unsynced != was_unsynced && is_unsynced == self.failures.is_none();
        let remaining = remaining.saturating_sub(u32::from(occurred));
        self.remaining.set(Some(remaining));
        remaining == 0
    }

    /// Runs the simulation until the crash point, for at most [`MAX_WAIT`]. Returns whether it was reached.
    pub(crate) fn wait(&self, simulation: &Simulation, machine: MachineId) -> bool {
        let deadline = reactor::now() + MAX_WAIT;
        self.remaining.get().is_some()
            && simulation.run_until(deadline, || self.is_reached(simulation, machine))
    }
}
