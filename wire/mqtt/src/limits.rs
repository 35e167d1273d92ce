//! The limits of the decoder.

/// The number of levels in a topic name or filter.
pub const TOPIC_LEVELS_MAX: usize = 128;
/// The size of the properties of one packet or will.
pub const PROPERTIES_BYTES_MAX: usize = 128 << 10;
/// The number of filters in one SUBSCRIBE or UNSUBSCRIBE packet.
pub const PACKET_FILTERS_MAX: usize = 10_000;
