//! Settings of the storage that Kafka does not have.

use crate::config::definition::{Check, choice, settings};

choice! {
    /// How a commit is made durable.
    pub enum SyncMethodSetting {
        /// Both are tried at start and the faster one is taken.
        Auto = "auto",
        /// A write with an fdatasync linked behind it.
        Fdatasync = "fdatasync",
        /// A write with `RWF_DSYNC`.
        Dsync = "dsync",
    }
}

choice! {
    /// How much of a produced batch is checked.
    pub enum RecordValidation {
        /// Every record, compressed ones too, as Kafka does.
        Full = "full",
        /// The header and the checksum.
        Header = "header",
    }
}

settings! {
    /// The commit log and the memory in front of it.
    pub struct StoreSettings in STORE {
        /// The size of each shard's commit log. It starts smaller, grows while the disk has room, and never shrinks. Whatever max.message.bytes
        /// says, a record batch may have about a third of it at most: 3 MiB of 8 MiB, 22 of 64, 99 of 256.
        "commit.log.bytes" => commit_log_bytes: u64 = Some("268435456"), check: Check::AtLeast(8_388_608);
        /// The folder of the commit logs, to put them on a device of their own; not set means the data folder.
        "commit.log.dir" => commit_log_dir: Option<String> = None, check: Check::NotEmpty;
        /// auto: try both and take the faster. fdatasync: a write, then a sync. dsync: one synced write.
        "commit.sync.method" => commit_sync_method: SyncMethodSetting = Some("auto"),
            check: Check::OneOf(SyncMethodSetting::WORDS);
        /// Bytes of each shard that may wait in memory to be written to segments. They are on disk already, in
        /// the commit log.
        "dirty.bytes" => dirty_bytes: u64 = Some("54525952"), check: Check::AtLeast(1_048_576);
        /// Free bytes of the data folder's file system below which produce requests get KAFKA_STORAGE_ERROR until
        /// there is space again. Fetches and deletions go on.
        "free.bytes.min" => free_bytes_min: u64 = Some("67108864"), check: Check::AtLeast(0);
        /// Bytes of each shard that keep the newest batches in memory for readers. The part of dirty.bytes that is not in use
        /// keeps more of them.
        "tail.bytes" => tail_bytes: u64 = Some("8388608"), check: Check::AtLeast(1_048_576);
        /// Bytes of each shard that remember idempotent producers, so that nothing they send again is stored twice: about
        /// 120 for each partition that one writes to, until it was idle for producer.id.expiration.ms. Idle producers of a
        /// client that takes more than a third are forgotten earlier, after 15 minutes at least; when it takes half, its new
        /// ones get POLICY_VIOLATION. Those that are known go on, and so do other clients.
        "producer.state.bytes" => producer_state_bytes: u64 = Some("25165824"), check: Check::AtLeast(1_048_576);
        /// Partitions that the broker takes for each of its shards; beyond, new ones get POLICY_VIOLATION. Memory, the time of
        /// a start and that of a checkpoint grow with those that have records.
        "shard.partitions.max" => shard_partitions_max: u64 = Some("131072"), check: Check::AtLeast(1);
        /// Whether files are written past the page cache. false is for trying out where O_DIRECT is missing.
        "storage.o_direct" => o_direct: bool = Some("true");
        /// Whether log.dirs may be empty at a start, and becomes a new data folder then. A disk that is not mounted looks the same:
        /// where there is data already, false refuses a start without it.
        "storage.new" => new_folder: bool = Some("true");
        /// Whether records are deleted for their age and size, and by compaction. false keeps them whatever topics say, also on a full disk: for a broker on
        /// a backup.
        "storage.retention" => retention: bool = Some("true");
        /// Whether log.dirs and commit.log.dir may be on a file system that lies in memory (tmpfs, ramfs), where a restart
        /// of the machine loses all records. true is for trying out.
        "storage.volatile" => volatile: bool = Some("false");
        /// full: every record of a batch is checked, as Kafka does. header: the header and the checksum only, for
        /// those who accept what a lying client can do. Compacted topics are always checked in full.
        "record.validation" => record_validation: RecordValidation = Some("full"),
            check: Check::OneOf(RecordValidation::WORDS);
    }
}
