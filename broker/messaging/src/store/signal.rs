//! The notification behind [`Store::changed`](super::Store::changed).

use std::cell::Cell;

use futures_util::future::LocalBoxFuture;
use reactor::sync::Notify;

/// Like [`Notify`], but a wait starts when its future is created.
#[derive(Default)]
pub(super) struct ChangeSignal {
    changes: Cell<u64>,
    notify: Notify,
}

impl ChangeSignal {
    pub(super) fn raise(&self) {
        self.changes.set(self.changes.get() + 1);
        self.notify.notify_all();
    }

    /// Waits for the next call to [`Self::raise`].
    pub(super) fn raised(&self) -> LocalBoxFuture<'_, ()> {
        let seen = self.changes.get();
        Box::pin(async move {
            while self.changes.get() == seen {
                self.notify.notified().await;
            }
        })
    }
}
