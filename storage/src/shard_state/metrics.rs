//! What a store counts, and what it shows of its state.

use std::cell::Cell;
use std::rc::Rc;

use reactor::metrics::Count;

use crate::commit_log::CommitStats;
use crate::commit_log::ring::Ring;
use crate::limits::COLD_INDEX_BYTES_MAX;
use crate::shard_state::StoreInner;

reactor::metrics! {
    #[derive(Default)]
    pub(crate) struct Counters {
        writeback_bytes: Count => Storage ByShard "corelane_writeback_bytes_total"
            "bytes written to segments"
            "";
        writeback_copied_bytes: Count => Storage ByShard "corelane_writeback_copied_bytes_total"
            "bytes that were copied to be written to segments: small batches, and the ends of large ones"
            "all of them with large batches: the device has sectors of 4 KiB";
        /// Writes to segments.
        writeback_writes: Count;
        checkpoints: Count => Storage ByShard "corelane_checkpoints_total"
            "checkpoints written"
            "none in an hour under load";
        /// Syncs of the whole file system, each for what a checkpoint wrote to many files.
        shared_syncs: Count;
        /// Files of segments that were made many at a time.
        made_in_bulk: Count;
        carried: Count => Storage ByShard "corelane_carried_blocks_total"
            "partial blocks carried forward in the commit log"
            "";
        offline_logs: Cell<u64> => Storage ByShard "corelane_logs_offline"
            "partitions whose files have failed, or were missing or cut at the start; `corelane status` names them"
            "above 0";
        salvaged_bytes: Count => Storage ByShard "corelane_salvaged_bytes_total"
            "bytes of partitions that are offline which were brought to files of their own"
            "grows: keep these files";
        /// Folders of deleted logs, left by an earlier life, that are still to be removed.
        leftovers: Cell<u64>;
        stored_bytes: Rc<Cell<u64>> => Storage ByShard "corelane_stored_bytes"
            "bytes of the partitions' segments, as `corelane status` tells them"
            "grows faster than the disk allows for: a shorter retention";
        retention_deleted_bytes: Count => Storage ByShard "corelane_retention_deleted_bytes_total"
            "bytes of segments that went by `retention.ms` or `retention.bytes`"
            "stands still while `corelane_stored_bytes` grows: topics without a retention. Grows unexpectedly: `retention has deleted records` in the log says where";
        delete_records_deleted_bytes: Count => Storage ByShard "corelane_delete_records_deleted_bytes_total"
            "bytes of segments that went because a client deleted their records (DeleteRecords), or as changes of groups that are written down anew"
            "grows when nobody should: `a client has deleted records` in the log says who";
        unlinked_bytes: Cell<u64> => Storage ByShard "corelane_unlinked_bytes"
            "bytes of old segments that have no name and still take space; only on a file system that is mounted with `discard`"
            "grows: the device discards more slowly than records go";
        freed_in_steps_bytes: Count => Storage ByShard "corelane_freed_in_steps_bytes_total"
            "bytes of these that were given back a few MiB at a time, so that commits did not wait"
            "";
        compaction_passes: Count => Storage ByShard "corelane_compaction_passes_total"
            "passes of compaction over one partition that came to their end"
            "";
        compaction_read_bytes: Count => Storage ByShard "corelane_compaction_read_bytes_total"
            "bytes of segments that compaction has read"
            "many times what is produced: more keys than `log.cleaner.dedupe.buffer.size` holds, or a low `min.cleanable.dirty.ratio`";
        compaction_written_bytes: Count => Storage ByShard "corelane_compaction_written_bytes_total"
            "bytes of segments that compaction has written"
            "";
        compaction_removed_records: Count => Storage ByShard "corelane_compaction_removed_records_total"
            "records that compaction has removed: older ones of their key, and tombstones"
            "";
        compaction_due_bytes: Cell<u64> => Storage ByShard "corelane_compaction_due_bytes"
            "bytes not yet compacted of the partitions that were due at the last look"
            "grows: compaction is slower than produce";
        compaction_waits: Count => Storage ByShard "corelane_compaction_waits_total"
            "passes that were given up for want of space, inodes or descriptors"
            "grows: a pass needs room for what stays of one segment";
        uncleanable_logs: Cell<u64> => Storage ByShard "corelane_logs_uncleanable"
            "partitions whose compaction has failed; they serve as before"
            "above 0: `a partition cannot be compacted` in the log says why";
    }
    also {
        /// Salvaged bytes that are kept in memory for readers.
        pub(crate) salvaged_held: Cell<u64>,
        /// Checkpoints that failed since the last good one.
        pub(crate) checkpoint_failures: Cell<u32>,
    }
    /// State and counters of a store.
    #[derive(Clone, Copy, Debug, Default)]
    pub struct StoreStats of (store: &StoreInner) counted in store.counters, {
        /// Of the commit log.
        commits: CommitStats = store.commit.stats();
        ring_bytes: u64 = store.commit.with_ring(Ring::total) => CommitLog ByShard "corelane_commit_log_size_bytes"
            "bytes of the commit log's files"
            "";
        ring_free_bytes: u64 = store.commit.with_ring(Ring::free) => CommitLog ByShard "corelane_commit_log_free_bytes"
            "what is left of the commit log before something must be freed"
            "near 0: writeback is slower than produce";
        poisoned: bool = store.commit.poisoned().is_some() => CommitLog ByShard "corelane_commit_log_poisoned"
            "1: a write or sync of the commit log has failed, or checkpoints cannot be made durable"
            "1: [A disk that fails](#a-disk-that-fails)";
        appends_waiting: usize = store.commit.waiting() => CommitLog ByShard "corelane_appends_waiting"
            "appends that wait for room in the commit log or for writeback"
            "above 0 for seconds: the disk is the bottleneck";
        dirty_bytes: u64 = store.commit.dirty() => Storage ByShard "corelane_dirty_bytes"
            "appended bytes that are not in segments yet"
            "at `dirty.bytes`: produce waits for writeback";
        tail_bytes: usize = store.commit.retained_bytes() => Storage ByShard "corelane_tail_bytes"
            "newest records kept in memory, safe in segments or not"
            "above `tail.bytes` + `dirty.bytes` for long: the disk takes less than producers send";
        /// Bytes that remember idempotent producers.
        producer_bytes: u64 = store.budget.used_bytes() as u64;
        /// Bytes that may.
        producer_bytes_max: u64 = store.budget.limit_bytes() as u64;
        producers_forgotten_early: u64 = store.budget.forgotten_early()
            => Storage ByShard "corelane_producers_forgotten_early_total"
            "idle producers forgotten before `producer.id.expiration.ms`, because their client had many"
            "grows: somebody makes a producer for each request";
        /// Bytes of the indexes of segments: of those that are not finished, and of others that somebody reads.
        index_bytes: u64 = (store.index_memory.used_bytes() + store.cold.index_bytes()) as u64;
        /// Bytes that these may take.
        index_bytes_max: u64 = (store.index_memory.limit_bytes() + COLD_INDEX_BYTES_MAX) as u64;
        logs: usize = store.logs.borrow().len() => Storage ByShard "corelane_logs"
            "partitions on the shard"
            "very uneven";
        /// Free bytes of the data folder's file system, a second ago at most.
        disk_free_bytes: u64 = store.space.free_bytes();
        /// All of its bytes.
        disk_bytes: u64 = store.space.total_bytes.get();
        no_space: bool = store.no_space() => Storage ByShard "corelane_no_space"
            "1 while produce is refused for want of space"
            "1";
        few_inodes: bool = store.has_few_inodes() => Storage ByShard "corelane_few_inodes"
            "1 while records that need a new file (the first ones of a partition, or of its next segment) are refused for want of inodes"
            "1";
    }
}
