//! The counters, gauges and metric declarations of a store.

use std::cell::Cell;
use std::rc::Rc;

use reactor::metrics::Counter;

use crate::commit_log::CommitStats;
use crate::commit_log::ring::Ring;
use crate::limits::COLD_INDEX_BYTES_MAX;
use crate::shard_state::StoreInner;

reactor::metrics! {
    #[derive(Default)]
    pub(crate) struct Counters {
        writeback_bytes: Counter => Storage ByShard "corelane_writeback_bytes_total"
            "bytes written to segments"
            "";
        writeback_direct_bytes: Counter => Storage ByShard "corelane_writeback_direct_bytes_total"
            "the part of those bytes that was written past the page cache, as `storage.segment.writes` decides"
            "";
        writeback_copied_bytes: Counter => Storage ByShard "corelane_writeback_copied_bytes_total"
            "bytes copied in order to be written to segments: small batches, and the unaligned ends \
             of large ones"
            "close to all written bytes despite large batches: the device has 4 KiB sectors";
        bypassed_bytes: Counter => CommitLog ByShard "corelane_commit_log_bypassed_bytes_total"
            "bytes of batches that were written only to their segments, and not to the commit log"
            "far below the produce rate on a saturated disk: the disk lacks IOPS, or the batches are spread over many \
             partitions";
        bypass_syncs: Counter => CommitLog ByShard "corelane_commit_log_bypass_syncs_total"
            "segment syncs for batches that bypass the commit log"
            "";
        /// The number of writes to segment files.
        writeback_writes: Counter;
        checkpoints: Counter => Storage ByShard "corelane_checkpoints_total"
            "checkpoints written"
            "no increase for an hour under load";
        /// The number of whole file system syncs, each of which covers many files of a checkpoint.
        shared_syncs: Counter;
        /// The number of segment files created in bulk.
        bulk_created_files: Counter;
        carried_blocks: Counter => Storage ByShard "corelane_carried_blocks_total"
            "partial blocks carried forward in the commit log"
            "";
        offline_logs: Cell<u64> => Storage ByShard "corelane_logs_offline"
            "partitions that are offline because their files failed, or were missing or truncated at \
             startup; `corelane status` lists them"
            "above 0";
        salvaged_bytes: Counter => Storage ByShard "corelane_salvaged_bytes_total"
            "bytes of offline partitions that were moved from the commit log to salvage files"
            "increasing: do not delete the salvage files";
        /// The number of directories of deleted logs, left by an earlier process, that remain to be removed.
        leftovers: Cell<u64>;
        stored_bytes: Rc<Cell<u64>> => Storage ByShard "corelane_stored_bytes"
            "total size of all segments, as reported by `corelane status`"
            "growing beyond the disk's capacity: shorten retention";
        retention_deleted_bytes: Counter => Storage ByShard "corelane_retention_deleted_bytes_total"
            "bytes of segments deleted by `retention.ms` or `retention.bytes`"
            "flat while `corelane_stored_bytes` grows: some topics have no retention limit. \
             Increasing unexpectedly: the retention messages in the log name the partitions";
        delete_records_deleted_bytes: Counter => Storage ByShard "corelane_delete_records_deleted_bytes_total"
            "bytes of segments deleted by DeleteRecords requests, or trimmed after a snapshot of \
             group state"
            "increasing unexpectedly: the record deletion messages in the log name the client";
        memory_evicted_bytes: Counter => Storage ByShard "corelane_memory_topics_evicted_bytes_total"
            "bytes evicted from memory topics to stay within `memory.topics.bytes`, whether or not they were read"
            "increasing while consumers miss records: raise `memory.topics.bytes`";
        unlinked_bytes: Cell<u64> => Storage ByShard "corelane_unlinked_bytes"
            "bytes of unlinked segments whose space has not been freed yet; only on file systems \
             mounted with `discard`"
            "increasing: the device discards more slowly than segments are deleted";
        freed_in_steps_bytes: Counter => Storage ByShard "corelane_freed_in_steps_bytes_total"
            "bytes of unlinked segments freed a few MiB at a time to avoid delaying commits"
            "";
        compaction_passes: Counter => Storage ByShard "corelane_compaction_passes_total"
            "completed compaction passes, each over one partition"
            "";
        compaction_read_bytes: Counter => Storage ByShard "corelane_compaction_read_bytes_total"
            "segment bytes read by compaction"
            "many times the produce rate: there are more keys than `log.cleaner.dedupe.buffer.size` \
             holds, or `min.cleanable.dirty.ratio` is low";
        compaction_written_bytes: Counter => Storage ByShard "corelane_compaction_written_bytes_total"
            "segment bytes written by compaction"
            "";
        compaction_removed_records: Counter => Storage ByShard "corelane_compaction_removed_records_total"
            "records removed by compaction: superseded records and expired tombstones"
            "";
        compaction_due_bytes: Cell<u64> => Storage ByShard "corelane_compaction_due_bytes"
            "uncompacted bytes in the partitions that were eligible for compaction at the last check"
            "increasing: compaction is not keeping up with producers";
        compaction_waits: Counter => Storage ByShard "corelane_compaction_waits_total"
            "compaction passes postponed for lack of disk space, inodes or file descriptors"
            "increasing: a pass needs free space for the retained records of one segment";
        uncleanable_logs: Cell<u64> => Storage ByShard "corelane_logs_uncleanable"
            "partitions whose compaction has failed; they remain available"
            "above 0: see `compaction failed; partition is uncleanable` in the log for the cause";
        scrub_read_bytes: Counter => Storage ByShard "corelane_scrub_read_bytes_total"
            "segment bytes verified by the scrubber"
            "";
        scrub_corruptions: Counter => Storage ByShard "corelane_scrub_corruptions_total"
            "corrupt files found by the scrubber"
            "any increase: check the disk, even if the replica has been rebuilt";
        scrub_completed_us: Cell<u64> => Storage ByShard "corelane_scrub_completed_timestamp_seconds"
            "when the scrubber last completed a pass over all partitions of the shard, or 0 if it never has"
            "older than a few weeks: raise `log.scrubber.io.max.bytes.per.second`";
    }
    also {
        /// The salvaged bytes that are kept in memory for readers.
        pub(crate) salvaged_bytes_in_memory: Cell<u64>,
        /// The number of consecutive checkpoint failures.
        pub(crate) checkpoint_failures: Cell<u32>,
    }
    /// A snapshot of a store's counters and gauges.
    #[derive(Clone, Copy, Debug, Default)]
    pub struct StoreStats of (store: &StoreInner) counted in store.counters, {
        /// The commit log's counters.
        commits: CommitStats = store.commit.stats();
        gathered_commits: u64 = store.commit.stats().gathered => CommitLog ByShard "corelane_commits_gathered_total"
            "commits that waited briefly for more appends; most do under concurrent load on a slow disk that flushes \
             serially"
            "";
        overlapped_commits: u64 = store.commit.stats().overlapped
            => CommitLog ByShard "corelane_commits_overlapped_total"
            "small commits that started while another was in flight; most do under concurrent load on a slow disk \
             that writes in parallel"
            "";
        is_bandwidth_limited: bool = store.commit.rate().is_bandwidth_limited()
            => CommitLog ByShard "corelane_disk_bandwidth_limited"
            "1 on every shard of a disk while its bandwidth limits producers, so that batches bypass the commit log; \
             also during a trial of a few seconds, which slow commits can start under any load"
            "mostly 1: producers need more than half of the disk's bandwidth, and wait for a second sync";
        ring_bytes: u64 = store.commit.with_ring(Ring::total) => CommitLog ByShard "corelane_commit_log_size_bytes"
            "total size of the commit log's files"
            "";
        ring_free_bytes: u64 = store.commit.with_ring(Ring::free) => CommitLog ByShard "corelane_commit_log_free_bytes"
            "bytes that can be written to the commit log before space must be reclaimed"
            "near 0: writeback is not keeping up with producers";
        poisoned: bool = store.commit.poisoned().is_some() => CommitLog ByShard "corelane_commit_log_poisoned"
            "1 if a write or sync of the commit log has failed, or checkpoints cannot be made durable"
            "1: [A disk that fails](../operate/recover-storage.md#recover-from-a-disk-failure)";
        appends_waiting: usize = store.commit.waiting() => CommitLog ByShard "corelane_appends_waiting"
            "appends waiting for commit log space or for writeback"
            "above 0 for several seconds: the disk is the bottleneck";
        dirty_bytes: u64 = store.commit.dirty() => Storage ByShard "corelane_dirty_bytes"
            "appended bytes that have not been written to segments yet"
            "at `dirty.bytes`: producers are waiting for writeback";
        tail_bytes: usize = store.commit.retained_bytes() => Storage ByShard "corelane_tail_bytes"
            "bytes of recent records held in memory, whether or not they are in segments yet"
            "persistently above `tail.bytes` + `dirty.bytes`: the disk is not keeping up with producers";
        memory_logs_bytes: u64 = store.memory_logs.used_bytes.get() => Storage ByShard "corelane_memory_topics_bytes"
            "memory that the records of memory topics use, out of the shard's part of `memory.topics.bytes`"
            "";
        /// The memory used for producer state, in bytes.
        producer_bytes: u64 = store.budget.used_bytes() as u64;
        /// The memory limit for producer state, in bytes.
        producer_bytes_max: u64 = store.budget.limit_bytes() as u64;
        producers_expired_early: u64 = store.budget.expired_early()
            => Storage ByShard "corelane_producers_expired_early_total"
            "idle producers expired before `producer.id.expiration.ms` to free memory"
            "increasing: a client is creating a new producer for every request, or `producer.state.bytes` is \
             too low for the number of producers";
        /// The memory used by the indexes of unfinalized segments and by cached indexes, in bytes.
        index_bytes: u64 = (store.index_memory.used_bytes() + store.cold.index_bytes()) as u64;
        /// The memory limit for those indexes, in bytes.
        index_bytes_max: u64 = (store.index_memory.limit_bytes() + COLD_INDEX_BYTES_MAX) as u64;
        logs: usize = store.logs.borrow().len() => Storage ByShard "corelane_logs"
            "partitions on the shard; it is uneven while topics are packed"
            "";
        corrupt_logs: usize = store.corrupt_log_count() => Storage ByShard "corelane_logs_corrupt"
            "partitions in which the scrubber has found corruption that is not repaired yet; `corelane status` \
             lists them"
            "above 0 for minutes: [no replica can repair them](../operate/scrubbing.md#respond-to-corruption)";
        /// The free bytes on the file system that holds the segments, at most one second old.
        disk_free_bytes: u64 = store.space.free_bytes();
        /// The total size of that file system, in bytes.
        disk_bytes: u64 = store.space.total_bytes.get();
        no_space: bool = store.no_space() => Storage ByShard "corelane_no_space"
            "1 while produce requests are rejected for lack of disk space"
            "1";
        low_inodes: bool = store.is_low_on_inodes() => Storage ByShard "corelane_low_inodes"
            "1 while appends that need a new file (a partition's first segment or a rolled one) are \
             rejected for lack of inodes"
            "1";
    }
}
