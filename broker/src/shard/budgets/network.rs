//! What of a client's address counts when clients take turns and have shares.

use std::net::IpAddr;

/// What an address cannot change by itself: of IPv6 the first half.
pub fn network(address: IpAddr) -> u64 {
    match address.to_canonical() {
        IpAddr::V4(address) => u64::from(address.to_bits()),
        IpAddr::V6(address) => (address.to_bits() >> 64) as u64,
    }
}
