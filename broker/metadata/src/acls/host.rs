//! The client addresses that an ACL applies to: all, one, or a subnet in CIDR notation (KIP-1276).

use std::net::IpAddr;
use std::str::FromStr;

use crate::records::acl::WILDCARD;

/// The length of the prefix that all IPv4-mapped IPv6 addresses share (RFC 4291).
const MAPPED_PREFIX_BITS: u32 = 96;

/// The parsed host of an ACL. Different notations of the same addresses compare equal.
///
/// An IPv4-mapped address stands for its IPv4 address, both in an ACL and for a client. Apart from that, a
/// subnet contains only addresses of its own family, so `::/0` contains no IPv4 client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Host {
    /// Every client.
    Any,
    /// The clients whose address starts with `prefix`. A single address is a subnet with a full prefix.
    Subnet {
        /// Whether the subnet has IPv4 addresses.
        is_ipv4: bool,
        /// The leading bits of the addresses, aligned to the left and padded with zeros.
        prefix: u128,
        /// The length of the prefix.
        bits: u32,
    },
}

/// A host that no client can ever match, such as a host name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected *, an IP address, or a subnet such as 10.0.0.0/8 or 2001:db8::/32")]
pub struct InvalidHost;

impl Host {
    /// Returns whether the ACL applies to a client at `address`.
    pub fn contains(self, address: IpAddr) -> bool {
        match self {
            Self::Any => true,
            Self::Subnet { bits, .. } => Self::subnet(address.to_canonical(), bits) == self,
        }
    }

    fn subnet(address: IpAddr, bits: u32) -> Self {
        let aligned = match address {
            IpAddr::V4(address) => u128::from(address.to_bits()) << MAPPED_PREFIX_BITS,
            IpAddr::V6(address) => address.to_bits(),
        };
        let mask = !u128::MAX.checked_shr(bits).unwrap_or(0);
        Self::Subnet { is_ipv4: address.is_ipv4(), prefix: aligned & mask, bits }
    }
}

impl FromStr for Host {
    type Err = InvalidHost;

    fn from_str(text: &str) -> Result<Self, InvalidHost> {
        if text == WILDCARD {
            return Ok(Self::Any);
        }
        let (address, bits) =
            text.split_once('/').map_or((text, None), |(address, bits)| (address, Some(bits)));
        let written: IpAddr = address.parse().map_err(|_| InvalidHost)?;
        let (address, bits_max) =
            (written.to_canonical(), if written.is_ipv4() { u32::BITS } else { u128::BITS });
        let bits = bits.map_or(Some(bits_max), |bits| bits.parse().ok()).filter(|bits| *bits <= bits_max);
        let skipped = if address == written { 0 } else { MAPPED_PREFIX_BITS };
        Ok(Self::subnet(address, bits.and_then(|bits| bits.checked_sub(skipped)).ok_or(InvalidHost)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnet_contains_exactly_the_addresses_with_its_prefix() {
        for (host, inside, outside) in [
            ("10.0.0.0/8", "10.255.255.255", "11.0.0.0"),
            ("10.1.2.3/8", "10.0.0.0", "9.255.255.255"),
            ("192.168.1.128/25", "::ffff:192.168.1.128", "192.168.1.127"),
            ("10.0.0.1/32", "10.0.0.1", "10.0.0.0"),
            ("0.0.0.0/0", "255.255.255.255", "::1"),
            ("::ffff:10.0.0.0/104", "10.9.9.9", "11.0.0.0"),
            ("2001:db8::/33", "2001:db8:7fff::1", "2001:db8:8000::"),
            ("a00::/8", "a00::1", "10.0.0.1"),
            ("::1/128", "::1", "::"),
            ("::/0", "ffff::", "::ffff:10.0.0.1"),
        ] {
            let contains = |address: &str| host.parse::<Host>().unwrap().contains(address.parse().unwrap());
            assert!(contains(inside) && !contains(outside), "{host}");
        }
    }

    #[test]
    fn host_that_no_client_can_have_is_invalid() {
        for host in [
            "",
            "localhost",
            "10.0.0.*",
            "10.0.0.0/",
            "10.0.0.0/33",
            "10.0.0.0/255.0.0.0",
            "10.0.0.1:9092",
            "::/129",
            "::ffff:10.0.0.0/8",
        ] {
            assert_eq!(host.parse::<Host>(), Err(InvalidHost), "{host}");
        }
    }
}
