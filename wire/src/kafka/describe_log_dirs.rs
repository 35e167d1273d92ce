//! `DescribeLogDirs` (key 35): reports disk usage by log directory and partition (KIP-113).

use super::types::{Float64, Str};

messages! {
    api DescribeLogDirs: DescribeLogDirsRequest -> DescribeLogDirsResponse, versions 1-5;
    flexible 2+;

    /// The `DescribeLogDirs` request.
    struct DescribeLogDirsRequest {
        /// The partitions to describe, or null for all.
        topics: Option<Vec<DescribableLogDirTopic>> [0+],
        /// Corelane extension: also reports the rates of the partitions whose topics the client may describe.
        include_rates: bool [2+ tag 10000 ignorable],
        /// Corelane extension: if `topics` is null, lists only the busiest partitions and those that have failed. A
        /// topic with an empty name accounts for the size of the others.
        summarize: bool [2+ tag 10001 ignorable],
    }

    /// The requested partitions of one topic.
    struct DescribableLogDirTopic {
        topic: Str [0+],
        partitions: Vec<i32> [0+],
    }

    /// The `DescribeLogDirs` response.
    struct DescribeLogDirsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [3+ ignorable],
        results: Vec<DescribeLogDirsResult> [0+],
    }

    /// The description of one log directory.
    struct DescribeLogDirsResult {
        error_code: i16 [0+],
        log_dir: Str [0+],
        topics: Vec<DescribeLogDirsTopic> [0+],
        total_bytes: i64 [4+ ignorable] = -1,
        usable_bytes: i64 [4+ ignorable] = -1,
        is_cordoned: bool [5+ ignorable],
    }

    /// The partitions of one topic in a log directory.
    struct DescribeLogDirsTopic {
        name: Str [0+],
        partitions: Vec<DescribeLogDirsPartition> [0+],
    }

    /// The disk usage of one partition.
    struct DescribeLogDirsPartition {
        partition_index: i32 [0+],
        partition_size: i64 [0+],
        offset_lag: i64 [0+],
        is_future_key: bool [0+],
        /// Corelane extension: the bytes per second that clients have recently produced to this replica.
        bytes_in_rate: Float64 [2+ tag 10000],
        /// Corelane extension: the records per second that clients have recently produced to this replica.
        records_in_rate: Float64 [2+ tag 10001],
        /// Corelane extension: the bytes per second that clients have recently fetched from this replica.
        bytes_out_rate: Float64 [2+ tag 10002],
    }
}
