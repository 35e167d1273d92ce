//! Checks individual rules of sessions.

use super::*;
use crate::limits::GATEWAY_LOST_TICKS;
use crate::protocol::Recipient;
use crate::{SessionError, Will};

impl Harness {
    fn publish(&mut self, publication: Publication) -> Reply {
        self.run(Command::Publish(Arc::new(publication)))
    }

    fn deliveries(&mut self) -> Vec<(String, Recipient)> {
        let mut deliveries = Vec::new();
        for notice in self.poll() {
            if let Notice::Deliver(publication, recipients) = notice {
                deliveries
                    .extend(recipients.into_iter().map(|recipient| (publication.topic.clone(), recipient)));
            }
        }
        deliveries
    }

    fn topics(&mut self) -> Vec<String> {
        self.deliveries().into_iter().map(|(topic, _)| topic).collect()
    }

    /// Lets time pass, and returns the number of wills that are due.
    fn wait(&mut self, seconds: i64) -> usize {
        self.now_ms += 1_000 * seconds;
        while !self.step(State::expire) {}
        self.state.due_wills().count()
    }
}

fn with_will(delay_s: u32) -> Connect {
    Connect { will: Some(Arc::new(Will { delay_s, ..Will::default() })), ..client("a") }
}

#[test]
fn takeover_waits_for_the_previous_connection_unless_forced() {
    let mut harness = Harness::new();
    let (first, _) = harness.connect(with_will(0));
    assert_eq!((harness.connect(client("a")).1, harness.wait(0)), (Reply::Busy, 0));
    assert!(harness.poll().contains(&Notice::Close(first, SessionError::TakenOver)));
    assert_eq!(harness.connect(Connect { is_forced: true, ..client("a") }).1, Reply::Resumed(Vec::new()));
    assert_eq!(harness.wait(0), 1);
    let late = Command::Session(first, Operation::Publish(Arc::new(message("t")), 1));
    assert_eq!(harness.run(late), Reply::Failed(SessionError::Unavailable));
}

#[test]
fn another_user_inherits_nothing() {
    let mut harness = Harness::new();
    let connection = harness.subscriber("a", "#");
    harness.lose(connection);
    harness.publish(message("secret"));
    let mut intruder = client("a");
    "mallory".clone_into(&mut intruder.owner.name);
    assert_eq!(harness.connect(intruder).1, Reply::Done);
    harness.publish(message("secret"));
    assert!(harness.topics().is_empty());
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
    harness.step(|state| state.finish_will(0));
    assert_eq!(harness.state.usage().bytes, 0);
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
fn overlapping_subscriptions_share_a_delivery_except_for_no_local() {
    let mut harness = Harness::new();
    let (connection, _) = harness.connect(client("publisher"));
    harness.subscribe(connection, Subscription { id: Some(1), qos: Qos::AtMostOnce, ..subscription("#") });
    harness.subscribe(connection, Subscription { id: Some(2), ..subscription("+") });
    harness.subscribe(connection, Subscription { id: Some(3), no_local: true, ..subscription("t") });
    harness.publish(message("t"));
    let [(_, Recipient { options, .. })] = &harness.deliveries()[..] else { panic!("expected one delivery") };
    assert_eq!((options.qos, &options.subscription_ids[..]), (Qos::AtLeastOnce, &[1, 2][..]));
}

#[test]
fn only_unsent_messages_expire() {
    let mut harness = Harness::new();
    let connection = harness.subscriber("a", "#");
    harness.publish(Publication { expires_at_ms: Some(500), ..message("sent") });
    harness.publish(Publication { expires_at_ms: Some(500), ..message("prefetched") });
    harness.poll();
    let disconnect = Operation::Disconnect { sent_below: Sequence(1), publish_will: false, expiry_s: None };
    harness.run(Command::Session(connection, disconnect));
    harness.publish(message("kept"));
    harness.wait(1);
    harness.connect(client("a"));
    assert_eq!(harness.topics(), ["sent", "kept"]);
}

#[test]
fn largest_backlogs_make_room_for_the_others() {
    let mut harness = Harness::new();
    for (client_id, filter) in [("quiet", "command"), ("first", "flood"), ("second", "flood")] {
        let connection = harness.subscriber(client_id, filter);
        harness.lose(connection);
    }
    for _ in 0..3 {
        harness.publish(message("command"));
        for _ in 0..200 {
            harness.publish(Publication { payload: vec![0; 10_000].into(), ..message("flood") });
            assert!(harness.state.messages.bytes() <= BUDGETS.backlog);
        }
    }
    harness.connect(client("quiet"));
    assert_eq!((harness.topics().len(), harness.state.usage().sessions), (3, 3));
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
    harness.step(|state| state.delete(&key("b")));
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
