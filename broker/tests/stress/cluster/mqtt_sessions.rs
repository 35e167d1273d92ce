//! The MQTT state that a cluster must carry through a rolling upgrade.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use testkit::mqtt_client::Client;
use testkit::mqtt_packet::{DUP, PUBACK, PUBCOMP, PUBREC, PUBREL, Packet, QOS_1, QOS_2, SUBACK};
use testkit::{Broker, SetOnDrop, eventually, free_port};

/// The offline subscribers of all readings. There are enough for several coordinators.
const READERS: [&str; 4] = ["reader-0", "reader-1", "reader-2", "reader-3"];
/// The images are large enough to be spilled to the log.
const IMAGES: usize = 56;
const IMAGE_BYTES: usize = 256 << 10;

pub(crate) struct Fleet {
    ports: Vec<u16>,
    /// The number of readings that have been published.
    readings: usize,
    /// The packet IDs of two QoS 2 deliveries, of which only the first has had its PUBREC.
    unfinished: [u16; 2],
}

impl Fleet {
    /// Gives each node an MQTT listener and little memory from its next start on.
    pub(crate) fn configure(nodes: &mut [Broker]) -> Self {
        let configure = |node: &mut Broker| {
            let port = free_port();
            node.set(&format!("listeners=PLAINTEXT://{},MQTT://127.0.0.1:{port}", node.bootstrap()));
            node.set("memory.bytes=1073741824");
            port
        };
        Self { ports: nodes.iter_mut().map(configure).collect(), readings: 0, unfinished: [0; 2] }
    }

    /// Creates offline sessions, a backlog, a retained message, and QoS 2 exchanges that stop halfway.
    pub(crate) fn create_sessions(&mut self) {
        let others = [("worker", "$share/workers/readings/+"), ("archive", "images")];
        for (client_id, filter) in READERS.map(|id| (id, "readings/#")).into_iter().chain(others) {
            self.connect(client_id, false).call(&Packet::subscribe(filter), SUBACK);
        }
        let mut meter = self.connect("meter", false);
        meter.retain("state", "old");
        for number in 0..IMAGES {
            meter.call(&Packet::publish(QOS_1, 1, "images", &image(number)), PUBACK);
        }

        let (mut till, mut ledger) = (self.connect("till", false), self.connect("ledger", false));
        ledger.call(&Packet::subscribe("payments"), SUBACK);
        self.unfinished = [(1, "first"), (2, "second")].map(|(packet_id, payload)| {
            till.call(&Packet::publish(QOS_2, packet_id, "payments", payload), PUBREC);
            ledger.receive().packet_id()
        });
        ledger.call(&Packet::acknowledgement(PUBREC, self.unfinished[0]), PUBREL);
    }

    /// Publishes readings at QoS 2 while `change` runs, so that it meets relays between coordinators.
    pub(crate) fn publish_during<T>(&mut self, change: impl FnOnce() -> T) -> T {
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _done = SetOnDrop(&is_done);
            let mut meter = self.connect("meter", true);
            let is_done = &is_done;
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    self.publish_reading(&mut meter);
                    std::thread::sleep(Duration::from_millis(10));
                }
            });
            change()
        })
    }

    /// Asserts that every session continues where it was, and that its subscriptions still match.
    pub(crate) fn verify(&mut self) {
        self.publish_reading(&mut self.connect("meter", true));
        for client_id in READERS.into_iter().chain(["worker"]) {
            self.expect(client_id, (0..self.readings).map(|number| number.to_string()));
        }
        self.expect("archive", (0..IMAGES).map(image));

        let (mut till, mut ledger) = (self.connect("till", true), self.connect("ledger", true));
        assert_eq!(ledger.receive(), Packet::acknowledgement(PUBREL, self.unfinished[0]));
        assert_eq!(ledger.receive(), Packet::publish(QOS_2 | DUP, self.unfinished[1], "payments", "second"));
        till.call(&Packet::publish(QOS_2 | DUP, 2, "payments", "second"), PUBREC);
        till.call(&Packet::acknowledgement(PUBREL, 2), PUBCOMP);
        till.call(&Packet::publish(QOS_2, 2, "payments", "third"), PUBREC);
        let third = ledger.receive();
        assert_eq!(third.payload(), "third");
        assert!(!self.unfinished.contains(&third.packet_id()), "a packet ID is in use twice");

        let mut newcomer = self.connect("newcomer", false);
        newcomer.call(&Packet::subscribe("state"), SUBACK);
        assert_eq!(newcomer.receive().payload(), "old");
    }

    fn publish_reading(&mut self, meter: &mut Client) {
        let mut reading = Packet::publish(QOS_2, 1, "readings/1", &self.readings.to_string());
        eventually("a reading is accepted", || {
            let is_accepted = self.call_or_reconnect(meter, &reading, PUBREC);
            reading.first_byte |= DUP;
            is_accepted
        });
        let release = Packet::acknowledgement(PUBREL, 1);
        eventually("a reading is released", || self.call_or_reconnect(meter, &release, PUBCOMP));
        self.readings += 1;
    }

    fn call_or_reconnect(&self, meter: &mut Client, request: &Packet, response_type: u8) -> bool {
        meter.try_call(request, response_type).map_err(|_| *meter = self.connect("meter", true)).is_ok()
    }

    fn expect(&self, client_id: &str, payloads: impl Iterator<Item = String>) {
        let mut client = self.connect(client_id, true);
        for payload in payloads {
            let mut packet = client.receive();
            while packet.first_byte == PUBREL {
                client.send(&Packet::acknowledgement(PUBCOMP, packet.packet_id()));
                packet = client.receive();
            }
            assert!(packet.payload() == payload, "{client_id} got {:.8} for {payload:.8}", packet.payload());
            let response = if packet.first_byte & QOS_2 == 0 { PUBACK } else { PUBREC };
            client.send(&Packet::acknowledgement(response, packet.packet_id()));
        }
    }

    /// Connects to any node that is up.
    fn connect(&self, client_id: &str, expects_session: bool) -> Client {
        let mut client = None;
        eventually("a node accepts an MQTT client", || {
            let port = self.ports[fastrand::usize(..self.ports.len())];
            client = Client::try_connect(port, client_id, expects_session).ok();
            client.is_some()
        });
        client.unwrap()
    }
}

fn image(number: usize) -> String {
    format!("{number:08}").repeat(IMAGE_BYTES / 8)
}
