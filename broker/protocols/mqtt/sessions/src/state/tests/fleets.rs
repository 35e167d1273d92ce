//! Memory shares and abandoned sessions.

use super::*;

#[test]
fn one_user_fills_most_of_the_memory_and_others_still_subscribe() {
    let mut harness = Harness::new();
    harness.state.budgets.sessions = 100_000;
    let (first, _) = harness.connect(client("first"));
    (0..1_000).find(|id| harness.connect(client(&id.to_string())).1 != Reply::Done).unwrap();
    assert!((75_000..80_000).contains(&harness.state.memory.total));
    harness.fail_over();
    let subscribe = Command::Session(first, Operation::Subscribe(Box::new(subscription("t"))));
    assert_eq!(harness.run(subscribe), Reply::Failed(crate::SessionError::QuotaExceeded));
    let mut other = client("other");
    other.owner.name = "bob".to_owned();
    let (connection, reply) = harness.connect(other);
    assert_eq!(reply, Reply::Done);
    harness.subscribe(connection, subscription("t"));
}

#[test]
fn one_session_leaves_room_for_the_other_devices_of_its_user() {
    let mut harness = Harness::new();
    harness.state.budgets.sessions = 100_000;
    let (faulty, _) = harness.connect(client("faulty"));
    let subscribe = |id: &i32| Operation::Subscribe(Box::new(subscription(&id.to_string())));
    (0..10_000).find(|id| harness.run(Command::Session(faulty, subscribe(id))) != Reply::Done).unwrap();
    assert!((38_000..40_000).contains(&harness.state.memory.total));
    let (healthy, reply) = harness.connect(client("healthy"));
    assert_eq!(reply, Reply::Done);
    harness.subscribe(healthy, subscription("t"));
}

#[test]
fn sweep_skips_sessions_without_messages() {
    let mut harness = Harness::new();
    harness.connect(client("online"));
    let (connection, _) = harness.connect(Connect { expiry_s: u32::MAX, ..client("away") });
    harness.lose(connection);
    harness.step(State::sweep);
    assert_eq!((harness.state.backlogged.len(), harness.state.offline.len()), (0, 1));
}

#[test]
fn expiry_limit_applies_to_sessions_that_are_already_offline() {
    let mut harness = Harness::new();
    harness.connect(client("online"));
    for client_id in ["returns", "swept"] {
        let (connection, _) = harness.connect(Connect { expiry_s: u32::MAX, ..client(client_id) });
        harness.lose(connection);
    }
    (harness.state.expiry_max_s, harness.now_ms) = (Some(10), 9_999);
    harness.step(State::sweep);
    assert_eq!(harness.state.sessions.len(), 3);
    harness.now_ms = 10_000;
    assert_eq!(harness.connect(client("returns")).1, Reply::Done, "the session is not resumed");
    harness.step(State::sweep);
    assert_eq!(harness.state.counters.expired_sessions.get(), 2);
    harness.fail_over();
    assert!(harness.state.by_key.keys().eq(&[name("online"), name("returns")]));
}
