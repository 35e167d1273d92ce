//! Coverage marks, with which a simulation proves that it reaches a code path, and aims faults at it.
//!
//! Without the `simulator` feature, a mark compiles to nothing.

/// Counts one occurrence of `event` in the simulation running on this thread. The count survives crashes.
#[inline]
pub fn reached(event: &'static str) {
    #[cfg(feature = "simulator")]
    if let Some(world) = crate::sim::current() {
        *world.coverage.borrow_mut().entry(event).or_default() += 1;
    }
    #[cfg(not(feature = "simulator"))]
    let _ = event;
}

/// Returns how often each event has been [`reached`] on all machines of the simulation running on this thread.
#[cfg(feature = "simulator")]
pub fn counts() -> std::collections::BTreeMap<&'static str, u64> {
    crate::sim::current().map(|world| world.coverage.borrow().clone()).unwrap_or_default()
}
