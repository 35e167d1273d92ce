//! Checks exactly-once delivery under random failovers, lost responses, reconnects and snapshots.

use std::collections::BTreeSet;

use broker_config::memory::MemoryScale;
use broker_ledger::{Budget, Ledger, Owner};

use super::*;
use crate::gateway::inbox::{Admission, Event, Inbox, SharedPublication};
use crate::state::Cursor;

thread_local! {
    static LEDGER: Ledger = Ledger::new(MemoryScale::STANDARD);
}

fn new_inbox(window: u16) -> Inbox {
    LEDGER.with(|ledger| Inbox::new(window, ledger.pool(Budget::MqttInboxes).empty_charge(&Owner::BROKER)))
}

/// A QoS 2 subscriber with its gateway's inbox.
struct Subscriber {
    client_id: &'static str,
    connection: ConnectionId,
    inbox: Inbox,
    reserved: BTreeSet<u16>,
    received: Vec<u16>,
}

struct World {
    harness: Harness,
    subscribers: [Subscriber; 2],
    commands: Vec<Command>,
    /// The position in the log at which the current snapshot starts, and its progress.
    snapshot: Option<(usize, Cursor)>,
}

impl Subscriber {
    /// Lets the client read one packet, and returns the command that its response causes.
    fn read(&mut self) -> Option<Command> {
        let operation = match self.inbox.pop()? {
            Event::Message(delivery) => {
                if self.reserved.insert(delivery.packet_id) {
                    self.received.push(delivery.publication().topic.parse().unwrap());
                } else {
                    assert!(delivery.is_duplicate);
                }
                Operation::Received(self.inbox.received(delivery.packet_id).unwrap())
            }
            Event::Release(packet_id) => {
                self.reserved.remove(&packet_id);
                Operation::Acknowledge(self.inbox.acknowledge(packet_id).unwrap())
            }
            other => panic!("unexpected {other:?}"),
        };
        Some(Command::Session(self.connection, operation))
    }
}

impl World {
    fn new() -> Self {
        let mut harness = Harness::new();
        let subscribers = [("plain", "#"), ("shared", "$share/g/#")].map(|(client_id, filter)| Subscriber {
            client_id,
            connection: harness.subscriber(client_id, filter),
            inbox: new_inbox(4),
            reserved: BTreeSet::new(),
            received: Vec::new(),
        });
        Self { harness, subscribers, commands: Vec::new(), snapshot: None }
    }

    fn submit(&mut self, fails_over: bool) {
        let batch = self.harness.batch(std::mem::take(&mut self.commands));
        self.harness.submit(&batch);
        if fails_over {
            self.snapshot = None;
            self.harness.fail_over();
            self.harness.submit(&batch);
        }
    }

    fn poll(&mut self) {
        for notice in self.harness.poll() {
            match notice {
                Notice::Deliver(publication, recipients) => {
                    let publication = LEDGER.with(|ledger| SharedPublication::new(publication, ledger));
                    for recipient in recipients {
                        self.receive(recipient.connection, |inbox| inbox.deliver(&publication, recipient));
                    }
                }
                Notice::Release(connection, sequence) => {
                    self.receive(connection, |inbox| inbox.release(sequence));
                }
                Notice::Close(..) | Notice::Superseded(_) | Notice::Reset { .. } => {}
            }
        }
    }

    fn receive(&mut self, connection: ConnectionId, add: impl FnOnce(&mut Inbox) -> Admission) {
        if let Some(subscriber) =
            self.subscribers.iter_mut().find(|subscriber| subscriber.connection == connection)
            && let Admission::Finished(sequence) = add(&mut subscriber.inbox)
        {
            self.commands.push(Command::Session(connection, Operation::Acknowledge(sequence)));
        }
    }

    fn reconnect(&mut self, index: usize) {
        let subscriber = &mut self.subscribers[index];
        (subscriber.connection, _) =
            self.harness.connect(Connect { is_forced: true, ..client(subscriber.client_id) });
        subscriber.inbox = new_inbox(2);
    }

    /// Writes one item of a snapshot. After the last, deletes the log before that snapshot.
    fn advance_snapshot(&mut self) {
        let (start, cursor) = self.snapshot.take().unwrap_or((self.harness.log.len(), Cursor::Start));
        match self.harness.step(|state| state.snapshot_item(cursor)) {
            Cursor::Done => {
                self.harness.step(|state| state.journal.flush());
                self.harness.log.drain(..start);
            }
            cursor => self.snapshot = Some((start, cursor)),
        }
    }
}

fn run(seed: u64) {
    let (mut random, mut world, mut published) = (fastrand::Rng::with_seed(seed), World::new(), 0);
    let ((publisher, _), is_relayed) = (world.harness.connect(client("publisher")), random.bool());
    let publish = |number: u16| {
        let publication = Arc::new(Publication { qos: Qos::ExactlyOnce, ..message(&number.to_string()) });
        if is_relayed {
            Command::Session(publisher, Operation::Publish(publication, number))
        } else {
            Command::Publish(publication)
        }
    };
    for _ in 0..2_000 {
        match random.u8(..40) {
            0..2 => {
                published += 1;
                world.commands.push(publish(published));
            }
            2 if is_relayed && published > 0 => world.commands.push(publish(random.u16(1..=published))),
            3 => world.reconnect(random.usize(..2)),
            4 => {
                let position = world.harness.position;
                world.harness.poll();
                world.harness.position = position;
            }
            5..7 => world.harness.relay(),
            7..12 => world.submit(random.u8(..10) == 0),
            12..17 => world.poll(),
            17..28 => world.advance_snapshot(),
            _ => world.commands.extend(world.subscribers[random.usize(..2)].read()),
        }
    }
    for _ in 0..4 * published {
        world.submit(false);
        world.harness.relay();
        world.poll();
        world.commands.extend(world.subscribers.iter_mut().filter_map(Subscriber::read));
    }
    for subscriber in &world.subscribers {
        assert_eq!(subscriber.received, (1..=published).collect::<Vec<_>>());
        assert!(subscriber.reserved.is_empty());
    }
    assert_eq!(world.harness.state.messages.bytes(), 0);
}

#[test]
fn messages_at_qos_2_arrive_once_and_in_order() {
    let first = std::env::var("SEED").map_or_else(|_| fastrand::u64(..1 << 32), |seed| seed.parse().unwrap());
    for seed in first..first + 30 {
        println!("SEED={seed}");
        run(seed);
    }
}
