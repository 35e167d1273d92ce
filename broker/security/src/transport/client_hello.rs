//! Finds the record size that a client with a small receive buffer asks for in its `ClientHello`.
//!
//! rustls neither exposes nor acknowledges `max_fragment_length` (RFC 6066) and `record_size_limit` (RFC 8449). A
//! sender may always use smaller records, so the broker keeps to the size without having negotiated it. rustls
//! validates the message afterwards.

/// The size of the type, version and length of a record.
pub(super) const RECORD_HEADER_BYTES: usize = 5;
/// The most plaintext that any record can carry.
const FRAGMENT_BYTES_MAX: usize = 1 << 14;
/// The size of the message header, the version and the random value, with which a `ClientHello` starts.
const FIXED_BYTES: usize = 4 + 2 + 32;
const HANDSHAKE_RECORD: u8 = 22;
const MAX_FRAGMENT_LENGTH: u16 = 1;
const RECORD_SIZE_LIMIT: u16 = 28;

/// Returns whether a client's first bytes are a proper prefix of a handshake record.
pub(super) fn is_incomplete(received: &[u8]) -> bool {
    match *received {
        [HANDSHAKE_RECORD, _, _, high, low, ref fragment @ ..] => {
            (fragment.len() + 1..=FRAGMENT_BYTES_MAX).contains(&usize::from(u16::from_be_bytes([high, low])))
        }
        [] | [HANDSHAKE_RECORD, ..] => true,
        _ => false,
    }
}

/// Returns the most plaintext per record that the sender of this first record accepts, if that is less than usual.
pub(super) fn fragment_bytes_max(record: &[u8]) -> Option<usize> {
    let mut hello = record.get(RECORD_HEADER_BYTES + FIXED_BYTES..)?;
    // The session ID, the cipher suites and the compression methods.
    for length_bytes in [1, 2, 1] {
        take_vector(&mut hello, length_bytes)?;
    }
    let (mut extensions, mut limit) = (take_vector(&mut hello, 2)?, FRAGMENT_BYTES_MAX);
    while let Some((kind, rest)) = extensions.split_first_chunk() {
        extensions = rest;
        match (u16::from_be_bytes(*kind), take_vector(&mut extensions, 2)?) {
            (MAX_FRAGMENT_LENGTH, &[code @ 1..=4]) => limit = limit.min(256 << code),
            // In TLS 1.3, the value includes one byte for the content type.
            (RECORD_SIZE_LIMIT, &[high, low]) => {
                limit = limit.min(usize::from(u16::from_be_bytes([high, low])).max(64) - 1);
            }
            _ => {}
        }
    }
    (limit < FRAGMENT_BYTES_MAX).then_some(limit)
}

/// Removes a length of `length_bytes` bytes and the contents that follow it, and returns the latter.
fn take_vector<'a>(bytes: &mut &'a [u8], length_bytes: usize) -> Option<&'a [u8]> {
    let length = bytes.split_off(..length_bytes)?.iter().fold(0, |sum, byte| 256 * sum + usize::from(*byte));
    bytes.split_off(..length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(extensions: &[u8]) -> Vec<u8> {
        let body = [&[0; FIXED_BYTES][..], &[0, 0, 2, 0x13, 1, 1, 0, 0, extensions.len() as u8], extensions]
            .concat();
        [&[HANDSHAKE_RECORD, 3, 1, 0, body.len() as u8][..], &body].concat()
    }

    #[test]
    fn smallest_valid_request_applies() {
        let limit = |extensions: &[u8]| fragment_bytes_max(&hello(extensions));
        assert_eq!(limit(&[0, 23, 0, 0, 0, 1, 0, 1, 2]), Some(1024));
        assert_eq!(limit(&[0, 28, 0, 2, 2, 1, 0, 1, 0, 1, 4]), Some(512));
        assert_eq!(limit(&[0, 28, 0, 2, 0, 0]), Some(63));
        assert_eq!([limit(&[]), limit(&[0, 1, 0, 1, 200]), limit(&[0, 28, 0, 2, 0x40, 1])], [None; 3]);
    }

    #[test]
    fn only_a_partial_handshake_record_is_awaited() {
        let record = hello(&[0, 1, 0, 1, 2]);
        for end in 0..record.len() {
            assert!(is_incomplete(&record[..end]) && fragment_bytes_max(&record[..end]).is_none(), "{end}");
        }
        assert!(!is_incomplete(&record) && !is_incomplete(b"G") && !is_incomplete(&[22, 3, 1, 255, 255]));
    }
}
