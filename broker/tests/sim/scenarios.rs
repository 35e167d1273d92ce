//! Situations that random runs meet rarely, made on purpose.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use broker::start::simulated;
use reactor::planted::Planted;
use wire::kafka::Records;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};

use crate::client::Client;
use crate::cluster::Cluster;
use crate::history::{Counts, Existence, Phase, Shared};
use crate::plan::{End, Meddling, Plan};
use crate::workload::consumer::FETCH_VERSION;

/// A cluster that was written to and stopped, with nobody left who writes.
fn written(seed: u64, shards: u32) -> Cluster {
    let plan =
        Plan { producers: 3, consumers: 1, groups: 1, idle_partitions: 4, meddling: None, ..Plan::new(seed) };
    let mut cluster = Cluster::new(&plan);
    cluster.start_clients(plan);
    cluster.begin(shards);
    cluster.wait_until_started();
    cluster.run_for(Duration::from_millis(60));
    cluster.shared.set_phase(Phase::Draining);
    cluster.wait_for_clients();
    cluster.end(End::Stop);
    cluster
}

/// A start with another number of shards ends anywhere, and the next has the number of before: the numbers agree, the places
/// may not.
#[test]
fn a_start_with_other_shards_that_is_cut_short_moves_nothing_out_of_sight() {
    for calls in (1..40).step_by(3) {
        let mut cluster = written(calls, 2);
        cluster.begin(3);
        cluster.fail_power_after_calls(calls);
        cluster.run_for(Duration::from_millis(30));
        cluster.end(End::PowerCut);
        cluster.begin(2);
        cluster.wait_until_started();
        cluster.read_all();
        cluster.end(End::Stop);
    }
}

/// The control plane's files at every moment of a first start and of the changes after it.
#[test]
fn the_power_may_fail_between_any_two_calls_of_the_control_plane() {
    for calls in 1..60 {
        let plan = Plan { producers: 1, consumers: 0, groups: 1, idle_partitions: 0, ..Plan::new(calls) };
        let mut cluster = Cluster::new(&plan);
        cluster.start_clients(plan);
        cluster.begin(1);
        cluster.fail_power_after_calls(calls);
        cluster.run_for(Duration::from_millis(200));
        cluster.end(End::PowerCut);
        cluster.begin(1);
        cluster.wait_until_started();
        cluster.shared.set_phase(Phase::Draining);
        cluster.wait_for_clients();
        cluster.read_all();
        cluster.end(End::PowerCut);
    }
}

/// What clients could once write between positions, and may have written into a folder that is still in use: groups are served
/// all the same, after each start.
#[test]
fn records_that_no_coordinator_wrote_take_no_group_away() {
    for seed in 1..6 {
        let meddling = Some(Meddling::Garbage);
        let plan =
            Plan { producers: 1, consumers: 0, groups: 3, idle_partitions: 0, meddling, ..Plan::new(seed) };
        let mut cluster = Cluster::new(&plan);
        cluster.sim.plant(Planted::ClientsWriteOffsets);
        cluster.start_clients(plan);
        for end in [End::PowerCut, End::Stop, End::Kill] {
            cluster.begin(2);
            cluster.wait_until_started();
            cluster.run_for(Duration::from_millis(200));
            cluster.end(end);
        }
        cluster.begin(1);
        cluster.wait_until_started();
        cluster.shared.set_phase(Phase::Draining);
        cluster.wait_for_clients();
        cluster.read_all();
        cluster.end(End::Stop);
    }
}

/// Others fill the disk and free it again, while producers begin anew all the time: of the batches that one has on their way, the
/// first are refused, and the others come when there is room.
pub(crate) fn room_comes_and_goes(seed: u64, planted: Option<Planted>) -> Counts {
    let plan = Plan {
        producers: 8,
        batches_max: 6,
        consumers: 0,
        groups: 0,
        idle_partitions: 0,
        crowd: 0,
        waiting: 0,
        meddling: None,
        ..Plan::new(seed)
    };
    let mut cluster = Cluster::new(&plan);
    if let Some(bug) = planted {
        cluster.sim.plant(bug);
    }
    cluster.start_clients(plan);
    cluster.begin(3);
    cluster.wait_until_started();
    // Some partitions have records then, and others none.
    cluster.run_for(Duration::from_millis(100));
    cluster.end(End::Stop);
    for _ in 0..2 {
        // Less than the reserve. The broker looks when it starts, and again after a second.
        cluster.fill_disk(900 << 10);
        cluster.begin(3);
        cluster.wait_until_started();
        cluster.run_for(Duration::from_millis(900));
        cluster.empty_disk();
        cluster.run_for(Duration::from_millis(200));
        cluster.end(End::Stop);
    }
    cluster.begin(3);
    cluster.wait_until_started();
    cluster.shared.set_phase(Phase::Draining);
    cluster.wait_for_clients();
    cluster.read_all();
    cluster.end(End::Stop);
    cluster.counts()
}

#[test]
fn no_batch_passes_one_that_was_refused_for_a_moment() {
    const SEEDS: u64 = 4;
    const SEEDS_FOR_THE_PLANTED: u64 = 100;
    let mut all = Counts::default();
    for (what, count) in (1..=SEEDS).flat_map(|seed| room_comes_and_goes(seed, None).0) {
        all.add(what, count);
    }
    println!("{all:?}");
    for must_happen in ["held up behind a refused batch", "held up as one may have been refused"] {
        assert!(all.0.get(must_happen).is_some_and(|count| *count > 0), "{must_happen}: {all:?}");
    }
    let is_found = |seed| {
        catch_unwind(AssertUnwindSafe(|| room_comes_and_goes(seed, Some(Planted::RefusedOvertaken)))).is_err()
    };
    // Room has to come just between two batches of one client.
    let found = (1..=SEEDS_FOR_THE_PLANTED).find(|seed| is_found(*seed));
    println!("found with seed {found:?}");
    assert!(found.is_some(), "batches that pass refused ones are not found");
}

/// All that one partition has, now.
fn fetch_all(shared: &Shared) -> FetchRequest {
    let history = shared.history();
    let kept = history.topics.iter().filter(|topic| topic.existence == Existence::Live && !topic.retains);
    let partitions = kept.flat_map(|topic| (0..).zip(&topic.partitions).map(move |found| (topic, found)));
    let (topic, (partition, found)) = partitions.max_by_key(|(_, (_, found))| found.acked.len()).unwrap();
    let fetch_offset = found.start_promised;
    let asked =
        FetchPartition { partition, fetch_offset, partition_max_bytes: i32::MAX, ..Default::default() };
    let topics = vec![FetchTopic { topic_id: topic.id, partitions: vec![asked], ..Default::default() }];
    FetchRequest { max_wait_ms: 0, max_bytes: i32::MAX, topics, ..Default::default() }
}

/// Who reads old records waits for the disk, and others need not wait for him: he holds none of the memory for requests.
#[test]
fn a_fetch_keeps_nobody_from_being_read_while_it_reads_old_records() {
    let mut cluster = written(7, 1);
    cluster.begin(1);
    cluster.wait_until_started();
    cluster.slow_disk(1_000);
    let (request, address) = (fetch_all(&cluster.shared), cluster.shared.address);
    let has_read = cluster.start_client(async move {
        let answer = Client::new(address, "late").ask(FETCH_VERSION, &request).await.unwrap();
        let records = &answer.responses[0].partitions[0].records;
        assert!(matches!(records, Records::Bytes(parts) if !parts.is_empty()), "{records:?}");
    });
    let mut looks = 0;
    while !has_read.get() {
        cluster.run_for(Duration::from_millis(1));
        let shards = simulated::shards();
        if shards[0].metrics.received_bytes.get() > 0 {
            assert_eq!(shards[0].request_budget.snapshot().used_bytes, 0);
            looks += 1;
        }
    }
    assert!(looks > 10, "it took no time: {looks}");
    cluster.slow_disk(1);
    cluster.end(End::Stop);
}

/// In each life the metadata log fails, every other time so that what was refused cannot be taken back either. Then the life ends,
/// before a later change could cover what is left of that one.
fn metadata_fails(seed: u64, planted: Option<Planted>) -> Counts {
    let plan = Plan {
        producers: 2,
        consumers: 1,
        groups: 0,
        idle_partitions: 0,
        crowd: 0,
        waiting: 0,
        fickle: true,
        ..Plan::new(seed)
    };
    let mut cluster = Cluster::new(&plan);
    if let Some(bug) = planted {
        cluster.sim.plant(bug);
    }
    cluster.start_clients(plan);
    for life in 0..30 {
        cluster.begin(1);
        cluster.wait_until_started();
        cluster.fail_syncs("/metadata/", 0, 1 + life % 2);
        cluster.run_for(Duration::from_millis(60));
        cluster.end(if life % 3 == 0 { End::PowerCut } else { End::Kill });
    }
    cluster.begin(2);
    cluster.wait_until_started();
    cluster.shared.set_phase(Phase::Draining);
    cluster.wait_for_clients();
    cluster.read_all();
    cluster.end(End::Stop);
    cluster.counts()
}

#[test]
fn what_the_metadata_log_refused_does_not_happen_later() {
    const SEEDS: u64 = 3;
    let mut all = Counts::default();
    for (what, count) in (1..=SEEDS).flat_map(|seed| metadata_fails(seed, None).0) {
        all.add(what, count);
    }
    for must_happen in ["ends by itself", "topics deleted"] {
        assert!(all.0.get(must_happen).is_some_and(|count| *count > 0), "{must_happen}: {all:?}");
    }
    let is_found =
        |seed| catch_unwind(AssertUnwindSafe(|| metadata_fails(seed, Some(Planted::RefusedStays)))).is_err();
    let found = (1..=SEEDS).find(|seed| is_found(*seed));
    println!("{all:?}, found with seed {found:?}");
    assert!(found.is_some(), "what is left of a refused change is not found");
}
