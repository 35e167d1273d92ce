//! The number that clients know as `commitLogOffset`.

use std::fmt::{self, Display};
use std::net::SocketAddrV4;

use wire::kafka::Uuid;

/// Names a record in 63 bits, because some clients return nothing else about a message, not even its topic.
///
/// The upper 31 bits are the *tag* of its partition: the leading 31 bits of the topic ID plus the partition's index,
/// wrapping. The lower 32 bits are those of its offset. Tags can collide, and a client can forge any locator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Locator(pub i64);

impl Locator {
    /// Returns the locator of the record at `offset`, which is never negative.
    pub fn new(topic_id: Uuid, partition: i32, offset: i64) -> Self {
        let first_tag = (u128::from_be_bytes(topic_id.0) >> 97) as u32;
        let tag = first_tag.wrapping_add(partition as u32) & 0x7fff_ffff;
        Self((i64::from(tag) << 32) | i64::from(offset as u32))
    }

    /// Returns the tag of the partition. That of a negative locator has 32 bits, and belongs to no partition.
    pub fn tag(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// Returns the lower 32 bits of the offset.
    pub fn low_offset(self) -> u32 {
        self.0 as u32
    }

    /// Returns the offset message ID: the address, the port and the locator as 32 hexadecimal digits.
    pub fn message_id(self, store_host: SocketAddrV4) -> impl Display {
        let host = (u128::from(store_host.ip().to_bits()) << 32) | u128::from(store_host.port());
        let id = (host << 64) | u128::from(self.0 as u64);
        fmt::from_fn(move |formatter| write!(formatter, "{id:032X}"))
    }
}
