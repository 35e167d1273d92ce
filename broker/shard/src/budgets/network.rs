//! Maps a client's IP address to the key that is used for fair queuing and per-address limits.

use std::net::IpAddr;

/// Returns the part of `address` that a client cannot choose freely: the whole IPv4 address, or the /64
/// prefix of an IPv6 address.
pub fn network(address: IpAddr) -> u64 {
    match address.to_canonical() {
        IpAddr::V4(address) => u64::from(address.to_bits()),
        IpAddr::V6(address) => (address.to_bits() >> 64) as u64,
    }
}
