//! Ends the sessions that have been offline for longer than the operator allows.

use super::State;
use super::records::{Presence, SessionMetadata};
use crate::protocol::SessionId;

impl State {
    /// Ends a session if it is abandoned, and returns whether it was.
    pub(super) fn end_if_abandoned(&mut self, id: SessionId) -> bool {
        let metadata = &self.sessions[&id].metadata;
        let is_abandoned = matches!(metadata.presence, Presence::Offline { .. })
            && !metadata.is_retired()
            && self.has_expired(metadata);
        if is_abandoned {
            self.end(id, metadata.clone());
        }
        is_abandoned
    }

    /// Returns when an offline session ends, by its own interval or by the current limit.
    pub(super) fn ends_at_ms(&self, metadata: &SessionMetadata) -> Option<i64> {
        let limit_ms = self.expiry_max_s.and_then(|max_s| metadata.after_disconnect(max_s));
        limit_ms.into_iter().chain(metadata.expires_at_ms()).min()
    }

    pub(super) fn has_expired(&self, metadata: &SessionMetadata) -> bool {
        self.ends_at_ms(metadata).is_some_and(|at_ms| at_ms <= self.step.now_ms)
    }
}
