//! Keeps one copy of a message body for all of its users on a shard.
//!
//! The copies of a broadcast arrive separately, from any shard or node and from disk. They are therefore matched by
//! their content: a checksum finds the candidate, and a comparison confirms it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use broker_ledger::Charge;
use bytes::Bytes;

/// The length and the CRC-32C of a body.
type Fingerprint = (usize, u32);

/// A set of bodies that are in use. Clones refer to the same set.
#[derive(Clone, Default)]
pub struct SharedBodies(Rc<RefCell<BTreeMap<Fingerprint, Weak<SharedBody>>>>);

/// A body in a buffer of its own. It leaves its set when the last reference is dropped.
pub struct SharedBody {
    bytes: Bytes,
    fingerprint: Fingerprint,
    set: SharedBodies,
    _memory: Option<Charge>,
    /// Whether one of its [`BodyReference`]s accounts for it.
    has_payer: Cell<bool>,
}

/// A reference to a body without a charge of its own. One reference at a time accounts for the whole body.
pub struct BodyReference {
    body: Rc<SharedBody>,
    is_payer: Cell<bool>,
}

impl SharedBodies {
    /// Returns the copy of `body`. If there is none yet, makes one and keeps the result of `charge` with it.
    pub fn share(&self, body: &[u8], charge: impl FnOnce() -> Option<Charge>) -> Rc<SharedBody> {
        let fingerprint = (body.len(), wire::checksum::crc32c(body));
        let known = self.0.borrow().get(&fingerprint).and_then(Weak::upgrade);
        known.filter(|known| known.bytes == body).unwrap_or_else(|| {
            let bytes = Bytes::copy_from_slice(body);
            let shared = Rc::new(SharedBody {
                bytes,
                fingerprint,
                set: self.clone(),
                _memory: charge(),
                has_payer: Cell::new(false),
            });
            self.0.borrow_mut().insert(fingerprint, Rc::downgrade(&shared));
            shared
        })
    }
}

impl SharedBody {
    /// Returns the content.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

impl BodyReference {
    /// Creates a reference that accounts for nothing yet.
    pub fn new(body: Rc<SharedBody>) -> Self {
        Self { body, is_payer: Cell::new(false) }
    }

    /// Returns the size of the body in bytes, or 0 while another reference accounts for it.
    pub fn claim_bytes(&self) -> usize {
        if !self.body.has_payer.replace(true) {
            self.is_payer.set(true);
        }
        if self.is_payer.get() { self.body.bytes.len() } else { 0 }
    }
}

impl Drop for BodyReference {
    fn drop(&mut self) {
        if self.is_payer.get() {
            self.body.has_payer.set(false);
        }
    }
}

impl Drop for SharedBody {
    fn drop(&mut self) {
        let mut set = self.set.0.borrow_mut();
        // Another body with the same fingerprint may have taken the entry.
        if set.get(&self.fingerprint).is_some_and(|entry| entry.strong_count() == 0) {
            set.remove(&self.fingerprint);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_bodies_are_shared_even_if_their_checksums_collide() {
        // All strings that end with their own CRC have the same CRC.
        let [one, two] =
            [b"one", b"two"].map(|text| [&text[..], &wire::checksum::crc32c(text).to_le_bytes()].concat());
        let bodies = SharedBodies::default();
        let [first, again, other] = [&one, &one, &two].map(|body| bodies.share(body, || None));
        assert!(Rc::ptr_eq(&first, &again));
        assert_eq!((other.fingerprint, &other.bytes[..]), (first.fingerprint, &two[..]));
        drop((first, again));
        assert!(Rc::ptr_eq(&other, &bodies.share(&two, || None)));
        drop(other);
        assert!(bodies.0.borrow().is_empty());
    }
}
