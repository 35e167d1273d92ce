//! Generates producer IDs.
//!
//! IDs are random, so that they do not collide with IDs from another cluster or from before a data loss or
//! restore, and cannot be guessed. A counter could issue an ID that another producer already uses, and the
//! new owner's first batch would be dropped as a duplicate.

use broker_shard::shard::Shard;
use reactor::blocking::random_bytes;
use tracing::error;
use wire::kafka::ErrorCode;

/// A bit that is set in every random non-transactional ID, placing it beyond the reach of counter-based
/// brokers.
const RANDOM_ID_BIT: i64 = 1 << 62;

/// The top bits of a transactional producer ID. Using such an ID requires permission on its transactional ID.
const TRANSACTIONAL_PREFIX: i64 = 0b0_0101;
const TRANSACTIONAL_SHIFT: u32 = 59;

/// Generates a producer ID with 59 random bits for a transactional producer.
pub fn generate_transactional(shard: &Shard) -> Result<i64, ErrorCode> {
    generate(shard)
        .map(|id| (id % (1 << TRANSACTIONAL_SHIFT)) | (TRANSACTIONAL_PREFIX << TRANSACTIONAL_SHIFT))
}

/// Returns whether `id` is in the range of transactional producer IDs.
pub fn is_transactional(id: i64) -> bool {
    id >> TRANSACTIONAL_SHIFT == TRANSACTIONAL_PREFIX
}

/// Generates a producer ID with 62 random bits for an idempotent producer.
pub fn generate(shard: &Shard) -> Result<i64, ErrorCode> {
    random_id().map_err(|cause| {
        if shard.log_limiter.allows() {
            error!(%cause, "failed to get random bytes from the kernel; cannot issue producer IDs");
        }
        ErrorCode::CoordinatorNotAvailable
    })
}

fn random_id() -> std::io::Result<i64> {
    random_bytes().map(|bytes| i64::from_be_bytes(bytes) & i64::MAX | RANDOM_ID_BIT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_unpredictable_and_outside_counter_range() {
        let ids: Vec<i64> = (0..1000).map(|_| random_id().unwrap()).collect();
        assert!(ids.iter().all(|id| *id >= RANDOM_ID_BIT));
        let near = |pair: &[i64]| pair[0].abs_diff(pair[1]) < 1 << 32;
        assert_eq!(ids.windows(2).filter(|pair| near(pair)).count(), 0);
    }
}
