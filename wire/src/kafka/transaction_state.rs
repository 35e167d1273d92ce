//! The records of `__transaction_state` (KIP-98, KIP-890).
//!
//! Keys and values start with an int16 version, like those in [`consumer_offsets`](super::consumer_offsets).
//! A null value deletes the transactional ID.

use super::types::Str;

/// The version of record keys.
pub const KEY_VERSION: i16 = 0;
/// The latest version of record values in Kafka 4.3.1.
pub const VALUE_VERSION: i16 = 1;

messages! {
    flexible 1+;

    /// The key of a transactional ID's state.
    struct TransactionLogKey {
        transactional_id: Str [0+],
    }
    /// The current producer ID, epoch and transaction of a transactional ID.
    struct TransactionLogValue {
        producer_id: i64 [0+],
        producer_epoch: i16 [0+],
        transaction_timeout_ms: i32 [0+],
        /// The state: 0 `Empty`, 1 `Ongoing`, 2 `PrepareCommit`, 3 `PrepareAbort`, 4 `CompleteCommit`, 5
        /// `CompleteAbort`.
        transaction_status: i8 [0+],
        transaction_partitions: Option<Vec<PartitionsSchema>> [0+],
        transaction_last_update_timestamp_ms: i64 [0+],
        transaction_start_timestamp_ms: i64 [0+],
        previous_producer_id: i64 [1+ tag 0] = -1,
        next_producer_id: i64 [1+ tag 1] = -1,
        client_transaction_version: i16 [1+ tag 2],
        /// Corelane extension: the previous epoch, which a retrying client sends. Kafka keeps it only in
        /// memory.
        previous_producer_epoch: i16 [1+ tag 10000 ignorable] = -1,
    }
    /// The partitions of one topic that belong to the transaction.
    struct PartitionsSchema {
        topic: Str [0+],
        partition_ids: Vec<i32> [0+],
    }
}
