"""Checks that real clients carry on when the partitions of a memory topic are recreated."""

import json
import unittest

import pika
from confluent_kafka import KafkaException, Producer
from drivers import JAVA, PARTITIONS, PYTHON, Workload, java_config

from testkit.cases import Broker, shared_broker
from testkit.environment import NODES, TIMEOUT, unique
from testkit.polling import eventually


class MemoryTopics(unittest.TestCase):
    def setUp(self):
        self.broker = shared_broker().start()
        self.cli = self.broker.cli

    def create(self, prefix, partitions=1):
        topic = unique(prefix)
        self.cli("topic", "create", topic, "-p", partitions, "-c", "durability=memory")
        return topic

    def describe(self, topic, column):
        return [row[column] for row in json.loads(self.cli("topic", "describe", topic, "--json"))["partitions"]]

    def restart_all(self):
        for node in self.broker.nodes:
            node.kill()
        self.broker.start()

    def check_recreated(self, workloads, old_starts, count):
        """Waits until at least `count` partitions of each workload have been recreated, and checks those."""
        for workload, old in zip(workloads, old_starts):

            def recreated():
                starts = self.describe(workload.topic, "start")
                found = {index: start for index, start in enumerate(starts) if start != old[index]}
                return None not in starts and len(found) >= count and found

            for partition, start in eventually(recreated, "recreated partitions").items():
                workload.check(partition, start)
                old[partition] = start

    def test_idempotent_producers_and_groups_continue(self):
        workloads = []
        for name, command, settings in [
            ("java", JAVA, java_config(self.broker)),
            ("librdkafka", PYTHON, self.broker.kafka_config()),
        ]:
            for protocol in ("classic", "consumer"):
                topic = self.create(f"{name}-{protocol}", len(PARTITIONS))
                workloads.append(Workload(command, topic, settings | {"group.protocol": protocol}))
                self.addCleanup(workloads[-1].process.kill)
        for workload in workloads:
            for partition in PARTITIONS:
                workload.await_event("read", partition, 0)
            eventually(lambda: self.has_committed(workload.topic), "committed offsets")
        starts = [self.describe(workload.topic, "start") for workload in workloads]
        if NODES > 1:
            self.broker.nodes[0].kill()
            self.check_recreated(workloads, starts, 1)
        self.restart_all()
        self.check_recreated(workloads, starts, len(PARTITIONS))

    def has_committed(self, group):
        rows = json.loads(self.cli("group", "describe", group, "--json"))["partitions"]
        return sum(row["position"] is not None for row in rows) == len(PARTITIONS)

    def test_transaction_is_rejected_and_can_be_aborted(self):
        topic, errors = self.create("transactional"), []
        producer = Producer(self.broker.kafka_config() | {"transactional.id": topic, "log_level": 0})
        producer.init_transactions(TIMEOUT)
        producer.begin_transaction()
        producer.produce(topic, "rejected", on_delivery=lambda error, _: errors.append(error.name()))
        self.assertRaises(KafkaException, producer.commit_transaction, TIMEOUT)
        producer.abort_transaction(TIMEOUT)
        self.assertEqual((errors, self.describe(topic, "end")), (["INVALID_RECORD"], [0]))
        producer.begin_transaction()
        producer.produce(unique(), "durable")
        producer.commit_transaction(TIMEOUT)

    def test_queues_and_views_continue(self):
        topic, group, queue, view = self.create("source"), *(unique() for _ in range(3))
        self.cli("queue", "create", group, "--topic", topic)
        self.cli("topic", "create", view, "-c", f"view.source={topic}", "-c", "view.filter=wanted")
        for body in ("before", "after"):
            if body == "after":
                self.restart_all()
            channel = pika.BlockingConnection(self.broker.parameters()).channel()
            channel.queue_declare(queue, durable=True, arguments={"x-source": topic})
            channel.confirm_delivery()
            channel.basic_publish("", queue, body, pika.BasicProperties(headers={"x-tag": "wanted"}))
            channel.basic_publish("", queue, "unread")
            # The delivery is still unacknowledged when its record is lost.
            self.assertEqual(eventually(lambda: channel.basic_get(queue)[2]), body.encode())
            self.assertEqual(self.cli("consume", topic, "--share-group", group, "--count", 1), body + "\n")
            self.assertEqual(self.cli("consume", view, "--exit"), body + "\n")

        def counted(event):
            series = f'corelane_queue_{event}_records_total{{group="{group}"'
            return sum(node.metric(series) for node in self.broker.nodes)

        eventually(lambda: counted("accepted"), "the metrics of the queue")
        self.assertLessEqual(counted("deleted"), 1, "the gap in the offsets counts as deleted records")

    @unittest.skipIf(NODES == 1, "needs a cluster")
    def test_isolated_node_rejects_records(self):
        topic = self.create("isolated")
        leader = self.broker.nodes[self.describe(topic, "leader")[0] - 1]
        settings = {"bootstrap.servers": leader.address, "message.timeout.ms": 3000, "log_level": 0}
        producer = Producer(self.broker.kafka_config() | settings)

        def is_accepted():
            errors = []
            producer.produce(topic, "record", on_delivery=lambda error, _: errors.append(error))
            producer.flush()
            return errors[0] is None

        eventually(is_accepted)
        for node in self.broker.nodes:
            if node is not leader:
                node.pause()
        eventually(lambda: not is_accepted(), "a rejection")
        self.broker.start()
        eventually(is_accepted)

    @unittest.skipIf(NODES != 3, "needs three nodes")
    def test_balance_after_rolling_restart(self):
        broker = Broker().start()
        self.addCleanup(broker.destroy)
        self.cli = broker.cli
        topic = self.create("balanced", 9)

        def await_counts(expected):
            eventually(lambda: sorted(map(self.describe(topic, "leader").count, (1, 2, 3))) == expected, expected)

        for node in broker.nodes:
            node.stop()
            await_counts([0, 4, 5])
            broker.start()
        self.cli("cluster", "balance", "--memory-topics")
        await_counts([3, 3, 3])
