//! The rights on topics that a thread has looked up lately, so that produce and fetch search no ACLs.
//!
//! An entry has all that its rights depend on, and counts only if all of that is the same. So nothing has to be forgotten when ACLs
//! change, a topic is deleted or a connection ends.

use std::cell::RefCell;
use std::net::IpAddr;

use wire::kafka::Uuid;

use super::{Edition, Rights};
use crate::limits::RIGHTS_REMEMBERED;
use crate::session::{Principal, Session};

#[derive(Clone)]
struct Entry {
    of: (Edition, Uuid, IpAddr),
    principal: Principal,
    rights: Rights,
}

thread_local! {
    static ENTRIES: RefCell<Vec<Option<Entry>>> = RefCell::new(vec![None; RIGHTS_REMEMBERED]);
}

/// What is remembered, or else what `search` says.
pub(super) fn rights(
    edition: Edition,
    session: &Session,
    topic: Uuid,
    search: impl FnOnce() -> Rights,
) -> Rights {
    let of = (edition, topic, session.address.ip());
    // Ids are random, and the port tells connections apart.
    let place = usize::from(u16::from_le_bytes([topic.0[14], topic.0[15]]) ^ session.address.port())
        % RIGHTS_REMEMBERED;
    ENTRIES.with_borrow_mut(|entries| match &mut entries[place] {
        Some(known) if known.of == of && known.principal == session.principal => known.rights,
        other => other.insert(Entry { of, principal: session.principal.clone(), rights: search() }).rights,
    })
}
