"""A node with the least memory that all protocols need stays within it."""

import concurrent.futures
import pathlib
import re
import socket
import struct

import confluent_kafka
import pika
from paho.mqtt import client as paho
from testkit import protocol
from testkit.cases import BrokerTest

MIB = 1 << 20
MEMORY_BYTES = 512 * MIB
BODY = b"x" * (128 << 10)
# Each of the four protocols publishes half of the node's memory.
MESSAGES = MEMORY_BYTES // 2 // len(BODY)
STALLED_CLIENTS = 32
WAIT_SECONDS = 300


def distinct_body(number):
    """Temporary queues would keep only one copy of equal bodies."""
    return b"%08d" % number + BODY[8:]


class SmallNodeTest(BrokerTest):
    protocols = ("AMQP", "MANAGEMENT", "MQTT", "STOMP")
    nodes, secure = 1, False
    settings = {"cores": 1, "memory.bytes": MEMORY_BYTES, "commit.log.bytes": 128 * MIB}

    def setUp(self):
        (self.node,) = self.broker.nodes
        self.node.wipe()
        super().setUp()

    def resident_bytes(self, field="VmRSS"):
        status = pathlib.Path(f"/proc/{self.node.pid}/status").read_text()
        return int(re.search(rf"{field}:\s*(\d+) kB", status)[1]) << 10

    def assert_peak_is_within_limit(self):
        peak = self.resident_bytes("VmHWM")
        print(f"peak resident memory: {peak // MIB} MiB")
        self.assertLessEqual(peak, MEMORY_BYTES)

    def budget(self, kind, measure="used"):
        return self.node.metric(f'corelane_memory_{measure}_bytes{{shard="0",kind="{kind}"')


class SmallNode(SmallNodeTest):
    def open(self, port):
        connection = socket.create_connection((self.node.host, port), WAIT_SECONDS)
        self.addCleanup(connection.close)
        return connection

    def stomp(self):
        """Connects, and returns a function that sends a frame and waits until it is confirmed."""
        connection = self.open(self.node.stomp_port)

        def call(command, body=b"", **headers):
            lines = [command, *(f"{name}:{value}" for name, value in headers.items()), "receipt:1"]
            connection.sendall("\n".join(lines).encode() + b"\n\n" + body + b"\0")
            response = b""
            while b"\0" not in response and (part := connection.recv(4096)):
                response += part
            self.assertRegex(response, rb"^\s*(CONNECTED|RECEIPT)")

        call("CONNECT", login="guest", passcode="guest")
        return call

    def mqtt(self, topic=None, qos=1):
        """Returns a client with a durable session. It reads only while its loop is called."""
        # These IDs give each coordinator enough subscribers to fill its part of the budget. Random ones may not.
        name = f"reader.{topic}" if topic else self.unique()
        client, granted = paho.Client(paho.CallbackAPIVersion.VERSION2, name, clean_session=False), []
        client.username_pw_set("guest", "guest")
        client.on_subscribe = lambda *arguments: granted.append(not arguments[3][0].is_failure)
        client.connect(self.node.host, self.node.mqtt_port, keepalive=3600)
        self.addCleanup(client.socket().close)
        self.eventually(client.is_connected, "CONNACK", pause=client.loop)
        if topic:
            client.subscribe(topic, qos)
            self.eventually(lambda: granted == [True], "SUBACK", pause=client.loop)
        return client

    def publish_mqtt(self, client, topic, body):
        self.eventually(client.publish(topic, body, qos=1).is_published, "PUBACK", WAIT_SECONDS, pause=client.loop)

    def load_kafka(self):
        with self.node.client() as client:
            client.create_topic("load", 1)
        producer, errors = confluent_kafka.Producer(self.broker.kafka_config()), []
        for number in range(MESSAGES):
            producer.produce("load", BODY, on_delivery=lambda error, _: errors.append(error))
            if (number + 1) % (step := MESSAGES // STALLED_CLIENTS) == 0:
                producer.flush(WAIT_SECONDS)
                # Fetch v4 for the newest records, whose response is never read.
                fetch = struct.pack(">hhihiiiibi", protocol.FETCH, 4, 1, -1, -1, 0, 1, 50 * MIB, 0, 1)
                fetch += protocol.string("load") + struct.pack(">iiqi", 1, 0, number + 1 - step, 50 * MIB)
                self.open(self.node.port).sendall(struct.pack(">i", len(fetch)) + fetch)
        self.assertEqual(errors, [None] * MESSAGES)

    def load_amqp(self):
        queues = []
        for number in range(STALLED_CLIENTS):
            channel, is_stored = self.channel(heartbeat=0), number % 2 == 0
            queues.append(channel.queue_declare(self.unique(), durable=is_stored, exclusive=not is_stored).method.queue)
            channel.basic_consume(queues[-1], lambda *_: None)
        publisher = self.channel(confirm=True, heartbeat=0)
        for number in range(MESSAGES):
            publisher.basic_publish("", queues[number % len(queues)], distinct_body(number))

    def load_mqtt(self):
        subscribers = [self.mqtt(f"load/{number}", qos=number % 2) for number in range(STALLED_CLIENTS)]
        publisher = self.mqtt()
        for number in range(MESSAGES):
            self.publish_mqtt(publisher, f"load/{number % len(subscribers)}", distinct_body(number))

    def load_stomp(self):
        destinations = [f"/{('queue', 'topic')[number % 2]}/stomp-{number}" for number in range(STALLED_CLIENTS)]
        for destination in destinations:
            self.stomp()("SUBSCRIBE", destination=destination, id=1, ack="client")
        call = self.stomp()
        for number in range(MESSAGES):
            call("SEND", distinct_body(MESSAGES + number), destination=destinations[number % len(destinations)])

    def test_all_protocols_with_stalled_consumers_stay_within_the_limit(self):
        peaks = dict.fromkeys(("messaging_temporary", "messaging_unread", "mqtt_backlog", "mqtt_inboxes"), 0)
        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            loads = [pool.submit(load) for load in (self.load_kafka, self.load_amqp, self.load_mqtt, self.load_stomp)]
            while concurrent.futures.wait(loads, timeout=0.5).not_done:
                for kind, peak in peaks.items():
                    peaks[kind] = max(peak, self.budget(kind) / self.budget(kind, "limit"))
        for load in loads:
            load.result()
        self.api("GET", "queues")
        self.assert_peak_is_within_limit()
        print("highest use of budgets:", {kind: round(peak, 2) for kind, peak in peaks.items()})
        # The backlog of a stalled consumer stays in its queue, because a full budget would close connections.
        self.assertTrue(0 < peaks.pop("messaging_unread") < 1)
        # MQTT backlogs move to the disk from a quarter of their budget. Half of the subscribers have one.
        self.assertTrue(0.1 < peaks.pop("mqtt_backlog") <= 0.5)
        self.assertEqual(self.node.metric("corelane_mqtt_queued_messages"), MESSAGES // 2)
        # Deliveries slow down from a quarter of a budget, so a load that stays below that proves nothing.
        self.assertGreater(min(peaks.values()), 0.25, peaks)
        # Overflow starts at the limit, which the last message or read from disk exceeds.
        self.assertTrue(0.75 < peaks["messaging_temporary"] <= 1.05, peaks)
        self.assertGreater(self.node.metric("corelane_amqp_temporary_overflow_bytes"), 0)

    def test_largest_message_passes_through_every_protocol(self):
        body, channel = b"x" * (16 * MIB), self.channel(confirm=True, heartbeat=0)
        for queue, is_stored in (("temporary", False), ("stored", True)):
            channel.queue_declare(queue, durable=is_stored, exclusive=not is_stored)
            channel.basic_publish("", queue, body)
            self.assertTrue(channel.basic_get(queue, auto_ack=True)[2] == body, queue)

        self.stomp()("SEND", body, destination="/amq/queue/stored")
        self.assertTrue(channel.basic_get("stored", auto_ack=True)[2] == body)

        # MQTT's limit includes the header of the packet.
        subscriber, received = self.mqtt("large"), []
        subscriber.on_message = lambda _client, _data, message: received.append(message.payload)
        self.publish_mqtt(self.mqtt(), "large", body[64:])
        self.assertTrue(self.eventually(lambda: received, "the message", pause=subscriber.loop) == [body[64:]])

        with self.node.client() as client:
            client.create_topic("large", 1, [("max.message.bytes", str(17 * MIB))])
        producer, errors = confluent_kafka.Producer(self.broker.kafka_config() | {"message.max.bytes": 17 * MIB}), []
        producer.produce("large", body, on_delivery=lambda error, _: errors.append(error))
        producer.flush(WAIT_SECONDS)
        self.assertEqual(errors, [None])
        self.assert_peak_is_within_limit()

    def check_bindings_are_refused_in_time(self, is_stored, exchange, key_suffix="", arguments=None):
        channel = self.channel(heartbeat=0)
        channel.queue_declare("bound", durable=is_stored, exclusive=not is_stored)
        stored_limit = self.node.metric("corelane_metadata_limit_bytes")
        limit = stored_limit if is_stored else self.budget("messaging_definitions", "limit")
        # The allowance covers the request that is being decoded, and what the allocator keeps of earlier ones.
        resident_max = self.resident_bytes() + limit + 24 * MIB
        with self.assertRaisesRegex(pika.exceptions.ChannelClosedByBroker, "limit"):
            for number in range(10_000):
                channel.queue_bind("bound", exchange, f"{number}{key_suffix}", arguments)
                self.assertLess(self.resident_bytes(), resident_max, f"after {number} bindings")
        self.assertGreater(number, 0)

    def test_temporary_bindings_are_charged_for_their_decoded_arguments(self):
        self.check_bindings_are_refused_in_time(False, "amq.headers", arguments={"a": [None] * 30_000})

    def test_stored_bindings_are_charged_for_their_decoded_arguments(self):
        self.check_bindings_are_refused_in_time(True, "amq.headers", arguments={"a": [None] * 30_000})

    def test_bindings_are_charged_for_the_index_of_their_patterns(self):
        self.check_bindings_are_refused_in_time(True, "amq.topic", key_suffix=".a" * 120)
