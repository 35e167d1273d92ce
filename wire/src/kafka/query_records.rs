//! `QueryRecords` (key 10000, a Corelane extension): searches partitions for records.
//!
//! The request goes to the leader. A response covers a bounded amount of work, and says which offsets remain to be
//! searched. It may omit partitions. A search by key, message ID or origin offset goes from the newest record to the
//! oldest, and any other search from the oldest to the newest.

use bytes::Bytes;

use super::types::Str;

/// Declares an enum that is sent as an `i8`.
macro_rules! coded_enum {
    ($(#[$doc:meta])* enum $name:ident { $( $(#[$variant_doc:meta])* $variant:ident = $code:literal, )+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name { $( $(#[$variant_doc])* $variant = $code, )+ }

        impl $name {
            /// Returns the number that stands for this value in a message.
            #[must_use]
            pub const fn code(self) -> i8 {
                self as i8
            }

            /// Returns the value for a number in a message, or `None` if the number is unknown.
            #[must_use]
            pub const fn from_code(code: i8) -> Option<Self> {
                match code {
                    $( $code => Some(Self::$variant), )+
                    _ => None,
                }
            }
        }
    };
}
pub(super) use coded_enum;

coded_enum! {
    /// The records among which a query searches.
    enum QueryScope {
        /// The records that a fetch with `read_uncommitted` returns.
        Visible = 0,
        /// All records, including hidden ones.
        All = 1,
        /// The delayed records that are still to be delivered.
        Timers = 2,
        /// The half messages without a decision.
        Undecided = 3,
    }
}

coded_enum! {
    /// The state of a record according to the log.
    enum RecordState {
        /// Every consumer can read the record.
        Visible = 0,
        /// The record belongs to a transaction that has not ended.
        InOpenTransaction = 1,
        /// The record belongs to an aborted transaction.
        Aborted = 2,
        /// The record is a delayed record that is still to be delivered.
        Delayed = 3,
        /// The record is a half message without a decision.
        Undecided = 4,
        /// The record is a committed half message that is still to be delivered.
        Committed = 5,
        /// The record is a delayed record that was canceled.
        Canceled = 6,
        /// The record is a half message that was rolled back.
        RolledBack = 7,
        /// The record is a delayed record or half message whose copy is in the log.
        Delivered = 8,
        /// The record repeats the message ID of an earlier one.
        Duplicate = 9,
        /// The record is a command that cancels a delayed record.
        CancelCommand = 10,
        /// The record is a command that commits a half message.
        CommitCommand = 11,
        /// The record is a command that rolls back a half message.
        RollbackCommand = 12,
        /// The record is a transaction marker.
        Marker = 13,
        /// The record is a half message that the broker has moved to another topic for lack of a decision.
        Parked = 14,
        /// The record is a command with which the broker parks a half message.
        ParkCommand = 15,
        /// The record is a half message that was rolled back provisionally, and can still be committed.
        Abandoned = 16,
        /// The record is a command that rolls back a half message provisionally.
        AbandonCommand = 17,
    }
}

messages! {
    api QueryRecords: QueryRecordsRequest -> QueryRecordsResponse, versions 0-0;
    flexible 0+;

    /// The `QueryRecords` request. A record must meet all conditions that are set.
    struct QueryRecordsRequest {
        topic: Str [0+],
        /// A [`QueryScope`].
        scope: i8 [0+],
        /// The record's key, or one of the words in its `x-keys` header.
        key: Option<Bytes> [0+],
        /// The record's `x-msg-id` header.
        message_id: Option<Bytes> [0+],
        /// The offset of the hidden record of which the record is the delivered copy, or -1.
        origin_offset: i64 [0+] = -1,
        /// The lowest timestamp, or -1.
        from_ms: i64 [0+] = -1,
        /// The first timestamp that is too late, or -1.
        to_ms: i64 [0+] = -1,
        /// The most records to return for each partition.
        max_records: i32 [0+],
        partitions: Vec<QueryPartition> [0+],
    }

    /// The offsets to search in one partition.
    struct QueryPartition {
        partition_index: i32 [0+],
        /// The first offset. It may be below the log start offset.
        start_offset: i64 [0+],
        /// The offset after the last one, or -1 for the high watermark.
        end_offset: i64 [0+] = -1,
    }

    /// The `QueryRecords` response.
    struct QueryRecordsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        partitions: Vec<QueriedPartition> [0+],
    }

    /// The records that were found in one partition, or an error.
    struct QueriedPartition {
        partition_index: i32 [0+],
        error_code: i16 [0+],
        log_start_offset: i64 [0+] = -1,
        high_watermark: i64 [0+] = -1,
        /// The first offset that remains to be searched.
        start_offset: i64 [0+] = -1,
        /// The offset after the last one that remains. The search is complete if this is not above `start_offset`.
        end_offset: i64 [0+] = -1,
        /// Whether the topic has `index.keys`.
        is_indexed: bool [0+],
        /// The records in the order of the search.
        records: Vec<QueriedRecord> [0+],
        /// The state of the partition's timers, in the scopes `Timers` and `Undecided`.
        timers: Option<TimerSummary> [0+ tag 0],
    }

    /// A record and its state.
    struct QueriedRecord {
        offset: i64 [0+],
        timestamp: i64 [0+],
        key: Option<Bytes> [0+],
        value: Option<Bytes> [0+],
        headers: Vec<QueriedHeader> [0+],
        /// A [`RecordState`].
        state: i8 [0+],
        /// The due time of a delayed record, or -1.
        due_ms: i64 [0+] = -1,
        /// The time at which a half message was appended, or -1.
        appended_ms: i64 [0+] = -1,
        /// The original of a delivered copy or of a duplicate, the target of a command, the first offset of a
        /// relocated delayed record, or -1.
        related_offset: i64 [0+] = -1,
    }

    /// A header of a record.
    struct QueriedHeader {
        key: Bytes [0+],
        value: Option<Bytes> [0+],
    }

    /// The timers and half messages of one partition.
    struct TimerSummary {
        /// The number of delayed records and committed half messages that are still to be delivered.
        pending: i64 [0+],
        /// The number of half messages without a decision.
        undecided: i64 [0+],
        /// The due time of the earliest timer, or -1.
        next_due_ms: i64 [0+] = -1,
        /// How long the earliest timer has been due.
        lag_ms: i64 [0+],
        /// The bytes that retention cannot delete because of unresolved records.
        pinned_bytes: i64 [0+],
        /// The offset of the oldest record that may still be delivered, or -1.
        oldest_unresolved_offset: i64 [0+ tag 0] = -1,
        /// The offset after the last record that the timers have not written themselves, or -1 if that is unknown.
        produced_end_offset: i64 [0+ tag 1] = -1,
    }
}
