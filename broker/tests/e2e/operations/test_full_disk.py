"""A disk that is full of messages which the broker must copy before it can delete them."""

import contextlib
import shutil
import time
import unittest

import pika
from confluent_kafka import AcknowledgeType, Producer, ShareConsumer

from testkit.cases import Broker, close_quietly
from testkit.disks import leave_free, small_disk
from testkit.environment import TIMEOUT
from testkit.polling import eventually

RESERVE_BYTES = 16 << 20
# The space for messages, which is several times what they may borrow from the reserve.
USABLE_BYTES = 24 << 20
PADDING = bytes(200_000)


class OneNode(unittest.TestCase):
    nodes = 1

    def setUp(self):
        settings = {"cores": 1, "commit.log.bytes": 16 << 20, "free.bytes.min": RESERVE_BYTES}
        self.disks = [small_disk(self) for _ in range(self.nodes)]
        self.broker = Broker(self.nodes, settings, secure=False)
        self.addCleanup(self.broker.destroy)
        for node, disk in zip(self.broker.nodes, self.disks):
            node.settings["log.dirs"] = disk / "data"
        self.broker.start()

    def shrink_disks(self):
        for disk in self.disks:
            leave_free(disk, RESERVE_BYTES + USABLE_BYTES)

    def channel(self, blocked_seconds=TIMEOUT):
        connection = pika.BlockingConnection(self.broker.parameters(blocked_connection_timeout=blocked_seconds))
        self.addCleanup(close_quietly, connection)
        channel = connection.channel()
        channel.confirm_delivery()
        return channel

    def fill_and_drain(self, exchange, key, properties):
        """Publishes until the disk is full, and checks that a consumer of `work` gets everything and frees the disk."""
        self.shrink_disks()
        channel, missing = self.channel(blocked_seconds=1), set()
        with contextlib.suppress(pika.exceptions.NackError, pika.exceptions.ConnectionBlockedTimeout):
            for number in range(1_000):
                channel.basic_publish(exchange, key, b"%04d" % number + PADDING, properties(number))
                missing.add(number)
        self.assertTrue(20 < len(missing) < 1_000, len(missing))
        channel = self.channel()
        for method, _, body in channel.consume("work", inactivity_timeout=TIMEOUT):
            self.assertIsNotNone(method, f"{len(missing)} messages did not arrive")
            channel.basic_ack(method.delivery_tag)
            missing.discard(int(body[:4]))
            if not missing:
                break
        self.await_space()
        self.channel().basic_publish("", "work", PADDING)

    def await_space(self):
        eventually(lambda: all(shutil.disk_usage(disk).free > RESERVE_BYTES + USABLE_BYTES / 3 for disk in self.disks))
        eventually(lambda: not any(node["disk_free_alarm"] for node in self.broker.request("GET", "nodes").json()))

    def test_delayed_exchange_drains_although_its_oldest_message_is_due_last(self):
        channel = self.channel()
        channel.exchange_declare("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
        channel.queue_declare("work", durable=True)
        channel.queue_bind("work", "later")
        self.fill_and_drain(
            "later", "", lambda number: pika.BasicProperties(headers={"x-delay": 8_000 if number else 16_000})
        )

    def test_chain_of_retry_queues_drains(self):
        channel = self.channel()
        channel.queue_declare("work", durable=True)
        for name, target, ttl_ms in [("long", "short", 10_000), ("short", "work", 200)]:
            arguments = {"x-message-ttl": ttl_ms, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": target}
            channel.queue_declare(name, durable=True, arguments=arguments)
        self.fill_and_drain("", "long", lambda _: None)

    def test_share_group_drains_past_a_rejected_record(self):
        self.fill_and_drain_topic({})

    def test_delayed_records_drain(self):
        self.fill_and_drain_topic({"x-deliver-at": str(int(time.time() * 1_000) + 12_000)})

    def fill_and_drain_topic(self, headers):
        configs = ["--config", "retention.consumed=true", "--config", "delay.enable=true"]
        self.broker.cli("topic", "create", "jobs", "--partitions", 1, *configs)
        self.broker.cli("queue", "create", "workers", "--topic", "jobs", "--dead-letter-topic", "dlq.jobs")
        self.shrink_disks()
        config, errors = self.broker.kafka_config() | {"log_level": 0}, []
        producer = Producer(config | {"message.timeout.ms": 3_000, "linger.ms": 0})
        while not any(errors):
            value = b"%04d" % len(errors) + PADDING
            producer.produce("jobs", value, headers=headers, on_delivery=lambda error, _: errors.append(error))
            producer.flush(TIMEOUT)
        missing = set(range(len(errors) - 1))
        self.assertGreater(len(missing), 20)
        consumer = ShareConsumer(config | {"group.id": "workers", "share.acknowledgement.mode": "explicit"})
        self.addCleanup(consumer.close)
        consumer.subscribe(["jobs"])

        def has_consumed_all():
            for record in consumer.poll(0.2):
                missing.discard(number := int(record.value()[:4]))
                consumer.acknowledge(record, AcknowledgeType.ACCEPT if number else AcknowledgeType.REJECT)
            consumer.commit_sync()
            return not missing

        eventually(has_consumed_all)
        self.await_space()


class ThreeNodes(OneNode):
    nodes = 3

    def test_leader_with_space_leaves_its_followers_room_for_the_copies(self):
        self.broker.cli("topic", "create", "jobs", "--partitions", 1, "--config", "delay.enable=true")
        self.shrink_disks()
        producer, errors = Producer(self.broker.kafka_config() | {"log_level": 0, "message.timeout.ms": 5_000}), []
        leader = producer.list_topics("jobs", TIMEOUT).topics["jobs"].partitions[0].leader
        (self.disks[leader - 1] / "ballast").unlink()
        headers = {"x-deliver-at": str(int(time.time() * 1_000) + 3_600_000)}
        while not any(errors):
            producer.produce("jobs", PADDING, headers=headers, on_delivery=lambda error, _: errors.append(error))
            producer.flush(TIMEOUT)
        self.assertGreater(len(errors), 20)
        # The commit logs have grown too, so the records take less than half of the usable space. The leader learns
        # of its followers' space with a delay, and may accept a few records too many.
        for disk in self.disks[: leader - 1] + self.disks[leader:]:
            self.assertGreater(shutil.disk_usage(disk).free - RESERVE_BYTES, 0.8 * len(errors) * len(PADDING))

    def test_publisher_stays_blocked_until_the_followers_have_space(self):
        self.channel().queue_declare("work", durable=True)
        leader = int(eventually(lambda: self.broker.request("GET", "queues/%2F/work").json().get("leader"))[-1])
        self.shrink_disks()
        (self.disks[leader - 1] / "ballast").unlink()
        parameters = self.broker.parameters(self.broker.nodes[leader - 1], blocked_connection_timeout=TIMEOUT)
        connection, events = pika.BlockingConnection(parameters), []
        self.addCleanup(close_quietly, connection)
        connection.add_on_connection_blocked_callback(lambda *_: events.append("blocked"))
        connection.add_on_connection_unblocked_callback(lambda *_: events.append("unblocked"))
        channel = connection.channel()
        eventually(lambda: events or channel.basic_publish("", "work", PADDING), pause=connection.sleep)
        # The gateway asks the host for its state once a second.
        connection.sleep(5)
        events_while_full = list(events)
        for disk in self.disks:
            (disk / "ballast").unlink(missing_ok=True)
        self.assertEqual(events_while_full, ["blocked"])
        eventually(lambda: "unblocked" in events, pause=connection.sleep)
