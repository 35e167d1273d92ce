//! Storage engine settings. These are specific to Corelane.

use crate::definition::{Check, Scope, choice, settings};

choice! {
    /// How commit log writes are made durable.
    pub enum SyncMethodSetting {
        /// Measure both methods at startup and use the faster one.
        Auto = "auto",
        /// A write followed by a linked `fdatasync`.
        Fdatasync = "fdatasync",
        /// A write with `RWF_DSYNC`.
        Dsync = "dsync",
    }
}

choice! {
    /// How records are written to segment files.
    pub enum SegmentWritesSetting {
        /// As the load and the readers of each partition suggest.
        Auto = "auto",
        /// Through the page cache.
        Buffered = "buffered",
        /// With `O_DIRECT`.
        Direct = "direct",
    }
}

choice! {
    /// How thoroughly produced batches are validated.
    pub enum RecordValidation {
        /// Validate every record, including compressed ones, as Kafka does.
        Full = "full",
        /// Validate only the batch header and CRC.
        Header = "header",
    }
}

settings! {
    /// Commit log, memory and disk settings of the storage engine.
    pub struct StoreSettings in STORE {
        /// The size of each shard's commit log. The log starts smaller, grows on demand while disk space allows, and
        /// never shrinks. Regardless of max.message.bytes, a record batch is limited to about a third of this
        /// size: 3 MiB with 8 MiB, 22 MiB with 64 MiB, and 99 MiB with 256 MiB. If not set, many shards on a small
        /// disk keep their logs smaller, unless a batch needs the full size. A follower exceeds this size if that is
        /// necessary to replicate a batch from a leader with a larger one.
        "commit.log.bytes" => commit_log_bytes: u64 = Some("268435456"), check: Check::AtLeast(8_388_608);
        /// The directory for the commit logs, for placing them on a separate device. Defaults to the data
        /// directory.
        "commit.log.dir" => commit_log_dir: Option<String> = None, check: Check::NotEmpty;
        /// Which batches bypass the commit log, and are written only to their segment file. That halves their disk
        /// writes and is equally durable, but takes additional syncs. Not set: all batches while the disk's
        /// bandwidth is the limit, or none with commit.log.dir. A size: also the batches of at least 1/16 of it,
        /// whenever that many bytes of them wait for one partition. 0: none. The bypass requires O_DIRECT.
        "commit.bypass.min.bytes" => commit_bypass_min_bytes: Option<u64> = None, check: Check::AtLeast(0);
        /// How commit log writes are synced. auto: measure both methods at startup and use the faster.
        /// fdatasync: a write followed by fdatasync. dsync: a single synchronous write.
        "commit.sync.method" => commit_sync_method: SyncMethodSetting = Some("auto"),
            check: Check::OneOf(SyncMethodSetting::WORDS);
        /// The memory per shard for records that await writeback to segment files. These records are already
        /// durable in the commit log. A low memory.bytes reduces the default.
        "dirty.bytes" => dirty_bytes: u64 = Some("54525952"), check: Check::AtLeast(1_048_576);
        /// The minimum free space on each data directory's file system. Below it, produce requests fail with
        /// KAFKA_STORAGE_ERROR until space is freed. Fetches and deletions continue to work.
        "free.bytes.min" => free_bytes_min: u64 = Some("67108864"), check: Check::AtLeast(0);
        /// The memory per shard for caching the newest batches for consumers. The cache also uses any unused
        /// part of dirty.bytes. Older batches are read from the kernel's page cache or from the disk. A low
        /// memory.bytes reduces the default.
        "tail.bytes" => tail_bytes: u64 = Some("8388608"), check: Check::AtLeast(1_048_576);
        /// The memory per node for the records of memory topics, divided equally among the shards. Beyond it, a
        /// shard evicts the oldest records of its largest partition. Defaults to 1/16 of memory.bytes.
        "memory.topics.bytes" => memory_topics_bytes: Option<u64> = None, check: Check::AtLeast(1_048_576);
        /// The memory per shard for idempotent producer state, which deduplicates retries. Each producer
        /// takes about 120 bytes per partition that it writes to, until it has been idle for
        /// producer.id.expiration.ms. As this memory fills, idle producers expire early, but not before 15
        /// minutes. When it is full, new producers get POLICY_VIOLATION. Both affect the clients that use the
        /// most first. The shards of a node pool this memory. If not set, it is derived from memory.bytes.
        "producer.state.bytes" => producer_state_bytes: u64 = Some("25165824"), check: Check::AtLeast(1_048_576);
        /// With several log.dirs, a disk goes offline until the next restart if it completes no write for this long.
        "log.dir.io.timeout.ms" => disk_timeout_ms: u64 = Some("30000"), check: Check::Between(1000, 86_400_000);
        /// The limit on the scrubber's read throughput, divided among the shards. The scrubber verifies all stored
        /// records in the background, so that corrupt replicas are found and rebuilt. 0 disables it.
        "log.scrubber.io.max.bytes.per.second" => scrubber_bytes_per_second: u64 = Some("8388608"),
            check: Check::AtLeast(0), scope: Scope::ClusterWide;
        /// The time from the start of one scrubber pass over all partitions to the start of the next. If a pass
        /// takes longer, the next one starts when it ends.
        "log.scrubber.interval.ms" => scrubber_interval_ms: u64 = Some("86400000"), check: Check::AtLeast(1000),
            scope: Scope::ClusterWide;
        /// The maximum number of partitions per shard. Creating more fails with POLICY_VIOLATION. Memory use,
        /// startup time and checkpoint time grow with the number of non-empty partitions. If not set, a
        /// standalone node accepts one partition per 8 KiB of its memory limit, and a cluster of three nodes one
        /// per 16 KiB. Stored queues then count as several partitions.
        "shard.partitions.max" => shard_partitions_max: Option<u64> = None, check: Check::AtLeast(1);
        /// Whether the commit log, compaction, the scrubber and reads of old records use O_DIRECT. If not set, they
        /// do if the file systems of all directories support it. With true, the broker does not start otherwise.
        /// Both values are equally durable. false excludes storage.segment.writes=direct and a size for
        /// commit.bypass.min.bytes.
        "storage.o_direct" => o_direct: Option<bool> = None;
        /// How records are written to segment files. buffered: through the page cache, from which consumers that
        /// lag are served without a copy. direct: with O_DIRECT, which saves a copy of every byte, but consumers
        /// that lag beyond the tail cache read from the disk. auto: direct while the shard writes more than 16 MiB/s,
        /// except for partitions with a lagging consumer. All are equally durable.
        "storage.segment.writes" => segment_writes: SegmentWritesSetting = Some("auto"),
            check: Check::OneOf(SegmentWritesSetting::WORDS);
        /// Whether the broker may initialize an empty log.dirs as a new data directory. An unmounted disk
        /// also looks empty. By default it may, unless /etc/fstab places the directory on a disk that is not
        /// mounted, or the same systemd service, container or pod has used it before.
        "storage.new" => allow_new_data_dir: Option<bool> = None;
        /// Whether retention and compaction delete records. If false, all records are kept regardless of
        /// topic settings, even when the disk is full. Intended for a broker that runs on a restored backup.
        "storage.retention" => retention: bool = Some("true");
        /// Whether log.dirs and commit.log.dir may be on an in-memory file system (tmpfs, ramfs), where a
        /// reboot loses all records. Set to true only for evaluation.
        "storage.volatile" => volatile: bool = Some("false");
        /// How produced batches are validated. full: every record is validated, as in Kafka. header: only the
        /// batch header and CRC are validated, so a faulty or malicious client can store malformed records.
        /// It applies only to topics with delay.headers.ignore=true, and never to compacted ones or with delay.enable.
        "record.validation" => record_validation: RecordValidation = Some("full"),
            check: Check::OneOf(RecordValidation::WORDS);
    }
}
