"""Sends random conversations, some of them damaged, to a running broker. Set SEED to repeat a run."""

import contextlib
import os
import random
import socket

from testkit import raw_mqtt as raw
from testkit.environment import QUICK
from testkit.polling import eventually
from testkit.raw_mqtt import packet, string, u16

from mqtt_harness import MqttTest

CONVERSATIONS = int(os.environ.get("CONVERSATIONS", 150 if QUICK else 2000))
# Topic Alias, Message Expiry Interval, User Property and Response Topic.
PUBLISH_PROPERTIES = [b"\x23\0\1", b"\x02\0\0\0\1", b"\x26\0\2CC\0\1v", b"\x08\0\1a"]


def random_packet(rng, level):
    """Returns a well-formed packet. Few names and IDs are used, so that packets often refer to each other."""

    def properties(*choices):
        encoded = b"".join(choice for choice in choices if rng.random() < 0.3)
        return bytes([len(encoded)]) + encoded if level == 5 else b""

    packet_id, qos = u16(rng.randint(1, 4)), rng.randrange(3)
    name, topic_filter = string(rng.choice(["a", "a/b", "/"])), string(rng.choice(["#", "a/+", "a", "$share/g/#"]))
    message = name + packet_id * (qos > 0) + properties(*PUBLISH_PROPERTIES) + bytes(rng.choice([0, 1, 9, 200]))
    packets = {
        packet(raw.PUBLISH | qos << 1 | rng.randrange(2), message): 10,
        packet(rng.choice([raw.PUBACK, raw.PUBREC, raw.PUBREL, raw.PUBCOMP]), packet_id): 10,
        packet(raw.SUBSCRIBE, packet_id + properties(b"\x0b\1") + topic_filter + bytes([qos])): 4,
        packet(raw.UNSUBSCRIBE, packet_id + properties() + topic_filter): 2,
        packet(raw.PINGREQ): 1,
        packet(raw.DISCONNECT): 0.3,
    }
    return rng.choices(list(packets), packets.values())[0]


class Fuzz(MqttTest):
    secure, settings = False, {"connection.failed.authentication.delay.ms": 0}

    def converse(self, rng):
        client = self.unconnected(level=rng.choice([4, 5]))
        options = {"clean": rng.random() < 0.3, "will_topic": rng.choice([None, "a"])}
        data = bytearray(client.connect_packet(rng.choice("abcdef"), None, **options))
        data += b"".join(random_packet(rng, client.level) for _ in range(rng.randrange(30)))
        for _ in range(rng.randrange(3)):
            at = rng.randrange(len(data))
            data[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        with contextlib.closing(client), contextlib.suppress(ConnectionError):
            client.stream.sendall(data)
            # Some clients vanish at once, so that their packets overlap with the next conversation.
            if rng.random() < 0.7:
                with contextlib.suppress(OSError):
                    client.stream.shutdown(socket.SHUT_WR)
                while True:
                    client.read()

    def test_random_packets_neither_crash_the_broker_nor_leak_connections(self):
        seed = int(os.environ.get("SEED", random.getrandbits(32)))
        rng, bystander = random.Random(seed), self.client().subscribe(self.topic)

        def total(name):
            return sum(node.metric(f"corelane_mqtt_{name}") for node in self.broker.nodes)

        with self.subTest(SEED=seed):
            for _ in range(CONVERSATIONS):
                self.converse(rng)
            bystander.publish(self.topic, "alive").expect("alive")
            eventually(lambda: total("connections") == 1, "all other connections to close")
            self.assertGreater(total("received_messages_total"), CONVERSATIONS)

    def test_large_connect_is_refused_before_its_body_arrives(self):
        client = self.unconnected()
        client.stream.sendall(b"\x10\x80\x80\x40" + string("MQTT") + b"\5")
        self.assertEqual(client.expect(raw.CONNACK)[1], 0x95)
