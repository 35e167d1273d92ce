//! Fetches that found too few records again when some had come, and rest before they look once more.
//!
//! However many there are, together they take a part of the core. Addresses share it equally: the crowd of one lengthens its own rests.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use storage::Origin;

use crate::limits;

/// See the module.
#[derive(Default)]
pub struct Rests {
    /// How many rest, by the number of their address.
    at: RefCell<Vec<u32>>,
    /// Addresses at which some do.
    addresses: Cell<u32>,
}

/// One who is counted among them.
pub struct Resting<'a> {
    all: &'a Rests,
    address: usize,
}

impl Rests {
    /// A fetch of this client rests until the result is dropped.
    pub fn enter(&self, origin: Origin) -> Resting<'_> {
        let (address, mut at) = (origin.client().1, self.at.borrow_mut());
        if at.len() <= address {
            at.resize(address + 1, 0);
        }
        self.addresses.set(self.addresses.get() + u32::from(at[address] == 0));
        at[address] += 1;
        Resting { all: self, address }
    }

    /// For how long it does after a look that took so long.
    pub fn after(&self, origin: Origin, look: Duration) -> Duration {
        let own = self.at.borrow().get(origin.client().1).copied().unwrap_or(0);
        let addresses = self.addresses.get() + u32::from(own == 0);
        look.saturating_mul(limits::RESTS_A_LOOK.saturating_mul(own + 1).saturating_mul(addresses))
    }
}

impl Drop for Resting<'_> {
    fn drop(&mut self) {
        let mut at = self.all.at.borrow_mut();
        at[self.address] -= 1;
        self.all.addresses.set(self.all.addresses.get() - u32::from(at[self.address] == 0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crowd_lengthens_its_own_rests_and_counts_as_one_for_other_addresses() {
        let (rests, look) = (Rests::default(), Duration::from_micros(100));
        let (crowd, other) = (Origin::new([1, 1, 1]), Origin::new([2, 2, 2]));
        let alone = rests.after(other, look);
        let resting: Vec<_> = (0..999).map(|_| rests.enter(crowd)).collect();
        assert_eq!((rests.after(crowd, look), rests.after(other, look)), (1_000 * alone, 2 * alone));
        drop(resting);
        assert_eq!(rests.after(other, look), alone);
    }
}
