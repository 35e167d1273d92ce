"""Each way of discarding a message is counted once in the cluster, under its reason and its resource."""

import contextlib

import pika

from testkit.cases import BrokerTest, slow


@slow
class Discards(BrokerTest):
    settings = {"log.retention.check.interval.ms": 200, "log.cleaner.backoff.ms": 200}

    def await_discards(self, resource, **expected):
        def counts():
            rows = self.broker.json("discards")
            return {row["reason"]: row["messages"] for row in rows if row["resource"].startswith(resource)}

        with contextlib.suppress(AssertionError):
            self.eventually(lambda: counts() == expected)
        self.assertEqual(counts(), expected)

    def create_topic(self, *configs):
        topic = self.unique()
        self.broker.cli("topic", "create", topic, "-p", "1", *(f"--config={config}" for config in configs))
        return topic

    def test_stored_and_temporary_queues(self):
        for is_stored in (True, False):
            channel, queue = self.channel(confirm=True), self.unique()
            channel.queue_declare(queue, durable=is_stored, exclusive=not is_stored, arguments={"x-max-length": 6})
            channel.basic_publish("", queue, b"x", pika.BasicProperties(expiration="1"))
            self.await_discards(f"queue {queue}", expired=1)
            for _ in range(8):
                channel.basic_publish("", queue, b"x")
            channel.basic_ack(channel.basic_get(queue)[0].delivery_tag)
            channel.basic_reject(channel.basic_get(queue)[0].delivery_tag, requeue=False)
            channel.queue_purge(queue)
            for _ in range(3):
                channel.basic_publish("", queue, b"x")
            channel.queue_delete(queue)
            self.await_discards(f"queue {queue}", expired=1, length_limit=2, rejected=1, purged=4, deleted=3)
            self.await_discards(f"topic {queue}")

    def test_dead_letter_is_discarded_only_with_its_unused_queue(self):
        channel, queue, target = self.channel(confirm=True), self.unique(), self.unique()
        channel.queue_declare(target, durable=True, auto_delete=True)
        arguments = {"x-message-ttl": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": target}
        channel.queue_declare(queue, durable=True, arguments=arguments)
        channel.basic_publish("", queue, b"x")
        next(channel.consume(target))
        channel.close()
        self.await_discards(f"queue {target}", unused=1)
        self.await_discards(f"queue {queue}")

    def test_unroutable_messages_of_all_nodes_count_unless_they_are_returned(self):
        exchange = self.unique()
        for _ in range(3):
            channel = self.channel(confirm=True)
            channel.exchange_declare(exchange)
            channel.basic_publish(exchange, "", b"x")
        self.assertRaises(pika.exceptions.UnroutableError, channel.basic_publish, exchange, "", b"x", mandatory=True)
        self.await_discards(f"exchange {exchange}", unroutable=3)

    def test_retention_ahead_of_idle_queues_is_reported(self):
        channel, topic, queue, group = self.channel(), self.create_topic(), self.unique(), self.unique()
        channel.queue_declare(queue, durable=True, arguments={"x-source": topic})
        self.broker.cli("queue", "create", group, "--topic", topic)
        self.broker.cli("produce", topic, stdin="x\n" * 5)
        channel.basic_ack(channel.basic_get(queue)[0].delivery_tag)
        channel.close()
        self.broker.cli("topic", "alter", topic, "--config", "retention.ms=1")
        self.await_discards(f"queue {queue}", overtaken=4)
        self.await_discards(f"group {group}", overtaken=5)
        self.await_discards(f"topic {topic}", retention=5)
        series = f'corelane_resource_discarded_messages_total{{reason="overtaken",vhost="/",queue="{queue}"'
        self.assertEqual(sum(node.metric(series) for node in self.broker.nodes), 4)

    def test_trimming_and_deleting_a_topic(self):
        topic = self.create_topic()
        self.broker.cli("produce", topic, stdin="x\n" * 5)
        self.broker.cli("topic", "trim", topic, "--before", "2", "--yes")
        self.broker.cli("topic", "delete", topic)
        self.await_discards(f"topic {topic}", trimmed=2, deleted=3)

    def test_compaction_and_the_limit_of_a_memory_topic(self):
        compacted = self.create_topic("cleanup.policy=compact", "max.compaction.lag.ms=100")
        self.broker.cli("produce", compacted, "--key", "k", stdin="x\n" * 5)
        memory = self.create_topic("durability=memory", "retention.bytes=100000")
        for _ in range(3):
            self.broker.cli("produce", memory, "--compression", "none", stdin="x" * 70_000)
        self.await_discards(f"topic {compacted}", compaction=4)
        self.await_discards(f"topic {memory}", retention=2)

    def test_only_a_chosen_delivery_limit_lets_retention_delete_a_record(self):
        topic, careful, careless = self.create_topic("retention.consumed=true"), self.unique(), self.unique()
        plain = "--backoff", "none", "--dead-letter-topic", ""
        self.broker.cli("queue", "create", careful, "--topic", topic, *plain)
        self.broker.cli("queue", "create", careless, "--topic", topic, "--delivery-limit", "5", *plain)
        self.broker.cli("produce", topic, stdin="poison")
        for group in (careful, careless) * 5:
            self.broker.cli("consume", topic, "--share-group", group, "--ack", "release", "--count", "1")
        self.await_discards(f"group {careless}", delivery_limit=1)
        self.await_discards(f"group {careful}")
        self.assertEqual(self.broker.json("queue", "describe", careful)["partitions"][0]["in_backoff"], 1)

    def test_deleting_a_stream_and_a_delayed_exchange(self):
        channel, stream, exchange = self.channel(confirm=True), self.unique(), self.unique()
        channel.queue_declare(stream, durable=True, arguments={"x-queue-type": "stream"})
        channel.exchange_declare(exchange, "x-delayed-message", durable=True, arguments={"x-delayed-type": "direct"})
        for _ in range(3):
            channel.basic_publish("", stream, b"x")
            channel.basic_publish(exchange, "", b"x", pika.BasicProperties(headers={"x-delay": 3_600_000}))
        self.eventually(lambda: self.api("GET", f"exchanges/%2F/{exchange}").get("messages_delayed") == 3)
        channel.queue_delete(stream)
        channel.exchange_delete(exchange)
        self.await_discards(f"queue {stream}", deleted=3)
        self.await_discards(f"exchange {exchange}", deleted=3)
