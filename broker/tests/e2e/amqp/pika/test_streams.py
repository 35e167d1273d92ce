"""Streams, and messages that cross between Kafka and AMQP."""

import datetime

import confluent_kafka
import confluent_kafka.admin
from pika import BasicProperties
from pika.exceptions import ChannelClosedByBroker, ConnectionClosedByBroker

from testkit.cases import BrokerTest, ClusterTest, corelane_only
from testkit.environment import TIMEOUT


class Helpers:
    def declare(self, bodies=(), **arguments):
        """Declares a durable queue with messages. Underscores in the names of arguments stand for hyphens."""
        self.publisher, queue = self.channel(confirm=True), self.unique()
        arguments = {name.replace("_", "-"): value for name, value in arguments.items()}
        self.publisher.queue_declare(queue, durable=True, arguments=arguments)
        self.addCleanup(lambda: self.channel().queue_delete(queue))
        for body in bodies:
            self.publisher.basic_publish("", queue, body)
        return queue

    def listen(self, queue, arguments=None, prefetch=10, node=None):
        """Starts a consumer, and returns a function that waits until it has acknowledged that many messages."""
        channel, received = self.channel(node), []

        def on_message(_, method, properties, body):
            received.append((method, properties, body))
            channel.basic_ack(method.delivery_tag)

        def wait_for(count):
            self.eventually(lambda: channel.connection.sleep(0.05) or len(received) >= count, "deliveries")
            return received

        channel.basic_qos(prefetch_count=prefetch)
        channel.basic_consume(queue, on_message, arguments=arguments)
        return wait_for

    def producer(self, **config):
        return confluent_kafka.Producer(self.broker.kafka_config() | config)


def bodies(deliveries):
    return b"".join(body for _, _, body in deliveries)


class StreamTest(Helpers, BrokerTest):
    def test_each_consumer_starts_at_its_own_offset(self):
        stream = self.declare([b"a", b"b", b"c"], x_queue_type="stream")
        cases = [("first", b"abcd"), ("last", b"cd"), ("next", b"d"), (None, b"d"), (1, b"bcd"), (-1, b"abcd")]
        cases += [("1h", b"abcd"), (datetime.datetime(2020, 1, 1), b"abcd"), (datetime.datetime(2100, 1, 1), b"d")]
        consumers = [self.listen(stream, {} if start is None else {"x-stream-offset": start}) for start, _ in cases]
        self.publisher.basic_publish("", stream, b"d")
        for (start, expected), received in zip(cases, consumers):
            self.assertEqual(bodies(received(len(expected))), expected, start)
        headers = [properties.headers for _, properties, _ in consumers[0](4)]
        self.assertEqual(headers, [{"x-stream-offset": offset} for offset in range(4)])

    def test_settlements_only_free_prefetch(self):
        stream, channel = self.declare([b"a", b"b", b"c"], x_queue_type="stream"), self.channel()
        channel.basic_qos(prefetch_count=1)
        deliveries = channel.consume(stream, arguments={"x-stream-offset": "first"}, inactivity_timeout=TIMEOUT)
        for expected, requeue in [(b"a", True), (b"b", False), (b"c", False)]:
            method, _, body = next(deliveries)
            self.assertEqual((body, method.redelivered), (expected, False))
            channel.basic_nack(method.delivery_tag, requeue=requeue)
        self.assertEqual(bodies(self.listen(stream, {"x-stream-offset": "first"})(3)), b"abc")

    def test_filter_selects_by_value(self):
        stream = self.declare([b"-"], x_queue_type="stream")
        for value in "abca":
            self.publisher.basic_publish("", stream, value, BasicProperties(headers={"x-stream-filter-value": value}))
        arguments = {"x-stream-offset": "first", "x-stream-filter": ["a", "c"]}
        self.assertEqual(bodies(self.listen(stream, arguments)(3)), b"aca")
        arguments |= {"x-stream-filter": "b", "x-stream-match-unfiltered": True}
        self.assertEqual(bodies(self.listen(stream, arguments)(2)), b"-b")

    def test_unsupported_operations(self):
        stream = self.declare(x_queue_type="stream")
        with self.assertRaisesRegex(ChannelClosedByBroker, "406.*invalid_stream_offset_arg"):
            self.listen(stream, {"x-stream-offset": "1x"})
        with self.assertRaisesRegex(ConnectionClosedByBroker, "540.*queue.purge not supported by stream queues"):
            self.channel().queue_purge(stream)


@corelane_only
class KafkaTest(Helpers, BrokerTest):
    def test_kafka_record_reaches_an_amqp_consumer(self):
        queue, producer = self.declare(), self.producer()
        headers = {"content-type": "text/plain", "text": "a", "binary": b"\xff", "amqp": b"forged"}
        producer.produce(queue, b"body", b"key", headers=headers)
        producer.produce(queue, None)
        self.assertEqual(producer.flush(TIMEOUT), 0)
        (method, properties, body), (_, _, null) = self.listen(queue)(2)
        self.assertEqual((method.exchange, method.routing_key, body, null), ("", queue, b"body", b""))
        self.assertEqual(properties.headers, {"x-message-group": "key", "text": "a", "binary": b"\xff"})
        self.assertEqual((properties.content_type, properties.delivery_mode), ("text/plain", 2))

    def test_amqp_message_reaches_a_kafka_consumer(self):
        queue = self.declare()
        headers = {"x-message-group": "key", "count": 3, "x-half": "group", "x-delay": 60_000}
        self.publisher.basic_publish("", queue, b"body", BasicProperties(headers=headers))
        consumer = confluent_kafka.Consumer(self.broker.kafka_config() | {"group.id": self.unique()})
        self.addCleanup(consumer.close)
        consumer.assign([confluent_kafka.TopicPartition(queue, 0, 0)])
        record = consumer.poll(TIMEOUT)
        self.assertEqual((record.key(), record.value()), (b"key", b"body"))
        expected = {"amqp.exchange": b"", "amqp.key": queue.encode(), "x-message-group": b"key", "count": b"3"}
        self.assertEqual({name: value for name, value in record.headers() if name != "amqp"}, expected)

    def test_stream_on_a_topic_delivers_committed_records_of_all_partitions(self):
        topic = self.unique()
        self.broker.cli("topic", "create", topic, "--partitions", 2)
        producer = self.producer(**{"transactional.id": topic, "compression.type": "lz4"})
        producer.init_transactions(TIMEOUT)
        for name, end in [("aborted", producer.abort_transaction), ("committed", producer.commit_transaction)]:
            producer.begin_transaction()
            for number in range(200):
                producer.produce(topic, f"{name} {number:03}", partition=number % 2)
            producer.flush(TIMEOUT)
            end(TIMEOUT)
        stream = self.declare(x_queue_type="stream", x_source=topic)
        received = self.listen(stream, {"x-stream-offset": "first"}, prefetch=7)(200)
        self.assertEqual(sorted(body for _, _, body in received), [b"committed %03d" % it for it in range(200)])

    def test_stream_on_a_topic_applies_its_filter(self):
        topic, producer = self.unique(), self.producer()
        self.broker.cli("topic", "create", topic, "--partitions", 1)
        for tag in "abab":
            producer.produce(topic, tag, headers={"x-tag": tag})
        producer.flush(TIMEOUT)
        stream = self.declare(x_queue_type="stream", x_source=topic, x_filter="tag = 'b'")
        self.assertEqual(bodies(self.listen(stream, {"x-stream-offset": "first"})(2)), b"bb")

    def test_offset_below_the_log_start_moves_up(self):
        stream = self.declare([b"a", b"b", b"c"], x_queue_type="stream")
        admin = confluent_kafka.admin.AdminClient(self.broker.kafka_config())
        for result in admin.delete_records([confluent_kafka.TopicPartition(stream, 0, 2)]).values():
            result.result(TIMEOUT)
        self.assertEqual(bodies(self.listen(stream, {"x-stream-offset": 0})(1)), b"c")


class StreamFailoverTest(Helpers, ClusterTest):
    def test_consumer_continues_after_its_leader_is_killed(self):
        stream = self.declare([b"a"], x_queue_type="stream")
        metadata = self.producer().list_topics(stream, TIMEOUT)
        port = metadata.brokers[metadata.topics[stream].partitions[0].leader].port
        leader, survivor, _ = sorted(self.broker.nodes, key=lambda node: node.port != port)
        from_first = self.listen(stream, {"x-stream-offset": "first"}, node=survivor)
        from_next = self.listen(stream, node=survivor)
        from_first(1)
        leader.kill()
        self.channel(survivor, confirm=True).basic_publish("", stream, b"b")
        self.assertEqual((bodies(from_first(2)), bodies(from_next(1))), (b"ab", b"b"))
