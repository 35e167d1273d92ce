//! Checks exactly-once delivery under random failovers, lost responses, reconnects, snapshots and paging.

use std::collections::BTreeSet;

use broker_config::memory::MemoryScale;
use broker_ledger::{Budget, Ledger, Owner};

use super::*;
use crate::gateway::inbox::{Admission, Event, Inbox, SharedPublication};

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
        Self { harness, subscribers, commands: Vec::new() }
    }

    fn submit(&mut self, fails_over: bool) {
        let batch = self.harness.batch(std::mem::take(&mut self.commands));
        self.harness.submit(&batch);
        if fails_over {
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
                Notice::Close(..) | Notice::Superseded(_) | Notice::Reset { .. } | Notice::Generation(_) => {}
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

    fn disconnect(&mut self, index: usize) {
        let subscriber = &mut self.subscribers[index];
        let sent_below = std::mem::replace(&mut subscriber.inbox, new_inbox(1)).sent_below;
        let connection = std::mem::replace(&mut subscriber.connection, ConnectionId(u64::MAX));
        self.commands.push(Command::Session(connection, disconnect(sent_below, false)));
    }

    fn reconnect(&mut self, index: usize) {
        let subscriber = &mut self.subscribers[index];
        (subscriber.connection, _) =
            self.harness.connect(Connect { is_forced: true, ..client(subscriber.client_id) });
        subscriber.inbox = new_inbox(2);
    }
}

fn run(seed: u64) {
    let (mut random, mut world, mut published) = (fastrand::Rng::with_seed(seed), World::new(), 0);
    let ((publisher, _), is_relayed) = (world.harness.connect(client("publisher")), random.bool());
    let publish = |number: u16| {
        let publication = Arc::new(Publication { qos: Qos::ExactlyOnce, ..message(&number.to_string()) });
        if is_relayed {
            Command::Session(publisher, Operation::Publish(publication, number, ALL))
        } else {
            Command::Publish(publication, None, Assigns::All)
        }
    };
    let shrink_at = random.u32(..800);
    for step in 0..2_000 {
        if step == shrink_at {
            world.harness.shrink_memory(&mut random);
        }
        match random.u8(..55) {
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
            17..28 => world.harness.advance_snapshot(),
            28..34 => _ = world.harness.advance_spill(),
            34..39 => _ = world.harness.advance_fetch(),
            39..42 => _ = world.harness.advance_mark(),
            42 => world.disconnect(random.usize(..2)),
            43 => world
                .harness
                .state
                .set_room(GATEWAY, random.choice([Room::Free, Room::Low, Room::Exhausted]).unwrap()),
            _ => world.commands.extend(world.subscribers[random.usize(..2)].read()),
        }
    }
    world.submit(false);
    (0..2).for_each(|index| world.reconnect(index));
    for _ in 0..5 * published {
        world.harness.page();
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
    assert!(world.harness.items.end > 0, "the run has paged");
}

#[test]
fn messages_at_qos_2_arrive_once_and_in_order() {
    for seed in seeds() {
        println!("SEED={seed}");
        run(seed);
    }
}
