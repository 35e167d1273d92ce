//! Deliberate bugs that a simulation can inject to verify that its checks detect them.
//!
//! Without the `simulator` feature no bug is ever injected, and the checks compile to nothing.

use bytes::Bytes;

/// A bug that a simulation can inject. Each variant describes the incorrect behavior.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub enum InjectedBug {
    /// A commit is acknowledged after its write, without waiting for the sync.
    AckBeforeSync,
    /// The write and the sync of a commit are submitted without a link.
    UnlinkedWriteAndSync,
    /// Recovery replays stale commits from an earlier incarnation of the commit log.
    StaleSuffix,
    /// A duplicate batch is acknowledged before the original is flushed.
    EarlyDuplicate,
    /// A directory with new entries is not synced.
    NoDirSync,
    /// A checkpoint is written before the data that it covers is synced.
    CheckpointBeforeData,
    /// Commit log files are reused before the checkpoint that frees them is durable.
    EarlyReuse,
    /// A commit buffer is modified while its write is in flight.
    BufferInFlight,
    /// Files written as a batch are treated as durable before their file system is synced.
    DurableBeforeFileSystemSync,
    /// The device cache is not flushed after a file system sync.
    NoDeviceFlush,
    /// Logs move to other shards after a normal shutdown, which leaves the data of idle logs in the commit
    /// log.
    IncompleteDrain,
    /// A batch is left out of its commit although its segment has not been synced.
    ReferenceBeforeData,
    /// Batches bypass the commit log into a segment whose directory entry is not durable.
    BypassBeforeDirSync,
    /// Writeback pads a block with zeros although a batch that bypassed the commit log continues in it.
    WritebackIgnoresBypass,
    /// Recovery truncates a segment before batches that bypassed the commit log.
    SpillTruncatesBypassed,
    /// A log is released before its handover file is synced.
    HandoverNotSynced,
    /// A log is released although the directory entries of its segments are not durable.
    HandoverSkipsDirSync,
    /// A handover file is unlinked as soon as one of its shards has written a checkpoint.
    HandoverRemovedEarly,
    /// A log continues after its release has failed, although the handover file may be valid.
    FailedHandoverKept,
    /// Recovery replays the commit log entries from before a log was released.
    ReleasedEntriesReplayed,
    /// A parked request remains charged for its frame.
    ParkedKeepsFrame,
    /// A request keeps waiting for its timeout after the client has closed the connection.
    WaitsAfterDisconnect,
    /// Producer state is evicted when there is no memory for a new producer.
    ProducerStateEvicted,
    /// A batch is treated as a duplicate based on its sequence numbers alone, regardless of its records.
    DuplicateBySequenceOnly,
    /// Committed offsets with a custom retention are stored by topic name only.
    OffsetsKeyedByName,
    /// A timestamp search scans the batch that contains the log start offset from its first record, and skips
    /// the batch if that record matches.
    TimeSearchSkipsBatch,
    /// The max-timestamp search looks among flushed records for a record that is only staged.
    MaxTimestampIsStaged,
    /// The batch size is checked only before recompression.
    SizeCheckedBeforeRecompression,
    /// Clients can produce to `__consumer_offsets`.
    ClientsWriteOffsets,
    /// Clients can add partitions to `__consumer_offsets`.
    ClientsGrowOffsets,
    /// The directories of removed shards are deleted in place, before their removal is recorded.
    RemovedInPlace,
    /// The commit log directory is neither locked nor marked with its owner.
    CommitLogDirUnlocked,
    /// A commit log without valid commits is assumed to be new.
    EmptyCommitLogTrusted,
    /// Files of deleted logs that a previous incarnation did not remove are never cleaned up.
    NoSweep,
    /// Segment files that are pending deletion do not trigger a checkpoint.
    PendingDeletionsStay,
    /// Record timestamps alone can roll segments, without a rate limit.
    TimestampsRollSegments,
    /// Expiration trusts the wall clock, even when it jumps.
    WallClockTrusted,
    /// Recovery trusts any readable checkpoint, even one that exists only in the page cache.
    CachedCheckpointTrusted,
    /// A failed segment sync is retried, and the retry is trusted.
    FailedSyncRetried,
    /// A segment file is closed with dirty pages, so that an error of their writeback can be lost with its inode.
    DirtyPagesLeftBehind,
    /// The write-out of a segment's dirty pages is taken for a sync.
    WriteOutTakenForSync,
    /// The error of a write-out is ignored, and the next sync is trusted.
    WriteOutErrorIgnored,
    /// Writeback that failed between a write and its sync later continues after that write.
    FailedJobResumed,
    /// Recently written ranges are sent without validation, even if their pages were evicted.
    EvictedWritesTrusted,
    /// The start of a partial block counts as recently written after it was read from the disk and written again.
    RewrittenPrefixTrusted,
    /// Bytes that were written directly count as validated, like the buffered writes before them.
    DirectWritesTrusted,
    /// Buffered writes that follow direct ones reuse blocks whose first sync has failed.
    SwitchKeepsFailedBlocks,
    /// Writeback ignores what has bypassed the commit log as soon as the disk's bandwidth is no longer the limit.
    SwitchForgetsBypass,
    /// Blocks of a segment or of the metadata log are rewritten after their first sync failed.
    FailedBlocksReused,
    /// Startup proceeds while writes of the previous process are still in flight.
    LateWrites,
    /// A rejected metadata change remains on disk, where the next startup finds it.
    RejectedChangePersists,
    /// A log's checkpoint record is taken in the middle of a multi-part append.
    CheckpointMidAppend,
    /// Syncs of a commit log run concurrently, even where one may consume the error of another.
    ConcurrentSyncsHideError,
    /// Batches from a producer that is new to a partition are accepted after an earlier batch was rejected.
    RejectedBatchOvertaken,
    /// A log keeps its segment generation after a truncation.
    GenerationNotBumped,
    /// A checkpoint record claims to include a truncation that is only staged.
    CheckpointSkipsTruncation,
    /// Batches above the high watermark are recorded as committed in the producer state.
    ProducerStateCommittedEarly,
    /// A replicated log exposes flushed records above the high watermark.
    WatermarkIgnored,
    /// A compacted segment replaces its source segments before it is synced.
    SwapBeforeSync,
    /// A source segment of a compaction is unlinked before a checkpoint records its replacement.
    UnlinkBeforeCheckpoint,
    /// Compaction skips the oldest segments but still removes tombstones.
    CompactionSkipsSegment,
    /// Compaction leaves an offset gap instead of an empty batch.
    GapInsteadOfEmptyBatch,
    /// A read returns only an empty batch, although records follow it.
    ReaderStuckAtEmptyBatch,
    /// A replica removes tombstones based only on its own clock.
    ReplicaDropsTombstonesLocally,
    /// A vote is sent before it is durable.
    VoteBeforeSync,
    /// The leader changes the voter set before it has committed an entry of its own term.
    VoterChangeBeforeCommit,
    /// An entry of an older term is committed by counting its replicas.
    OldTermsCounted,
    /// Appends are acknowledged at `min.insync.replicas` replicas, but any ISR member may be elected.
    AnyMemberLeads,
    /// Replicas that lack the leader's epoch start marker count toward the high watermark.
    CountsWithoutEpochMarker,
    /// ISR changes are checked only against the high watermark, which lags on a new leader.
    IsrChangeBelowEpochMarker,
    /// A replica is removed from the ISR without checking the log end offsets of the others.
    IsrShrinkUnchecked,
    /// A proposed ISR alone determines the high watermark while the old ISR is still in effect.
    OnlyProposedIsrCounts,
    /// An election counts the response of a replica that has not applied the leader epoch bump.
    ResponseBeforeEpochBump,
    /// A follower discards its whole log if the leader does not know its latest epochs.
    TruncatesTooFar,
    /// The leader sends a follower the epoch start marker before the records that it is missing.
    EpochMarkerFirst,
    /// A follower reports staged records as synced.
    SyncedBeforeSync,
    /// `DeleteRecords` succeeds as soon as the leader's log start offset has advanced.
    LogStartOnLeaderOnly,
    /// A rebuilt replica joins the ISR with producer state only for the batches that it received.
    RebuiltWithoutProducerState,
    /// An empty replica on a new disk takes the ISR membership of the lost replica.
    EmptyDiskInSync,
    /// A replica added by a reassignment joins the ISR immediately.
    ReassignedInSync,
    /// A replica accepts records from the previous leader after it has responded to an election.
    AcceptsAfterElectionResponse,
    /// A leader keeps its leader epoch across a restart.
    SameEpochAfterRestart,
    /// Leadership is transferred without a leader epoch bump and an election.
    TransferWithoutEpochBump,
    /// The controller removes a replica whose disk is lost from the ISR.
    LostDiskDropped,
    /// A leader abandons a pending ISR change and proposes another.
    PendingIsrChangeAbandoned,
    /// A replica loses its latest epoch start marker when the log is truncated at the marker's offset.
    EpochMarkerTruncated,
    /// An epoch unknown to the leader stays in a follower's epoch history if no record is truncated.
    UnknownEpochStays,
    /// A follower's report from an earlier replication session counts toward the current session.
    StaleSessionCounts,
    /// A replica that starts during an election accepts records from the previous leader.
    EpochBumpForgotten,
    /// A follower reports a record of a batch that it rejected as synced.
    RejectedBatchReportedSynced,
    /// A new coordinator serves loaded state before that state is committed.
    ServesBeforeCommit,
    /// A transaction remains complete after its marker is truncated.
    TruncatedMarkerEndsTransaction,
    /// The last stable offset advances as soon as a marker is staged.
    StableAtStaging,
    /// Compaction lets an aborted record supersede older records with the same key.
    AbortedKeyCounts,
    /// Transaction markers are sent before the prepare record is committed.
    MarkersBeforePrepare,
    /// A transaction is marked complete after a single attempt to write its markers.
    CompleteBeforeMarkers,
    /// The first batch of a transaction is accepted without verification by the coordinator.
    TransactionUnverified,
    /// A late marker ends whichever transaction its producer has open.
    LateMarkerCounts,
    /// A leader writes no marker for a transaction that only other replicas know about.
    MarkerOnlyForKnownTransaction,
    /// A produce request holds its frame and its other resources until the followers have acknowledged.
    WaitingProduceHoldsMemory,
    /// A single client address can take all permits for sending transaction markers.
    MarkerPermitsUnfair,
    /// A healthy leader resigns in favor of a follower that has a stalled disk and cannot make progress
    /// without it.
    ResignsToStalledFollower,
    /// Follower downtime counts as a failure of the leader.
    ResignsToReturnedFollower,
    /// The time that followers spend loading their logs counts as a failure of the leader.
    ResignsToStartingFollower,
    /// A leader with a corrupt log resigns before a follower that has returned has caught up.
    CorruptLeaderResignsEarly,
    /// A leader with a full disk resigns before the live followers have caught up.
    FullLeaderResignsEarly,
    /// A leader whose link carries RPCs but no replication traffic blames its followers indefinitely.
    BlamesFollowersForever,
    /// A leader whose replication reads hang assumes that its followers are making progress.
    HungReadCountsAsProgress,
    /// A stopping leader does not wait for a follower that is behind the epoch start marker.
    StopsBeforeEpochMarker,
    /// A stopping leader accepts appends again at the moment that a slow follower catches up.
    StoppingLeaderResumesAppends,
    /// A produce request that waits for its own shard's disk is closed as if it were waiting for followers.
    ParkedBeforeDurable,
    /// A follower confirms its leader only after all earlier records are synced.
    ConfirmsOnlyAfterSync,
    /// Followers that are known to confirm late get no longer timeout than others.
    NoGraceForSlowFollowers,
    /// An offsets log is trimmed past the offsets of an open transaction without rewriting them.
    TrimDropsTransactionalOffsets,
    /// A leader with a corrupt log lets a reassignment remove the last other ISR member.
    ReassignmentDropsHealthyReplica,
    /// A replica passes its integrity check without being read.
    CheckReadsNothing,
    /// A coordinator drops the last other ISR member before it knows that its own replica is readable.
    SoleReplicaBeforeLoad,
    /// Corruption at an unknown position is assumed to be in the first record.
    CorruptionAssumedAtStart,
    /// A log still counts as corrupt after the corrupt records are deleted.
    TrimmedCorruptionCounts,
    /// The snapshot that supersedes corrupt records is not retried.
    SnapshotNotRetried,
    /// A leader with a corrupt log waits forever for followers that cannot reach its epoch start marker,
    /// although the topic allows data loss.
    CorruptLeaderWaitsForever,
    /// A producer keeps its ID after its epoch is exhausted.
    EpochWraps,
    /// Cluster recovery continues from the survivor's leader epochs, so that epochs are reused.
    RecoveryReusesEpochs,
    /// An observer never detects that the controller is gone.
    ObserverKeepsLeader,
    /// A node reports a config change as already applied based only on its local metadata image.
    NoOpDecidedLocally,
    /// A leader keeps an idle replication stream to a machine that has restarted.
    StreamOutlivesNode,
    /// Retention continues for the rest of its lease after a wall clock jump.
    LeaseOutlivesJump,
    /// A leader acknowledges a deletion up to the log end without a leadership check.
    DeleteWithoutLeadershipCheck,
    /// A coordinator returns committed offsets without a leadership check.
    OffsetFetchWithoutLeadershipCheck,
    /// A leader accepts any sequence number from an unknown producer, although an earlier batch may have been
    /// truncated.
    AnyFirstSequenceAccepted,
    /// A compacted segment counts as unflushed because its name sorts after that of the last flushed segment.
    FlushedByName,
    /// A produce request keeps waiting after leadership is lost, and is acknowledged for whatever record ends
    /// up at its offset.
    AckAfterTruncation,
    /// An election relies on a restarted replica, which may have lost records while it was down.
    RestartedReplicaTrusted,
    /// A voter forgets its vote on restart.
    VoteForgotten,
    /// Shards receive metadata that is durable on their node but not committed.
    PublishedBeforeCommit,
    /// A follower applies retention based on its own clock and configuration.
    FollowerRetention,
    /// The acknowledgement of a queue's record is confirmed before its state is committed.
    ConfirmedBeforeCommit,
    /// A dead record is finished before its dead letter is committed.
    DoneBeforeCopy,
    /// A dead letter is appended before its transfer is committed.
    CopyBeforeIntent,
    /// A transfer is repeated with a new producer ID and epoch.
    CopyWithoutSequence,
    /// Two transfers have the same producer ID and epoch, so the target ignores the second.
    TransferEpochReused,
    /// `retention.consumed` follows a start offset that is not committed.
    RetentionBeforeCommit,
    /// `retention.consumed` deletes records that wait for their dead letter.
    TrimBeforeDone,
    /// A new owner forgets that its predecessor has decided to delete consumed records.
    DeletionNotInherited,
    /// `retention.consumed` follows the fastest group instead of the slowest.
    RetentionFollowsFastestGroup,
    /// A queue delivers aborted records under `read_committed`.
    AbortedRecordDelivered,
    /// A queue's new owner makes the records in backoff available at once.
    BackoffForgotten,
    /// A queue expires records before their time to live has ended.
    EarlyExpiry,
    /// A queue's new owner skips the undelivered records of the lower priority levels.
    PriorityBacklogLost,
    /// A closed queue remains charged for its memory.
    QueueMemoryLeaked,
    /// Timers fire before they are due.
    EarlyTimer,
    /// Timers survive the truncation of committed records.
    OrphanFires,
    /// A new leader fires timers before it has replayed its log to the end.
    FiresBeforeReplay,
    /// A leader fires a timer that was canceled while its record was being read.
    FiresWithoutRecheck,
    /// The delayed records of an aborted transaction are delivered.
    AbortedTimerFires,
    /// Retention deletes hidden records that are still to be delivered.
    RetentionDeletesPending,
    /// A snapshot omits the timers that are due.
    SnapshotOmitsDueTimers,
    /// A follower returns hidden records to consumers.
    FollowerShowsHidden,
    /// A new leader does not load the message IDs of the deduplication window.
    MessageIdsNotLoaded,
    /// A fetch numbers the visible records of a batch consecutively, as if it had no hidden ones.
    HoleMovesOffsets,
    /// The filler that stands for hidden records also covers the offset after them.
    FillerSkipsRecord,
    /// A leader forgets the commands that it has appended but not replayed.
    StagedCommandsForgotten,
    /// A command is rejected because of a copy or another command that is not committed.
    RejectsBeforeCommit,
    /// A leader rejects a command for an offset beyond its log end without a leadership check.
    UnknownOffsetWithoutLeadershipCheck,
    /// The checksums of a file of timers are not verified.
    CorruptTimersTrusted,
    /// A canceled record keeps retention from deleting its segment.
    CanceledRecordPinsLog,
    /// A record whose lock expires is forgotten.
    LostReturn,
    /// A redelivered record stays available to other consumers.
    TwoHolders,
    /// A record is delivered again after it has reached the delivery limit.
    DeliveryLimitIgnored,
    /// A released record no longer blocks the later records with its key.
    KeyOvertakes,
    /// The next record of a key is delivered before the acknowledgement of the previous one is committed.
    KeyFreedBeforeCommit,
    /// A queue's new owner ignores the keys of the unfinished records that it has loaded.
    KeysNotRebuilt,
    /// A queue keeps its state for offsets that an unclean election has given to other records.
    QueueNotTruncated,
    /// A delayed command resets or deletes a queue although a later command was applied.
    StaleQueueCommand,
    /// The share coordinator accepts a write of the current leader epoch without checking the owner's token.
    EpochOnly,
    /// The share coordinator lets an owner with an older leader epoch replace the current one.
    TokenOnly,
    /// The share coordinator accepts writes from any owner.
    NoFencing,
    /// The share coordinator appends a delayed write again, regardless of its number.
    UnnumberedWrites,
    /// The share coordinator confirms a repeated write before its original is committed.
    RepeatedWriteConfirmedEarly,
    /// The share coordinator gives a new owner its token and state before they are committed.
    OpenedBeforeCommit,
    /// The log of `__share_group_state` is trimmed to the end of a snapshot instead of its start.
    StartBeforeSnapshot,
    /// The share coordinator applies the writes that follow a missing one.
    StateGapIgnored,
    /// A repeated transfer succeeds before the target has committed the original batch.
    RepeatedCopyConfirmedEarly,
    /// A published AMQP message is confirmed as soon as its batch is staged.
    PublishConfirmedBeforeCommit,
    /// An outbox repeats a batch under a new producer ID, so its host cannot recognize the repetition.
    RetryWithNewSequence,
    /// A binding of a temporary queue is confirmed before the other nodes have it.
    BindOkBeforePeersKnow,
    /// A record of an AMQP queue is finished before its dead letter is stored.
    DeadLetterFinishedBeforeStored,
    /// A session between a gateway and its hosts continues with the next batch after a call has failed.
    SessionBatchNotRetried,
    /// The first range of unfinished records is missing from the offsets that the cleaner must keep.
    ReclaimsUnfinishedRecord,
    /// The writes of a queue omit the records that a selector has skipped.
    SkippedSetNotStored,
    /// The deliveries of a lost subscription no longer count toward the prefetch limit.
    LostDeliveriesFreePrefetch,
    /// `tx.commit` succeeds although a failover has lost one of its acknowledgements.
    CommitIgnoresLostAcks,
    /// A commit does not check that its targets have room.
    CommitSkipsReservation,
    /// A source confirms that it is prepared before that is stored.
    PreparedBeforeCommit,
    /// A prepared source rolls back after a time, without asking the anchor.
    PreparedAbortsAlone,
    /// An anchor appends the messages of a transaction before its intent is stored.
    SendsBeforeIntent,
    /// An intent forgets its messages before their targets have stored them.
    IntentEndsBeforeSends,
    /// A new host does not lock the messages that an intent settles.
    IntentLocksNotRestored,
    /// Each attempt to append the messages of an intent has a new producer ID.
    IntentRepeatedAsNew,
    /// The staged messages of a transaction are deleted from the log like consumed ones.
    StagedSendsNotKept,
    /// A commit without a response from its anchor is reported as a rollback.
    UnknownCommitRolledBack,
    /// Local records are deleted once their remote pointer is committed, without waiting for its claim.
    TrimsBeforeClaim,
    /// An upload to the bucket that has failed is treated as stored.
    FailedUploadCounts,
    /// A claim that another copy of the cluster has created is taken for this cluster's own.
    ForeignClaimAccepted,
    /// Garbage collection deletes unreferenced objects whose sequence is above that of the claimed pointer.
    CollectsUploadInFlight,
    /// A read that the bucket has failed is reported as an offset out of range.
    RemoteErrorIsOutOfRange,
    /// Transaction coordinators keep deciding commits while a backup takes its cut.
    CommitsDuringBackupCut,
    /// A link mirrors the batches of aborted transactions as ordinary records.
    MirrorsAbortedBatches,
    /// A session coordinator that is short of memory drops queued messages instead of spilling them.
    MqttEvictsBacklog,
    /// Spilled messages are released for cleaning before their removal from the queues is committed.
    MqttReclaimsBeforeCommit,
    /// The bodies to which only a page refers are released for cleaning.
    MqttReclaimsPagedBodies,
    /// A SUBACK is sent before all nodes have the route of the subscription.
    MqttSubackBeforeRoutes,
    /// A gateway trusts its route table without a routing lease, and after it has been fenced.
    MqttRoutesWithoutLease,
    /// A publish goes to every session coordinator, so that one without a leader delays it.
    MqttPublishesToAll,
    /// A publish of a replaced connection is applied after those of its successor.
    MqttAdmitsReplacedConnection,
    /// An ISR change is requested before the records that were acknowledged early are durable on the new ISR.
    IsrChangeIgnoresEarlyAcks,
    /// Records are acknowledged early while an ISR change is pending.
    EarlyAckDuringIsrChange,
    /// A leader that is alone in the ISR acknowledges `acks=all` records before its sync.
    EarlyAckAlone,
    /// A restarted follower is confirmed without the records for which it had sent a receipt.
    CaughtUpIgnoresReceipts,
    /// A candidate reports its flushed offset in an election without syncing its staged records.
    ReportBeforeSync,
    /// A forward to a queue with `durability=async` is acknowledged before it is committed.
    ForwardAckedEarly,
    /// A leader that moves to another shard forgets its pending ISR change.
    MoveForgetsIsrChange,
    /// A restarted replica counts as confirmed once it has moved to another shard.
    MoveConfirmsReplica,
    /// A leader keeps addressing the shard from which a follower has moved.
    MovedFollowerKeepsStream,
    /// A partition that moves to another shard arrives with an empty deduplication window.
    MoveForgetsMessageIds,
    /// A partition that moves to another shard arrives without the timers that are due.
    MoveOmitsDueTimers,
    /// A queue moves to another shard while its dead letters are in flight.
    MoveInterruptsForwarding,
    /// The target of a move loads the queues from their committed state, which has no locks.
    MoveReloadsQueues,
    /// A partition is handed over to another shard without waiting for the batches that are on their way to it.
    MoveSkipsBarrier,
    /// The other shards keep sending batches to a partition that is being handed over.
    MoveSkipsGate,
    /// The target of a move opens an empty log for a replica that has not arrived.
    MoveOpensOnTarget,
    /// An append that was complete before its partition moved fails if it is awaited afterwards.
    MoveFailsLateWaiter,
}

impl InjectedBug {
    /// The storage bugs, which the storage simulation detects.
    pub const STORAGE: [InjectedBug; 32] = [
        InjectedBug::SwitchForgetsBypass,
        InjectedBug::ReferenceBeforeData,
        InjectedBug::BypassBeforeDirSync,
        InjectedBug::WritebackIgnoresBypass,
        InjectedBug::SpillTruncatesBypassed,
        InjectedBug::AckBeforeSync,
        InjectedBug::UnlinkedWriteAndSync,
        InjectedBug::StaleSuffix,
        InjectedBug::EarlyDuplicate,
        InjectedBug::NoDirSync,
        InjectedBug::CheckpointBeforeData,
        InjectedBug::EarlyReuse,
        InjectedBug::BufferInFlight,
        InjectedBug::DurableBeforeFileSystemSync,
        InjectedBug::NoDeviceFlush,
        InjectedBug::IncompleteDrain,
        InjectedBug::RemovedInPlace,
        InjectedBug::CommitLogDirUnlocked,
        InjectedBug::EmptyCommitLogTrusted,
        InjectedBug::NoSweep,
        InjectedBug::PendingDeletionsStay,
        InjectedBug::TimestampsRollSegments,
        InjectedBug::WallClockTrusted,
        InjectedBug::CachedCheckpointTrusted,
        InjectedBug::FailedSyncRetried,
        InjectedBug::FailedBlocksReused,
        InjectedBug::LateWrites,
        InjectedBug::CheckpointMidAppend,
        InjectedBug::GenerationNotBumped,
        InjectedBug::CheckpointSkipsTruncation,
        InjectedBug::ProducerStateCommittedEarly,
        InjectedBug::WatermarkIgnored,
    ];

    /// The bugs that only storage runs with moving logs can trigger.
    pub const HANDOVER: [InjectedBug; 5] = [
        InjectedBug::HandoverNotSynced,
        InjectedBug::HandoverSkipsDirSync,
        InjectedBug::HandoverRemovedEarly,
        InjectedBug::FailedHandoverKept,
        InjectedBug::ReleasedEntriesReplayed,
    ];

    /// The bugs that only runs with compacted logs can trigger.
    pub const COMPACTION: [InjectedBug; 6] = [
        InjectedBug::SwapBeforeSync,
        InjectedBug::UnlinkBeforeCheckpoint,
        InjectedBug::CompactionSkipsSegment,
        InjectedBug::GapInsteadOfEmptyBatch,
        InjectedBug::ReaderStuckAtEmptyBatch,
        InjectedBug::ReplicaDropsTombstonesLocally,
    ];

    /// The bugs that clients trigger through the broker's internal topics.
    pub const INTERNAL_TOPICS: [InjectedBug; 2] =
        [InjectedBug::ClientsWriteOffsets, InjectedBug::ClientsGrowOffsets];

    /// The bugs in connection handling, which only the broker simulation can trigger.
    pub const CONNECTIONS: [InjectedBug; 2] =
        [InjectedBug::ParkedKeepsFrame, InjectedBug::WaitsAfterDisconnect];

    /// The bugs that clients can observe in the broker simulation.
    pub const CLIENT_VISIBLE: [InjectedBug; 6] = [
        InjectedBug::ProducerStateEvicted,
        InjectedBug::DuplicateBySequenceOnly,
        InjectedBug::TimeSearchSkipsBatch,
        InjectedBug::MaxTimestampIsStaged,
        InjectedBug::SizeCheckedBeforeRecompression,
        InjectedBug::WallClockTrusted,
    ];
}

/// Returns `true` if `bug` is injected in the simulation running on this thread.
#[inline]
pub fn is_injected(bug: InjectedBug) -> bool {
    #[cfg(feature = "simulator")]
    return crate::sim::current().is_some_and(|world| world.is_injected(bug));
    #[cfg(not(feature = "simulator"))]
    {
        let _ = bug;
        false
    }
}

/// Flips a byte of a possibly shared buffer, as if the buffer were reused while a write is in flight. Does
/// nothing unless [`InjectedBug::BufferInFlight`] is injected.
#[inline]
pub fn corrupt_in_flight_buffer(bytes: &Bytes) {
    if !is_injected(InjectedBug::BufferInFlight) || bytes.is_empty() {
        return;
    }
    let middle = &raw const bytes[bytes.len() / 2];
    let byte = !bytes[bytes.len() / 2];
    // SAFETY: This is deliberately unsound, because it is an injected bug. The buffer was written earlier on
    // this thread through the same allocation, and the simulator reads it only between such calls.
    unsafe { middle.cast_mut().write_volatile(byte) };
}
