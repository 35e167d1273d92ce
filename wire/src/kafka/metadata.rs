//! `Metadata` (key 3): describes brokers, topics, partitions and their leaders.

use super::types::{Str, Uuid};

messages! {
    api Metadata: MetadataRequest -> MetadataResponse, versions 0-13;
    flexible 9+;

    /// The `Metadata` request.
    struct MetadataRequest {
        /// The topics to describe, or null for all. In version 0, an empty list means all.
        topics: Option<Vec<MetadataRequestTopic>> [0+ null 1+],
        allow_auto_topic_creation: bool [4+] = true,
        include_cluster_authorized_operations: bool [8-10],
        include_topic_authorized_operations: bool [8+],
        /// Corelane extension: also reports which topics are views.
        mark_views: bool [9+ tag 10000 ignorable],
        /// Corelane extension: limits the response if `topics` is null.
        listing: ListingRequest [9+ tag 10001 ignorable],
    }

    /// A request for one page of all topics in name order, or for their summary.
    struct ListingRequest {
        /// The number of partitions after which no further topic is added to a page. Unless this is positive, the
        /// other fields are ignored.
        partitions_max: i32 [9+],
        /// The name at which the page starts.
        first_name: Str [9+],
        /// A text that the names on the page must contain.
        name_contains: Str [9+],
        /// Requests a summary of all topics except views, in no particular order. After `partitions_max`
        /// partitions, it omits those that it can add to the `similar_count` of another.
        summarize: bool [9+],
    }

    /// The outcome of a [`ListingRequest`].
    struct ListingResult {
        /// The name at which the next page starts. It is empty on the last page.
        next_name: Str [9+],
        /// 1 if ACLs have hidden a topic, 0 if not, and -1 if the broker does not tell.
        has_hidden_topics: i8 [9+] = -1,
    }

    /// A topic, identified by name, or from version 12 by ID if the name is null.
    struct MetadataRequestTopic {
        topic_id: Uuid [10+ ignorable],
        name: Option<Str> [0+ null 10+],
    }

    /// The `Metadata` response, with the broker's view of the cluster.
    struct MetadataResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [3+ ignorable],
        brokers: Vec<MetadataResponseBroker> [0+],
        cluster_id: Option<Str> [2+ ignorable],
        /// The ID of the controller, or -1 if unknown.
        controller_id: i32 [1+ ignorable] = -1,
        topics: Vec<MetadataResponseTopic> [0+],
        /// A bit field of the authorized operations, or `i32::MIN` if not requested.
        cluster_authorized_operations: i32 [8-10] = i32::MIN,
        error_code: i16 [13+ ignorable],
        /// Corelane extension: the outcome of the request's `listing`.
        listing: ListingResult [9+ tag 10000 ignorable],
    }

    /// A broker and its advertised endpoint.
    struct MetadataResponseBroker {
        node_id: i32 [0+],
        host: Str [0+],
        port: i32 [0+],
        rack: Option<Str> [1+ ignorable],
    }

    /// The description of one topic, or an error.
    struct MetadataResponseTopic {
        error_code: i16 [0+],
        name: Option<Str> [0+ null 12+],
        topic_id: Uuid [10+ ignorable],
        is_internal: bool [1+ ignorable],
        partitions: Vec<MetadataResponsePartition> [0+],
        /// A bit field of the authorized operations, or `i32::MIN` if not requested.
        topic_authorized_operations: i32 [8+] = i32::MIN,
        /// Corelane extension: whether the topic is a view, whose partitions are those of another topic.
        is_view: bool [9+ tag 10000 ignorable],
        /// Corelane extension: whether the topic or its queue has `durability=async`. It requires `mark_views`.
        is_async: bool [9+ tag 10001 ignorable],
        /// Corelane extension: whether the topic or its queue has `replication=async`. It requires `mark_views`.
        has_async_replication: bool [9+ tag 10002 ignorable],
        /// Corelane extension: whether the topic has `durability=memory`. It requires `mark_views`.
        is_in_memory: bool [9+ tag 10003 ignorable],
        /// Corelane extension: whether the topic is neither compacted nor a view, so that it loses records only at its
        /// start. It requires `mark_views`.
        is_append_only: bool [9+ tag 10004 ignorable],
    }

    /// The leader and replicas of one partition.
    struct MetadataResponsePartition {
        error_code: i16 [0+],
        partition_index: i32 [0+],
        /// The ID of the leader, or -1 if there is none.
        leader_id: i32 [0+],
        leader_epoch: i32 [7+ ignorable] = -1,
        replica_nodes: Vec<i32> [0+],
        isr_nodes: Vec<i32> [0+],
        offline_replicas: Vec<i32> [5+ ignorable],
        /// Corelane extension: the number of partitions that a summary omits because they have the same leader,
        /// replicas, ISR and `min.insync.replicas`. They also agree in being internal or asynchronous, and in having
        /// index 0.
        similar_count: i32 [9+ tag 10000 ignorable],
    }
}
