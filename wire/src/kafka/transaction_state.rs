//! What the records of `__transaction_state` hold (KIP-98, KIP-890). Key and value begin with an int16 version, as those of
//! [`consumer_offsets`](super::consumer_offsets) do. A null value forgets the id.

use super::types::Str;

/// That of keys.
pub const KEY_VERSION: i16 = 0;
/// The newest of values in Kafka 4.3.1.
pub const VALUE_VERSION: i16 = 1;

messages! {
    flexible 1+;

    /// Names a transactional producer.
    struct TransactionLogKey {
        transactional_id: Str [0+],
    }
    /// Its newest incarnation and transaction.
    struct TransactionLogValue {
        producer_id: i64 [0+],
        producer_epoch: i16 [0+],
        transaction_timeout_ms: i32 [0+],
        /// 0 empty, 1 ongoing, 2 and 3 prepared to commit and to abort, 4 and 5 committed and aborted.
        transaction_status: i8 [0+],
        transaction_partitions: Option<Vec<PartitionsSchema>> [0+],
        transaction_last_update_timestamp_ms: i64 [0+],
        transaction_start_timestamp_ms: i64 [0+],
        previous_producer_id: i64 [1+ tag 0] = -1,
        next_producer_id: i64 [1+ tag 1] = -1,
        client_transaction_version: i16 [1+ tag 2],
        /// Ours: the epoch with which a client asks again. Kafka has it in memory only.
        previous_producer_epoch: i16 [1+ tag 10000 ignorable] = -1,
    }
    /// Partitions of one topic that the transaction has.
    struct PartitionsSchema {
        topic: Str [0+],
        partition_ids: Vec<i32> [0+],
    }
}
