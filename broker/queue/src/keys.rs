//! The unfinished records of each key, for delivery in key order.
//!
//! With [`DeliveryOrder::Key`](crate::DeliveryOrder), only the first record of a key is ever delivered. A
//! message group also has an *owner*: the holder of its delivered records, which may take further ones. Those
//! are *offered* to it, because they are blocked for everyone else.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Maps between offsets and key hashes. Keys with equal hashes are ordered as if they were one key. `H` identifies a
/// holder.
#[derive(Debug, Clone)]
pub struct Keys<H> {
    by_offset: BTreeMap<i64, u64>,
    /// The records that are neither held nor accepted.
    by_key: BTreeSet<(u64, i64)>,
    held: BTreeSet<i64>,
    owners: BTreeMap<u64, Owner<H>>,
    offers: BTreeSet<(H, i64)>,
    /// The holders that get one record of a key at a time.
    serial: BTreeSet<H>,
}

#[derive(Debug, Clone)]
struct Owner<H> {
    holder: H,
    held: u64,
    /// The number of its records that are finished but not removed yet.
    accepted: u64,
    offer: Option<i64>,
    /// A record that the holder's selector does not match.
    declined: Option<i64>,
}

impl<H> Default for Keys<H> {
    fn default() -> Self {
        let (by_offset, by_key, held, owners, offers, serial) = Default::default();
        Self { by_offset, by_key, held, owners, offers, serial }
    }
}

impl<H: Clone + Ord> Keys<H> {
    /// Returns whether no record has a key.
    pub fn is_empty(&self) -> bool {
        self.by_offset.is_empty()
    }

    /// Returns an estimate of the heap memory in use.
    pub fn memory_bytes(&self) -> usize {
        self.by_offset.len() * 64 + self.owners.len() * 192 + self.serial.len() * 32
    }

    /// Returns the key of a record, if that is known.
    pub fn key_of(&self, offset: i64) -> Option<u64> {
        self.by_offset.get(&offset).copied()
    }

    /// Returns the offsets in `range` that have a key.
    pub fn within(&self, range: Range<i64>) -> impl DoubleEndedIterator<Item = i64> {
        self.by_offset.range(range).map(|(offset, _)| *offset)
    }

    /// Adds a record that is not held, unless it is known already.
    pub fn insert(&mut self, offset: i64, key: u64) {
        if self.by_offset.insert(offset, key).is_none() {
            self.by_key.insert((key, offset));
        }
    }

    /// Forgets a record, and returns its key.
    pub fn remove(&mut self, offset: i64) -> Option<u64> {
        self.release(offset);
        let key = self.by_offset.remove(&offset)?;
        if !self.by_key.remove(&(key, offset)) {
            self.change_owner(key, |owner| owner.accepted -= 1);
        }
        Some(key)
    }

    /// Sets whether a holder must finish each record of a key before it gets the next.
    pub fn set_serial(&mut self, holder: &H, is_serial: bool) {
        if is_serial {
            self.serial.insert(holder.clone());
        } else {
            self.serial.remove(holder);
        }
    }

    /// Returns whether a holder may take the record at `offset`, which need not be known yet.
    pub fn admits(&self, holder: &H, offset: i64, key: u64) -> bool {
        self.first_of(key).is_none_or(|first| first >= offset)
            && self
                .owners
                .get(&key)
                .is_none_or(|owner| owner.holder == *holder && owner.takes_more(&self.serial))
    }

    /// Makes a holder the owner of a record's key, if the record has one.
    pub fn hold(&mut self, holder: &H, offset: i64) {
        let Some(key) = self.key_of(offset).filter(|key| self.by_key.remove(&(*key, offset))) else { return };
        self.held.insert(offset);
        self.owners.entry(key).or_insert_with(|| Owner {
            holder: holder.clone(),
            held: 0,
            accepted: 0,
            offer: None,
            declined: None,
        });
        self.change_owner(key, |owner| (owner.holder, owner.held) = (holder.clone(), owner.held + 1));
    }

    /// Makes a held record block the later ones of its key again.
    pub fn release(&mut self, offset: i64) {
        if let Some(key) = self.key_of(offset).filter(|_| self.held.remove(&offset)) {
            self.by_key.insert((key, offset));
            self.change_owner(key, |owner| owner.held -= 1);
        }
    }

    /// Must follow each change to the records of a key. If the first waiting one is blocked, offers it to the owner, or
    /// returns it if there is none. The caller must then make it available.
    pub fn review(&mut self, key: u64, is_blocked: impl FnOnce(i64) -> bool) -> Option<i64> {
        self.change_owner(key, |_| ());
        let first = self.first_of(key).and_then(|first| is_blocked(first).then_some(first))?;
        let Some(owner) = self.owners.get_mut(&key) else { return Some(first) };
        if owner.takes_more(&self.serial) && owner.declined != Some(first) {
            owner.offer = Some(first);
            self.offers.insert((owner.holder.clone(), first));
        }
        None
    }

    /// Returns the oldest blocked record that a holder may take.
    pub fn offer_for(&self, holder: &H) -> Option<i64> {
        if self.offers.is_empty() {
            return None;
        }
        self.offers.range((holder.clone(), i64::MIN)..=(holder.clone(), i64::MAX)).next().map(|offer| offer.1)
    }

    /// Stops offering a record to a holder whose selector does not match it.
    pub fn decline(&mut self, holder: &H, offset: i64) {
        if let Some(key) = self.key_of(offset)
            && self.first_of(key) == Some(offset)
            && self.owners.get(&key).is_some_and(|owner| owner.holder == *holder)
        {
            self.change_owner(key, |owner| owner.declined = Some(offset));
        }
    }

    /// Finishes a held record. Its key keeps its owner until [`Self::remove`].
    pub(crate) fn accept(&mut self, offset: i64) {
        if let Some(key) = self.key_of(offset).filter(|_| self.held.remove(&offset)) {
            self.change_owner(key, |owner| {
                (owner.held, owner.accepted) = (owner.held - 1, owner.accepted + 1);
            });
        }
    }

    /// Returns the earlier record that the record at `offset` must wait for, if there is one.
    pub(crate) fn blocker_of(&self, offset: i64) -> Option<i64> {
        self.first_of(self.key_of(offset)?).filter(|first| *first != offset)
    }

    fn first_of(&self, key: u64) -> Option<i64> {
        self.by_key.range((key, i64::MIN)..=(key, i64::MAX)).next().map(|(_, offset)| *offset)
    }

    /// Withdraws the offer of a key's owner, changes the owner, and removes it if it has no records left.
    fn change_owner(&mut self, key: u64, change: impl FnOnce(&mut Owner<H>)) {
        let Some(owner) = self.owners.get_mut(&key) else { return };
        if let Some(offset) = owner.offer.take() {
            self.offers.remove(&(owner.holder.clone(), offset));
        }
        change(owner);
        if owner.held + owner.accepted == 0 {
            self.owners.remove(&key);
        }
    }
}

impl<H: Ord> Owner<H> {
    fn takes_more(&self, serial: &BTreeSet<H>) -> bool {
        self.held == 0 || !serial.contains(&self.holder)
    }
}
