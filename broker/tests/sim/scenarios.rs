//! Deliberately constructed situations that random runs rarely reach.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use broker_node::start::simulated;
use reactor::injected_bugs::InjectedBug;
use wire::kafka::Records;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};

use crate::client::Client;
use crate::cluster::Cluster;
use crate::history::{Counts, Phase, Shared, TopicState};
use crate::plan::{Plan, Tampering, Termination};
use crate::workload::consumer::FETCH_VERSION;

/// Returns a stopped broker with data, whose clients have all finished.
fn populated_cluster(seed: u64, shards: u32) -> Cluster {
    let plan = Plan {
        producers: 3,
        consumers: 1,
        groups: 1,
        idle_partitions: 4,
        tampering: None,
        ..Plan::new(seed)
    };
    let mut cluster = Cluster::new(&plan);
    cluster.start_clients(plan);
    cluster.start_broker(shards);
    cluster.wait_until_started();
    cluster.run_for(Duration::from_millis(60));
    cluster.shared.set_phase(Phase::Draining);
    cluster.wait_for_clients();
    cluster.terminate(Termination::Stop);
    cluster
}

/// A startup with a new shard count is interrupted at an arbitrary point, and the next startup uses the old
/// count. The counts then match, but partition placement may not.
#[test]
fn interrupted_shard_count_change_loses_no_partitions() {
    for calls in (1..40).step_by(3) {
        let mut cluster = populated_cluster(calls, 2);
        cluster.start_broker(3);
        cluster.fail_power_after_calls(calls);
        cluster.run_for(Duration::from_millis(30));
        cluster.terminate(Termination::PowerCut);
        cluster.start_broker(2);
        cluster.wait_until_started();
        cluster.read_all();
        cluster.terminate(Termination::Stop);
    }
}

/// Covers the control plane's files at every point of the first startup and of the changes that follow it.
#[test]
fn control_plane_survives_power_loss_between_any_two_calls() {
    for calls in 1..60 {
        let plan = Plan { producers: 1, consumers: 0, groups: 1, idle_partitions: 0, ..Plan::new(calls) };
        let mut cluster = Cluster::new(&plan);
        cluster.start_clients(plan);
        cluster.start_broker(1);
        cluster.fail_power_after_calls(calls);
        cluster.run_for(Duration::from_millis(200));
        cluster.terminate(Termination::PowerCut);
        cluster.start_broker(1);
        cluster.wait_until_started();
        cluster.shared.set_phase(Phase::Draining);
        cluster.wait_for_clients();
        cluster.read_all();
        cluster.terminate(Termination::PowerCut);
    }
}

/// Clients used to be able to write to the offsets topic, and existing data directories may contain such
/// records. Groups must still be served after every restart.
#[test]
fn foreign_records_in_offsets_topic_do_not_break_groups() {
    for seed in 1..6 {
        let tampering = Some(Tampering::Garbage);
        let plan =
            Plan { producers: 1, consumers: 0, groups: 3, idle_partitions: 0, tampering, ..Plan::new(seed) };
        let mut cluster = Cluster::new(&plan);
        cluster.sim.inject_bug(InjectedBug::ClientsWriteOffsets);
        cluster.start_clients(plan);
        for termination in [Termination::PowerCut, Termination::Stop, Termination::Kill] {
            cluster.start_broker(2);
            cluster.wait_until_started();
            cluster.run_for(Duration::from_millis(200));
            cluster.terminate(termination);
        }
        cluster.start_broker(1);
        cluster.wait_until_started();
        cluster.shared.set_phase(Phase::Draining);
        cluster.wait_for_clients();
        cluster.read_all();
        cluster.terminate(Termination::Stop);
    }
}

/// Repeatedly fills and frees the disk while new producers keep starting. Of a producer's batches in flight,
/// the first are rejected and the rest arrive after space has been freed.
pub(crate) fn disk_fills_and_frees(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan {
        producers: 8,
        batches_max: 6,
        consumers: 0,
        groups: 0,
        idle_partitions: 0,
        disruptive_clients: 0,
        long_pollers: 0,
        tampering: None,
        ..Plan::new(seed)
    };
    let mut cluster = Cluster::new(&plan);
    if let Some(bug) = injected {
        cluster.sim.inject_bug(bug);
    }
    cluster.start_clients(plan);
    cluster.start_broker(3);
    cluster.wait_until_started();
    // After this, some partitions have records and others are still empty.
    cluster.run_for(Duration::from_millis(100));
    cluster.terminate(Termination::Stop);
    for _ in 0..2 {
        // Leave less than the reserve. The broker checks free space at startup and again after one second.
        cluster.fill_disk(900 << 10);
        cluster.start_broker(3);
        cluster.wait_until_started();
        cluster.run_for(Duration::from_millis(900));
        cluster.restore_disk_capacity();
        cluster.run_for(Duration::from_millis(200));
        cluster.terminate(Termination::Stop);
    }
    cluster.start_broker(3);
    cluster.wait_until_started();
    cluster.shared.set_phase(Phase::Draining);
    cluster.wait_for_clients();
    cluster.read_all();
    cluster.terminate(Termination::Stop);
    cluster.counts()
}

#[test]
fn no_batch_overtakes_temporarily_rejected_batch() {
    const SEEDS: u64 = 4;
    const MAX_SEEDS_PER_BUG: u64 = 100;
    let mut all = Counts::default();
    for (what, count) in (1..=SEEDS).flat_map(|seed| disk_fills_and_frees(seed, None).0) {
        all.add(what, count);
    }
    println!("{all:?}");
    for event in ["out of order after a rejection", "unknown producer after a rejection"] {
        assert!(all.0.get(event).is_some_and(|count| *count > 0), "{event}: {all:?}");
    }
    let is_detected = |seed| {
        catch_unwind(AssertUnwindSafe(|| {
            disk_fills_and_frees(seed, Some(InjectedBug::RejectedBatchOvertaken))
        }))
        .is_err()
    };
    // Space has to be freed exactly between two batches of one client.
    let found = (1..=MAX_SEEDS_PER_BUG).find(|seed| is_detected(*seed));
    println!("found with seed {found:?}");
    assert!(found.is_some(), "batches that overtake rejected ones were not detected");
}

/// Builds a fetch for the entire contents of the largest partition without retention.
fn fetch_all(shared: &Shared) -> FetchRequest {
    let history = shared.history();
    let candidates =
        history.topics.iter().filter(|topic| topic.state == TopicState::Live && !topic.has_retention);
    let partitions =
        candidates.flat_map(|topic| (0..).zip(&topic.partitions).map(move |found| (topic, found)));
    let (topic, (partition, found)) = partitions.max_by_key(|(_, (_, found))| found.acked.len()).unwrap();
    let fetch_offset = found.acked_start;
    let fetch_partition =
        FetchPartition { partition, fetch_offset, partition_max_bytes: i32::MAX, ..Default::default() };
    let topics =
        vec![FetchTopic { topic_id: topic.id, partitions: vec![fetch_partition], ..Default::default() }];
    FetchRequest { max_wait_ms: 0, max_bytes: i32::MAX, topics, ..Default::default() }
}

/// A fetch that waits for the disk must not hold request memory, so that other clients need not wait for it.
#[test]
fn cold_fetch_holds_no_request_memory() {
    let mut cluster = populated_cluster(7, 1);
    cluster.start_broker(1);
    cluster.wait_until_started();
    cluster.slow_disk(1_000);
    let (request, address) = (fetch_all(&cluster.shared), cluster.shared.address);
    let has_read = cluster.start_client(async move {
        let response = Client::new(address, "late").call(FETCH_VERSION, &request).await.unwrap();
        let records = &response.responses[0].partitions[0].records;
        assert!(matches!(records, Records::Bytes(parts) if !parts.is_empty()), "{records:?}");
    });
    let mut samples = 0;
    while !has_read.get() {
        cluster.run_for(Duration::from_millis(1));
        let shards = simulated::shards();
        if shards[0].metrics.received_bytes.get() > 0 {
            assert_eq!(shards[0].request_budget.snapshot().used_bytes, 0);
            samples += 1;
        }
    }
    assert!(samples > 10, "the fetch finished too quickly, after {samples} samples");
    cluster.slow_disk(1);
    cluster.terminate(Termination::Stop);
}

/// Fails a metadata log sync in every incarnation, and in every other one the rollback as well. The
/// incarnation then ends before a later change can overwrite the remains of the rejected one.
fn metadata_fails(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan {
        producers: 2,
        consumers: 1,
        groups: 0,
        idle_partitions: 0,
        disruptive_clients: 0,
        long_pollers: 0,
        topic_churn: true,
        ..Plan::new(seed)
    };
    let mut cluster = Cluster::new(&plan);
    if let Some(bug) = injected {
        cluster.sim.inject_bug(bug);
    }
    cluster.start_clients(plan);
    for incarnation in 0..30 {
        cluster.start_broker(1);
        cluster.wait_until_started();
        cluster.fail_syncs("/metadata/", 0, 1 + incarnation % 2);
        cluster.run_for(Duration::from_millis(60));
        cluster.terminate(if incarnation % 3 == 0 { Termination::PowerCut } else { Termination::Kill });
    }
    cluster.start_broker(2);
    cluster.wait_until_started();
    cluster.shared.set_phase(Phase::Draining);
    cluster.wait_for_clients();
    cluster.read_all();
    cluster.terminate(Termination::Stop);
    cluster.counts()
}

#[test]
fn rejected_metadata_change_never_takes_effect() {
    const SEEDS: u64 = 3;
    let mut all = Counts::default();
    for (what, count) in (1..=SEEDS).flat_map(|seed| metadata_fails(seed, None).0) {
        all.add(what, count);
    }
    for event in ["broker exits", "topics deleted"] {
        assert!(all.0.get(event).is_some_and(|count| *count > 0), "{event}: {all:?}");
    }
    let is_detected = |seed| {
        catch_unwind(AssertUnwindSafe(|| metadata_fails(seed, Some(InjectedBug::RejectedChangePersists))))
            .is_err()
    };
    let found = (1..=SEEDS).find(|seed| is_detected(*seed));
    println!("{all:?}, found with seed {found:?}");
    assert!(found.is_some(), "the remains of a rejected change were not detected");
}
