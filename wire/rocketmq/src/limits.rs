//! The limits of the wire format.

/// The largest frame, which is also the largest that the Java client accepts by default.
pub const FRAME_BYTES_MAX: usize = 16 << 20;
/// The largest header of a frame. JSON can take six bytes for each byte of a message's properties.
pub const HEADER_BYTES_MAX: usize = 256 << 10;
/// The maximum number of fields in a header.
pub const FIELDS_MAX: usize = 64;
/// The largest body of a message as it is stored. It leaves room for the rest of a frame.
pub const BODY_BYTES_MAX: usize = 15 << 20;
/// The largest JSON body of a request, which is enough to lock about 20,000 queues.
pub const JSON_BODY_BYTES_MAX: usize = 2 << 20;
/// The maximum size of a message's properties. Clients read it as a signed 16-bit number.
pub const PROPERTIES_BYTES_MAX: usize = i16::MAX as usize;
/// The longest topic name. Clients read its length as a signed byte.
pub const TOPIC_BYTES_MAX: usize = i8::MAX as usize;
/// The longest name of a producer or consumer group.
pub const GROUP_BYTES_MAX: usize = 255;
/// The maximum number of messages in a batch acknowledgement.
pub const BATCH_ACK_MESSAGES_MAX: usize = 4_096;

/// The input and the output of one step of zlib decompression.
pub(crate) const INFLATE_STEP_BYTES: usize = 16 << 10;
/// The number of characters up to which an error quotes a value.
pub(crate) const QUOTED_CHARS_MAX: usize = 64;
