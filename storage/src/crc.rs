//! CRC-32C of byte strings that are joined, from the CRCs of their parts.
//!
//! CRCs are polynomials over GF(2) with the coefficient of x^0 in the highest bit, as hardware has them. The product of
//! two is made of integer multiplications with holes for the carries, and reduced by the CRC instruction itself, for
//! this crate has no `unsafe` and so no PCLMULQDQ; the `combine` of the CRC's crate squares matrices, which takes longer
//! than to read a commit. `prints_what_known_crcs_save` has the figures.

use wire::kafka::record_batch::{BatchHeader, CRC_COVERS_FROM, HEADER_LEN};

use crate::limits::COMMIT_BYTES_MAX;

/// P without its x^32.
const POLYNOMIAL: u32 = 0x82F6_3B78;
/// x^0.
const ONE: u32 = 1 << 31;
/// Lengths are taken apart into digits of this many bits,
const DIGIT_BITS: usize = 5;
/// and this many of them. The more bits, the fewer multiplications and the larger the table.
const DIGITS: usize = 7;
/// So many are enough for what is in a commit.
const DIGITS_OF_COMMITS: usize = 4;
const RADIX: usize = 1 << DIGIT_BITS;

/// By digit and its place in a length: x^(8 · digit · RADIX^place) mod P. 896 bytes.
static POWERS: [[u32; RADIX]; DIGITS] = powers();

const _: () = assert!(COMMIT_BYTES_MAX <= 1 << (DIGIT_BITS * DIGITS_OF_COMMITS));

const fn powers() -> [[u32; RADIX]; DIGITS] {
    let mut powers = [[ONE; RADIX]; DIGITS];
    let mut step = ONE >> 8;
    let mut place = 0;
    while place < DIGITS {
        let mut digit = 1;
        while digit < RADIX {
            powers[place][digit] = product_by_bits(powers[place][digit - 1], step);
            digit += 1;
        }
        step = product_by_bits(powers[place][RADIX - 1], step);
        place += 1;
    }
    powers
}

/// The product mod P, bit by bit, for the table.
const fn product_by_bits(a: u32, b: u32) -> u32 {
    let (mut product, mut shifted, mut power) = (0, b, 0);
    while power < 32 {
        if a & (ONE >> power) != 0 {
            product ^= shifted;
        }
        let carried = shifted & 1 != 0;
        shifted = (shifted >> 1) ^ if carried { POLYNOMIAL } else { 0 };
        power += 1;
    }
    product
}

/// The CRC of two byte strings, one behind the other, of their CRCs and the length of the second, which is below 2^35. Given the
/// CRC of both together for that of the second, it is that of the second.
pub(crate) fn combined(first: u32, second: u32, length: usize) -> u32 {
    assert!(length < 1 << (DIGIT_BITS * DIGITS));
    let power = |place: usize| POWERS[place][length >> (place * DIGIT_BITS) & (RADIX - 1)];
    // All but one of these do not wait for `first`.
    let mut high = product(power(1), product(power(2), power(3)));
    if length >> (DIGIT_BITS * DIGITS_OF_COMMITS) > 0 {
        high = (DIGITS_OF_COMMITS..DIGITS).fold(high, |high, place| product(high, power(place)));
    }
    product(product(first, power(0)), high) ^ second
}

/// The checksum of a batch that gets another header, of the same length, instead of its own.
pub fn crc_with(header: &BatchHeader, own: &BatchHeader) -> u32 {
    let covered = |header: &BatchHeader| crc32c::crc32c(&header.to_bytes()[CRC_COVERS_FROM..]);
    // Their difference goes through what follows.
    combined(covered(header) ^ covered(own), own.crc, own.size - HEADER_LEN)
}

/// The product mod P.
fn product(a: u32, b: u32) -> u32 {
    // One more place up, so that the higher half is that of the powers below x^32.
    let whole = product_in_full(a, b) << 1;
    let (low_powers, high_powers) = ((whole >> 32) as u32, whole as u32);
    // A CRC of four bytes multiplies them by x^32 mod P; ours has no inversion at either end.
    low_powers ^ !crc32c::crc32c_append(!0, &high_powers.to_le_bytes())
}

/// The product of 63 bits. In a factor every fourth bit is kept, so that a column adds up at most 8 ones and its carries
/// stay in the three bits above it, which are then dropped (as in `BearSSL`'s GHASH).
fn product_in_full(a: u32, b: u32) -> u64 {
    const EVERY_FOURTH: u64 = 0x1111_1111_1111_1111;
    let every_fourth = |factor: u32| [0, 1, 2, 3].map(|lane| u64::from(factor) & (EVERY_FOURTH << lane));
    let (a, b) = (every_fourth(a), every_fourth(b));
    let mut product = 0;
    for lane in 0..4 {
        let column = (0..4).fold(0, |sum, i| sum ^ (a[i] * b[(4 + lane - i) % 4]));
        product |= column & (EVERY_FOURTH << lane);
    }
    product
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seeded::Random;

    #[test]
    fn crcs_combine_as_their_own_crate_combines_them() {
        let mut random = Random::new(2);
        let places = (0..DIGITS).flat_map(|place| (0..RADIX).map(move |digit| digit << (place * DIGIT_BITS)));
        let mut lengths: Vec<usize> = places.chain([COMMIT_BYTES_MAX - 1]).collect();
        lengths.extend((0..3_000).map(|_| random.below(COMMIT_BYTES_MAX as u64) as usize));
        lengths.extend((0..300).map(|_| random.below(1 << 31) as usize));
        for length in lengths {
            let (first, second) = (random.next() as u32, random.next() as u32);
            // The crate gives the first CRC back for a second string of no bytes, whatever its CRC.
            let second = if length == 0 { 0 } else { second };
            let expected = crc32c::crc32c_combine(first, second, length);
            assert_eq!(combined(first, second, length), expected, "{first:#x} {second:#x} {length}");
        }
    }

    #[test]
    fn products_are_those_made_bit_by_bit() {
        let single = (0..32).flat_map(|i| (0..32).map(move |j| (1 << i, 1 << j)));
        let mut random = Random::new(3);
        let any = (0..100_000).map(|_| (random.next() as u32, random.next() as u32));
        for (a, b) in single.chain(any).chain([(0, !0), (!0, !0), (!0, ONE)]) {
            assert_eq!(product(a, b), product_by_bits(a, b), "{a:#x} {b:#x}");
        }
    }
}
