//! Ids for producers.
//!
//! An id is drawn by chance, so that no client has it already: neither one of another cluster, nor of this one before its folder
//! was lost or taken from a backup, nor one that guesses what comes next. Who counts gives ids out that somebody else writes with,
//! and takes the first batch of their owner for a retry. Decision 0016.

use reactor::blocking::random_bytes;
use tracing::error;
use wire::kafka::ErrorCode;

use crate::shard::shard::Shard;

/// Set in all ids that are drawn: no broker that counts comes this far.
const DRAWN: i64 = 1 << 62;

/// The highest bits of those of transactional producers, which nobody may use without a right to their transactional id.
const TRANSACTIONAL: i64 = 0b0_0101;
const TRANSACTIONAL_SHIFT: u32 = 59;

/// One of 2^59.
pub fn draw_transactional(shard: &Shard) -> Result<i64, ErrorCode> {
    draw(shard).map(|id| (id % (1 << TRANSACTIONAL_SHIFT)) | (TRANSACTIONAL << TRANSACTIONAL_SHIFT))
}

/// Whether it is one of these.
pub fn is_transactional(id: i64) -> bool {
    id >> TRANSACTIONAL_SHIFT == TRANSACTIONAL
}

/// One of 2^62.
pub fn draw(shard: &Shard) -> Result<i64, ErrorCode> {
    fresh_id().map_err(|cause| {
        if shard.log_pace.allows() {
            error!(%cause, "the kernel gives no random bytes, producers get no ids");
        }
        ErrorCode::CoordinatorNotAvailable
    })
}

fn fresh_id() -> std::io::Result<i64> {
    random_bytes().map(|bytes| i64::from_be_bytes(bytes) & i64::MAX | DRAWN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_id_says_which_comes_next_and_none_is_one_of_a_broker_that_counts() {
        let ids: Vec<i64> = (0..1000).map(|_| fresh_id().unwrap()).collect();
        assert!(ids.iter().all(|id| *id >= DRAWN));
        let near = |pair: &[i64]| pair[0].abs_diff(pair[1]) < 1 << 32;
        assert_eq!(ids.windows(2).filter(|pair| near(pair)).count(), 0);
    }
}
