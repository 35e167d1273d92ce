//! Room for long answers that are made, and neither sent nor counted as unread yet.
//!
//! Who waits for it has a turn that others wait for. So it is never the network of somebody else that keeps him waiting: as soon as he
//! does, the answers of those who do not take them at once are counted as unread, and their room is his.

use std::cell::Cell;

use reactor::sync::{Notify, Permit, Semaphore};

use crate::limits::MADE_ANSWERS_BYTES_MAX;

/// See the module.
pub struct MadeAnswers {
    room: Semaphore,
    waiting: Cell<usize>,
    wanted: Notify,
}

impl Default for MadeAnswers {
    fn default() -> MadeAnswers {
        let room = Semaphore::new(MADE_ANSWERS_BYTES_MAX);
        MadeAnswers { room, waiting: Cell::new(0), wanted: Notify::new() }
    }
}

impl MadeAnswers {
    /// Waits for room for an answer of so many bytes.
    pub async fn hold(&self, bytes: usize) -> Permit {
        let bytes = (bytes as u64).min(MADE_ANSWERS_BYTES_MAX);
        if let Some(room) = self.room.try_acquire(bytes) {
            return room;
        }
        self.waiting.set(self.waiting.get() + 1);
        let _waits = Waits(self);
        self.wanted.notify_all();
        self.room.acquire(bytes).await
    }

    /// Waits until somebody waits for room.
    pub async fn wanted(&self) {
        let _awaited = reactor::awaited();
        while self.waiting.get() == 0 {
            self.wanted.notified().await;
        }
    }
}

/// One who waits for room, until this is dropped.
struct Waits<'a>(&'a MadeAnswers);

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.0.waiting.set(self.0.waiting.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn who_has_room_hears_that_others_wait_for_it() {
        let made = MadeAnswers::default();
        let first = made.hold(usize::MAX).now_or_never().unwrap();
        let mut wanted = pin!(made.wanted());
        assert!(wanted.as_mut().now_or_never().is_none());
        let mut second = Box::pin(made.hold(1));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(wanted.now_or_never().is_some() && made.wanted().now_or_never().is_some());
        drop(first);
        assert!(second.now_or_never().is_some());
        assert!(made.wanted().now_or_never().is_none(), "nobody waits any more");
    }
}
