//! Checks individual rules of sessions.

use broker_ledger::Budget;
use reactor::resource::ClientKey;

use super::*;
use crate::limits::{GATEWAY_LOST_TICKS, SEQUENCE_STRIDE, WAITING_WILLS_MAX, WORK_PER_STEP};
use crate::protocol::Recipient;
use crate::state::records::{Destination, WillCopy};
use crate::{SessionError, Will};

impl Harness {
    pub(super) fn publish(&mut self, publication: Publication) -> Reply {
        self.run(publish(publication))
    }

    pub(super) fn deliveries(&mut self) -> Vec<(String, Recipient)> {
        let mut deliveries = Vec::new();
        for notice in self.poll() {
            if let Notice::Deliver(publication, recipients) = notice {
                deliveries
                    .extend(recipients.into_iter().map(|recipient| (publication.topic.clone(), recipient)));
            }
        }
        deliveries
    }

    pub(super) fn topics(&mut self) -> Vec<String> {
        self.deliveries().into_iter().map(|(topic, _)| topic).collect()
    }

    /// Lets time pass, and returns the number of wills that are due.
    fn wait(&mut self, seconds: i64) -> usize {
        self.now_ms += 1_000 * seconds;
        while !self.step(State::expire) {}
        self.state.due_wills(0).count()
    }
}

fn with_will(delay_s: u32) -> Connect {
    let publication = Publication { origin: key("a"), ..message("offline") };
    Connect { will: Some(Arc::new(Will { publication, delay_s, message_expiry_s: None })), ..client("a") }
}

#[test]
fn takeover_waits_for_the_previous_connection_and_for_its_will() {
    let mut harness = Harness::new();
    let (first, _) = harness.connect(with_will(0));
    assert_eq!((harness.connect(client("a")).1, harness.wait(0)), (Reply::Busy, 0));
    assert!(harness.poll().contains(&Notice::Superseded(first)));
    assert_eq!(harness.connect(Connect { is_forced: true, ..client("a") }).1, Reply::Busy);
    assert_eq!(harness.wait(0), 1);
    harness.step(|state| state.finish_will(0, None, ALL));
    assert_eq!(harness.connect(client("a")).1, Reply::Resumed(Vec::new()));
    let late = Command::Session(first, Operation::Publish(Arc::new(message("t")), 1, ALL));
    assert_eq!(harness.run(late), Reply::Failed(SessionError::Unavailable));
}

#[test]
fn delayed_will_is_canceled_by_a_reconnect_and_survives_a_failover() {
    let mut harness = Harness::new();
    for _ in 0..2 {
        let (connection, _) = harness.connect(with_will(10));
        harness.lose(connection);
        assert_eq!(harness.wait(9), 0);
    }
    harness.fail_over();
    assert_eq!((harness.wait(1), harness.state.usage().sessions), (1, 1));
    assert_eq!((harness.wait(50), harness.state.usage().sessions), (1, 0));
    harness.step(|state| state.finish_will(0, None, ALL));
    assert_eq!(harness.state.usage().bytes, 0);
}

#[test]
fn waiting_wills_of_a_client_are_bounded_ordered_and_end_with_the_latest() {
    let mut harness = Harness::new();
    let destination = Destination::Retained { vhost: "/".to_owned(), user: "alice".to_owned() };
    for number in 0..100_u8 {
        let publication = Arc::new(Publication { payload: vec![number].into(), ..message("status") });
        let copy = WillCopy { owner: client("a").owner, publication, destination: destination.clone() };
        assert_eq!(harness.step(|state| state.add_will_copy(copy)), usize::from(number) >= WAITING_WILLS_MAX);
    }
    harness.fail_over();
    for expected in (0..WAITING_WILLS_MAX as u8 - 1).chain([99]) {
        let round = harness.state.will_copies.next_round(&destination).unwrap();
        assert_eq!((round.len(), round[0].1.publication.payload[0]), (1, expected));
        assert!(harness.step(|state| state.remove_will_copy(round[0].0)));
    }
    assert_eq!((harness.state.will_copies.next_round(&destination), harness.state.usage().bytes), (None, 0));
}

#[test]
fn silent_gateway_loses_its_connections_and_learns_of_it() {
    let mut harness = Harness::new();
    harness.connect(with_will(0));
    harness.poll();
    for _ in 0..GATEWAY_LOST_TICKS {
        assert_eq!(harness.wait(0), 0);
        harness.step(|state| state.tick(|_| true));
    }
    assert_eq!(harness.wait(0), 1);
    assert_eq!(harness.poll(), [Notice::Reset { below: ConnectionId(1), connections: Vec::new() }]);
}

#[test]
fn overlapping_subscriptions_get_one_delivery_for_each_identifier() {
    let mut harness = Harness::new();
    let (connection, _) = harness.connect(client("publisher"));
    harness.subscribe(connection, Subscription { id: Some(1), qos: Qos::AtMostOnce, ..subscription("#") });
    harness.subscribe(connection, Subscription { id: Some(2), ..subscription("+") });
    harness.subscribe(connection, Subscription { qos: Qos::AtMostOnce, ..subscription("t/#") });
    harness.subscribe(connection, subscription("+/#"));
    harness.subscribe(connection, Subscription { id: Some(3), no_local: true, ..subscription("t") });
    harness.publish(message("t"));
    let options: Vec<_> =
        harness.deliveries().iter().map(|(_, to)| (to.options.subscription_id, to.options.qos)).collect();
    assert_eq!(options, [(Some(1), Qos::AtMostOnce), (None, Qos::AtLeastOnce), (Some(2), Qos::AtLeastOnce)]);
}

#[test]
fn repeated_batch_at_qos_0_is_delivered_once_after_a_handover_and_skipped_after_a_crash() {
    let live = |topic| vec![publish(Publication { qos: Qos::AtMostOnce, ..message(topic) })];
    for (is_handed_over, is_abandoned, expected) in [(true, false, 1), (true, true, 0), (false, false, 0)] {
        let mut harness = Harness::new();
        harness.subscriber("a", "#");
        let (applied, epoch) = (harness.batch(live("applied")), harness.epoch);
        harness.submit(&applied);
        assert_eq!(harness.deliveries().len(), 1);
        assert!(!harness.state.are_streams_drained());
        harness.poll();
        assert!(harness.state.are_streams_drained());
        if is_handed_over {
            harness.step(State::hand_over);
        }
        if is_abandoned {
            harness.submit(&applied);
        }
        harness.fail_over();
        let waiting = harness.batch(live("waiting"));
        harness.submit_since(&applied, epoch);
        harness.submit_since(&waiting, epoch);
        assert_eq!(harness.deliveries().len(), expected);
    }
}

#[test]
fn only_unsent_messages_expire() {
    let mut harness = Harness::new();
    let connection = harness.subscriber("a", "#");
    harness.publish(Publication { expires_at_ms: Some(500), ..message("sent") });
    harness.publish(Publication { expires_at_ms: Some(500), ..message("prefetched") });
    harness.poll();
    harness.run(Command::Session(connection, disconnect(Sequence(1), false)));
    harness.publish(message("kept"));
    harness.wait(1);
    harness.connect(client("a"));
    assert_eq!(harness.topics(), ["sent", "kept"]);
}

/// Returns a harness with one connected subscriber that has 100 queued messages.
fn slow_subscriber_of_large_messages() -> (Harness, ConnectionId) {
    let mut harness = Harness::new();
    let connection = harness.subscriber("slow", "#");
    for _ in 0..100 {
        harness.publish(Publication { payload: vec![0; 128 << 10].into(), ..message("image") });
    }
    (harness, connection)
}

#[test]
fn large_messages_that_are_resent_after_a_failover_are_marked_as_duplicates() {
    for acknowledged in 0..50 {
        let (mut harness, connection) = slow_subscriber_of_large_messages();
        let mut sent = 0;
        for sequence in (0..=acknowledged).map(|index| Sequence(index * SEQUENCE_STRIDE)) {
            harness.run(Command::Session(connection, Operation::Acknowledge(sequence)));
            while let Some((_, recipient)) = harness.deliveries().pop() {
                sent = recipient.sequence.0;
            }
        }
        harness.fail_over();
        let mut resent = None;
        while resent < Some(sent) {
            let deliveries = harness.deliveries();
            assert!(!deliveries.is_empty());
            for (_, Recipient { sequence, is_duplicate, .. }) in deliveries {
                assert!(
                    is_duplicate || sequence.0 > sent,
                    "{sequence:?} after {acknowledged} acknowledgements"
                );
                harness.run(Command::Session(connection, Operation::Acknowledge(sequence)));
                resent = Some(sequence.0);
            }
        }
    }
}

#[test]
fn full_disk_rejects_only_publications_that_must_be_stored() {
    let mut harness = Harness::new();
    harness.subscriber("a", "t");
    harness.is_disk_full = true;
    assert_eq!(harness.publish(message("t")), Reply::Failed(SessionError::QuotaExceeded));
    assert_eq!(harness.publish(Publication { qos: Qos::AtMostOnce, ..message("t") }), Reply::Done);
    assert_eq!(harness.topics(), ["t"]);
}

#[test]
fn shared_subscription_skips_offline_members_and_takes_back_messages() {
    let mut harness = Harness::new();
    let [a, b, offline] = ["a", "b", "offline"].map(|client_id| harness.subscriber(client_id, "$share/g/#"));
    harness.lose(offline);
    harness.poll();
    for topic in ["1", "2", "3"] {
        harness.publish(message(topic));
    }
    assert!(harness.deliveries().iter().map(|(_, recipient)| recipient.connection).eq([b, a, b]));
    harness.step(|state| state.delete(&name("b")));
    harness.relay();
    assert_eq!(harness.topics(), ["1", "3"]);
}

#[test]
fn retained_message_does_not_follow_its_successor() {
    let mut harness = Harness::new();
    let connection = harness.subscriber("a", "#");
    harness.run(Command::Session(connection, Operation::BeginRetained));
    harness.publish(Publication { retain: true, ..message("changed") });
    let page = vec![Arc::new(message("changed")), Arc::new(message("other"))];
    harness.run(Command::Session(connection, Operation::Retained(page, Box::new(subscription("#")))));
    assert_eq!(harness.topics(), ["changed", "other"]);
}

#[test]
fn rest_of_a_batch_does_not_overtake_a_rejected_publication() {
    let mut harness = Harness::new();
    harness.subscriber("a", "t");
    let batch = harness.batch(vec![publish(message("t")); WORK_PER_STEP + 1]);
    harness.is_disk_full = true;
    assert_eq!(harness.step(|state| state.submit(&batch, i32::MAX)), None);
    harness.is_disk_full = false;
    assert_eq!(harness.submit(&batch).len(), batch.commands.len());
    assert_eq!(harness.publish(message("t")), Reply::Done);
}

#[test]
fn unreadable_messages_are_not_queued_and_go_to_other_members() {
    let mut harness = Harness::new();
    let revoked = harness.subscriber("revoked", "$share/g/job");
    harness.subscribe(revoked, subscription("news"));
    harness.publish(message("job"));
    let other = harness.subscriber("other", "$share/g/job");
    harness.state.access = Arc::new(Revoked("revoked"));
    assert!(harness.topics().is_empty());
    for topic in ["news", "job", "job"] {
        harness.publish(message(topic));
    }
    assert!(harness.deliveries().iter().map(|(_, recipient)| recipient.connection).eq([other; 3]));
}

#[test]
fn full_virtual_host_leaves_room_for_others() {
    let mut harness = Harness::new();
    assert!((0..1_000).any(|number| harness.connect(client(&number.to_string())).1 != Reply::Done));
    let key = Arc::new(SessionKey { vhost: "other".to_owned(), client_id: "a".to_owned() });
    assert_eq!(harness.connect(Connect { key, ..client("a") }).1, Reply::Done);
}

#[test]
fn colliding_hashes_deliver_nothing_to_another_virtual_host() {
    let mut harness = Harness::new();
    let key = Arc::new(SessionKey { vhost: "other".to_owned(), client_id: "a".to_owned() });
    harness.connect(Connect { key, ..client("a") });
    let other_session = *harness.state.sessions.keys().next().unwrap();
    let options = crate::state::SubscriptionOptions::of(&subscription("t"));
    harness.state.filters.insert("/", "t".into(), other_session, options);
    let own = harness.subscriber("b", "t");
    for (qos, retain) in [(Qos::AtMostOnce, false), (Qos::AtMostOnce, true), (Qos::AtLeastOnce, false)] {
        harness.publish(Publication { qos, retain, ..message("t") });
        assert!(harness.deliveries().iter().map(|(_, recipient)| recipient.connection).eq([own]));
    }
}

#[test]
fn many_matching_subscriptions_cost_bounded_memory() {
    let mut harness = Harness::new();
    let (connection, _) = harness.connect(client("a"));
    let topic = "t/".repeat(40);
    for id in 0..40 {
        harness.subscribe(connection, subscription(&format!("$share/{id}/large")));
        harness.subscribe(
            connection,
            Subscription { id: Some(id as u32), ..subscription(&format!("{}#", &topic[..2 * id])) },
        );
    }
    harness.publish(message(&topic));
    assert_eq!((harness.deliveries().len(), harness.state.messages.by_id.len()), (40, 1));
    let large = Arc::new(Publication { payload: vec![0; BUDGETS.relays / 4].into(), ..message("large") });
    harness.step(|state| state.publish(&large, Assigns::All));
    assert!(harness.state.waits_for_relays());
    assert_eq!(
        harness.step(|state| state.publish(&large, Assigns::All)),
        Reply::Failed(SessionError::Unavailable)
    );
}

#[test]
fn will_reaches_subscribers_on_a_full_disk_and_the_next_connection_inherits_its_lane() {
    let mut harness = Harness::new();
    harness.subscriber("watcher", "#");
    let (connection, _) = harness.connect(with_will(0));
    harness.is_disk_full = true;
    harness.lose(connection);
    harness.step(|state| state.finish_will(0, Some(Arc::new(message("offline"))), ALL));
    let batch = harness.batch(vec![Command::Connect(Box::new(client("a")))]);
    assert_eq!(harness.submit(&batch), [(batch.first, Reply::Resumed(Vec::new()))]);
    assert_eq!(harness.state.busy_lanes(), ALL);
    harness.relay();
    assert_eq!(harness.topics(), ["offline"]);
}

#[test]
fn session_resumes_on_a_node_with_a_far_smaller_budget() {
    let mut harness = Harness::new();
    let connection = harness.subscriber("a", "t");
    harness.lose(connection);
    harness.publish(message("t"));
    harness.state.budgets.sessions = harness.state.memory.total / 4;
    harness.fail_over();
    let mut connect = |client_id, will_bytes| {
        let publication = Publication { payload: vec![0; will_bytes].into(), ..message("will") };
        let will = Some(Arc::new(Will { publication, ..Will::default() }));
        harness.connect(Connect { will, ..client(client_id) }).1
    };
    assert_eq!(connect("new", 100), Reply::Failed(SessionError::QuotaExceeded));
    assert_eq!(connect("a", 60_000), Reply::Failed(SessionError::QuotaExceeded));
    assert!(matches!(connect("a", 100), Reply::Resumed(_)));
    assert_eq!(harness.topics(), ["t"]);
}

#[test]
fn replicated_state_counts_for_its_owners_also_after_a_failover() {
    let mut harness = Harness::new();
    let [alice, bob] = ["alice", "bob"].map(|user| harness.state.ledger.owner("/", user, ClientKey::UNKNOWN));
    let held_by =
        |harness: &mut Harness, user: &str| harness.state.memory.owner("/", user).held(Budget::MqttSessions);
    let budgets = [Budget::MqttBacklog, Budget::MqttRelays];
    let connection = harness.subscriber("a", "t");
    harness.lose(connection);
    harness.publish(message("t"));
    harness.step(|state| state.relay_publication(Arc::new(message("u")), 0, ALL));
    let (session_bytes, message_bytes) = (harness.state.memory.total, message("t").bytes());
    for _ in 0..2 {
        assert_eq!(budgets.map(|budget| alice.held(budget)), [message_bytes, 0]);
        assert_eq!([held_by(&mut harness, "alice"), held_by(&mut harness, "bob")], [session_bytes, 0]);
        assert_eq!(budgets.map(|budget| bob.held(budget)), [0; 2]);
        assert_eq!(bob.held_by_namespace(Budget::MqttRelays), message_bytes);
        harness.fail_over();
    }
    harness.step(|state| state.delete(&name("a")));
    harness.relay();
    assert_eq!(budgets.map(|budget| alice.held_by_namespace(budget)), [0; 2]);
    assert_eq!(held_by(&mut harness, "alice"), 0);
}
