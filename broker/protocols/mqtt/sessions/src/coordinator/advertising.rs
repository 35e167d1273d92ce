//! Tells every node which topics the sessions of a coordinator subscribe to.

use std::rc::Rc;

use super::SessionCoordinator;

impl SessionCoordinator {
    pub(super) async fn run_advertising(self: &Rc<Self>) -> Option<()> {
        Some(())
    }

    /// Waits until all nodes route to the current subscriptions. This is cancel safe.
    pub(super) async fn confirm_routes(&self) -> Option<()> {
        Some(())
    }

    pub(super) fn has_unconfirmed_routes(&self) -> bool {
        false
    }
}
