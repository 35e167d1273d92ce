//! A per-thread cache of topic permissions, so that produce and fetch requests do not search the ACLs.
//!
//! An entry stores every input that its permissions depend on and is used only if they all match. No
//! invalidation is needed when ACLs change, a topic is deleted or a connection closes.

use std::cell::RefCell;
use std::net::IpAddr;

use wire::kafka::Uuid;

use super::AclGeneration;
use crate::limits::PERMISSION_CACHE_ENTRIES;
use crate::records::acl::Access;
use crate::session::{ClientSoftware, Principal, Session};

#[derive(Clone)]
struct Entry {
    key: (AclGeneration, Uuid, IpAddr, ClientSoftware),
    principal: Principal,
    /// The operations that are known to be allowed, one bit for each code.
    allowed: u16,
}

thread_local! {
    static ENTRIES: RefCell<Vec<Option<Entry>>> = RefCell::new(vec![None; PERMISSION_CACHE_ENTRIES]);
}

/// Returns whether an operation on a topic is allowed. Calls `decide` unless the cache knows that it is, so every
/// denial reaches the audit log.
pub(crate) fn is_allowed(
    generation: AclGeneration,
    session: &Session,
    topic: Uuid,
    access: Access,
    decide: impl FnOnce() -> bool,
) -> bool {
    let key = (generation, topic, session.address.ip(), session.software);
    // Topic ids are random, and the port spreads different connections over different slots.
    let slot = usize::from(u16::from_le_bytes([topic.0[14], topic.0[15]]) ^ session.address.port())
        % PERMISSION_CACHE_ENTRIES;
    let bit = 1 << access as u8;
    ENTRIES.with_borrow_mut(|entries| {
        let entry = match &mut entries[slot] {
            Some(entry) if entry.key == key && entry.principal == session.principal => entry,
            other => other.insert(Entry { key, principal: session.principal.clone(), allowed: 0 }),
        };
        if entry.allowed & bit == 0 && decide() {
            entry.allowed |= bit;
        }
        entry.allowed & bit != 0
    })
}
