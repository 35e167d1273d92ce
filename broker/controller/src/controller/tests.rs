//! Tests that run the controller one round at a time, so that the disk can fail between any two rounds.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use broker_config::Settings;
use reactor::sim::{Fault, FaultOp, MachineId, Options, Simulation};
use wire::kafka::Str;

use super::*;
use crate::commands::alter_configs::{AlterConfigs, ConfigChange, ConfigOperation, RESOURCE_BROKER};
use crate::commands::create_topic::CreateTopic;
use crate::{ControlOptions, ControlPlane, LoadedMetadata};

/// Runs `main` to completion. The simulated machine keeps running, and its files stay open.
fn run<T: 'static, Fut: Future<Output = T> + 'static>(
    simulation: &Simulation,
    machine: MachineId,
    main: impl FnOnce() -> Fut + 'static,
) -> T {
    let outcome = Rc::new(RefCell::new(None));
    let slot = outcome.clone();
    simulation.start(machine, move || async move {
        let result = main().await;
        *slot.borrow_mut() = Some(result);
    });
    let until = reactor::now() + Duration::from_secs(60);
    assert!(simulation.run_until(until, || outcome.borrow().is_some()));
    outcome.take().unwrap()
}

/// Opens a controller on a new directory. Its shard's receiver is dropped, so no response waits for it.
fn open() -> Controller {
    let config = Arc::new(BrokerConfig::new(Settings::default()).unwrap());
    let options = ControlOptions { config, dir: "/metadata".into(), shards: 1 };
    ControlPlane::open(LoadedMetadata::open(&options).unwrap()).unwrap().controller
}

/// Queues a request and returns the receiver of its outcomes.
fn submit<C: Command>(
    controller: &Controller,
    jobs: &mut Jobs,
    commands: Vec<C>,
) -> Receiver<Outcomes<C::Response>> {
    let (proposal, response) =
        Proposal::new(commands, Mode::Apply, ClientKey::UNKNOWN, Session::INTERNAL, None);
    proposal.admit(jobs, &controller.image);
    response
}

async fn run_round(controller: &mut Controller, jobs: &mut Jobs) {
    controller.run_round(jobs).await;
    while !controller.pending.waiting.is_empty() {
        controller.pending.respond_next().await;
    }
}

fn create(names: impl Iterator<Item = String>) -> Vec<CreateTopic> {
    let topic = |name| CreateTopic {
        name: Str::from(name),
        partitions: 1,
        replication_factor: 1,
        ..CreateTopic::default()
    };
    names.map(topic).collect()
}

/// Returns a cluster-wide broker configuration change, which affects all topics.
fn alter_broker_config() -> Vec<AlterConfigs> {
    let operation = ConfigOperation {
        name: Str::from_static("log.segment.delete.delay.ms"),
        operation: 0,
        value: Some(Str::from_static("777")),
    };
    let alter = AlterConfigs {
        resource_type: RESOURCE_BROKER,
        resource_name: Str::default(),
        change: ConfigChange::Incremental(vec![operation]),
    };
    vec![alter]
}

/// A topic refresh spans many rounds, and in each of them another client's change fails to commit. The
/// failure must not undo the refresh. Otherwise a short refresh would be reported as complete when it is not,
/// and a long one would never finish.
#[test]
fn topic_refresh_progresses_while_metadata_writes_fail() {
    for (topics, expected_rounds) in [(7, 1..2), (40, 5..20)] {
        let simulation = Simulation::new(Options::new(1));
        simulation.set_knob(&ROUND_WORK_MAX, 100);
        simulation.set_knob(&TOPICS_PER_REFRESH_STEP, 1);
        let machine = simulation.machine(u64::MAX, None);
        let (mut controller, mut jobs, altered) = run(&simulation, machine, move || async move {
            let (mut controller, mut jobs) = (open(), Jobs::default());
            let names = (0..topics).map(|number| format!("old-{number}"));
            let created = submit(&controller, &mut jobs, create(names));
            while !jobs.is_empty() {
                run_round(&mut controller, &mut jobs).await;
            }
            assert!(created.try_recv().unwrap().iter().all(Result::is_ok));
            let altered = submit(&controller, &mut jobs, alter_broker_config());
            run_round(&mut controller, &mut jobs).await;
            assert!(controller.image.has_stale_topics(), "the refresh must take more than one round");
            (controller, jobs, altered)
        });
        let path = "/metadata/".to_owned();
        simulation.fail(machine, Fault { on: FaultOp::Write, path, errno: 5, after: 0, times: u64::MAX });
        run(&simulation, machine, move || async move {
            let mut rounds = 0;
            while !jobs.is_empty() {
                assert!(
                    rounds < expected_rounds.end,
                    "{topics} topics were not refreshed in {rounds} rounds"
                );
                let name = std::iter::once(format!("new-{rounds}"));
                let rejected = submit(&controller, &mut jobs, create(name));
                run_round(&mut controller, &mut jobs).await;
                assert!(rejected.try_recv().unwrap()[0].is_err());
                rounds += 1;
            }
            assert!(expected_rounds.contains(&rounds), "{rounds} rounds for {topics} topics");
            assert_eq!(altered.try_recv().unwrap(), [Ok(())]);
            assert!(
                !controller.image.has_stale_topics(),
                "the response implies that all {topics} topics were refreshed"
            );
        });
    }
}

/// Runs `test` with a round of a cluster node on the image of a new directory.
fn with_cluster_round(capacity: Capacity, test: impl FnOnce(&Controller, Round) + 'static) {
    let simulation = Simulation::new(Options::new(1));
    simulation.set_knob(&ROUND_WORK_MAX, u64::MAX);
    run(&simulation, simulation.machine(u64::MAX, None), move || async move {
        let (controller, mut settings) = (open(), Settings::default());
        settings.set("cluster", "127.0.0.1:9092,127.0.0.1:9093,127.0.0.1:9094", None).unwrap();
        let config = Arc::new(BrokerConfig::new(settings).unwrap());
        test(&controller, Round::new(&config, &controller.image, capacity));
    });
}

#[test]
fn cluster_round_ends_at_byte_limit() {
    with_cluster_round(Capacity::Unrestricted, |controller, mut round| {
        let mut jobs = Jobs::default();
        let _response =
            submit(controller, &mut jobs, create((0..2_000).map(|number| format!("{number:0200}"))));
        assert!(round.decide(&mut jobs).is_empty() && !jobs.is_empty());
        let bytes = encode_batches(&round.batches).unwrap().len();
        assert!((ROUND_BYTES_MAX..ROUND_BYTES_MAX + 4_096).contains(&bytes), "{bytes}");
    });
}

#[test]
fn no_op_change_is_stamped_or_rejected_on_full_disk() {
    for (capacity, entries) in
        [(Capacity::Unrestricted, Some(1)), (Capacity::Changes, Some(1)), (Capacity::DeletionsOnly, None)]
    {
        with_cluster_round(capacity, move |controller, mut round| {
            let (mut jobs, mut no_op) = (Jobs::default(), alter_broker_config());
            no_op[0].change = ConfigChange::Incremental(Vec::new());
            let _response = submit(controller, &mut jobs, no_op);
            assert_eq!((round.decide(&mut jobs).len(), round.batches.len()), (1, 0));
            let stamped = round.stamp(|image| Some(Record::Shards { node: image.local_node().0, count: 1 }));
            assert_eq!(stamped.ok().map(|()| round.batches.len()), entries);
        });
    }
}

#[test]
fn images_are_merged_instead_of_waiting_for_a_stalled_shard() {
    let simulation = Simulation::new(Options::new(1));
    simulation.set_knob(&UPDATES_MAX, 2);
    run(&simulation, simulation.machine(u64::MAX, None), move || async move {
        let (mut controller, mut jobs) = (open(), Jobs::default());
        let (shard, updates) = async_channel::bounded(UPDATES_MAX.count());
        controller.shards = vec![shard];
        let mut responses = Vec::new();
        for number in 0..5 {
            responses.push(submit(&controller, &mut jobs, create(std::iter::once(format!("t{number}")))));
            let mut round = Round::new(&controller.config, &controller.image, Capacity::Unrestricted);
            let mut completed = round.decide(&mut jobs);
            completed[0].settle(&Ok(()));
            controller.publish_without_waiting(Arc::new(round.image), round.changes, completed).await;
        }
        assert_eq!(controller.image.topic_count(), 5);
        for (changes, topics) in [(1, 1), (1, 2), (3, 5)] {
            let update = updates.try_recv().unwrap();
            assert_eq!((update.changes.len(), update.image.topic_count()), (changes, topics));
            assert!(responses[topics - changes..].iter().all(Receiver::is_empty), "responded too early");
            update.applied();
            controller.pending.respond_next().await;
            controller.publish_withheld().await;
        }
        assert!(updates.is_empty() && responses.iter().all(|response| response.try_recv().is_ok()));
    });
}

#[test]
fn rejected_and_validated_decisions_leave_no_trace_in_the_round() {
    let mut round = Round::empty();
    let mut create = |names: &[&str], mode| {
        let record =
            |name: &&str| Record::Topic { topic: [name.as_bytes()[0]; 16], name: (*name).to_owned() };
        round.accept(names.iter().map(record).collect(), mode, true, None).is_ok()
    };
    assert!(create(&["a"], Mode::Apply) && !create(&["b", "a"], Mode::Apply));
    assert!(create(&["c"], Mode::Apply) && create(&["d"], Mode::ValidateOnly) && create(&["e"], Mode::Apply));
    assert!(round.image.topics().map(|topic| topic.name.as_str()).eq(["a", "c", "e"]));
    assert_eq!((round.image.version(), round.batches.len(), round.changes.len()), (3, 3, 3));
}
