"""Producers and consumers of topics that take no new messages: on a full disk, in a full namespace, or as mirrors."""

import os
import unittest

from testkit.cases import Broker, slow
from testkit.disks import leave_free, small_disk
from testkit.remoting import NO_PERMISSION, NOT_AVAILABLE, SUCCESS

from rocketmq_harness import RocketMqTest


@slow
class Unwritable(RocketMqTest):
    nodes, secure = 1, False

    def start_broker(self, settings):
        broker = Broker(1, {"cores": 1} | settings, False, self.protocols)
        self.addCleanup(broker.destroy)
        broker.start()
        return broker

    def test_consumer_in_a_full_namespace_gets_past_a_rejected_message(self):
        self.broker.cli("namespace", "create", "acme", "--storage", "1KiB")
        client, topic, group = self.client(), "acme%orders", "acme%billing"
        client.send(topic, bytes(100_000)).ok()
        self.eventually(lambda: client.send(topic).code == NOT_AVAILABLE, "the storage quota")
        client.send_back(group, client.receive(group, topic)[0], level=1).ok()
        client.send_back(group, *client.receive(group, f"%RETRY%{group}"), level=-1).ok()
        # An orderly consumer sends its dead letters itself.
        client.send(f"%RETRY%{group}", reconsumeTimes=17).ok()
        self.assertEqual(len(client.receive(group, f"%DLQ%{group}", 2)), 2)
        self.assert_code(client.send(f"%DLQ%{group}"), NOT_AVAILABLE)

    def test_failed_messages_end_at_the_reserve_of_their_namespace(self):
        self.broker.cli("namespace", "create", "tiny", "--storage", "1KiB")
        client, group = self.client(), "tiny%billing"
        client.send(self.topic).ok()
        (message,) = client.receive(self.group, self.topic)
        give_up = lambda size: client.send(f"%RETRY%{group}", bytes(size), reconsumeTimes=17)
        for _ in range(6):
            give_up(3 << 20).ok()
        self.eventually(lambda: give_up(1).code == NOT_AVAILABLE, "the end of the reserve")
        for level in 1, -1:
            self.assert_code(client.send_back(group, message, level=level), NOT_AVAILABLE, "storage quota")

    def test_send_back_counts_towards_the_produce_rate(self):
        client, node = self.client(), self.broker.nodes[0]
        self.broker.cli("namespace", "create", "slow", "--produce", "1KiB/s")
        client.send(self.topic, bytes(100_000)).ok()
        before = node.metric("corelane_client_throttle")
        client.send_back("slow%billing", *client.receive(self.group, self.topic), wait=False)
        self.eventually(lambda: node.metric("corelane_client_throttle") > before, "throttling")

    @unittest.skipIf(os.geteuid(), "mounting a disk needs root")
    def test_full_disk_rejects_sends_and_serves_consumers(self):
        disk = small_disk(self)
        broker = self.start_broker({"log.dirs": disk / "data", "commit.log.bytes": 16 << 20, "free.bytes.min": 32 << 20})
        client = self.client(broker.nodes[0])
        client.send(self.topic, "first").ok()
        client.heartbeat(self.group, {self.topic: "*"}).ok()
        leave_free(disk, 24 << 20)
        self.eventually(lambda: client.send(self.topic, bytes(100_000)).code != SUCCESS, "a full disk")
        self.assert_code(client.send(self.topic, "rejected"), NOT_AVAILABLE, "disk is full")
        self.assertEqual(client.receive(self.group, self.topic)[0].body, b"first")
        client.commit(self.group, self.topic, 1).ok()
        (disk / "ballast").unlink()
        self.eventually(lambda: client.send(self.topic).code == SUCCESS, "free space")
        count = client.send(self.topic).ok()["queueOffset"]
        self.assertNotIn(b"rejected", [each.body for each in client.receive(self.group, self.topic, count)])

    def test_mirror_rejects_sends_but_its_consumers_can_retry(self):
        source = self.client()
        source.send(self.topic, "copied").ok()
        target = self.start_broker({})
        target.cli("link", "create", "old", "--from", self.broker.kafka_config()["bootstrap.servers"])
        client = self.client(target.nodes[0])
        self.eventually(lambda: client.route(self.topic).code == SUCCESS, "the mirror")
        self.assert_code(client.send(self.topic), NO_PERMISSION, "read-only mirror")
        client.send_back(self.group, *client.receive(self.group, self.topic), level=1).ok()
        self.assertEqual(client.receive(self.group, self.retry_topic)[0].body, b"copied")
