//! CRC-32C, the checksum of record batches and of the broker's own files.

use crc_fast::{CrcAlgorithm, Digest};

/// Returns the CRC-32C of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Returns the CRC-32C of some bytes whose own is `crc`, followed by `bytes`.
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!crc));
    digest.update(bytes);
    digest.finalize() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_matches_rfc_3720_at_every_split() {
        let bytes: Vec<u8> = (0..32).collect();
        for split in 0..=bytes.len() {
            assert_eq!(crc32c_append(crc32c(&bytes[..split]), &bytes[split..]), 0x46dd_794e);
        }
    }
}
