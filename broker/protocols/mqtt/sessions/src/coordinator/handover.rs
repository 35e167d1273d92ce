//! Prepares a coordinator for a planned leader change, so that connected clients lose and repeat nothing.
//!
//! Deliveries at QoS 0 exist only in memory, and a will in flight would be published again. The coordinator therefore
//! stops applying commands and relays, lets both finish, and logs how far it has come. Gateways keep their commands, and
//! send them to the next leader.

use std::cell::Cell;
use std::rc::Rc;

use super::SessionCoordinator;
use crate::limits::HANDOVER_STEP_TIMEOUT;
use crate::state::State;

/// The part of a coordinator that a handover concerns.
#[derive(Default)]
pub(super) struct Handover {
    /// The number of [`Paused`] guards.
    pauses: Cell<u32>,
    /// Each round of wills or of their copies has a reference to this.
    will_rounds: Rc<()>,
}

/// Keeps a coordinator from starting new work until it is dropped.
pub struct Paused(Rc<SessionCoordinator>);

impl Handover {
    pub(super) fn is_paused(&self) -> bool {
        self.pauses.get() > 0
    }

    pub(super) fn has_will_rounds(&self) -> bool {
        Rc::strong_count(&self.will_rounds) > 1
    }

    /// Returns a guard that a handover waits for. The caller must notify the coordinator after dropping it.
    pub(super) fn begin_will_round(&self) -> Rc<()> {
        Rc::clone(&self.will_rounds)
    }
}

impl SessionCoordinator {
    /// Pauses the coordinator, and waits for a few seconds at most until its successor can continue exactly.
    pub(crate) async fn prepare_handover(self: Rc<Self>) -> Paused {
        self.handover.pauses.update(|pauses| pauses + 1);
        let paused = Paused(Rc::clone(&self));
        let has_no_wills = |_: &State| !self.handover.has_will_rounds();
        let _ = reactor::timeout(HANDOVER_STEP_TIMEOUT, self.wait_until(has_no_wills)).await;
        let _ = reactor::timeout(HANDOVER_STEP_TIMEOUT, self.wait_until(State::are_streams_drained)).await;
        let logged = async {
            self.step(State::hand_over).await?;
            self.commit().await
        };
        let _ = reactor::timeout(self.log.shard.disk_timeout(HANDOVER_STEP_TIMEOUT), logged).await;
        paused
    }

    /// Like [`Self::step`], for commands and relays. Returns `Some(None)` if it has waited for a handover instead.
    pub(super) async fn step_unless_paused<T>(
        &self,
        step: impl FnOnce(&mut State) -> T,
    ) -> Option<Option<T>> {
        let result = self.step(|state| (!self.handover.is_paused()).then(|| step(state))).await?;
        if result.is_none() {
            self.wait_until(|_| !self.handover.is_paused()).await?;
        }
        Some(result)
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        self.0.handover.pauses.update(|pauses| pauses - 1);
        self.0.changed.notify_all();
    }
}
