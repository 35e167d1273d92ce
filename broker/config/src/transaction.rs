//! Transaction coordinator settings.

use crate::definition::{Check, settings};

settings! {
    /// Transaction coordinator settings.
    pub struct TransactionSettings in TRANSACTION {
        /// The maximum `transaction.timeout.ms` that a producer may request.
        "transaction.max.timeout.ms" => timeout_ms_max: i32 = Some("900000"), check: Check::AtLeast(1);
        /// How long a transactional ID without an open transaction is retained.
        "transactional.id.expiration.ms" => expiration_ms: i32 = Some("604800000"), check: Check::AtLeast(1);
        /// The memory limit per shard for transactional IDs, which take about 400 bytes each. Once a fifth is
        /// in use, idle IDs from addresses that hold many expire early, but not before one hour. A client
        /// that exceeds its share cannot create new IDs. If not set, it is derived from memory.bytes.
        "transactions.bytes" => bytes_max: u64 = Some("16777216"), check: Check::AtLeast(1_048_576);
        /// The number of partitions of the internal transaction state topic. Cannot be changed after the
        /// topic is created.
        "transaction.state.log.num.partitions" => partitions: i32 = Some("50"), check: Check::AtLeast(1);
        /// The replication factor of the internal transaction state topic, capped at the number of nodes.
        "transaction.state.log.replication.factor" => replication_factor: i16 = Some("3"), check: Check::AtLeast(1);
        /// The `min.insync.replicas` that the transaction state topic is created with. If not set, the
        /// broker's value applies.
        "transaction.state.log.min.isr" => min_isr: Option<i32> = None, check: Check::AtLeast(1);
    }
}
