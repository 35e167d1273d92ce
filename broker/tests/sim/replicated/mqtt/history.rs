//! The numbered messages of the workload, and the rules for their deliveries.

use std::collections::BTreeSet;

use reactor::sim::Random;
use testkit::mqtt_packet::{DUP, Packet, QOS_1, QOS_2, RETAIN};

use crate::checkers::Verdict;

/// The flags with which each publisher sends. Its index is its topic.
pub(super) const PUBLISHERS: [u8; 4] = [QOS_1, QOS_2, QOS_1 | RETAIN, QOS_2 | RETAIN];
pub(super) const SUBSCRIBERS: usize = 3;

/// One attempt of a publisher to send a number.
#[derive(Debug, Clone, Copy)]
pub(super) struct Message {
    pub(super) publisher: usize,
    pub(super) number: u64,
    /// The number of connections that the publisher has had, including that of this attempt.
    pub(super) connection: u64,
}

#[derive(Debug, Default)]
pub(super) struct History {
    /// The number of messages that each publisher has sent.
    pub(super) published: [u64; PUBLISHERS.len()],
    /// The number of distinct messages that each subscriber has received from each publisher.
    pub(super) received: [[u64; PUBLISHERS.len()]; SUBSCRIBERS],
    /// The newest connection of each publisher from which each subscriber has received a message.
    connections: [[u64; PUBLISHERS.len()]; SUBSCRIBERS],
    /// The acknowledged probes that have not arrived.
    pub(super) missing_probes: BTreeSet<String>,
    pub(super) is_finished: bool,
}

impl Message {
    pub(super) fn encode(self, packet_id: u16) -> Packet {
        Packet::publish(PUBLISHERS[self.publisher], packet_id, &self.publisher.to_string(), &self.payload())
    }

    /// Decodes a PUBLISH whose topic ends with the index of the publisher.
    pub(super) fn decode(packet: &Packet) -> Self {
        let mut fields = packet.payload().split(' ').map(|field| field.parse().unwrap());
        let (number, connection) = (fields.next().unwrap(), fields.next().unwrap());
        let publisher = packet.topic().rsplit('/').next().unwrap().parse().unwrap();
        let message = Self { publisher, number, connection };
        assert_eq!(packet.payload(), message.payload(), "a payload has changed");
        message
    }

    /// A few payloads are larger than the memory that a small shard has for unspilled messages.
    fn payload(self) -> String {
        let random = Random::new(self.number, &self.publisher.to_string());
        let words = random.below(if random.one_in(100) { 1_500 } else { 30 }) as usize;
        format!("{} {} {}", self.number, self.connection, format!("{:016x}", random.next()).repeat(words))
    }
}

impl History {
    /// Records that a subscriber has passed a PUBLISH to its application.
    pub(super) fn receive(&mut self, subscriber: usize, packet: &Packet) -> Verdict {
        let message @ Message { publisher, number, connection } = Message::decode(packet);
        let expected = &mut self.received[subscriber][publisher];
        if number > *expected || (number < *expected && PUBLISHERS[publisher] & QOS_2 != 0) {
            return Err(format!("subscriber {subscriber} got {message:?} instead of number {expected}"));
        }
        *expected += u64::from(number == *expected);
        // A delivery without DUP is later in the session's queue than all deliveries before it.
        let newest = &mut self.connections[subscriber][publisher];
        if connection < *newest && packet.first_byte & DUP == 0 {
            return Err(format!("subscriber {subscriber} got {message:?} after one of connection {newest}"));
        }
        *newest = connection.max(*newest);
        Ok(())
    }

    pub(super) fn has_delivered_all(&self) -> bool {
        self.received.iter().all(|counts| *counts == self.published)
    }
}
