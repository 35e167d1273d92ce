//! Generates random ids from the kernel's random source.

use std::io;

use reactor::blocking::random_bytes;
use wire::kafka::Uuid;

/// Returns a random UUID (RFC 9562, version 4).
///
/// The version and variant bits keep it distinct from Kafka's reserved ids, zero and one. As in Kafka, its
/// text form never starts with a dash.
///
/// # Errors
/// Fails if the kernel's random source cannot be read.
pub(super) fn uuid() -> io::Result<Uuid> {
    loop {
        let mut bytes: [u8; 16] = random_bytes()?;
        bytes[6] = bytes[6] & 0x0f | 0x40;
        bytes[8] = bytes[8] & 0x3f | 0x80;
        // The first six bits are the first base64 character, and 62 encodes the dash.
        if bytes[0] >> 2 != 62 {
            return Ok(Uuid(bytes));
        }
    }
}
