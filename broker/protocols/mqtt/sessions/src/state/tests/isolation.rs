//! Checks that users, successive connections and the receivers of relays do not harm each other.

use broker_messaging::publish::fences::Stamp;

use super::*;
use crate::SessionError;
use crate::limits::{GATEWAY_LOST_TICKS, LANE_STALLED_TICKS};
use crate::protocol::{GroupKey, Listing, Member, MemberStatus, Relay, SessionId};
use crate::state::Cursor;

const REJECTED: Reply = Reply::Failed(SessionError::TakenOver);

impl Harness {
    fn connect_stamped(&mut self, connect: Connect) -> (ConnectionId, Stamp) {
        let batch = self.batch(vec![Command::Connect(Box::new(connect))]);
        self.submit(&batch);
        self.state.stamps_for(&batch)[0]
    }

    fn publish_with(&mut self, stamp: Stamp) -> Reply {
        self.run(Command::Publish(
            Arc::new(Publication { origin: key("a"), ..message("t") }),
            Some(Arc::new(stamp)),
            Assigns::All,
        ))
    }

    fn relay_to(&mut self, connection: ConnectionId, targets: &[i32], payload_bytes: usize) -> Reply {
        let publication = Arc::new(Publication { payload: vec![0; payload_bytes].into(), ..message("t") });
        let operation =
            Operation::Publish(publication, self.next_command as u16, targets.iter().copied().collect());
        self.run(Command::Session(connection, operation))
    }

    /// Adds a session of partition 1 to the group `$share/g/t`.
    fn add_remote_member(&mut self) {
        let group = Arc::new(GroupKey { vhost: "/".to_owned(), filter: "$share/g/t".to_owned() });
        let joining =
            Relay::Member(group, Member { partition: 1, session: SessionId(0) }, MemberStatus::Online);
        self.step(|state| state.accept(1, &[(0, joining)]));
    }

    fn tick_times(&mut self, count: u32) {
        (0..count).for_each(|_| self.step(|state| state.tick(|_| true)));
    }

    pub(super) fn load_from_snapshot(&mut self) {
        self.step(|state| state.journal.flush());
        self.log.clear();
        let mut cursor = Cursor::default();
        while !self.step(|state| state.snapshot(&mut cursor)) {}
        self.fail_over();
    }

    fn backlogs(&self) -> Vec<String> {
        let (sessions, _) = self.state.list(&Listing::default());
        sessions.iter().map(|session| format!("{} {}", session.user, session.queued_messages)).collect()
    }
}

fn superuser(client_id: &str) -> Connect {
    let connect = client(client_id);
    Connect { owner: Owner { name: "root".to_owned(), is_superuser: true, ..connect.owner }, ..connect }
}

#[test]
fn another_user_neither_inherits_nor_discards_a_session() {
    let mut harness = Harness::new();
    let (connection, stamp) = harness.connect_stamped(client("a"));
    harness.subscribe(connection, subscription("t"));
    harness.publish_with(stamp);
    for clean_start in [false, true] {
        let (other, reply) = harness.connect(Connect { clean_start, ..superuser("a") });
        assert_eq!(reply, Reply::Done);
        harness.lose(other);
    }
    harness.load_from_snapshot();
    harness.publish_with(stamp);
    assert_eq!(harness.backlogs(), ["alice 2", "root 0"]);
    harness.step(|state| state.delete(&name("a")));
    assert_eq!(harness.backlogs(), ["root 0"]);
}

#[test]
fn no_local_applies_only_to_the_user_that_publishes() {
    let mut harness = Harness::new();
    let [own, other] = [client("a"), superuser("a")].map(|connect| harness.connect_stamped(connect));
    for (connection, _) in [own, other] {
        harness.subscribe(connection, Subscription { no_local: true, ..subscription("t") });
    }
    harness.publish_with(own.1);
    assert_eq!(harness.backlogs(), ["alice 0", "root 1"]);
}

#[test]
fn connection_that_did_not_drain_is_rejected_once_its_successor_has_published() {
    let endings: [fn(&mut Harness, ConnectionId); 4] = [
        |_, _| {},
        |home, _| _ = home.step(|state| state.delete(&name("a"))),
        |home, _| {
            home.tick_times(GATEWAY_LOST_TICKS);
            home.step(State::expire);
        },
        |home, connection| {
            let disconnect = Operation::Disconnect {
                sent_below: Sequence(0),
                publish_will: true,
                expiry_s: None,
                revoke: true,
            };
            home.run(Command::Session(connection, disconnect));
        },
    ];
    for end in endings {
        let (mut home, mut receiver) = (Harness::new(), Harness::new());
        let (connection, old) = home.connect_stamped(Connect { expiry_s: 0, ..client("a") });
        let (_, unrelated) = home.connect_stamped(superuser("a"));
        end(&mut home, connection);
        home.fail_over();
        let (_, new) = home.connect_stamped(Connect { is_forced: true, ..client("a") });
        assert_eq!(
            [old, new, old].map(|stamp| receiver.publish_with(stamp)),
            [Reply::Done, Reply::Done, REJECTED]
        );
        for reload in [Harness::fail_over, Harness::load_from_snapshot] {
            reload(&mut receiver);
            assert_eq!([old, unrelated].map(|stamp| receiver.publish_with(stamp)), [REJECTED, Reply::Done]);
        }
    }
}

#[test]
fn expired_fence_frees_its_memory_and_still_rejects_the_predecessor() {
    let (mut home, mut receiver) = (Harness::new(), Harness::new());
    let (_, old) = home.connect_stamped(client("a"));
    let (second, _) = home.connect_stamped(Connect { is_forced: true, ..client("a") });
    for _ in 0..2 {
        assert!(home.state.fences.bytes() > 0);
        home.now_ms += 600_000;
        home.tick_times(1);
    }
    home.lose(second);
    home.load_from_snapshot();
    let (_, new) = home.connect_stamped(client("a"));
    assert_eq!([new, old].map(|stamp| receiver.publish_with(stamp)), [Reply::Done, REJECTED]);
    assert_eq!((home.state.fences.bytes(), receiver.state.fences.bytes()), (0, 0));
}

#[test]
fn gateway_learns_of_a_generation_after_the_connections_that_it_revokes() {
    let mut home = Harness::new();
    let (old, _) = home.connect_stamped(client("a"));
    home.poll();
    let (_, new) = home.connect_stamped(Connect { is_forced: true, ..client("a") });
    for _ in 0..2 {
        home.state.announce_generation(GATEWAY);
    }
    assert_eq!(home.poll(), [Notice::Close(old, SessionError::TakenOver), Notice::Generation(new.owned_at)]);
}

#[test]
fn lanes_advance_independently_across_failovers() {
    let mut harness = Harness::new();
    let connection = harness.subscriber("a", "t");
    for targets in [&[0, 1, 2][..], &[], &[2]] {
        harness.relay_to(connection, targets, 0);
    }
    let first = harness.state.next_relays(2)[0].0;
    harness.step(|state| state.finish_relays(2, first));
    harness.load_from_snapshot();
    assert_eq!([0, 1, 2].map(|lane| harness.state.next_relays(lane).len()), [0, 1, 1]);
    assert_eq!([1, 2].map(|lane| harness.state.has_relayed_to(lane, first + 1)), [false, true]);
    assert_eq!(harness.backlogs(), ["alice 1"]);
    for lane in [1, 2] {
        harness.step(|state| state.finish_relays(lane, first + 1));
    }
    assert_eq!(harness.state.relays.bytes, 0);
}

#[test]
fn stalled_lane_rejects_only_its_own_publications() {
    let mut harness = Harness::new();
    let (connection, _) = harness.connect(client("a"));
    assert_eq!(harness.relay_to(connection, &[1], BUDGETS.relays / 2), Reply::Done);
    assert!(harness.state.waits_for_relays());
    harness.tick_times(LANE_STALLED_TICKS);
    assert!(!harness.state.waits_for_relays());
    let replies = [1, 2, 2].map(|lane| harness.relay_to(connection, &[lane], 1_000));
    assert_eq!(replies, [Reply::Failed(SessionError::Unavailable), Reply::Done, Reply::Done]);
}

#[test]
fn group_skips_the_members_of_a_stalled_partition() {
    let mut harness = Harness::new();
    harness.subscriber("a", "$share/g/t");
    harness.add_remote_member();
    for _ in 0..2 {
        (0..4).for_each(|_| _ = harness.publish(message("t")));
        harness.tick_times(LANE_STALLED_TICKS);
    }
    assert_eq!(harness.state.next_relays(1).len(), 2);
    assert_eq!(harness.backlogs(), ["alice 6"]);
}

#[test]
fn group_behind_a_stalled_lane_slows_and_then_rejects_only_its_own_publishers() {
    let mut harness = Harness::new();
    harness.subscriber("a", "other");
    harness.add_remote_member();
    let sized = |(topic, bytes)| publish(Publication { payload: vec![0; bytes].into(), ..message(topic) });
    let batch =
        harness.batch([("t", 0), ("t", BUDGETS.relays / 2), ("t", 0), ("other", 0)].map(sized).to_vec());
    let expected =
        [(batch.first + 1, Reply::Queued(1)), (batch.first + 2, Reply::Failed(SessionError::Unavailable))];
    assert_eq!(harness.submit(&batch), expected);
    assert_eq!(harness.backlogs(), ["alice 1"]);
}
