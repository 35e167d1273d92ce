"""Stored queues: order, expiry, length limits, dead letters, restarts, failovers and disk space."""

import os
import time

import pika
from confluent_kafka import KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, OffsetSpec

from testkit.cases import BrokerTest, close_quietly, ClusterTest, corelane_only
from testkit.environment import TIMEOUT


class Helpers:
    def declare(self, channel, **arguments):
        """Declares a durable queue. `max_length=1` stands for the argument x-max-length."""
        name = self.unique("stored")
        arguments = {"x-" + key.replace("_", "-"): value for key, value in arguments.items()}
        channel.queue_declare(name, durable=True, arguments=arguments)
        return name

    def declare_with_target(self, channel, **arguments):
        """Returns a new queue and the queue for its dead letters."""
        target = self.declare(channel)
        return self.declare(channel, dead_letter_exchange="", dead_letter_routing_key=target, **arguments), target

    def publish(self, channel, queue, *bodies, **properties):
        for body in bodies:
            channel.basic_publish("", queue, body, pika.BasicProperties(delivery_mode=2, **properties))

    def count(self, channel, queue):
        return channel.queue_declare(queue, passive=True).method.message_count

    def wait_for_count(self, channel, queue, count):
        self.eventually(lambda: self.count(channel, queue) == count, f"{count} messages in {queue}")

    def drain(self, channel, queue):
        """Gets and acknowledges all ready messages, and returns their methods, properties and bodies."""
        messages = []
        while (message := channel.basic_get(queue))[0]:
            channel.basic_ack(message[0].delivery_tag)
            messages.append(message)
        return messages

    def bodies(self, channel, queue):
        return [body.decode() for _, _, body in self.drain(channel, queue)]

    def deaths(self, channel, target, count):
        self.wait_for_count(channel, target, count)
        messages = self.drain(channel, target)
        return [(body.decode(), properties.headers["x-death"][0]["reason"]) for _, properties, body in messages]

    def consume(self, channel, queue, count):
        """Receives and acknowledges `count` messages with a consumer, and returns their bodies."""
        bodies = []
        for method, _, body in channel.consume(queue, inactivity_timeout=TIMEOUT):
            self.assertIsNotNone(method, f"received only {len(bodies)} messages")
            channel.basic_ack(method.delivery_tag)
            bodies.append(body)
            if len(bodies) == count:
                channel.cancel()
                return bodies

    def admin(self):
        if not hasattr(self, "admin_client"):
            self.admin_client = AdminClient(self.broker.kafka_config() | {"log_level": 0})
        return self.admin_client

    def leader(self, topic):
        return self.broker.nodes[self.admin().list_topics(topic, TIMEOUT).topics[topic].partitions[0].leader - 1]


class StoredQueueTest(Helpers, BrokerTest):
    def setUp(self):
        super().setUp()
        self.ch = self.channel(confirm=True)

    def test_requeued_messages_keep_their_order(self):
        queue = self.declare(self.ch)
        self.publish(self.ch, queue, *"abcd")
        tags = [self.ch.basic_get(queue)[0].delivery_tag for _ in range(3)]
        self.assertEqual(self.count(self.ch, queue), 1)
        self.ch.basic_nack(tags[2])
        self.ch.basic_nack(tags[0])
        self.wait_for_count(self.ch, queue, 3)
        messages = [(body, method.redelivered) for method, _, body in self.drain(self.ch, queue)]
        self.assertEqual(messages, [(b"a", True), (b"c", True), (b"d", False)])

    def test_purge_keeps_unacknowledged_messages(self):
        queue = self.declare(self.ch)
        self.publish(self.ch, queue, *"abc")
        tag = self.ch.basic_get(queue)[0].delivery_tag
        self.assertEqual(self.ch.queue_purge(queue).method.message_count, 2)
        self.ch.basic_nack(tag)
        self.wait_for_count(self.ch, queue, 1)
        self.assertEqual(self.bodies(self.ch, queue), ["a"])

    def test_higher_priorities_are_delivered_first(self):
        queue = self.declare(self.ch, max_priority=5)
        for body, priority in zip("abcde", (1, 5, None, 200, 1)):
            self.publish(self.ch, queue, body, priority=priority)
        self.assertEqual(self.bodies(self.ch, queue), list("bdaec"))

    @corelane_only
    def test_peek_follows_the_order_of_delivery(self):
        queue = self.declare(self.ch, max_priority=1)
        self.publish(self.ch, queue, "a", "b")
        self.publish(self.ch, queue, "c", priority=1)
        peeked = self.api("GET", f"queues/%2F/{queue}/peek?count=2")
        self.assertEqual([message["payload"] for message in peeked], ["c", "a"])
        self.assertEqual([method.redelivered for method, _, _ in self.drain(self.ch, queue)], [False] * 3)

    def test_messages_expire_without_a_consumer(self):
        queue, target = self.declare_with_target(self.ch, message_ttl=500)
        started = time.monotonic()
        self.publish(self.ch, queue, "a", "b")
        self.assertEqual(self.deaths(self.ch, target, 2), [("a", "expired"), ("b", "expired")])
        self.assertGreater(time.monotonic() - started, 0.49)
        self.assertEqual(self.count(self.ch, queue), 0)

    def test_expired_message_behind_the_head_is_not_delivered(self):
        queue, target = self.declare_with_target(self.ch)
        self.publish(self.ch, queue, "a")
        self.publish(self.ch, queue, "b", expiration="1")
        self.publish(self.ch, queue, "c", expiration="600000")
        time.sleep(0.05)
        self.assertEqual(self.bodies(self.ch, queue), ["a", "c"])
        self.assertEqual(self.deaths(self.ch, target, 1), [("b", "expired")])

    def test_ttl_of_zero_reaches_only_a_waiting_consumer(self):
        queue, target = self.declare_with_target(self.ch, message_ttl=0)
        self.publish(self.ch, queue, "a")
        self.assertEqual(self.bodies(self.ch, queue), [])
        consumer, received = self.channel(), []
        consumer.basic_qos(prefetch_count=1)
        consumer.basic_consume(queue, lambda *message: received.append(message[3]))
        time.sleep(0.5)
        self.publish(self.ch, queue, "b", "c")
        self.assertEqual(self.deaths(self.ch, target, 2), [("a", "expired"), ("c", "expired")])
        self.eventually(lambda: consumer.connection.process_data_events(0) or received)
        self.assertEqual(received, [b"b"])

    def test_drop_head_is_visible_with_the_confirm(self):
        queue, target = self.declare_with_target(self.ch, max_length=2)
        for number, body in enumerate("abcd", 1):
            self.publish(self.ch, queue, body)
            self.assertEqual(self.count(self.ch, queue), min(number, 2))
        self.assertEqual(self.bodies(self.ch, queue), ["c", "d"])
        self.assertEqual(self.deaths(self.ch, target, 2), [("a", "maxlen"), ("b", "maxlen")])

    def test_byte_limit_counts_only_ready_bodies(self):
        queue, target = self.declare_with_target(self.ch, max_length_bytes=10)
        self.publish(self.ch, queue, "aaaa", "bbbb")
        tag = self.ch.basic_get(queue)[0].delivery_tag
        self.publish(self.ch, queue, "cccccc")
        self.assertEqual(self.count(self.ch, queue), 2)
        self.ch.basic_nack(tag)
        self.assertEqual(self.deaths(self.ch, target, 1), [("aaaa", "maxlen")])
        self.publish(self.ch, queue, "d")
        self.assertEqual(self.bodies(self.ch, queue), ["cccccc", "d"])

    def test_reject_publish_admits_messages_again_after_a_delivery(self):
        for limit in ({"max_length": 2}, {"max_length_bytes": 2}):
            queue = self.declare(self.ch, overflow="reject-publish", **limit)
            self.publish(self.ch, queue, "a", "b")
            self.assertRaises(pika.exceptions.NackError, self.publish, self.ch, queue, "c")
            self.ch.basic_get(queue)
            self.publish(self.ch, queue, "d")
            self.assertEqual(self.bodies(self.ch, queue), ["b", "d"])

    def test_concurrent_publishers_do_not_exceed_the_limit(self):
        queue = self.declare(self.ch, overflow="reject-publish", max_length=25)
        channels = [self.channel() for _ in range(4)]
        for channel in channels * 20:
            self.publish(channel, queue, "x")
        for channel in channels:
            channel.close()
        self.wait_for_count(self.ch, queue, 25)
        self.assertRaises(pika.exceptions.NackError, self.publish, self.ch, queue, "y")
        self.assertEqual(len(self.drain(self.ch, queue)), 25)

    def test_delivery_limit_counts_redeliveries(self):
        queue, target = self.declare_with_target(self.ch, queue_type="quorum", delivery_limit=2)
        self.publish(self.ch, queue, "a")
        counts = []
        for _ in range(3):
            self.wait_for_count(self.ch, queue, 1)
            method, properties, _ = self.ch.basic_get(queue)
            counts.append((properties.headers or {}).get("x-delivery-count"))
            self.ch.basic_nack(method.delivery_tag)
        self.assertEqual(counts, [None, 1, 2])
        self.assertEqual(self.deaths(self.ch, target, 1), [("a", "delivery_limit")])

    @corelane_only
    def test_dead_letter_waits_for_a_full_target_while_the_queue_continues(self):
        target = self.declare(self.ch, overflow="reject-publish", max_length=1)
        queue = self.declare(self.ch, dead_letter_exchange="", dead_letter_routing_key=target)
        self.publish(self.ch, target, "full")
        self.publish(self.ch, queue, "a", "b")
        self.ch.basic_reject(self.ch.basic_get(queue)[0].delivery_tag, requeue=False)
        self.assertEqual(self.bodies(self.ch, queue), ["b"])
        time.sleep(0.2)
        self.assertEqual(self.ch.basic_get(target, auto_ack=True)[2], b"full")
        self.assertEqual(self.deaths(self.ch, target, 1), [("a", "rejected")])

    @corelane_only
    def test_compressed_kafka_batches_are_delivered_one_message_at_a_time(self):
        queue = self.declare(self.ch)
        producer = Producer(self.broker.kafka_config() | {"compression.type": "zstd", "linger.ms": 200})
        bodies = [b"%d" % number for number in range(300)]
        for body in bodies:
            producer.produce(queue, body)
        self.assertEqual(producer.flush(TIMEOUT), 0)
        self.assertEqual(self.count(self.ch, queue), 300)
        self.ch.basic_qos(prefetch_count=1)
        self.assertEqual(self.consume(self.ch, queue, 300), bodies)

    @corelane_only
    def test_source_queue_counts_only_committed_records_that_match(self):
        topic = self.unique("source")
        self.admin().create_topics([NewTopic(topic, 1)])[topic].result(TIMEOUT)
        producer = Producer(self.broker.kafka_config() | {"transactional.id": topic, "log_level": 0})
        producer.init_transactions(TIMEOUT)

        def produce(prefix, end):
            producer.begin_transaction()
            for color in ("red", "blue", "red"):
                producer.produce(topic, f"{prefix}-{color}", headers={"color": color})
            producer.flush(TIMEOUT)
            end(TIMEOUT)

        produce("old", producer.commit_transaction)
        red = self.declare(self.ch, source=topic, filter="color = 'red'")
        self.wait_for_count(self.ch, red, 2)
        later = self.declare(self.ch, source=topic, stream_offset="next")
        self.assertEqual(self.count(self.ch, later), 0)
        produce("aborted", producer.abort_transaction)
        produce("new", producer.commit_transaction)
        self.eventually(lambda: (self.count(self.ch, red), self.count(self.ch, later)) == (4, 3))
        time.sleep(0.3)
        self.assertEqual(self.bodies(self.ch, red), ["old-red"] * 2 + ["new-red"] * 2)
        self.assertEqual(self.bodies(self.ch, later), ["new-red", "new-blue", "new-red"])

    @corelane_only
    def test_consumed_source_is_deleted_once_the_slowest_queue_is_gone(self):
        topic = self.unique("source")
        self.admin().create_topics([NewTopic(topic, 1, config={"retention.consumed": "true"})])[topic].result(TIMEOUT)
        fast, slow = (self.declare(self.ch, source=topic) for _ in range(2))
        self.publish(self.ch, fast, "a")
        self.assertEqual(self.bodies(self.ch, fast), ["a"])
        time.sleep(2.5)
        self.assertEqual(self.count(self.ch, slow), 1)
        self.ch.queue_delete(slow)
        earliest = {TopicPartition(topic, 0): OffsetSpec.earliest()}
        self.eventually(lambda: all(each.result().offset == 1 for each in self.admin().list_offsets(earliest).values()))

    @corelane_only
    def test_kafka_clients_cannot_use_the_groups_of_queues(self):
        self.count(self.ch, self.declare(self.ch))
        self.assertNotIn("__amqp", self.broker.cli("group", "list"))
        error = self.admin().delete_consumer_groups(["__amqp.x"])["__amqp.x"].exception(TIMEOUT)
        self.assertEqual(error.args[0].code(), KafkaError.GROUP_AUTHORIZATION_FAILED)


class Recovery(Helpers):
    """Tests in which the node that hosts a queue is killed."""

    def test_counts_and_state_survive_the_loss_of_the_host(self):
        for arguments in ({}, {"max_priority": 3}):
            channel = self.channel(confirm=True)
            queue = self.declare(channel, **arguments)
            for body, priority in zip("abcde", (2, 2, 2, 1, 1)):
                self.publish(channel, queue, body, priority=priority)
            tags = [channel.basic_get(queue)[0].delivery_tag for _ in range(3)]
            channel.basic_ack(tags[1])
            channel.close()
            self.replace_host(queue)
            channel = self.channel(confirm=True)
            self.publish(channel, queue, "f")
            self.assertEqual(self.count(channel, queue), 5)
            messages = [(body.decode(), method.redelivered) for method, _, body in self.drain(channel, queue)]
            self.assertEqual([body for body, _ in messages], list("acdef"))
            # The others are marked too if the first channel was on the killed node.
            self.assertEqual(messages[:2], [("a", True), ("c", True)])
            self.broker.start()

    def test_waiting_dead_letter_survives_the_loss_of_the_host(self):
        channel = self.channel(confirm=True)
        target = self.declare(channel, overflow="reject-publish", max_length=1)
        queue = self.declare(channel, dead_letter_exchange="", dead_letter_routing_key=target)
        self.publish(channel, target, "full")
        self.publish(channel, queue, "a")
        channel.basic_reject(channel.basic_get(queue)[0].delivery_tag, requeue=False)
        channel.close()
        self.replace_host(queue)
        channel = self.channel()
        self.assertEqual(self.count(channel, queue), 0)
        self.assertEqual(channel.basic_get(target, auto_ack=True)[2], b"full")
        self.assertEqual(self.deaths(channel, target, 1), [("a", "rejected")])

    def test_unacknowledged_message_does_not_pin_the_disk(self):
        channel = self.channel(confirm=True)
        queue = self.declare_with_small_segments(channel)
        self.publish(channel, queue, "held")
        self.assertEqual(channel.basic_get(queue)[2], b"held")
        self.pass_data(queue)
        self.replace_host(queue)
        close_quietly(channel.connection)
        messages = self.drain(self.channel(), queue)
        self.assertEqual([(body, method.redelivered) for method, _, body in messages], [(b"held", True)])

    def test_message_with_low_priority_does_not_pin_the_disk(self):
        channel = self.channel(confirm=True)
        queue = self.declare_with_small_segments(channel, max_priority=1)
        self.publish(channel, queue, "low")
        self.pass_data(queue)
        self.replace_host(queue)
        channel = self.channel()
        self.assertEqual(self.count(channel, queue), 1)
        self.assertEqual(self.bodies(channel, queue), ["low"])

    def declare_with_small_segments(self, channel, **arguments):
        queue = self.declare(channel, **arguments)
        entry = ConfigEntry("segment.bytes", str(1 << 20), incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource("topic", queue, incremental_configs=[entry])
        self.admin().incremental_alter_configs([resource])[resource].result(TIMEOUT)
        return queue

    def pass_data(self, queue):
        """Sends 12 MiB through a queue, and waits until every replica has stored them and then freed the space."""

        def sizes():
            directories = [next(node.data.rglob(f"{queue}-0*"), None) for node in self.broker.nodes]
            return [directory_size(directory) if directory else 0 for directory in directories]

        channel = self.channel(confirm=True)
        self.publish(channel, queue, *[os.urandom(256 << 10)] * 48, priority=1)
        # The last few megabytes may stay in the commit log.
        self.eventually(lambda: min(sizes()) > 6 << 20, "the segments to be written", 2 * TIMEOUT)
        for _ in range(48):
            channel.basic_ack(channel.basic_get(queue)[0].delivery_tag)
        channel.close()
        self.eventually(lambda: max(sizes()) < 3 << 20, "the segments to shrink", 3 * TIMEOUT)


def directory_size(directory):
    try:
        return sum(file.stat().st_size for file in directory.iterdir())
    except FileNotFoundError:
        return directory_size(directory)


class RestartTest(Recovery, BrokerTest):
    nodes = 1

    def replace_host(self, _queue):
        self.broker.nodes[0].restart()


class FailoverTest(Recovery, ClusterTest):
    def replace_host(self, queue):
        self.leader(queue).kill()
