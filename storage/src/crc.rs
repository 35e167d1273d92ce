//! Computes the CRC-32C of concatenated byte strings from the CRCs of their parts.
//!
//! CRCs are polynomials over GF(2), with the coefficient of x^0 in the highest bit, as in hardware. This
//! crate forbids `unsafe` and so cannot use PCLMULQDQ. Instead, a carry-less product is built from integer
//! multiplications with gaps for the carries, and reduced with the CRC instruction itself. The `crc-fast`
//! crate's `checksum_combine` squares matrices, which is slower than checksumming a batch.

use wire::kafka::record_batch::{BatchHeader, CRC_COVERS_FROM, HEADER_LEN};

use crate::limits::COMMIT_BYTES_MAX;

/// The polynomial P, without its x^32 term.
const POLYNOMIAL: u32 = 0x82F6_3B78;
/// The polynomial x^0.
const ONE: u32 = 1 << 31;
/// Lengths are split into digits of this many bits. More bits mean fewer multiplications but a larger table.
const DIGIT_BITS: usize = 5;
/// The number of digits in a length.
const DIGITS: usize = 7;
/// The number of digits needed for any length within a commit.
const COMMIT_DIGITS: usize = 4;
const RADIX: usize = 1 << DIGIT_BITS;

/// `POWERS[place][digit]` is x^(8 · digit · RADIX^place) mod P. The table takes 896 bytes.
static POWERS: [[u32; RADIX]; DIGITS] = powers();

const _: () = assert!(COMMIT_BYTES_MAX <= 1 << (DIGIT_BITS * COMMIT_DIGITS));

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

/// Multiplies modulo P, bit by bit. Used to build the table.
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

/// Returns the CRC of the concatenation of two byte strings, given their CRCs and the length of the second,
/// which must be below 2^35.
///
/// The operation is its own inverse: given the CRC of the concatenation as `second`, it returns the CRC of
/// the second string.
pub(crate) fn combine(first: u32, second: u32, length: usize) -> u32 {
    assert!(length < 1 << (DIGIT_BITS * DIGITS));
    let power = |place: usize| POWERS[place][length >> (place * DIGIT_BITS) & (RADIX - 1)];
    // Only one of these multiplications depends on `first`, so the rest can run in parallel.
    let mut high = product(power(1), product(power(2), power(3)));
    if length >> (DIGIT_BITS * COMMIT_DIGITS) > 0 {
        high = (COMMIT_DIGITS..DIGITS).fold(high, |high, place| product(high, power(place)));
    }
    product(product(first, power(0)), high) ^ second
}

/// Returns the CRC that a batch has after its `original` header is replaced by `header`. The batch length
/// must not change.
pub fn crc_with_header(header: &BatchHeader, original: &BatchHeader) -> u32 {
    let covered = |header: &BatchHeader| wire::checksum::crc32c(&header.to_bytes()[CRC_COVERS_FROM..]);
    // Propagate the difference between the headers through the rest of the batch.
    combine(covered(header) ^ covered(original), original.crc, original.size - HEADER_LEN)
}

/// Multiplies modulo P.
fn product(a: u32, b: u32) -> u32 {
    // Shift by one so that the upper half holds the powers below x^32.
    let whole = carryless_product(a, b) << 1;
    let (low_powers, high_powers) = ((whole >> 32) as u32, whole as u32);
    // The CRC of four bytes multiplies them by x^32 mod P. The negations undo the CRC's initial and final
    // inversion.
    low_powers ^ !wire::checksum::crc32c_append(!0, &high_powers.to_le_bytes())
}

/// Returns the 63-bit carry-less product. Each partial factor keeps every fourth bit, so a column sums at
/// most 8 ones and its carries stay in the three bits above it, which are then masked off (as in `BearSSL`'s
/// GHASH).
fn carryless_product(a: u32, b: u32) -> u64 {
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
    use fastrand::Rng;

    use super::*;

    #[test]
    fn combine_matches_crc_fast() {
        let mut rng = Rng::with_seed(2);
        let places = (0..DIGITS).flat_map(|place| (0..RADIX).map(move |digit| digit << (place * DIGIT_BITS)));
        let mut lengths: Vec<usize> = places.chain([COMMIT_BYTES_MAX - 1]).collect();
        lengths.extend((0..3_000).map(|_| rng.usize(..COMMIT_BYTES_MAX)));
        lengths.extend((0..300).map(|_| rng.usize(..1 << 31)));
        for length in lengths {
            let (first, second) = (rng.u32(..), rng.u32(..));
            // For an empty second string, the crate returns the first CRC regardless of the second.
            let second = if length == 0 { 0 } else { second };
            let expected = crc_fast::checksum_combine(
                crc_fast::CrcAlgorithm::Crc32Iscsi,
                first.into(),
                second.into(),
                length as u64,
            ) as u32;
            assert_eq!(combine(first, second, length), expected, "{first:#x} {second:#x} {length}");
        }
    }

    #[test]
    fn product_matches_bitwise_product() {
        let single = (0..32).flat_map(|i| (0..32).map(move |j| (1 << i, 1 << j)));
        let mut rng = Rng::with_seed(3);
        let any = (0..100_000).map(|_| (rng.u32(..), rng.u32(..)));
        for (a, b) in single.chain(any).chain([(0, !0), (!0, !0), (!0, ONE)]) {
            assert_eq!(product(a, b), product_by_bits(a, b), "{a:#x} {b:#x}");
        }
    }
}
