//! Checks that no sequence of commands, late batches, failovers, paging and lost writes violates an invariant or leaks
//! memory.

use fastrand::Rng;

use super::*;
use crate::Will;
use crate::limits::SEQUENCE_STRIDE;

const CLIENTS: [&str; 3] = ["a", "b", "c"];
const FILTERS: [&str; 4] = ["#", "x", "$share/g/#", "$share/h/y"];

fn any_qos(random: &mut Rng) -> Qos {
    random.choice([Qos::AtMostOnce, Qos::AtLeastOnce, Qos::ExactlyOnce]).unwrap()
}

fn any_message(random: &mut Rng) -> Publication {
    Publication {
        qos: any_qos(random),
        retain: random.bool(),
        // A few large messages fill batches and windows.
        payload: vec![0; if random.u8(..4) == 0 { 300_000 } else { 1 }].into(),
        expires_at_ms: random.bool().then(|| random.i64(0..30_000)),
        ..message(random.choice(["x", "y"]).unwrap())
    }
}

fn any_connect(random: &mut Rng) -> Connect {
    let mut connect = client(random.choice(CLIENTS).unwrap());
    if random.u8(..8) == 0 {
        connect.owner = Owner { name: "bob".to_owned(), is_superuser: random.bool(), ..connect.owner };
    }
    let publication = Publication { origin: Arc::clone(&connect.key), ..message("x") };
    let will = Will { publication, delay_s: random.u32(..3), message_expiry_s: None };
    Connect {
        clean_start: random.u8(..8) == 0,
        expiry_s: random.choice([0, 2, 60, u32::MAX]).unwrap(),
        will: random.bool().then(|| Arc::new(will)),
        is_forced: random.bool(),
        ..connect
    }
}

fn any_operation(random: &mut Rng) -> Operation {
    let (filter, sequence) = (
        random.choice(FILTERS).unwrap(),
        Sequence(random.u64(..10) * random.choice([1, SEQUENCE_STRIDE]).unwrap()),
    );
    let subscription = Box::new(Subscription { qos: any_qos(random), ..subscription(filter) });
    match random.u8(..14) {
        0..4 => Operation::Subscribe(subscription),
        4 => Operation::Unsubscribe(filter.to_owned()),
        5 | 6 => Operation::Acknowledge(sequence),
        7 => Operation::Received(sequence),
        8 => Operation::Publish(Arc::new(any_message(random)), random.u16(..3), ALL),
        9 => Operation::Release(random.u16(..3)),
        10 => Operation::BeginRetained,
        11 => {
            let message = Arc::new(any_message(random));
            Operation::Retained(vec![message; 3], subscription)
        }
        12 => Operation::EndRetained,
        _ => Operation::Disconnect {
            sent_below: sequence,
            publish_will: random.bool(),
            expiry_s: random.bool().then(|| random.u32(..3)),
            revoke: random.bool(),
        },
    }
}

fn any_command(random: &mut Rng, state: &State) -> Command {
    let open: Vec<_> =
        state.gateways.values().flat_map(|gateway| gateway.connections.keys().copied()).collect();
    match random.u8(..10) {
        0 => Command::Connect(Box::new(any_connect(random))),
        1..4 => publish(any_message(random)),
        _ => Command::Session(random.choice(open).unwrap_or(ConnectionId(0)), any_operation(random)),
    }
}

fn publish_wills(harness: &mut Harness) {
    for (number, due) in harness.state.due_wills(0).collect::<Vec<_>>() {
        harness.step(|state| state.finish_will(number, Some(Arc::new(due.will.publication.clone())), ALL));
    }
    harness.relay();
}

fn run(seed: u64) {
    let (mut random, mut harness, mut batches) = (Rng::with_seed(seed), Harness::new(), Vec::new());
    for _ in 0..700 {
        match random.u8(..92) {
            0 => harness.fail_over(),
            1 if seed.is_multiple_of(3) && !harness.log.is_empty() => {
                harness.items.is_corrupt = true;
                harness.log.remove(random.usize(..harness.log.len()));
            }
            2 => harness.shrink_memory(&mut random),
            50..65 => _ = harness.advance_spill(),
            65..72 => _ = harness.advance_fetch(),
            72..78 => _ = harness.advance_mark(),
            78..90 => (0..random.u8(..8)).for_each(|_| harness.advance_snapshot()),
            90 => harness.state.set_room(GATEWAY, random.choice([Room::Free, Room::Exhausted]).unwrap()),
            91 => harness.page(),
            3 => harness.state.access = Arc::new(Revoked(random.choice(CLIENTS).unwrap())),
            4 => harness.is_disk_full = random.u8(..4) == 0,
            5 => harness.position = None,
            6 => _ = harness.step(|state| state.delete(&name(random.choice(CLIENTS).unwrap()))),
            7 => harness.state.heard_from(GATEWAY),
            8..11 => {
                harness.now_ms += random.i64(0..2_000);
                harness.step(|state| state.tick(|_| false));
                harness.step(State::sweep);
                harness.step(State::expire);
            }
            11..16 => publish_wills(&mut harness),
            16..22 => drop(harness.poll()),
            22 if !batches.is_empty() => drop(harness.submit(&batches[random.usize(..batches.len())])),
            _ => {
                let commands =
                    (0..random.u8(1..4)).map(|_| any_command(&mut random, &harness.state)).collect();
                let batch = harness.batch(commands);
                harness.submit(&batch);
                batches.push(batch);
            }
        }
    }
    while harness.step(State::unload_session) {}
    publish_wills(&mut harness);
    let usage = harness.state.usage();
    assert_eq!(
        (usage.subscriptions, usage.queued_messages, usage.bytes),
        (0, 0, harness.state.fences.bytes())
    );
}

#[test]
fn arbitrary_commands_keep_the_invariants() {
    for seed in seeds() {
        println!("SEED={seed}");
        run(seed);
    }
}
