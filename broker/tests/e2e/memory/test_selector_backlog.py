"""A selector finds the last message of a long backlog on a small node. MESSAGES sets the length."""

import os
import time

import confluent_kafka

from test_memory_limit import MIB, WAIT_SECONDS, SmallNodeTest

MESSAGES = int(os.environ.get("MESSAGES", "5000000"))


class SelectorBacklog(SmallNodeTest):
    def fill(self, queue):
        """Writes to the queue's topic, which is much faster from Python than AMQP."""
        producer = confluent_kafka.Producer(self.broker.kafka_config() | {"enable.idempotence": True})
        for number in range(MESSAGES):
            producer.produce(queue, b"%0100d" % number, headers={"id": str(number)})
            if number % 50_000 == 0:
                producer.flush()
        self.assertEqual(producer.flush(WAIT_SECONDS), 0)

    def take(self, queue, selector, count):
        """Receives messages, commits their acknowledgements, and returns their numbers."""
        channel, numbers, started = self.channel(), [], time.monotonic()
        channel.tx_select()
        arguments = {"x-corelane-selector": selector}
        deliveries = channel.consume(queue, arguments=arguments, inactivity_timeout=WAIT_SECONDS)
        for _, (method, _, body) in zip(range(count), deliveries, strict=False):
            self.assertIsNotNone(method, f"only {len(numbers)} messages match")
            channel.basic_ack(method.delivery_tag)
            numbers.append(int(body))
        print(f"{selector}: {time.monotonic() - started:.1f} s")
        channel.tx_commit()
        channel.connection.close()
        return numbers

    def check(self, arguments):
        queue, last = self.unique(), MESSAGES - 1
        self.channel().queue_declare(queue, durable=True, arguments=arguments)
        self.fill(queue)
        self.assertEqual(self.take(queue, f"id = '{last}'", 1), [last])
        scattered = list(range(500, last, 1000))
        self.assertEqual(self.take(queue, "id LIKE '%500'", len(scattered)), scattered)
        self.eventually(lambda: 0 < self.budget("queues") < MIB + MESSAGES // 2)
        self.assert_peak_is_within_limit()
        self.node.kill()
        self.broker.start()
        self.assertEqual(self.take(queue, f"id IN ('0', '500', '{last - 1}')", 2), [0, last - 1])
        ready = self.channel().queue_declare(queue, passive=True).method.message_count
        self.assertEqual(ready, MESSAGES - len(scattered) - 3)
        self.assert_peak_is_within_limit()

    def test_classic_queue(self):
        self.check({})

    def test_priority_queue_as_jms_declares_it(self):
        self.check({"x-max-priority": 9})
