//! The turns of the control thread, one by one, so that a disk can fail between any two.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use reactor::sim::{Fault, MachineId, On, Options, Simulation};
use wire::kafka::Str;

use super::*;
use crate::config::Settings;
use crate::control::commands::alter_configs::{AlterConfigs, ConfigChange, ConfigOperation, RESOURCE_BROKER};
use crate::control::commands::create_topic::CreateTopic;
use crate::control::{Control, ControlOptions, Loaded};

/// Lets something come to its end. Its machine goes on, with the files that are open.
fn run<T: 'static, Fut: Future<Output = T> + 'static>(
    simulation: &Simulation,
    machine: MachineId,
    main: impl FnOnce() -> Fut + 'static,
) -> T {
    let outcome = Rc::new(RefCell::new(None));
    let told = outcome.clone();
    simulation.start(machine, move || async move {
        let result = main().await;
        *told.borrow_mut() = Some(result);
    });
    let until = reactor::now() + Duration::from_secs(60);
    assert!(simulation.run_until(until, || outcome.borrow().is_some()));
    outcome.take().unwrap()
}

/// The controller of a new folder. Its shard is gone, and keeps no answer waiting.
fn open() -> Controller {
    let config = Arc::new(BrokerConfig::new(Settings::default()).unwrap());
    let options = ControlOptions { config, dir: "/metadata".into(), shards: 1 };
    Control::open(Loaded::open(&options).unwrap()).unwrap().controller
}

/// Puts a request among those that wait; the place of its answer.
fn ask<C: Command>(controller: &Controller, jobs: &mut Jobs, all: Vec<C>) -> Receiver<Outcomes<C::Answer>> {
    let (proposal, answer) = Proposal::of(all, Mode::Apply, (Origin::UNKNOWN, Session::OWN));
    proposal.admit(jobs, &controller.image);
    answer
}

async fn turn(controller: &mut Controller, jobs: &mut Jobs) {
    controller.turn(jobs).await;
    while !controller.answers.waiting.is_empty() {
        controller.answers.give_next().await;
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

/// A setting of all brokers, which all topics follow.
fn alter_the_broker() -> Vec<AlterConfigs> {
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

/// Topics follow a setting of the broker over many turns, and in each of these somebody else's change is refused. That takes back
/// nothing of what they follow: else few topics would be said to follow that do not, and many would never come to their end.
#[test]
fn topics_follow_the_broker_while_the_metadata_log_refuses_other_changes() {
    for (topics, turns_needed) in [(7, 1..2), (40, 5..20)] {
        let simulation = Simulation::new(Options::new(1));
        simulation.set_knob(&TURN_WORK_MAX, 100);
        simulation.set_knob(&TOPICS_RENEWED_A_STEP, 1);
        let machine = simulation.machine(u64::MAX, None);
        let (mut controller, mut jobs, altered) = run(&simulation, machine, move || async move {
            let (mut controller, mut jobs) = (open(), Jobs::default());
            let names = (0..topics).map(|number| format!("old-{number}"));
            let made = ask(&controller, &mut jobs, create(names));
            while !jobs.is_empty() {
                turn(&mut controller, &mut jobs).await;
            }
            assert!(made.try_recv().unwrap().iter().all(Result::is_ok));
            let altered = ask(&controller, &mut jobs, alter_the_broker());
            turn(&mut controller, &mut jobs).await;
            assert!(controller.image.has_stale_topics(), "one turn is enough");
            (controller, jobs, altered)
        });
        let path = "/metadata/".to_owned();
        simulation.fail(machine, Fault { on: On::Write, path, errno: 5, after: 0, times: u64::MAX });
        run(&simulation, machine, move || async move {
            let mut turns = 0;
            while !jobs.is_empty() {
                assert!(turns < turns_needed.end, "{topics} topics do not follow in {turns} turns");
                let name = std::iter::once(format!("new-{turns}"));
                let refused = ask(&controller, &mut jobs, create(name));
                turn(&mut controller, &mut jobs).await;
                assert!(refused.try_recv().unwrap()[0].is_err());
                turns += 1;
            }
            assert!(turns_needed.contains(&turns), "{turns} turns for {topics} topics");
            assert_eq!(altered.try_recv().unwrap(), [Ok(())]);
            assert!(!controller.image.has_stale_topics(), "the answer says that all {topics} topics follow");
        });
    }
}

/// A turn of a node of a cluster, on the image of a new folder.
fn in_a_cluster(room: Room, test: impl FnOnce(&Controller, Working) + 'static) {
    let simulation = Simulation::new(Options::new(1));
    simulation.set_knob(&TURN_WORK_MAX, u64::MAX);
    run(&simulation, simulation.machine(u64::MAX, None), move || async move {
        let (controller, mut settings) = (open(), Settings::default());
        settings.set("cluster", "127.0.0.1:9092,127.0.0.1:9093,127.0.0.1:9094", None).unwrap();
        let config = Arc::new(BrokerConfig::new(settings).unwrap());
        test(&controller, Working::new(&config, &controller.image, room));
    });
}

#[test]
fn a_turn_of_a_cluster_ends_at_its_bytes() {
    in_a_cluster(Room::ForAll, |controller, mut working| {
        let mut jobs = Jobs::default();
        let _answer = ask(controller, &mut jobs, create((0..2_000).map(|number| format!("{number:0200}"))));
        assert!(working.decide(&mut jobs).is_empty() && !jobs.is_empty());
        let bytes = encode_groups(&working.groups).unwrap().len();
        assert!((TURN_BYTES_MAX..TURN_BYTES_MAX + 4_096).contains(&bytes), "{bytes}");
    });
}

#[test]
fn what_changes_nothing_is_signed_or_refused_on_a_full_disk() {
    for (room, entries) in [(Room::ForAll, Some(1)), (Room::ForChanges, Some(1)), (Room::ForDeletions, None)]
    {
        in_a_cluster(room, move |controller, mut working| {
            let (mut jobs, mut nothing) = (Jobs::default(), alter_the_broker());
            nothing[0].change = ConfigChange::Incremental(Vec::new());
            let _answer = ask(controller, &mut jobs, nothing);
            assert_eq!((working.decide(&mut jobs).len(), working.groups.len()), (1, 0));
            let signed = working.sign(|image| Some(Record::Shards { node: image.local_node().0, count: 1 }));
            assert_eq!(signed.ok().map(|()| working.groups.len()), entries);
        });
    }
}
