//! Generates member IDs: a recognizable prefix followed by a random UUID (RFC 9562, version 4).

use ring::hmac;
use wire::kafka::Str;

use crate::limits;

/// A seeded generator of member IDs.
///
/// Generators with different seeds do not collide. IDs are unpredictable, because clients can choose their
/// own and could otherwise claim the next one.
#[derive(Debug)]
pub(super) struct MemberIdGenerator {
    key: hmac::Key,
    count: u64,
}

impl MemberIdGenerator {
    /// Creates a generator. `seed` should come from the system's random source, except in tests.
    pub(super) fn new(seed: [u64; 2]) -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, seed.map(u64::to_le_bytes).as_flattened()), count: 0 }
    }

    /// Returns `prefix-uuid`. The prefix is the client ID or instance ID, truncated if it is too long.
    pub(super) fn next(&mut self, prefix: &str) -> Str {
        let prefix = truncate_str(prefix, limits::MEMBER_ID_PREFIX_BYTES_MAX);
        self.count += 1;
        let random = hmac::sign(&self.key, &self.count.to_le_bytes());
        let (words, _) = random.as_ref().as_chunks();
        let high = (u64::from_le_bytes(words[0]) & !0xf000) | 0x4000;
        let low = (u64::from_le_bytes(words[1]) & !(0b11 << 62)) | 0b10 << 62;
        let (first, second, third) = (high >> 32, high >> 16 & 0xffff, high & 0xffff);
        let (fourth, fifth) = (low >> 48, low & 0xffff_ffff_ffff);
        Str::from(format!("{prefix}-{first:08x}-{second:04x}-{third:04x}-{fourth:04x}-{fifth:012x}"))
    }

    /// Returns an ID whose last digits encode the time of issue, so that it need not be stored. See
    /// [`is_older_than`].
    pub(super) fn next_timestamped(&mut self, prefix: &str, now_ms: i64) -> Str {
        let id = self.next(prefix);
        Str::from(format!("{}{:08x}", &id[..id.len() - TIMESTAMP_DIGITS], now_ms as u32))
    }
}

const TIMESTAMP_DIGITS: usize = 8;

/// Returns whether `id` was issued at least `age_ms` ago.
///
/// An ID that has no timestamp or comes from another node almost always counts as older.
pub(super) fn is_older_than(id: &str, now_ms: i64, age_ms: i32) -> bool {
    let issued_ms =
        id.len().checked_sub(TIMESTAMP_DIGITS).and_then(|at| u32::from_str_radix(id.get(at..)?, 16).ok());
    issued_ms.is_some_and(|issued_ms| (now_ms as u32).wrapping_sub(issued_ms) >= age_ms as u32)
}

/// Returns the longest prefix of `text` that has at most `bytes_max` bytes and ends on a character boundary.
pub(super) fn truncate_str(text: &str, bytes_max: usize) -> &str {
    let mut end = text.len().min(bytes_max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

/// Returns the length of a member ID generated with this prefix.
pub(super) fn member_id_len(prefix: &str) -> usize {
    const UUID_BYTES: usize = 36;
    truncate_str(prefix, limits::MEMBER_ID_PREFIX_BYTES_MAX).len() + 1 + UUID_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_unique_v4_uuids() {
        let mut ids = MemberIdGenerator::new([1, 2]);
        let mut seen = std::collections::HashSet::new();
        for _ in 0..1000 {
            let id = ids.next("client");
            let uuid = id.strip_prefix("client-").unwrap().to_owned();
            assert_eq!(uuid.len(), 36);
            assert_eq!(uuid.as_bytes()[14], b'4');
            assert!(matches!(uuid.as_bytes()[19], b'8' | b'9' | b'a' | b'b'));
            assert!(seen.insert(uuid));
        }
    }

    #[test]
    fn long_prefix_is_truncated() {
        let id = MemberIdGenerator::new([1, 2]).next(&"ä".repeat(16_000));
        assert_eq!(id.len(), 254 + 37);
    }
}
