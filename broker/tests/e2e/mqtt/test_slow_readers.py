"""Subscribers whose different large messages exceed the memory for deliveries."""

import random

from testkit.cases import corelane_only
from testkit.raw_mqtt import PUBACK, u16

from mqtt_harness import MqttTest

IMAGE_BYTES = 1_000_000


def image(seed, size=IMAGE_BYTES):
    return random.Random(seed).randbytes(size)


@corelane_only
class SlowReaders(MqttTest):
    settings = {"memory.bytes": 512 << 20, "cores": 1}

    def test_stalled_readers_do_not_block_others_and_lose_nothing(self):
        node, *others = self.broker.nodes

        def inboxes(measure):
            return node.metric(f'corelane_memory_{measure}_bytes{{shard="0",kind="mqtt_inboxes"')

        def has_evicted_payload_on_disk():
            spilled = sum(host.metric("corelane_mqtt_spilled_bytes_total") for host in self.broker.nodes)
            return spilled > inboxes("limit")

        # A full window stalls a device whatever the size of the socket buffers is.
        publisher, devices, count = self.client(node=node), [], inboxes("limit") // IMAGE_BYTES + 8
        while len(devices) < count or not has_evicted_payload_on_disk():
            self.assertLess(len(devices), 200, "too few bodies have moved to the disk")
            topic = f"{self.topic}/{len(devices)}"
            device = self.raw(node=node, ReceiveMaximum=1).subscribe(topic, 1)
            publisher.publish(topic, "first").publish(topic, image(len(devices)))
            devices.append((device, device.receive().packet_id))

        healthy = self.client(node=node).subscribe(self.topic, 2)
        for number, size in enumerate((IMAGE_BYTES, 5_000, 65_536, 100, IMAGE_BYTES, IMAGE_BYTES + 1)):
            publisher.publish(self.topic, image(size, size), number % 3, ContentType="image")
            message = healthy.receive()
            self.assertTrue(message.payload == image(size, size))
            self.assertEqual(message.properties.ContentType, "image")
        self.assertLess(inboxes("used"), inboxes("limit"))
        self.assertGreaterEqual(node.metric("corelane_mqtt_evicted_payloads_total"), 8)

        # In a cluster, some payloads must come from a new coordinator.
        for other in others[:1]:
            other.kill()
            self.addCleanup(self.broker.start)
        for number, (device, packet_id) in enumerate(devices):
            device.send(PUBACK, u16(packet_id))
            self.assertTrue(device.receive().payload == image(number))
            device.ping()
