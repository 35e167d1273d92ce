//! The number that clients know as `commitLogOffset`.

use std::fmt::{self, Display};
use std::net::SocketAddrV4;

use wire::kafka::Uuid;

/// Names a record, because some clients return nothing else about a message, not even its topic. It has 53 bits,
/// because JavaScript clients keep it in a floating-point number.
///
/// The upper bits are the *tag* of its partition: the leading bits of the topic ID plus the partition's index,
/// wrapping. The lower bits are those of its offset. Tags can collide, and a client can forge any locator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Locator(pub i64);

impl Locator {
    /// The width of the tag.
    pub const TAG_BITS: u32 = 24;
    /// The distance between two offsets of a partition that have the same locator.
    pub const OFFSET_PERIOD: i64 = 1 << (f64::MANTISSA_DIGITS - Self::TAG_BITS);

    /// Returns the locator of the record at `offset`, which is never negative.
    pub fn new(topic_id: Uuid, partition: i32, offset: i64) -> Self {
        let first_tag = (u128::from_be_bytes(topic_id.0) >> (u128::BITS - Self::TAG_BITS)) as i64;
        let tag = (first_tag + i64::from(partition)).rem_euclid(1 << Self::TAG_BITS);
        Self(tag * Self::OFFSET_PERIOD + offset.rem_euclid(Self::OFFSET_PERIOD))
    }

    /// Returns the tag of the partition. That of a locator outside the range of 53 bits exceeds [`Self::TAG_BITS`].
    pub fn tag(self) -> u32 {
        u32::try_from(self.0.div_euclid(Self::OFFSET_PERIOD)).unwrap_or(u32::MAX)
    }

    /// Returns the offset modulo [`Self::OFFSET_PERIOD`].
    pub fn low_offset(self) -> u32 {
        self.0.rem_euclid(Self::OFFSET_PERIOD) as u32
    }

    /// Returns the offset message ID: the address, the port and the locator as 32 hexadecimal digits.
    pub fn message_id(self, store_host: SocketAddrV4) -> impl Display {
        let host = (u128::from(store_host.ip().to_bits()) << 32) | u128::from(store_host.port());
        let id = (host << 64) | u128::from(self.0 as u64);
        fmt::from_fn(move |formatter| write!(formatter, "{id:032X}"))
    }
}
