//! New member ids: a prefix that people recognise and a random UUID (RFC 9562, version 4).

use ring::hmac;
use wire::kafka::Str;

use crate::coordinator::limits;

/// A seeded source of member ids. Two sources with different seeds do not meet, and no id tells of the next: clients
/// may choose ids too, and would take that.
#[derive(Debug)]
pub(super) struct MemberIds {
    key: hmac::Key,
    count: u64,
}

impl MemberIds {
    /// Seeds should come from the system's randomness; tests give fixed ones.
    pub(super) fn new(seed: [u64; 2]) -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, seed.map(u64::to_le_bytes).as_flattened()), count: 0 }
    }

    /// `prefix-uuid`, where the prefix is the client's id, or the instance id of a static member; of a long one the
    /// beginning.
    pub(super) fn next(&mut self, prefix: &str) -> Str {
        let prefix = beginning(prefix, limits::MEMBER_ID_PREFIX_BYTES_MAX);
        self.count += 1;
        let drawn = hmac::sign(&self.key, &self.count.to_le_bytes());
        let (words, _) = drawn.as_ref().as_chunks();
        let high = (u64::from_le_bytes(words[0]) & !0xf000) | 0x4000;
        let low = (u64::from_le_bytes(words[1]) & !(0b11 << 62)) | 0b10 << 62;
        let (first, second, third) = (high >> 32, high >> 16 & 0xffff, high & 0xffff);
        let (fourth, fifth) = (low >> 48, low & 0xffff_ffff_ffff);
        Str::from(format!("{prefix}-{first:08x}-{second:04x}-{third:04x}-{fourth:04x}-{fifth:012x}"))
    }

    /// One whose last digits say when it was given out, so that nobody has to remember it: see [`is_older`].
    pub(super) fn next_dated(&mut self, prefix: &str, now_ms: i64) -> Str {
        let id = self.next(prefix);
        Str::from(format!("{}{:08x}", &id[..id.len() - DATE_DIGITS], now_ms as u32))
    }
}

const DATE_DIGITS: usize = 8;

/// Whether an id was given out longer ago than this. One that has no date, or that of another node, is next to always.
pub(super) fn is_older(id: &str, now_ms: i64, age_ms: i32) -> bool {
    let date = id.len().checked_sub(DATE_DIGITS).and_then(|at| u32::from_str_radix(id.get(at..)?, 16).ok());
    date.is_some_and(|date| (now_ms as u32).wrapping_sub(date) >= age_ms as u32)
}

/// The beginning of a text, so many bytes at most.
pub(super) fn beginning(text: &str, bytes_max: usize) -> &str {
    let mut end = text.len().min(bytes_max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

/// The length of an id that is made of this name.
pub(super) fn id_bytes(name: &str) -> usize {
    const UUID_BYTES: usize = 36;
    beginning(name, limits::MEMBER_ID_PREFIX_BYTES_MAX).len() + 1 + UUID_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_have_the_form_of_a_random_uuid_and_do_not_repeat() {
        let mut ids = MemberIds::new([1, 2]);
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
    fn an_id_fits_into_a_record_whatever_the_client_calls_itself() {
        let id = MemberIds::new([1, 2]).next(&"ä".repeat(16_000));
        assert_eq!(id.len(), 254 + 37);
    }
}
