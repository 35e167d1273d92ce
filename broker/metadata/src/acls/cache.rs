//! A per-thread cache of topic permissions, so that produce and fetch requests do not search the ACLs.
//!
//! An entry stores every input that its permissions depend on and is used only if they all match. No
//! invalidation is needed when ACLs change, a topic is deleted or a connection closes.

use std::cell::RefCell;
use std::net::IpAddr;

use wire::kafka::Uuid;

use super::{AclGeneration, Permissions};
use crate::limits::PERMISSION_CACHE_ENTRIES;
use crate::session::{Principal, Session};

#[derive(Clone)]
struct Entry {
    key: (AclGeneration, Uuid, IpAddr),
    principal: Principal,
    permissions: Permissions,
}

thread_local! {
    static ENTRIES: RefCell<Vec<Option<Entry>>> = RefCell::new(vec![None; PERMISSION_CACHE_ENTRIES]);
}

/// Returns the cached permissions, or calls `search` and caches its result.
pub(super) fn get_or_compute(
    generation: AclGeneration,
    session: &Session,
    topic: Uuid,
    search: impl FnOnce() -> Permissions,
) -> Permissions {
    let key = (generation, topic, session.address.ip());
    // Topic ids are random, and the port spreads different connections over different slots.
    let slot = usize::from(u16::from_le_bytes([topic.0[14], topic.0[15]]) ^ session.address.port())
        % PERMISSION_CACHE_ENTRIES;
    ENTRIES.with_borrow_mut(|entries| match &mut entries[slot] {
        Some(entry) if entry.key == key && entry.principal == session.principal => entry.permissions,
        other => {
            other
                .insert(Entry { key, principal: session.principal.clone(), permissions: search() })
                .permissions
        }
    })
}
