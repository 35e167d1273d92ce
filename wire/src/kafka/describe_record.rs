//! `DescribeRecord` (key 10001, a Corelane extension): reports what the leader of a partition knows about the
//! record at one offset.

use super::query_records::{QueriedRecord, coded_enum};
use super::types::Str;

coded_enum! {
    /// The state of a record in a share group.
    enum DeliveryState {
        /// A consumer could acquire the record.
        Ready = 0,
        /// A consumer holds the record.
        InFlight = 1,
        /// The record waits for its next delivery.
        InBackoff = 2,
        /// The record waits for an earlier record with its key.
        Blocked = 3,
        /// The record waits for its dead letter to be written.
        DeadLetterWaiting = 4,
        /// The record was given up without a dead-letter topic, and can be revived.
        Dead = 5,
        /// The group does not deliver the record again. It was acknowledged, dead-lettered, expired or skipped.
        Finished = 6,
        /// The record does not match the group's filter.
        FilteredOut = 7,
    }
}

messages! {
    api DescribeRecord: DescribeRecordRequest -> DescribeRecordResponse, versions 0-0;
    flexible 0+;

    /// The `DescribeRecord` request.
    struct DescribeRecordRequest {
        topic: Str [0+],
        partition_index: i32 [0+],
        offset: i64 [0+],
    }

    /// The `DescribeRecord` response.
    struct DescribeRecordResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        /// The views of the topic that the client may describe.
        views: Vec<DescribedView> [0+],
        /// The share groups that consume the partition and that the client may describe.
        share_groups: Vec<DescribedDelivery> [0+],
        /// The record, unless the log has none at this offset.
        record: Option<QueriedRecord> [0+ tag 0],
    }

    /// A view of the record's topic.
    struct DescribedView {
        name: Str [0+],
        /// Whether the record passes the view's filter.
        matches: bool [0+],
    }

    /// The state of the record in one share group.
    struct DescribedDelivery {
        group_id: Str [0+],
        /// A [`DeliveryState`].
        state: i8 [0+],
        /// The number of deliveries so far, or -1 if the queue no longer knows it.
        delivery_count: i16 [0+] = -1,
        /// The member that holds the record.
        member_id: Option<Str> [0+],
        /// The time at which the record's lock or backoff ends, in milliseconds since the Unix epoch, or -1.
        until_ms: i64 [0+] = -1,
        /// The group's dead-letter topic, if it has one.
        dead_letter_topic: Option<Str> [0+],
    }
}
