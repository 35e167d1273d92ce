//! Checks backlogs that exceed memory, their limits, and packet identifiers.

use broker_metrics::discards::Reason;

use super::*;
use crate::limits::{BacklogLimits, PAGE_REF_BYTES, PREFETCH_BYTES_MAX};
use crate::protocol::{Recipient, Relay};

const MEMORY_BYTES: usize = 64 << 10;

impl Harness {
    fn with_little_memory() -> Self {
        let mut harness = Self::new();
        harness.state.backlog.limits = BacklogLimits::with_memory(MEMORY_BYTES);
        harness
    }

    fn sleeper(&mut self, client_id: &str, filter: &str) {
        let connection = self.subscriber(client_id, filter);
        self.lose(connection);
    }

    /// Publishes copies of a message, whose topics get their numbers as a further level.
    fn queue_copies(&mut self, count: usize, template: &Publication) {
        for number in 0..count {
            let topic = format!("{}/{number}", template.topic);
            assert_eq!(self.publish(Publication { topic, ..template.clone() }), Reply::Done);
            self.page();
        }
    }

    /// Acknowledges all deliveries until no more arrive, and returns their topics.
    fn drain(&mut self) -> Vec<String> {
        let (mut topics, mut idle_rounds) = (Vec::new(), 0);
        while idle_rounds < 3 {
            self.state.backlog.shortages.clear();
            self.state.backlog.shortages =
                self.state.shortage().map(|shortage| (0, shortage)).into_iter().collect();
            self.step(State::review_backlogs);
            self.page();
            self.relay();
            let deliveries = self.deliveries();
            idle_rounds = if deliveries.is_empty() { idle_rounds + 1 } else { 0 };
            self.acknowledge_all(&deliveries);
            topics.extend(deliveries.into_iter().map(|(topic, _)| topic));
        }
        topics
    }

    fn acknowledge_all(&mut self, deliveries: &[(String, Recipient)]) {
        let commands = deliveries
            .iter()
            .map(|(_, to)| Command::Session(to.connection, Operation::Acknowledge(to.sequence)));
        let batch = self.batch(commands.collect());
        self.submit(&batch);
    }

    fn discards(&self) -> Vec<(Reason, usize)> {
        self.state.backlog.discarded.iter().map(|(reason, _, count)| (*reason, *count)).collect()
    }
}

fn sized(topic: &str, bytes: usize) -> Publication {
    Publication { payload: vec![0; bytes].into(), ..message(topic) }
}

fn numbered(topic: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{topic}/{number}")).collect()
}

#[test]
fn backlogs_far_beyond_memory_are_stored_once_and_delivered_completely() {
    let mut harness = Harness::with_little_memory();
    harness.sleeper("a", "#");
    harness.sleeper("b", "#");
    harness.queue_copies(300, &sized("t", 20_000));
    assert!(harness.state.messages.bytes() < MEMORY_BYTES / 4 && harness.state.messages.pages <= 16);
    assert_eq!(harness.items.bodies.len(), 300);
    for client_id in ["a", "b"] {
        harness.fail_over();
        harness.connect(client(client_id));
        assert_eq!(harness.drain(), numbered("t", 300));
        while harness.advance_mark() {}
    }
    assert_eq!(
        (harness.items.bodies.len(), harness.items.pages.len(), harness.state.usage().queued_bytes),
        (0, 0, 0)
    );
}

#[test]
fn subscribers_that_never_acknowledge_pin_little_memory_and_delay_no_others() {
    let mut harness = Harness::with_little_memory();
    for name in ["a", "b", "c"] {
        harness.subscriber(name, "stalled/#");
    }
    harness.poll();
    harness.queue_copies(1_000, &message("stalled"));
    assert!(harness.state.messages.bytes() < MEMORY_BYTES && !harness.state.awaits_spill());
    harness.poll();
    harness.subscriber("reader", "t/#");
    harness.queue_copies(100, &message("t"));
    assert_eq!(harness.drain(), numbered("t", 100));
}

#[test]
fn forward_waits_for_a_subscriber_only_while_it_keeps_acknowledging() {
    let (mut harness, forward) = (Harness::new(), broker_messaging::mqtt::ForwardId(7));
    let origin = Arc::new(SessionKey::without_session("/", Some(forward)));
    let forwarded = Publication { origin, ..sized("t", 1_000) };
    let slow = harness.subscriber("slow", "#");
    harness.sleeper("away", "#");
    harness.now_ms += 30_000;
    let bytes = 10 * forwarded.bytes() as u64;
    harness
        .state
        .apply_size_rule(|_| Some(broker_messaging::host::backlog::Bounds { active: bytes, stalled: bytes }));
    harness.queue_copies(12, &forwarded);
    assert_eq!(
        (harness.discards(), harness.state.is_awaited(forward)),
        (vec![(Reason::BacklogLimit, 2)], true)
    );
    assert_eq!((harness.drain().len(), harness.state.is_awaited(forward)), (12, false));

    harness.queue_copies(10, &forwarded);
    harness.now_ms += 30_000;
    harness.queue_copies(1, &forwarded);
    assert!(!harness.state.is_awaited(forward));
    assert_eq!(harness.drain().len(), 10);

    harness.lose(slow);
    harness.queue_copies(12, &forwarded);
    assert!(harness.state.is_awaited(forward), "the client may be about to reconnect");
}

#[test]
fn session_at_its_own_limit_misses_new_messages_alone() {
    let base = BacklogLimits::with_memory(MEMORY_BYTES);
    for limits in
        [BacklogLimits { session_messages: 10, ..base }, BacklogLimits { session_bytes: 100_000, ..base }]
    {
        let mut harness = Harness::new();
        harness.state.backlog.limits = limits;
        harness.sleeper("full", "#");
        harness.sleeper("other", "new/#");
        harness.queue_copies(10, &sized("old", 10_000));
        harness.queue_copies(3, &message("new"));
        harness.step(State::sweep);
        assert_eq!(
            (harness.discards(), harness.state.usage().nearly_full_sessions),
            (vec![(Reason::BacklogLimit, 3)], 1)
        );
        for (client_id, expected) in [("full", numbered("old", 10)), ("other", numbered("new", 3))] {
            harness.connect(client(client_id));
            assert_eq!(harness.drain(), expected);
        }
    }
}

#[test]
fn paging_during_a_snapshot_does_not_free_the_ids_of_paged_messages() {
    let mut harness = Harness::new();
    harness.sleeper("a", "#");
    harness.queue_copies(500, &sized("old", MEMORY_BYTES / 100));
    harness.advance_snapshot();
    harness.state.backlog.limits = BacklogLimits::with_memory(MEMORY_BYTES);
    harness.page();
    assert!(harness.state.messages.pages > 0);
    while harness.jobs.snapshot.is_some() {
        harness.advance_snapshot();
    }
    assert_eq!(harness.replay().messages.next_id, harness.state.messages.next_id);
}

#[test]
fn full_index_asks_only_its_own_virtual_host_to_wait() {
    let mut harness = Harness::with_little_memory();
    harness.state.backlog.limits.page_entries = 1;
    harness.state.backlog.limits.index_bytes = 16 * PAGE_REF_BYTES;
    harness.sleeper("a", "#");
    harness.state.budgets.sessions = 0;
    harness.queue_copies(14, &sized("t", MEMORY_BYTES));
    assert_eq!(harness.publish(message("t/14")), Reply::StoredButFull(0));
    assert!(!harness.state.has_room("/") && harness.state.has_room("other"));
    harness.connect(client("a"));
    assert_eq!(harness.drain(), numbered("t", 15));
    assert!(harness.state.has_room("/"));
}

#[test]
fn short_backlogs_of_a_large_fleet_do_not_fill_the_index() {
    let mut harness = Harness::with_little_memory();
    harness.state.backlog.limits.index_bytes = 200 * PAGE_REF_BYTES;
    for number in 0..200 {
        harness.sleeper(&number.to_string(), "#");
    }
    harness.queue_copies(40, &message("t"));
    assert!(harness.state.has_room("/"));
}

#[test]
fn burst_of_broadcasts_lets_other_publishers_go_first() {
    let mut harness = Harness::new();
    for number in 0..255 {
        harness.sleeper(&number.to_string(), "all");
    }
    let mut commands = vec![publish(message("all")); 130];
    commands.push(publish(Publication { origin: key("other"), ..message("one") }));
    commands.push(publish(message("one")));
    let batch = harness.batch(commands);
    assert_eq!(harness.submit(&batch), [128, 129, 131].map(|index| (batch.first + index, Reply::Postponed)));
    assert_eq!(harness.publish(message("all")), Reply::Done);
    assert_eq!(harness.state.usage().queued_messages, 129 * 255);
}

#[test]
fn only_broadcasts_wait_for_the_spill_of_a_broadcast() {
    let mut harness = Harness::with_little_memory();
    harness.state.backlog.limits.index_bytes = 1 << 20;
    for number in 0..400 {
        harness.sleeper(&number.to_string(), "all");
    }
    harness.sleeper("bystander", "one");
    assert_eq!(harness.publish(message("all")), Reply::Done);
    assert!(!harness.state.awaits_spill());

    let commands = [("a", "all"), ("b", "all"), ("c", "one"), ("a", "one")]
        .map(|(origin, topic)| publish(Publication { origin: key(origin), ..message(topic) }));
    let batch = harness.batch(commands.to_vec());
    let postponed = [0, 1, 3].map(|index| (batch.first + index, Reply::Postponed));
    assert_eq!(harness.submit(&batch), postponed);
    let relays = [(0, "one"), (1, "all")]
        .map(|(number, topic)| (number, Relay::Publish(Arc::new(message(topic)), Arc::default())));
    assert!(!harness.state.delays_relays(1, &relays));
    assert!(!harness.step(|state| state.accept(1, &relays)));
    assert!(harness.state.delays_relays(1, &relays));
    assert_eq!(harness.state.usage().queued_messages, 402);

    harness.publish(sized("one", MEMORY_BYTES / 8));
    assert!(harness.state.awaits_spill(), "the overdraft is bounded");
    harness.page();
    assert!(harness.step(|state| state.accept(1, &relays)));
    assert_eq!(harness.state.usage().queued_messages, 803);
}

#[test]
fn lanes_take_one_round_of_broadcasts_at_a_time() {
    let mut harness = Harness::new();
    for number in 0..256 {
        harness.sleeper(&number.to_string(), "all");
    }
    let (connection, _) = harness.connect(client("publisher"));
    let publish = |id| Command::Session(connection, Operation::Publish(Arc::new(message("all")), id, ALL));
    let batch = harness.batch((1..=129).map(publish).collect());
    for _ in 0..2 {
        assert_eq!(harness.submit(&batch), [(batch.first + 128, Reply::Postponed)]);
        harness.fail_over();
    }
    assert_eq!(harness.run(publish(129)), Reply::Done);
    assert_eq!(harness.state.usage().queued_messages, 129 * 256);
}

#[test]
fn stalled_subscribers_do_not_shrink_the_window_of_a_prompt_one() {
    let mut harness = Harness::new();
    harness.state.backlog.limits = BacklogLimits::with_memory(1 << 20);
    harness.poll();
    for number in 0..10 {
        harness.subscriber(&number.to_string(), &format!("{number}/#"));
        harness.queue_copies(700, &message(&number.to_string()));
        harness.poll();
    }
    harness.subscriber("prompt", "t/#");
    harness.queue_copies(1_000, &message("t"));
    let mut received = 0;
    for _ in 0..15 {
        let deliveries = harness.deliveries();
        harness.acknowledge_all(&deliveries);
        harness.page();
        received += deliveries.len();
    }
    assert_eq!(received, 1_000);
}

#[test]
fn retained_messages_are_read_only_as_fast_as_a_small_window_delivers_them() {
    let mut harness = Harness::with_little_memory();
    let connection = harness.subscriber("a", "#");
    harness.state.set_room(GATEWAY, Room::Low);
    harness.queue_copies(20, &sized("t", 20_000));
    assert_eq!(harness.run(Command::Session(connection, Operation::BeginRetained)), Reply::Busy);
    harness.drain();
    assert_eq!(harness.run(Command::Session(connection, Operation::BeginRetained)), Reply::Done);
}

#[test]
fn group_misses_messages_only_while_all_its_members_are_at_their_limit() {
    let mut harness = Harness::with_little_memory();
    harness.state.backlog.limits.session_messages = 10;
    harness.subscriber("a", "$share/g/#");
    harness.queue_copies(10, &message("old"));
    harness.subscriber("b", "$share/g/#");
    harness.queue_copies(10, &message("new"));
    assert_eq!(harness.discards(), []);
    harness.publish(message("missed"));
    harness.step(|state| state.delete(&name("a")));
    assert_eq!(harness.drain(), [numbered("new", 10), numbered("old", 10)].concat());
    assert_eq!(harness.discards(), [(Reason::BacklogLimit, 1)]);
}

#[test]
fn expired_pages_are_dropped_without_being_read() {
    let mut harness = Harness::with_little_memory();
    harness.sleeper("a", "#");
    harness.queue_copies(50, &Publication { expires_at_ms: Some(1), ..sized("t", 5_000) });
    harness.now_ms = 1;
    harness.step(State::sweep);
    assert_eq!((harness.discards(), harness.state.usage().queued_messages), (vec![(Reason::Expired, 50)], 0));
}

#[test]
fn lost_items_are_counted_and_do_not_stop_the_delivery() {
    let mut harness = Harness::with_little_memory();
    harness.state.backlog.limits.page_entries = 1;
    harness.sleeper("a", "#");
    harness.queue_copies(4, &sized("t", MEMORY_BYTES));
    harness.items.is_corrupt = true;
    harness.items.pages.pop_first();
    harness.items.bodies.retain(|_, (_, publication)| publication.topic != "t/2");
    harness.connect(client("a"));
    assert_eq!(harness.drain(), ["t/1", "t/3"]);
    assert_eq!(harness.discards(), [(Reason::Corrupt, 2)]);
}

#[test]
fn ended_session_returns_its_paged_backlog_to_its_group_across_a_failover() {
    let mut harness = Harness::with_little_memory();
    harness.sleeper("a", "$share/g/#");
    harness.queue_copies(100, &sized("t", 20_000));
    harness.subscriber("b", "$share/g/#");
    assert_eq!(harness.connect(Connect { clean_start: true, ..client("a") }).1, Reply::Done);
    harness.page();
    assert!((1..BUDGETS.relays).contains(&harness.state.relays.bytes));
    harness.fail_over();
    assert_eq!(harness.drain(), numbered("t", 100));
    assert_eq!(harness.state.usage().sessions, 2);
}

#[test]
fn backlog_returns_on_a_full_disk_only_as_fast_as_the_group_receives_it() {
    let mut harness = Harness::with_little_memory();
    harness.sleeper("a", "$share/g/#");
    harness.queue_copies(100, &sized("t", 20_000));
    harness.sleeper("b", "$share/g/#");
    harness.is_disk_full = true;
    harness.step(|state| state.delete(&name("a")));
    for _ in 0..20 {
        harness.drain();
    }
    assert!(harness.state.sessions[&harness.state.by_key[&name("b")]].queue.len() < 50);
    harness.connect(client("b"));
    assert_eq!(harness.drain(), numbered("t", 100));
}

#[test]
fn retained_message_is_stored_once_and_survives_a_mark_that_it_overtakes() {
    let mut harness = Harness::with_little_memory();
    let [late, early] = ["late", "early"].map(|client_id| harness.subscriber(client_id, "#"));
    let request = |connection| {
        let page = vec![Arc::new(sized("image", MEMORY_BYTES))];
        Command::Session(connection, Operation::Retained(page, Box::new(subscription("#"))))
    };
    harness.run(request(early));
    harness.page();
    harness.advance_mark();
    harness.run(request(late));
    harness.page();
    assert_eq!(harness.items.bodies.len(), 1);
    harness.step(|state| state.delete(&name("early")));
    while harness.advance_mark() {}
    assert_eq!(harness.drain(), ["image"]);
}

#[test]
fn gateway_without_memory_still_gets_large_messages() {
    let mut harness = Harness::with_little_memory();
    harness.state.set_room(GATEWAY, Room::Exhausted);
    harness.subscriber("large", "large/#");
    harness.queue_copies(5, &sized("large", 20_000));
    assert_eq!(harness.drain(), numbered("large", 5));
}

#[test]
fn unacknowledged_large_message_does_not_stop_the_delivery() {
    let mut harness = Harness::new();
    harness.subscriber("a", "#");
    harness.publish(sized("large", PREFETCH_BYTES_MAX));
    assert_eq!(harness.topics(), ["large"]);
    harness.queue_copies(5, &message("t"));
    assert_eq!(harness.drain(), numbered("t", 5));
}

#[test]
fn unacknowledged_message_keeps_its_packet_identifier_when_the_others_wrap_around() {
    let mut harness = Harness::new();
    harness.subscriber("a", "#");
    harness.publish(message("stuck"));
    let identify = |deliveries: &[(String, Recipient)]| -> Vec<_> {
        deliveries.iter().map(|(topic, to)| (topic.clone(), to.sequence.packet_id())).collect()
    };
    let mut unacknowledged = identify(&harness.deliveries());
    let batch = harness.batch(vec![publish(message("bulk")); 65_530]);
    harness.submit(&batch);
    harness.queue_copies(10, &message("t"));
    while let deliveries = harness.deliveries()
        && !deliveries.is_empty()
    {
        let (bulk, last): (Vec<_>, Vec<_>) = deliveries.into_iter().partition(|(topic, _)| topic == "bulk");
        harness.acknowledge_all(&bulk);
        unacknowledged.extend(identify(&last));
    }
    assert!(unacknowledged[1..].iter().map(|(topic, _)| topic).eq(&numbered("t", 10)));
    assert_eq!(unacknowledged.iter().map(|(_, id)| id).collect::<std::collections::BTreeSet<_>>().len(), 11);
    harness.step(|state| state.journal.flush());
    harness.fail_over();
    assert_eq!(identify(&harness.deliveries()), unacknowledged);
}
