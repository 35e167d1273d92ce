"""Planned restarts, as the clients of another node see them. `protocols/soak` covers all protocols and forwards."""

import collections
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from testkit.environment import TIMEOUT, unique

from mqtt_harness import MqttTest, numbers

# Half of the lease that a node holds on its metadata.
PROMPT_SECONDS = 1.5


class PlannedRestarts(MqttTest):
    nodes = 3
    maxDiff = None

    def setUp(self):
        super().setUp()
        self.gateway, *self.others = self.broker.nodes

    def restart_others(self, step):
        """Calls `step` with 0, 1 and so on, while the other nodes restart. Returns the number of calls."""
        is_done = threading.Event()

        def repeat():
            count = 0
            while not is_done.wait(0.003):
                step(count)
                count += 1
            return count

        with ThreadPoolExecutor(1) as pool:
            calls = pool.submit(repeat)
            try:
                for node in self.others:
                    # Dead letters are due, and leaderships have moved, after this time.
                    time.sleep(0.5)
                    self.assertEqual(node.stop(), 0)
                    self.broker.start().cli("cluster", "balance")
            finally:
                is_done.set()
            return calls.result()

    def test_no_dead_letter_is_repeated_and_no_qos_0_message_is_lost(self):
        channel, retries = self.channel(self.gateway), [unique("retry") for _ in range(6)]
        channel.queue_declare(jobs := unique("jobs"), durable=True)
        for queue in retries:
            target = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": jobs}
            channel.queue_declare(queue, durable=True, arguments=target | {"x-message-ttl": 100})
        subscribers = [self.raw(node=self.gateway).subscribe(self.topic, 0) for _ in range(6)]
        publisher = self.raw(node=self.gateway)

        def publish(number):
            channel.basic_publish("", retries[number % len(retries)], str(number))
            publisher.publish(self.topic, b"%d" % number)

        expected = numbers(self.restart_others(publish))
        publisher.publish(self.topic, b"end")
        for subscriber in subscribers:
            received = iter(lambda subscriber=subscriber: subscriber.receive().payload.decode(), "end")
            self.assertCountEqual(received, expected)
        counts = collections.Counter()
        for _, _, body in channel.consume(jobs, auto_ack=True, inactivity_timeout=TIMEOUT):
            self.assertIsNotNone(body, f"only {len(counts)} of {len(expected)} dead letters arrived")
            counts[body] += 1
            if len(counts) == len(expected):
                break
        self.assertEqual([body for body, count in counts.items() if count > 1], [])

    def test_subscription_and_declaration_do_not_wait_for_the_lease_of_a_stopped_node(self):
        client, channel, node = self.raw(node=self.gateway), self.channel(self.gateway), self.others[0]
        requests = lambda: client.subscribe(unique(), 1), lambda: channel.queue_declare(unique(), durable=True)
        # The first requests create the internal topics, and a publish makes the node route messages.
        for request in requests:
            request()
        self.client(node=node).publish(self.topic, "value").disconnect()
        self.assertEqual(node.stop(), 0)
        stopped_at = time.monotonic()
        for request in requests:
            request()
        self.assertLess(time.monotonic() - stopped_at, PROMPT_SECONDS)
