//! Bugs that a simulation can plant, to see that its checks find them. Without the feature `simulator` none ever is, and the
//! compiler drops the question.

use bytes::Bytes;

/// A bug that can be planted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub enum Planted {
    /// Acknowledges a commit when its write is done, before its sync.
    AckBeforeSync,
    /// Hands the write and the sync of a commit over apart, without the link.
    SplitPair,
    /// Replays commits of an earlier life of the ring.
    StaleSuffix,
    /// Answers a retry before the original is flushed.
    EarlyDuplicate,
    /// Leaves out the sync of a folder with new names.
    NoFolderSync,
    /// Writes a checkpoint before the data that it vouches for is synced.
    CheckpointBeforeData,
    /// Uses ring files again before the checkpoint that frees them is durable.
    EarlyReuse,
    /// Changes a commit's bytes while the disk has them.
    BufferInFlight,
    /// Vouches for files that were written together before their file system is synced.
    SafeBeforeFileSystemSync,
    /// Leaves the files of such a sync in the device's cache.
    NoFlushOfDevice,
    /// Moves logs to other shards after a stop that leaves quiet ones in the commit log.
    DrainedLikeAStop,
    /// Charges a request that only waits with the frame that it came in.
    ParkedKeepsFrame,
    /// Lets a request wait for time although its client sends no more.
    WaitsForTheGone,
    /// Forgets producers when there is no memory for another.
    ProducersForgotten,
    /// Takes a batch for a retry because of its numbers alone, whatever records are in it.
    RetriesBelieved,
    /// Writes down positions with a retention of their own without saying of which topic they are.
    PositionsByName,
    /// Searches a batch that holds the log start from its first record, and leaves it out when that one fits.
    TimeSearchSkipsBatch,
    /// Looks for the newest record that is staged among those that are flushed.
    NewestIsStaged,
    /// Checks the size of a batch only before it is compressed anew.
    SizeCheckedBeforeChange,
    /// Lets clients write to the topic of positions.
    ClientsWriteOffsets,
    /// Lets clients add partitions to the topic of positions.
    ClientsGrowOffsets,
    /// Removes the folders of shards that are no more where they are, before anything says that they are no more.
    RemovedInPlace,
    /// Neither locks nor marks the folder of commit logs.
    CommitLogsOfAll,
    /// Takes a commit log without a commit for one that has none yet.
    EmptyRingBelieved,
    /// Leaves the files of deleted logs that a life did not come to remove.
    NoSweep,
    /// Starts no checkpoint for files that segments have left behind.
    DoomedStay,
    /// Lets timestamps of records alone end a segment, as often as they like.
    TimestampsMakeSegments,
    /// Lets everything get old by any wall clock.
    ClockBelieved,
    /// Goes on from a checkpoint that can be read, be it only from the page cache.
    CheckpointOfTheCache,
    /// Syncs a segment again whose sync has failed, and believes that.
    SyncedAgain,
    /// Writes into blocks of a segment, or of the metadata log, again whose first sync has failed.
    FailedBlocksKept,
    /// Lets a start begin while writes of the process before are still on their way.
    LateWrites,
    /// Leaves a change of metadata that was refused where the next start finds it.
    RefusedStays,
    /// Makes a checkpoint's record of a log between the pieces of one of its appends.
    RecordBetweenPieces,
    /// Syncs a commit log beside other syncs of it also where one of them may be told what the other has lost.
    SyncsBesideOthers,
    /// Takes batches of a producer that is new to a partition although one before them was refused.
    RefusedOvertaken,
    /// Goes on after a cut in a segment of the same generation.
    GenerationStays,
    /// Says of a checkpoint's record that it has a cut which is only staged.
    RecordPassesCut,
    /// Counts batches of a replicated log among its producers' committed ones at once.
    NothingAboveWatermark,
    /// Shows what is flushed of a replicated log.
    WatermarkIgnored,
    /// Lets a compacted segment take the place of others without a sync.
    SwapBeforeSync,
    /// Unlinks one of these before a checkpoint knows of it.
    UnlinkBeforeCheckpoint,
    /// Leaves the oldest segments out of a pass, and removes tombstones all the same.
    SegmentLeftOut,
    /// Writes nothing for batches that are removed.
    GapForHole,
    /// Gives a reader a hole and nothing else, although records follow.
    ReaderStandsAtHole,
    /// Removes tombstones of a replicated log by its own clock alone.
    ReplicaForgetsAlone,
    /// Tells a vote that is not durable.
    VoteBeforeSync,
    /// Changes the voters before anything of its own term is committed.
    VotersChangeAtOnce,
    /// Commits an entry of an older term by its copies.
    OldTermsCounted,
    /// Acknowledges at `min.insync.replicas` copies, and lets any member of the in-sync set lead.
    AnyMemberLeads,
    /// Counts copies that lack the leader's mark.
    CountsWithoutMark,
    /// Changes the in-sync set by the high watermark alone, which trails in a new leader.
    SetBelowMark,
    /// Removes a member without a look at what the others have.
    SetUnchecked,
    /// Lets a set that was asked for count before the old one has ended.
    NewSetAlone,
    /// Counts the answer of a member that has not applied the closing.
    AnswerBeforeClosing,
    /// Lets a follower begin anew whose newest epochs the leader does not know.
    CutTooDeep,
    /// Sends a follower the mark, and missing records after it.
    MarkFirst,
    /// A follower says that it has synced what it has only staged.
    SyncedBeforeSync,
    /// Answers `DeleteRecords` when the leader's start has moved.
    StartOfLeaderAlone,
    /// A replica that was filled joins the in-sync set with the producers of the batches that it got.
    FilledWithoutProducers,
    /// The empty replica on a new disk is a member of the in-sync set in place of the lost one.
    EmptyDiskInSync,
    /// A replica that a move brings is a member of the in-sync set at once.
    MovedInSync,
    /// A member that has answered an election still takes records from the leader before.
    AcceptsAfterAnswer,
    /// A leader goes on in its epoch after a restart.
    SameEpochAfterRestart,
    /// A leader hands over to a member without a closing and an election.
    HandOverWithoutClosing,
    /// The controller takes a replica whose disk is lost out of its set.
    LostDiskDropped,
    /// A leader gives up a change of its set that it has asked for, and asks for another.
    RequestForgotten,
    /// A replica's newest mark goes when its place is cut.
    MarkCutAway,
    /// An epoch that the leader does not know stays in a follower's history where no record is cut.
    UnknownEpochStays,
    /// What a follower says of an earlier opening counts for the present one.
    OlderOpeningCounts,
    /// A member that starts during an election takes records from the leader before.
    ClosingForgotten,
    /// A follower says that it has synced a record of a batch that it has refused.
    SyncedBeforeRefusal,
    /// A new coordinator serves what it has read before that is committed.
    ServesBeforeCommit,
    /// A transaction stays ended whose marker is cut away.
    CutMarkerEnds,
    /// The last stable offset rises when a marker is staged.
    StableAtStaging,
    /// Compaction lets the key of an aborted record replace older ones.
    AbortedKeyCounts,
    /// Markers are sent before the decision is committed.
    MarkersBeforePrepare,
    /// A transaction is complete when its markers were tried once.
    CompleteBeforeMarkers,
    /// The first batch of a transaction is taken without asking its coordinator.
    BeginsUnasked,
    /// A marker ends whatever its producer has open.
    LateMarkerCounts,
    /// A leader writes no marker for a transaction that only other replicas know.
    MarksWhatItKnows,
    /// A produce keeps its frame and its work until the followers have answered.
    LateProduceKeepsAll,
    /// One address may have all turns to send markers.
    MarkersOfOneAddress,
    /// A sound leader gives way to a follower whose disk stalls, and that cannot go on without it.
    GivesWayToStalled,
    /// The time for which followers were down counts against their leader.
    GivesWayToReturned,
    /// So does the time in which they read their logs.
    GivesWayToStarting,
    /// A damaged leader gives way to a follower that has come back before it has fed him.
    DamagedLeavesReturned,
    /// A full one does, to whoever is live.
    FullLeavesUnfed,
    /// A leader whose link passes nothing but calls blames its followers for ever.
    ExcusedForGood,
    /// One whose reads for them hang believes that they get on.
    HungReadGetsOn,
    /// One that stops does not wait for a follower below its mark.
    StopsBeforeMark,
    /// It takes appends again in the moment in which a slow follower has all.
    StoppingTakesAgain,
    /// A produce that waits for the disk of its own shard is closed as one that waits for followers.
    ParkedBeforeDurable,
    /// A follower says whom it follows only when all before that is synced.
    ConfirmsBehindDisk,
    /// Followers that are known to confirm late are waited for no longer than others.
    NeverPatient,
    /// A log of positions is shortened over those of an open transaction, which are not written again.
    StartPassesTransaction,
    /// A damaged leader lets a move take the last other member.
    MoveDropsSound,
    /// A replica passes its check unread.
    CheckReadsNothing,
    /// A coordinator goes on without the last other member before it knows that it can read its own replica.
    AloneBeforeLoad,
    /// Damage that may be anywhere is taken to be in the first record.
    DamageAtStart,
    /// Damage counts though its records are deleted.
    TrimmedDamageStays,
    /// The snapshot that leaves damage behind is not tried again.
    SnapshotOwedOnce,
    /// A damaged leader whose members cannot come to its mark waits for them, though its topic allows a loss.
    DamagedWaitsForGood,
    /// A producer whose epochs have run out keeps its id.
    EpochWraps,
    /// A recovery goes on counting where the survivor was.
    NumbersTwice,
    /// A node without a vote never finds that its controller is gone.
    ObserverKeepsLeader,
    /// A node says that a setting is as a client wants it, by its own image.
    AgreesAlone,
    /// A leader keeps an idle stream to a machine that was started anew.
    StreamOutlivesNode,
    /// Retention goes on for the rest of its lease when the wall clock has jumped.
    LeaseOutlivesJump,
    /// A leader says that it has deleted up to the end without asking whether it still leads.
    DeletesUnasked,
    /// A coordinator tells positions without asking whether it still is one.
    PositionsUnasked,
    /// A leader takes any batch for the first of a producer, though one before it may have been cut.
    BeginsAnywhere,
    /// A compacted segment counts as not flushed, for its name is later than that of the last one that was.
    FlushedByName,
    /// A producer waits on when the leadership has ended, and is answered for whatever is at his offset.
    WaitsOverCut,
    /// A voter has forgotten its vote after a restart.
    VoteForgotten,
    /// Shards get metadata that are durable on their node, and not committed.
    ShownBeforeCommit,
    /// A follower deletes by its own clock and settings.
    FollowerRetention,
}

impl Planted {
    /// Those of storage, which its simulation finds.
    pub const ALL: [Planted; 27] = [
        Planted::AckBeforeSync,
        Planted::SplitPair,
        Planted::StaleSuffix,
        Planted::EarlyDuplicate,
        Planted::NoFolderSync,
        Planted::CheckpointBeforeData,
        Planted::EarlyReuse,
        Planted::BufferInFlight,
        Planted::SafeBeforeFileSystemSync,
        Planted::NoFlushOfDevice,
        Planted::DrainedLikeAStop,
        Planted::RemovedInPlace,
        Planted::CommitLogsOfAll,
        Planted::EmptyRingBelieved,
        Planted::NoSweep,
        Planted::DoomedStay,
        Planted::TimestampsMakeSegments,
        Planted::ClockBelieved,
        Planted::CheckpointOfTheCache,
        Planted::SyncedAgain,
        Planted::FailedBlocksKept,
        Planted::LateWrites,
        Planted::RecordBetweenPieces,
        Planted::GenerationStays,
        Planted::RecordPassesCut,
        Planted::NothingAboveWatermark,
        Planted::WatermarkIgnored,
    ];

    /// Those that only runs with compacted logs can meet.
    pub const OF_COMPACTION: [Planted; 6] = [
        Planted::SwapBeforeSync,
        Planted::UnlinkBeforeCheckpoint,
        Planted::SegmentLeftOut,
        Planted::GapForHole,
        Planted::ReaderStandsAtHole,
        Planted::ReplicaForgetsAlone,
    ];

    /// Those that clients of a whole broker make with the topics of coordinators.
    pub const OF_INTERNAL_TOPICS: [Planted; 2] = [Planted::ClientsWriteOffsets, Planted::ClientsGrowOffsets];

    /// Those that only a whole broker has.
    pub const OF_CONNECTIONS: [Planted; 2] = [Planted::ParkedKeepsFrame, Planted::WaitsForTheGone];

    /// Those that clients of a whole broker see.
    pub const SEEN_BY_CLIENTS: [Planted; 6] = [
        Planted::ProducersForgotten,
        Planted::RetriesBelieved,
        Planted::TimeSearchSkipsBatch,
        Planted::NewestIsStaged,
        Planted::SizeCheckedBeforeChange,
        Planted::ClockBelieved,
    ];
}

/// True if a bug is planted in the simulation that runs on this thread.
#[inline]
pub fn planted(bug: Planted) -> bool {
    #[cfg(feature = "simulator")]
    return crate::sim::current().is_some_and(|world| world.planted(bug));
    #[cfg(not(feature = "simulator"))]
    {
        let _ = bug;
        false
    }
}

/// Changes a byte of bytes that may be shared, as a program would that uses a buffer again while a disk still reads it. Does
/// nothing unless [`Planted::BufferInFlight`] is planted.
#[inline]
pub fn scribble(bytes: &Bytes) {
    if !planted(Planted::BufferInFlight) || bytes.is_empty() {
        return;
    }
    let middle = &raw const bytes[bytes.len() / 2];
    let byte = !bytes[bytes.len() / 2];
    // SAFETY: none, and that is the point: a planted bug. The memory is a buffer that was written through the same allocation
    // before, on this thread; the simulator reads it only between such calls.
    unsafe { middle.cast_mut().write_volatile(byte) };
}
