"""Kills and pauses nodes while persistent sessions exchange numbered messages."""

import contextlib
import os
import random
import threading
import time

from testkit.cases import slow
from testkit.environment import TIMEOUT, unique
from testkit.raw_mqtt import DISCONNECT, PINGREQ, PINGRESP, PUBACK, PUBCOMP, PUBREC, PUBREL, RawClient, u16

from mqtt_harness import MqttTest, numbers, open_socket

ROUNDS = int(os.environ.get("ROUNDS", "1"))
WINDOW = 10
# How long a client waits for a packet before it pings, and then again before it tries another node, in seconds.
IO_TIMEOUT = 2


class Device(threading.Thread):
    """A persistent session that reconnects to a random node after every failure, as the specification prescribes."""

    def __init__(self, test, topic, qos):
        super().__init__(daemon=True)
        self.test, self.topic, self.qos, self.client_id = test, topic, qos, unique()
        self.is_stopped, self.error = False, None

    def run(self):
        try:
            while not self.is_stopped:
                node = random.choice(self.test.broker.nodes)
                with contextlib.suppress(OSError), open_socket(self.test.broker, node, IO_TIMEOUT) as stream:
                    self.serve(RawClient(stream, 5))
                time.sleep(0.1)
        except Exception as error:
            self.error = error

    def serve(self, client):
        if client.connect(self.client_id, self.test.login, clean=False) != 0:
            return
        assert client.session_present, "the session was lost"
        self.resume(client)
        while not self.is_stopped:
            try:
                first_byte, body = client.read()
            except TimeoutError:
                client.send(PINGREQ)
                first_byte, body = client.read()
            if first_byte == DISCONNECT:
                return
            if first_byte != PINGRESP:
                self.handle(client, first_byte, body)

    def resume(self, client):
        pass


class Publisher(Device):
    """Publishes 0, 1, 2 and so on. It reuses packet IDs at once, which exposes stale QoS 2 state."""

    def __init__(self, *args):
        super().__init__(*args)
        # Maps packet IDs to values, or to None after PUBREC.
        self.in_flight, self.count, self.is_finishing = {}, 0, False
        self.test.raw(self.client_id, clean=False).close()

    def resume(self, client):
        for packet_id, value in self.in_flight.items():
            if value is None:
                client.send(PUBREL, u16(packet_id))
            else:
                client.publish(self.topic, b"%d" % value, self.qos, packet_id, dup=True)
        self.fill_window(client)

    def handle(self, client, first_byte, body):
        packet_id = int.from_bytes(body[:2], "big")
        assert first_byte == PUBCOMP or body[2:3] < b"\x80", f"a publish was rejected: {body}"
        if first_byte == PUBREC:
            self.in_flight[packet_id] = None
            client.send(PUBREL, body[:2])
        else:
            del self.in_flight[packet_id]
            self.fill_window(client)

    def fill_window(self, client):
        for packet_id in range(1, WINDOW + 1):
            if packet_id not in self.in_flight and not self.is_finishing:
                self.in_flight[packet_id] = self.count
                self.count += 1
                client.publish(self.topic, b"%d" % self.in_flight[packet_id], self.qos, packet_id)
                time.sleep(0.005)


class Subscriber(Device):
    def __init__(self, *args):
        super().__init__(*args)
        self.values, self.unreleased = [], set()
        self.test.raw(self.client_id, clean=False).subscribe(self.topic, self.qos).close()

    def handle(self, client, first_byte, body):
        if first_byte == PUBREL:
            self.unreleased.discard(int.from_bytes(body[:2], "big"))
            client.send(PUBCOMP, body[:2])
            return
        delivery = client.parse_publish(first_byte, body)
        if delivery.packet_id not in self.unreleased:
            self.values.append(int(delivery.payload))
        if self.qos == 2:
            self.unreleased.add(delivery.packet_id)
        client.send(PUBREC if self.qos == 2 else PUBACK, u16(delivery.packet_id))


class NodeFaults(MqttTest):
    nodes = 1

    def restart_all(self):
        for node in self.broker.nodes:
            node.kill()
        self.broker.start()

    def wait_for(self, devices, condition, what):
        def holds():
            for device in devices:
                if device.error:
                    raise device.error
            return condition()

        self.eventually(holds, what, 3 * TIMEOUT)

    def inject_faults(self, await_progress):
        for node in self.broker.nodes * ROUNDS:
            for fault in (node.kill, node.pause):
                await_progress()
                fault()
                await_progress() if self.nodes > 1 else time.sleep(2 * IO_TIMEOUT + 1)
                self.broker.start()
        await_progress()
        self.restart_all()
        await_progress()

    @slow
    def test_qos_1_loses_nothing_and_qos_2_delivers_exactly_once(self):
        publishers = {qos: Publisher(self, f"{self.topic}/{qos}", qos) for qos in (1, 2)}
        subscribers = [Subscriber(self, f"{self.topic}/{qos}", qos) for qos in (1, 1, 2, 2)]
        devices = [*publishers.values(), *subscribers]
        for device in devices:
            self.addCleanup(setattr, device, "is_stopped", True)
            device.start()

        def await_values(ahead):
            goals = [(it.values, publishers[it.qos].count + ahead - 1) for it in subscribers]
            self.wait_for(devices, lambda: all(goal in values for values, goal in goals), "deliveries")

        self.inject_faults(lambda: await_values(ahead=50))
        for publisher in publishers.values():
            publisher.is_finishing = True
        self.wait_for(devices, lambda: not any(it.in_flight for it in publishers.values()), "acknowledgements")
        await_values(ahead=0)
        for subscriber in subscribers:
            values = subscriber.values if subscriber.qos == 2 else list(dict.fromkeys(subscriber.values))
            for index, value in enumerate(values):
                self.assertEqual(value, index, f"QoS {subscriber.qos}: {values[max(index - 3, 0) : index + 12]}")
        print({f"QoS {qos}": publisher.count for qos, publisher in publishers.items()}, end=" ", flush=True)

    def test_retained_and_queued_messages_survive_killing_every_node(self):
        self.session().subscribe(self.topic).disconnect()
        publisher = self.client()
        publisher.publish_all(self.topic, numbers(50), retain=True)
        publisher.publish(f"{self.topic}/cleared", "value", retain=True)
        publisher.publish(f"{self.topic}/cleared", "", retain=True)
        self.restart_all()
        self.session().expect(*numbers(50))
        self.client().subscribe(f"{self.topic}/#").expect("49")


class ClusterFaults(NodeFaults):
    nodes = 3

    def test_wills_and_retained_messages_outlive_each_node(self):
        for number, node in enumerate(self.broker.nodes):
            watcher_id, topic = unique(), f"{self.topic}/{number}"
            self.client(watcher_id, clean=False).subscribe(f"{topic}/will").disconnect()
            self.client(clean=False, node=node, will={"topic": f"{topic}/will"}).publish(topic, "value", retain=True)
            node.kill()
            self.client().subscribe(topic).expect("value")
            self.assertEqual(self.client(watcher_id, clean=False).messages.get(timeout=3 * TIMEOUT).payload, b"gone")
            self.broker.start()
