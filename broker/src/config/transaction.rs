//! Settings of transactions.

use crate::config::definition::{Check, settings};

settings! {
    /// Transactions and their coordinators.
    pub struct TransactionSettings in TRANSACTION {
        /// The longest `transaction.timeout.ms` that a producer may ask for.
        "transaction.max.timeout.ms" => timeout_ms_max: i32 = Some("900000"), check: Check::AtLeast(1);
        /// How long a transactional id is remembered that has no open transaction.
        "transactional.id.expiration.ms" => expiration_ms: i32 = Some("604800000"), check: Check::AtLeast(1);
        /// How much memory the transactional ids of each shard may hold, about 400 bytes each. When a fifth is used, idle ids of
        /// addresses that have many are forgotten earlier, after an hour at the least. Beyond its share a client gets no new one.
        "transactions.bytes" => bytes_max: u64 = Some("16777216"), check: Check::AtLeast(1_048_576);
        /// Partitions of the internal topic that keeps transactions. It cannot change once the topic exists.
        "transaction.state.log.num.partitions" => partitions: i32 = Some("50"), check: Check::AtLeast(1);
        /// Replicas of the internal topic that keeps transactions; not more than there are nodes.
        "transaction.state.log.replication.factor" => replication_factor: i16 = Some("3"), check: Check::AtLeast(1);
        /// The `min.insync.replicas` with which that topic is made. Without it the broker's own holds.
        "transaction.state.log.min.isr" => min_isr: Option<i32> = None, check: Check::AtLeast(1);
    }
}
