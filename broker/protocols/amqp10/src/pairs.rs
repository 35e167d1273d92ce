//! Finds the link on which a management request gets its response.
//!
//! The two links of a pair have the same name and opposite directions (OASIS AMQP Request-Response Messaging with Link
//! Pairing, section 2).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use wire::kafka::Str;

use crate::link::Link;

/// The response links of one connection, by name, channel and serial number.
#[derive(Default)]
pub(crate) struct Pairs(RefCell<BTreeMap<(Str, u16, u64), Weak<Link>>>);

impl Pairs {
    pub(crate) fn insert(&self, responses: &Rc<Link>) {
        self.0.borrow_mut().insert(key(responses), Rc::downgrade(responses));
    }

    pub(crate) fn remove(&self, responses: &Link) {
        self.0.borrow_mut().remove(&key(responses));
    }

    /// Returns the newest response link that has the name and the session of a request link.
    pub(crate) fn partner_of(&self, requests: &Link) -> Option<Rc<Link>> {
        let (name, channel, _) = key(requests);
        self.0.borrow().range((name.clone(), channel, 0)..=(name, channel, u64::MAX)).next_back()?.1.upgrade()
    }
}

fn key(link: &Link) -> (Str, u16, u64) {
    (link.name().clone(), link.transport().channel, link.serial())
}
