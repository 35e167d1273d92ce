//! Checks that the simulator can fail: each injected bug must be detected within a bounded number of seeds.
//!
//! Run it with `cargo test --profile sim -p broker --test sim injected_bugs::`.

use std::panic::{AssertUnwindSafe, catch_unwind};

use reactor::injected_bugs::InjectedBug;

use crate::mover::without_moves;
use crate::{env_number, replicated, run};

/// Number of seeds within which an injected bug must be detected.
const MAX_SEEDS_PER_BUG: u64 = 200;

/// Number of seeds within which an injected bug that rarely triggers must be detected.
const MAX_SEEDS_PER_RARE_BUG: u64 = 2_000;

fn detects(seed: u64, bug: InjectedBug) -> bool {
    without_moves(|| catch_unwind(AssertUnwindSafe(|| run::run(seed, Some(bug)))).is_err())
}

/// Returns the first seed that detects the injected `bug`.
fn first_detecting_seed(bug: InjectedBug) -> Option<u64> {
    first_detecting_seed_within(MAX_SEEDS_PER_BUG, bug)
}

fn first_detecting_seed_within(seeds: u64, bug: InjectedBug) -> Option<u64> {
    let found = (1..=seeds).find(|seed| detects(*seed, bug));
    println!("{bug:?} found with seed {found:?}");
    found
}

#[test]
fn detects_injected_connection_bugs() {
    for bug in InjectedBug::CONNECTIONS {
        assert!(
            first_detecting_seed(bug).is_some(),
            "{bug:?} was not detected within {MAX_SEEDS_PER_BUG} seeds"
        );
    }
}

#[test]
fn detects_injected_client_visible_bugs() {
    for bug in [InjectedBug::EarlyDuplicate].into_iter().chain(InjectedBug::CLIENT_VISIBLE) {
        assert!(
            first_detecting_seed(bug).is_some(),
            "{bug:?} was not detected within {MAX_SEEDS_PER_BUG} seeds"
        );
    }
}

/// This bug needs a kill between the deletion of a topic and the deletion of its committed offsets.
#[test]
fn detects_committed_offsets_outliving_their_topic() {
    assert!(first_detecting_seed_within(MAX_SEEDS_PER_RARE_BUG, InjectedBug::OffsetsKeyedByName).is_some());
}

/// The storage simulator detects these bugs sooner. This test shows that they are also visible to clients.
#[test]
fn detects_injected_compaction_bugs() {
    for bug in
        InjectedBug::COMPACTION.into_iter().filter(|bug| *bug != InjectedBug::ReplicaDropsTombstonesLocally)
    {
        assert!(
            first_detecting_seed_within(MAX_SEEDS_PER_RARE_BUG, bug).is_some(),
            "{bug:?} was not detected"
        );
    }
}

#[test]
fn detects_injected_internal_topic_bugs() {
    for bug in InjectedBug::INTERNAL_TOPICS {
        assert!(
            first_detecting_seed(bug).is_some(),
            "{bug:?} was not detected within {MAX_SEEDS_PER_BUG} seeds"
        );
    }
}

const CLUSTER_BUGS: [InjectedBug; 35] = [
    InjectedBug::TruncatedMarkerEndsTransaction,
    InjectedBug::CompleteBeforeMarkers,
    InjectedBug::AnyFirstSequenceAccepted,
    InjectedBug::AnyMemberLeads,
    InjectedBug::AcceptsAfterElectionResponse,
    InjectedBug::ResponseBeforeEpochBump,
    InjectedBug::SameEpochAfterRestart,
    InjectedBug::TransferWithoutEpochBump,
    InjectedBug::CountsWithoutEpochMarker,
    InjectedBug::LostDiskDropped,
    InjectedBug::EmptyDiskInSync,
    InjectedBug::ReassignedInSync,
    InjectedBug::IsrShrinkUnchecked,
    InjectedBug::PendingIsrChangeAbandoned,
    InjectedBug::OnlyProposedIsrCounts,
    InjectedBug::IsrChangeBelowEpochMarker,
    InjectedBug::EpochMarkerFirst,
    InjectedBug::TruncatesTooFar,
    InjectedBug::EpochMarkerTruncated,
    InjectedBug::UnknownEpochStays,
    InjectedBug::VoteForgotten,
    InjectedBug::VoteBeforeSync,
    InjectedBug::PublishedBeforeCommit,
    InjectedBug::SyncedBeforeSync,
    InjectedBug::StaleSessionCounts,
    InjectedBug::FollowerRetention,
    InjectedBug::LogStartOnLeaderOnly,
    InjectedBug::AckAfterTruncation,
    InjectedBug::RebuiltWithoutProducerState,
    InjectedBug::EpochBumpForgotten,
    InjectedBug::RejectedBatchReportedSynced,
    InjectedBug::ServesBeforeCommit,
    InjectedBug::ObserverKeepsLeader,
    InjectedBug::ReplicaDropsTombstonesLocally,
    InjectedBug::StreamOutlivesNode,
];

#[test]
fn detects_injected_cluster_bugs() {
    assert_detected(CLUSTER_BUGS, replicated::run);
}

/// The model checker and the scripted cases detect the other bugs of early acknowledgements.
#[test]
fn detects_injected_async_bugs() {
    assert_detected(
        [InjectedBug::RestartedReplicaTrusted, InjectedBug::AckBeforeSync],
        replicated::async_topics::run,
    );
}

#[test]
fn detects_injected_queue_bugs() {
    for (scenario, bugs) in replicated::queues::scenarios::SCENARIOS {
        assert_detected(bugs.iter().copied(), scenario);
    }
}

#[test]
fn detects_injected_hidden_record_bugs() {
    for (scenario, bugs) in replicated::hidden_records::scenarios::SCENARIOS {
        assert_detected(bugs.iter().copied(), scenario);
    }
}

#[test]
fn detects_injected_amqp_bugs() {
    for (scenario, bugs) in replicated::amqp::scenarios::SCENARIOS {
        assert_detected(bugs.iter().copied(), scenario);
    }
}

#[test]
fn detects_injected_amqp_bugs_in_commits() {
    for (scenario, bugs) in replicated::amqp::transfers::scenarios::SCENARIOS {
        assert_detected(bugs.iter().copied(), scenario);
    }
}

#[test]
fn detects_injected_mqtt_bugs() {
    assert_detected([InjectedBug::MqttEvictsBacklog], replicated::mqtt::run);
    for (scenario, bugs) in replicated::mqtt::scenarios::SCENARIOS {
        assert_detected(bugs.iter().copied(), scenario);
    }
}

#[test]
fn detects_injected_move_bugs() {
    for (scenario, bugs) in replicated::fault_free::SCENARIOS {
        assert_detected_with_moves(bugs.iter().copied(), scenario);
    }
}

/// Like [`assert_detected_with_moves`], for bugs that need no move.
fn assert_detected<T>(bugs: impl IntoIterator<Item = InjectedBug>, run: fn(u64, Option<InjectedBug>) -> T) {
    without_moves(|| assert_detected_with_moves(bugs, run));
}

/// Asserts that each of `bugs` makes `run` fail for some seed that passes without the bug.
///
/// Set `INJECTED_BUGS` to a comma-separated list of bug names to test only those, and `INJECTED_BUG_SEEDS` to limit the
/// number of seeds per bug.
fn assert_detected_with_moves<T>(
    bugs: impl IntoIterator<Item = InjectedBug>,
    run: fn(u64, Option<InjectedBug>) -> T,
) {
    let selected = std::env::var("INJECTED_BUGS").ok();
    let is_selected = |bug: &InjectedBug| {
        selected.as_ref().is_none_or(|all| all.split(',').any(|name| name == format!("{bug:?}")))
    };
    let is_missed = |bug: &InjectedBug| {
        let found = (1..=env_number("INJECTED_BUG_SEEDS").unwrap_or(MAX_SEEDS_PER_RARE_BUG))
            .find(|seed| catch_unwind(AssertUnwindSafe(|| run(*seed, Some(*bug)))).is_err());
        println!("{bug:?} found with seed {found:?}");
        // The same seed must pass without the bug, or the failure had another cause.
        found.inspect(|seed| drop(run(*seed, None))).is_none()
    };
    let missed: Vec<InjectedBug> = bugs.into_iter().filter(is_selected).filter(is_missed).collect();
    assert!(missed.is_empty(), "{missed:?} were not detected");
}

#[test]
fn detects_injected_corruption_handling_bugs() {
    assert_detected(
        [
            InjectedBug::CheckReadsNothing,
            InjectedBug::ReassignmentDropsHealthyReplica,
            InjectedBug::SoleReplicaBeforeLoad,
        ],
        replicated::corruption::run,
    );
}

#[test]
fn detects_injected_transaction_bugs() {
    let bugs = [
        InjectedBug::MarkersBeforePrepare,
        InjectedBug::TransactionUnverified,
        InjectedBug::TrimDropsTransactionalOffsets,
        InjectedBug::EpochWraps,
        InjectedBug::AbortedKeyCounts,
    ];
    assert_detected(bugs, replicated::transactions::run);
}
