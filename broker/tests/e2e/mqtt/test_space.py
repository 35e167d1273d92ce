"""Backlogs and their space: storage quotas, full disks, cleaning and backups."""

import contextlib
import itertools
import os
import select
import unittest
from concurrent.futures import ThreadPoolExecutor, wait

from testkit.cases import Broker, corelane_only, slow
from testkit.disks import leave_free, small_disk
from testkit.environment import TIMEOUT, WORK, unique
from testkit.raw_mqtt import PUBACK, PUBCOMP, PUBREC, PUBREL, u16

from mqtt_harness import MqttTest, numbers

MIB, QUOTA_EXCEEDED = 1 << 20, 0x97
RESERVE_BYTES, USABLE_BYTES = 16 * MIB, 120 * MIB
PADDING = os.urandom(100_000)
# With this, backlogs can fill a disk or a quota. test_backlog_limit.py covers the default.
NO_SIZE_LIMIT = {"mqtt.session.queued.bytes.max": -1}


def payload(number):
    return b"<%08d>" % number + PADDING


def segments(node):
    return node.settings.get("log.dirs", node.data).rglob("__mqtt_sessions-*/*.log")


def log_bytes(node):
    while True:
        with contextlib.suppress(FileNotFoundError):
            return sum(file.stat().st_size for file in segments(node))


def publish(client, topic, number):
    client.publish(topic, payload(number), 1)
    assert client.expect(PUBACK)[2:3] in (b"", b"\0")


def drain(client, expected):
    for number in expected:
        delivery = client.receive()
        assert delivery.payload == payload(number), f"expected {number}, got {delivery.payload[:10]}"
        client.send(PUBACK, u16(delivery.packet_id))


class SpaceTest(MqttTest):
    level = 4

    def total(self, metric):
        return sum(node.metric(metric) for node in self.broker.nodes if node.is_serving)

    def leave_subscribed(self, topic):
        """Creates an offline session whose client ID is its topic."""
        self.client(topic, clean=False).subscribe(topic).disconnect()


@corelane_only
class TemporaryQueues(SpaceTest):
    def test_full_temporary_queue_does_not_fail_the_publisher(self):
        channel, limit = self.channel(), {"x-max-length": 1, "x-overflow": "reject-publish"}
        queue = channel.queue_declare("", exclusive=True, arguments=limit).method.queue
        channel.queue_bind(queue, "amq.topic", self.topic)
        subscriber, publisher = self.client().subscribe(self.topic), self.session()
        for number, qos in zip(numbers(3), (1, 1, 2)):
            publisher.publish(self.topic, number, qos)
        subscriber.expect(*numbers(3))
        self.assertEqual([channel.basic_get(queue, True)[2] for _ in range(2)], [b"0", None])
        self.eventually(lambda: queue in self.broker.cli("discards", "--json"), "the discards to be counted")


@slow
class Quota(SpaceTest):
    secure, settings = True, NO_SIZE_LIMIT

    def setUp(self):
        super().setUp()
        self.vhost, self.outsider = unique("vhost"), self.client()
        self.broker.cli("namespace", "create", self.vhost, "--storage", "250KB")
        self.login = (f"{self.vhost}:{self.broker.user}", self.broker.password)

    def exceed_quota(self):
        publisher, metric = self.raw(), f'corelane_namespace_storage_bytes{{tenant="{self.vhost}"'
        for number in range(3):
            publish(publisher, self.topic, number)
        self.eventually(lambda: all(node.metric(metric) > 300_000 for node in self.broker.nodes), "the measurement")
        return publisher

    def acknowledge_and_make_room(self, client, deliveries):
        """Raises the quota for the waiting replies, once the acknowledgements behind them have been processed."""
        for delivery in deliveries:
            client.send(PUBACK, u16(delivery.packet_id))
        describe = "mqtt", "session", "describe", self.client_id, "--vhost", self.vhost
        self.eventually(lambda: self.broker.json(*describe)["queued"] == 0, "the acknowledgements")
        self.broker.cli("namespace", "alter", self.vhost, "--storage", "1GB")

    def test_publishers_of_a_full_namespace_wait_until_its_backlog_is_drained(self):
        self.leave_subscribed(self.topic)
        publisher = self.exceed_quota()
        publisher.publish(self.topic, payload(3), 1, 3)
        publisher.publish(self.topic, payload(4), 2, 4)
        publisher.ping()
        publisher.expect_silence()
        self.eventually(lambda: self.total("corelane_mqtt_waiting_publishers") == 1)
        self.outsider.publish(self.topic, "other namespace")
        drain(self.raw(self.topic, clean=False), range(5))
        self.assertEqual([publisher.expect(PUBACK), publisher.expect(PUBREC)], [u16(3), u16(4)])
        publisher.send(PUBREL, u16(4))
        publisher.expect(PUBCOMP)
        self.eventually(lambda: self.total("corelane_mqtt_waiting_publishers") == 0)

    def test_acknowledgements_pass_any_number_of_waiting_publishes(self):
        self.level = 5
        self.leave_subscribed("replies")
        client = self.raw_session().subscribe(self.topic, 1)
        self.exceed_quota()
        deliveries = [client.receive() for _ in range(3)]
        for number in range(1, 31):
            client.publish("replies", payload(number), 1, number)
        self.acknowledge_and_make_room(client, deliveries)
        responses = [client.expect(PUBACK) for _ in range(30)]
        self.assertEqual([response[:2] for response in responses], [u16(number) for number in range(1, 31)])
        rejected = (response[2:3] == bytes([QUOTA_EXCEEDED]) for response in responses)
        self.assertEqual([key for key, _ in itertools.groupby(rejected)], [True, False])

    def test_mqtt_3_client_drains_its_backlog_and_then_repeats_the_publishes_that_could_not_wait(self):
        self.leave_subscribed("replies")
        client = self.raw_session().subscribe(self.topic, 1)
        self.exceed_quota()
        deliveries = [client.receive() for _ in range(3)]
        for number in range(1, 31):
            client.publish("replies", payload(number), 1, number)
        client.ping()
        self.acknowledge_and_make_room(client, deliveries)
        with self.assertRaises(ConnectionError):
            for number in range(1, 31):
                self.assertEqual(client.expect(PUBACK), u16(number))
        publish(self.raw_session(), "replies", number)


@slow
@corelane_only
class OwnBroker(SpaceTest):
    """Each test creates a broker with so little memory that a few megabytes of backlog move to the disk."""

    @classmethod
    def setUpClass(cls):
        pass

    def setUp(self):
        self.login = ("guest", "guest")

    def create_broker(self, nodes, settings=None):
        small = {"cores": 1, "memory.bytes": "512MiB", "commit.log.bytes": 16 * MIB, "free.bytes.min": RESERVE_BYTES}
        self.broker = Broker(nodes, small | (settings or {}), False, (*self.protocols, "STOMP"))
        self.addCleanup(self.broker.destroy)
        self.addCleanup(self.broker.check_alive)
        return self.broker


class Cleaning(OwnBroker):
    def pin_and_drain(self):
        """Leaves three messages of the session `old` among 100 MB that were delivered, and waits for the cleaner."""
        for topic in ("old", "bulk"):
            self.leave_subscribed(topic)
        publisher = self.raw()
        for number in range(1_000):
            publish(publisher, "bulk", number)
            if number % 400 == 0:
                publish(publisher, "old", number)
        self.assertGreater(log_bytes(self.broker.nodes[0]), 90 * MIB)
        drain(self.raw("bulk", clean=False), range(1_000))
        self.eventually(lambda: all(log_bytes(node) < 80 * MIB for node in self.broker.nodes), "cleaning", 3 * TIMEOUT)

    def test_every_replica_frees_the_space_around_old_messages(self):
        self.create_broker(3, {"mqtt.session.partitions": 1}).start()
        self.pin_and_drain()
        leader = self.broker.json("topic", "describe", "__mqtt_sessions")["partitions"][0]["leader"]
        self.broker.nodes[leader - 1].kill()
        drain(self.raw("old", clean=False), (0, 400, 800))

    def test_backup_of_a_cleaned_log_restores_its_backlogs(self):
        (bucket := WORK / unique("bucket")).mkdir()
        settings = {"mqtt.session.partitions": 1, "remote.log.storage.url": f"file://{bucket}"}
        settings["memory.bytes"] = "540MiB"
        self.create_broker(1, settings).start()
        self.pin_and_drain()
        self.broker.cli("backup", "create", "--cluster")
        self.create_broker(1, settings).start().cli("backup", "restore", "--cluster")
        drain(self.raw("old", clean=False), (0, 400, 800))

    def test_corrupt_body_loses_only_its_own_message(self):
        node = self.create_broker(1).start().nodes[0]
        self.leave_subscribed("old")
        publisher = self.raw()
        for number in range(400):
            publish(publisher, "old", number)
        node.stop()
        for file in segments(node):
            file.write_bytes(file.read_bytes().replace(b"<00000007>", b"<corrupt!>"))
        node.start()
        drain(self.raw("old", clean=False), [*range(7), *range(8, 400)])
        self.eventually(lambda: "corrupt" in self.broker.cli("discards", "--json"), "the loss to be counted")


@unittest.skipUnless(os.geteuid() == 0, "mounts file systems")
class FullDisk(OwnBroker):
    def fill(self, publisher, topics):
        """Publishes to the topics in turn until a message waits for good, and returns its number."""
        for number in range(3_000):
            publisher.publish(topics[number % len(topics)], payload(number), 1)
            # A disk first becomes full with journals, which the next snapshots release.
            while not select.select([publisher.stream], [], [], 5 * len(self.broker.nodes))[0]:
                if self.total("corelane_mqtt_waiting_publishers"):
                    return number
            publisher.expect(PUBACK)
        self.fail("the publisher never had to wait")

    def fill_and_drain(self, nodes, full_nodes, restart=False):
        disks, topics = [small_disk(self) for _ in range(full_nodes)], numbers(8)
        for node, disk in zip(self.create_broker(nodes, NO_SIZE_LIMIT).nodes, disks):
            node.settings["log.dirs"] = disk / "data"
        self.broker.start()
        for topic in topics:
            self.leave_subscribed(topic)
        for disk in disks:
            leave_free(disk, RESERVE_BYTES + USABLE_BYTES)
        count = self.fill(publisher := self.raw(node=self.broker.nodes[-1]), topics)
        self.assertGreater(count * len(PADDING), USABLE_BYTES / 3)
        if restart:
            self.broker.nodes[0].kill()
            self.broker.start()
            (publisher := self.raw()).publish("0", payload(count), 1)
        channel, pool = self.channel(self.broker.nodes[-1], confirm=True), ThreadPoolExecutor(1)
        # The disk can have room again for a while, because its promises shrink when backlogs leave the memory.
        for _ in range(USABLE_BYTES // 2 // len(PADDING)):
            amqp = pool.submit(channel.basic_publish, "amq.topic", "7", PADDING)
            if not wait([amqp], 2).done:
                break
        self.assertFalse(amqp.done(), "an AMQP publisher waits too")
        # The other backlogs share their segments with these.
        for index in range(4):
            drain(self.raw(topics[index], clean=False), range(index, count, 8))
        publisher.expect(PUBACK)
        amqp.result(TIMEOUT)
        for index in range(4, 8):
            drain(self.raw(topics[index], clean=False), range(index, count, 8))

    def test_publisher_waits_until_half_of_the_backlogs_are_drained(self):
        self.fill_and_drain(1, 1)

    def test_deleted_member_of_a_group_hands_over_a_backlog_that_fills_the_disk(self):
        disk = small_disk(self)
        self.create_broker(1, NO_SIZE_LIMIT | {"memory.bytes": "4GiB"}).nodes[0].settings["log.dirs"] = disk / "data"
        self.broker.start()
        self.client("old", clean=False).subscribe("$share/g/jobs").disconnect()
        leave_free(disk, RESERVE_BYTES + USABLE_BYTES)
        count = self.fill(publisher := self.raw(), ["jobs"])
        publisher.close()
        self.client("new", clean=False).subscribe("$share/g/jobs").disconnect()
        self.broker.cli("mqtt", "session", "delete", "old", "--yes")
        self.raw().expect_silence(8)
        drain(self.raw("new", clean=False), range(count))

    def test_messages_that_need_no_storage_reach_connected_subscribers(self):
        disk = small_disk(self)
        self.create_broker(1).nodes[0].settings["log.dirs"] = disk / "data"
        self.broker.start()
        self.leave_subscribed("stored")
        subscriber, durable = self.client().subscribe("live/+", 0), self.client(clean=False).subscribe("live/0", 1)
        publisher, waiting, packet_ids = self.client(), self.raw(), itertools.count(1)
        # Coordinators may use half of the reserve.
        leave_free(disk, RESERVE_BYTES * 7 // 8)

        def is_full():
            waiting.publish("stored", b"", 1, next(packet_ids))
            return self.total("corelane_mqtt_waiting_publishers")

        self.eventually(is_full, "a waiting publisher")
        publisher.publish("live/0", "QoS 0", 0)
        durable.expect("QoS 0")
        publisher.publish("live/1", "QoS 1", 1).publish("unsubscribed", "QoS 1", 1)
        subscriber.expect("QoS 0", "QoS 1")

    def test_backlogs_drain_after_a_crash(self):
        self.fill_and_drain(1, 1, restart=True)

    def test_full_followers_stop_the_publishers_of_their_leader(self):
        self.fill_and_drain(3, 2)
