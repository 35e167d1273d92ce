//! Bounds of the control plane.

use std::time::Duration;

use reactor::Knob;

/// Requests that wait for the control thread; more wait at their shard.
pub const REQUESTS_MAX: usize = 1024;
/// Requests among which the control thread chooses the next: more than there are connections, each of which waits for one, so that
/// nobody waits in order for a place among them. What they hold is charged at their shards.
pub const JOBS_MAX: usize = 1_000_000;
/// Work that is decided, written and synced together before others have their turn; one unit is a partition that is made or
/// looked at, about a microsecond.
pub const TURN_WORK_MAX: Knob = Knob::new("TURN_WORK_MAX", 10_000, 1..100);
/// Bytes of records from which a turn in a cluster takes no more: the controller's heartbeats wait behind them.
pub const TURN_BYTES_MAX: usize = 128 << 10;
/// Work that each element of a request counts as, whatever comes of it.
pub const ELEMENT_WORK: u64 = 10;
/// Elements that are gone over before the first is decided, to see which come twice, and count as one unit.
pub const ELEMENTS_BEGUN_A_UNIT: usize = 5;
/// Elements of a request whose work is guessed before it waits. Whoever has had so many decided has had a whole turn.
pub const ELEMENTS_GUESSED_MAX: usize = 1_000;
/// Work that each topic counts as when settings of the broker change: its own are put together with them anew,
pub const TOPIC_RESOLVED_WORK: u64 = 10;
/// for so many topics in one go.
pub const TOPICS_RENEWED_A_STEP: Knob = Knob::new("TOPICS_RENEWED_A_STEP", 100, 1..4);
/// Bytes of texts that count as one unit of work.
pub const TEXT_BYTES_A_UNIT: usize = 256;
/// Images on their way to one shard.
pub const UPDATES_MAX: usize = 64;
/// Partitions of one topic. librdkafka refuses all metadata in which a topic has more, so its consumers of other topics would stand still.
pub const TOPIC_PARTITIONS_MAX: usize = 100_000;
/// Partitions that one request may create, as in Kafka's controller.
pub const PARTITIONS_PER_REQUEST_MAX: usize = 10_000;
/// Partitions of a cluster. The broker's own topics are made beyond.
pub const PARTITIONS_MAX: usize = 1_000_000;
/// With another number of cores, partitions keep their places while no shard has more than one in so many above its part.
pub const UNEVEN_ONE_IN: usize = 8;
/// Bytes of the value of one setting, as in Kafka's metadata.
pub const CONFIG_VALUE_BYTES_MAX: usize = 32_767;
/// Elements of a setting that is a list: as many replicas of partitions as its bytes have room for.
pub const LIST_ELEMENTS_MAX: usize = 4_096;
/// Bytes that names, settings and quotas may take in the metadata, as `metadata/said.rs` counts them. The broker's own topics are
/// made beyond.
pub const METADATA_BYTES_MAX: u64 = 256 << 20;
/// Groups that have settings,
pub const CONFIGURED_GROUPS_MAX: usize = 10_000;
/// and bytes of the id of one: no group has a longer one.
pub const CONFIGURED_GROUP_ID_BYTES_MAX: usize = 1 << 10;
/// Bytes of a client id or a user that gets quotas. All of them are told in one answer, and nobody has use for longer ones.
pub const CLIENT_ID_BYTES_MAX: usize = 1 << 10;
/// Entities that have quotas.
pub const QUOTA_ENTITIES_MAX: usize = 10_000;
/// Users with passwords: 16 MiB of them at most.
pub const USERS_MAX: usize = 10_000;
/// Bytes of all ACLs as `Acl::bytes` counts them: 100,000 with texts of 39 bytes. One answer tells them all.
pub const ACLS_BYTES_MAX: usize = 16 << 20;
/// Of those that one filter deletes, which are one group of records.
pub const ACLS_DELETED_BYTES_MAX: usize = 2 << 20;
/// Of the resource's name, the principal and the host of one together.
pub const ACL_TEXT_BYTES_MAX: usize = 4 << 10;
/// ACLs of one principal on one name, which differ by host and operation: a look-up goes through them.
pub const ACLS_ALIKE_MAX: usize = 1_000;
/// ACLs that are held against a filter as one unit of work.
pub const ACLS_FILTERED_A_UNIT: u64 = 10;
/// The payload of one frame of the metadata log.
pub const FRAME_BYTES_MAX: usize = 256 << 20;
/// Records in one frame of a snapshot,
pub const SNAPSHOT_FRAME_RECORDS: usize = 10_000;
/// and bytes of their texts, where they are more than one.
pub const SNAPSHOT_FRAME_TEXT_BYTES: usize = 4 << 20;
/// Disk space that the metadata log has behind its end, for changes on a full disk.
pub const RESERVE_BYTES: u64 = 1 << 20;
/// In a cluster so much more for each partition: a restart of a node writes a few records of each.
pub const RESERVE_BYTES_A_PARTITION: u64 = 4 << 10;
/// Connections of the admin port.
pub const ADMIN_CONNECTIONS_MAX: usize = 64;
/// How long one of them may take for its first question.
pub const ADMIN_FIRST_QUESTION_WITHIN: Duration = Duration::from_secs(10);
/// How long a connection of the admin port may last.
pub const ADMIN_CONNECTION_AGE_MAX: Duration = Duration::from_secs(60);
/// How long a shard may take to answer what the admin port asks.
pub const ADMIN_ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// Commands of the console that run at a time,
pub const CONSOLE_CALLS_MAX: usize = 4;
/// how long one may take with its wait for that: less than a question has,
pub const CONSOLE_CALL_WITHIN: Duration = Duration::from_secs(8);
/// its memory,
pub const CONSOLE_MEMORY_BYTES_MAX: u64 = 256 << 20;
/// and what it may print.
pub const CONSOLE_OUTPUT_BYTES_MAX: u64 = 16 << 20;
/// What a browser may send for one, and what it may say on standard error.
pub const CONSOLE_INPUT_BYTES_MAX: usize = 256 << 10;
/// Questions of the admin port that wait at a shard.
pub const ADMIN_ASKS_MAX: usize = 1;
/// How long a shard may be silent before the broker calls itself dead.
pub const SHARD_SILENT_MAX: Duration = Duration::from_secs(30);
/// A log below this size is not worth a snapshot.
pub const LOG_BYTES_BEFORE_SNAPSHOT: Knob = Knob::new("LOG_BYTES_BEFORE_SNAPSHOT", 4 << 20, 1..8_000);
/// Images that the control thread keeps until no request looks at them any more.
pub const REPLACED_IMAGES_MAX: usize = 8;
