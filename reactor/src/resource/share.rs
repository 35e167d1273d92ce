//! The rule by which holders share a limit: each may take only a multiple of what it leaves free.
//!
//! No one is limited while plenty is free, a holder that has little always finds room, and nothing is evicted (Choudhury
//! and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998).

/// How much of a limit one holder may take, as a multiple of what remains free. All amounts have the unit of the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share(usize);

impl Share {
    /// A holder may take as much as it leaves free. The first stops at half of the limit, and the next at half of the rest.
    pub const HALF: Self = Self(1);
    /// The share of a network address, which can stand for any number of clients.
    pub const ADDRESS: Self = Self(crate::limits::USAGE_LIMIT_FACTORS[2]);

    /// Returns the share of a holder that may take `factor` times as much as it leaves free.
    pub const fn times_free(factor: usize) -> Self {
        Self(factor)
    }

    /// Returns whether a holder may have `held` while `free` remains.
    #[inline]
    pub fn allows(self, held: usize, free: usize) -> bool {
        held <= free.saturating_mul(self.0)
    }

    /// Returns how much a holder may add to `held`, out of `free`. The part that it must leave is rounded down.
    #[inline]
    pub fn room(self, held: usize, free: usize) -> usize {
        free.saturating_sub(held.saturating_add(free) / (self.0 + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_ends_where_the_share_does() {
        assert_eq!([0, 300, 500, 900].map(|held| Share::HALF.room(held, 1_000 - held)), [500, 200, 0, 0]);
        assert!(Share::HALF.allows(500, 500) && !Share::HALF.allows(501, 499));
        assert_eq!([64, 650].map(|free| Share::ADDRESS.room(0, free)), [64, 640]);
    }
}
