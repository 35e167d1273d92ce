//! Describes sessions for administrators, one page at a time.

use std::ops::Bound::{Excluded, Unbounded};

use super::records::Presence;
use super::{Session, State};
use crate::limits::{BATCH_BYTES, ITEM_BYTES};
use crate::{SessionKey, SessionSummary};

impl State {
    /// Describes the wanted sessions that follow `after`. Also returns the key to continue from, if any may be left.
    pub(crate) fn list(
        &self,
        after: Option<&SessionKey>,
        is_wanted: impl Fn(&SessionKey) -> bool,
    ) -> (Vec<SessionSummary>, Option<SessionKey>) {
        let (mut page, mut bytes) = (Vec::new(), 0);
        for (key, id) in self.by_key.range::<SessionKey, _>((after.map_or(Unbounded, Excluded), Unbounded)) {
            bytes += ITEM_BYTES;
            if is_wanted(key) {
                let session = &self.sessions[id];
                bytes += session.metadata.bytes();
                bytes += session.subscriptions.keys().map(|filter| ITEM_BYTES + filter.len()).sum::<usize>();
                page.push(summarize(session));
            }
            if bytes >= BATCH_BYTES {
                return (page, Some(SessionKey::clone(key)));
            }
        }
        (page, None)
    }
}

fn summarize(session: &Session) -> SessionSummary {
    let Session { metadata, queue, .. } = session;
    SessionSummary {
        key: SessionKey::clone(&metadata.key),
        user: metadata.owner.name.clone(),
        node: match metadata.presence {
            Presence::Online { gateway, .. } => Some(gateway.address.node.0),
            Presence::Offline { .. } => None,
        },
        expiry_s: metadata.expiry_s,
        expires_at_ms: metadata.expires_at_ms(),
        subscriptions: session.subscriptions().collect(),
        queued_messages: queue.entries.len() as u64,
        queued_bytes: queue.bytes as u64,
        in_flight_messages: queue.in_flight.count as u64,
        has_will: metadata.will.is_some(),
    }
}
