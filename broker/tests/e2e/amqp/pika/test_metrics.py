"""The Prometheus metrics of AMQP connections and queues."""

import contextlib

import pika
import requests

from testkit.cases import BrokerTest
from testkit.environment import TIMEOUT


class MetricsTest(BrokerTest):
    maxDiff = None

    def total(self, prefix):
        return sum(node.metric(f"corelane_{prefix}") for node in self.broker.nodes if node.is_serving)

    def await_values(self, read, expected):
        def values():
            return {name: read(name) for name in expected}

        with contextlib.suppress(AssertionError):
            self.eventually(lambda: values() == expected)
        self.assertEqual(values(), expected)

    def await_queue(self, label, **expected):
        self.await_values(lambda name: self.total(f'amqp_queue_{name}{{vhost="/",queue="{label}"}}'), expected)


class Totals(MetricsTest):
    settings = {}

    def test_clients_and_their_messages_are_counted(self):
        channel, queue = self.channel(confirm=True), self.unique()
        channel.queue_declare(queue, durable=True, arguments={"x-max-length": 7, "x-overflow": "reject-publish"})
        for _ in range(3):
            channel.basic_get(queue)
        for key in [queue] * 7 + ["unbound"] * 2:
            channel.basic_publish("", key, b"x")
        self.assertRaises(pika.exceptions.NackError, channel.basic_publish, "", queue, b"x")
        self.assertRaises(pika.exceptions.UnroutableError, channel.basic_publish, "", "unbound", b"x", mandatory=True)
        channel.basic_get(queue, auto_ack=True)
        channel.basic_nack(channel.basic_get(queue)[0].delivery_tag)
        consumer = channel.connection.channel()
        deliveries = consumer.consume(queue, inactivity_timeout=TIMEOUT)
        consumer.basic_ack([next(deliveries)[0].delivery_tag for _ in range(6)][3], multiple=True)
        totals = {"published": 11, "confirmed": 10, "nacked": 1, "returned": 1, "get": 2}
        totals |= {"delivered": 6, "redelivered": 1, "acknowledged": 4}
        expected = {f"{name}_messages_total": count for name, count in totals.items()} | {"empty_gets_total": 3}
        expected |= {"connections_opened_total": 1, "blocked_connections": 0}
        gauges = {"connections": 1, "channels": 2, "consumers": 1}
        self.await_values(lambda name: self.total(f"amqp_{name} "), expected | gauges)
        channel.connection.close()
        self.await_values(lambda name: self.total(f"amqp_{name} "), expected | dict.fromkeys(gauges, 0))


class Queues(MetricsTest):
    settings = {}

    def test_stored_and_temporary_queues_are_reported_once(self):
        for is_stored in (True, False):
            channel, queue = self.channel(confirm=True), self.unique()
            channel.queue_declare(queue, durable=is_stored, exclusive=not is_stored)
            for _ in range(10):
                channel.basic_publish("", queue, b"x")
            channel.basic_reject(channel.basic_get(queue)[0].delivery_tag, requeue=False)
            for _ in range(3):
                channel.basic_ack(channel.basic_get(queue)[0].delivery_tag)
            channel.basic_nack(channel.basic_get(queue)[0].delivery_tag)
            channel.basic_qos(prefetch_count=2)
            channel.basic_consume(queue, lambda *_: None)
            totals = {"published": 10, "delivered": 7, "redelivered": 1, "acknowledged": 3}
            totals = {f"{name}_messages_total": count for name, count in totals.items()}
            self.await_queue(queue, ready_messages=4, unacknowledged_messages=2, consumers=1, **totals)
            channel.queue_delete(queue)
            self.await_queue(queue, ready_messages=0, unacknowledged_messages=0, consumers=0, **totals)

    def test_dead_letters_are_counted_and_labels_are_escaped(self):
        channel, queue = self.channel(confirm=True), 'a"b\\c'
        channel.queue_declare("dead", durable=True)
        arguments = {"x-message-ttl": 1, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
        channel.queue_declare(queue, durable=True, arguments=arguments)
        channel.basic_publish("", queue, b"x")
        self.await_queue(r"a\"b\\c", dead_lettered_messages_total=1, dropped_messages_total=0, ready_messages=0)
        self.await_queue("dead", ready_messages=1)

    def test_memory_of_temporary_queues_is_reported_until_they_are_deleted(self):
        def used_bytes():
            urls = [f"http://127.0.0.1:{node.admin_port}/metrics" for node in self.broker.nodes]
            lines = [line for url in urls for line in requests.get(url, timeout=TIMEOUT).text.splitlines()]
            lines = [line for line in lines if line.startswith("corelane_memory_used_bytes") and '"messaging_' in line]
            # The read cache keeps the records of the stored queues that other tests left behind.
            return sum(int(line.split()[-1]) for line in lines if "messaging_read_cache" not in line)

        channel = self.channel(confirm=True)
        channel.basic_publish("", channel.queue_declare("", exclusive=True).method.queue, bytes(100_000))
        self.eventually(lambda: 100_000 <= used_bytes() < 110_000)
        channel.connection.close()
        self.eventually(lambda: used_bytes() == 0)


class SeriesLimit(MetricsTest):
    nodes, settings = 1, {"metrics.lag.series.max": 2}

    def test_longest_queues_are_exported(self):
        channel = self.channel(confirm=True)
        for queue, length in {"a": 1, "b": 4, "c": 2}.items():
            channel.queue_declare(queue, durable=True)
            for _ in range(length):
                channel.basic_publish("", queue, b"x")
        self.await_values(self.total, {"amqp_queue_ready_messages": 6, "amqp_queue_series_omitted": 1})
