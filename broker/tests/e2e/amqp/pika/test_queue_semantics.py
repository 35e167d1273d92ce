"""Poison messages, length limits with waiting consumers, priorities, and policies that change time limits."""

import time

from test_stored_queues import Helpers

from testkit.cases import BrokerTest, corelane_only, slow


class SemanticsTest(Helpers, BrokerTest):
    def setUp(self):
        super().setUp()
        self.ch = self.channel(confirm=True)

    def set_policy(self, queue, definition):
        self.api("PUT", f"policies/%2F/{queue}", {"pattern": f"^{queue}$", "definition": definition})
        self.addCleanup(self.request, "DELETE", f"policies/%2F/{queue}")

    def subscribe(self, queue, prefetch):
        """Starts a consumer, and returns a function that waits for the tags and bodies of its next deliveries."""
        deliveries = []
        self.ch.basic_qos(prefetch_count=prefetch)
        self.ch.basic_consume(queue, lambda _, method, __, body: deliveries.append((method.delivery_tag, body)))

        def receive(count):
            pause = self.ch.connection.process_data_events
            self.eventually(lambda: len(deliveries) >= count, f"{count} deliveries", pause=pause)
            return [deliveries.pop(0) for _ in range(count)]

        return receive


class DeliveryTest(SemanticsTest):
    def assert_worker_receives(self, queue, expected):
        """Publishes "x", "a" and "b" to a worker that always requeues "x"."""
        self.publish(self.ch, queue, *"xab")
        receive, bodies = self.subscribe(queue, 1), ""
        for _ in expected:
            [(tag, body)] = receive(1)
            (self.ch.basic_nack if body == b"x" else self.ch.basic_ack)(tag)
            bodies += body.decode()
        self.assertEqual(bodies, expected)

    @corelane_only
    def test_poison_message_moves_back_and_is_kept(self):
        self.assert_worker_receives(self.declare(self.ch, queue_type="quorum"), "x" * 21 + "abxx")

    def test_negative_delivery_limit_requeues_at_the_back(self):
        self.assert_worker_receives(self.declare(self.ch, queue_type="quorum", delivery_limit=-1), "xabxx")

    def test_default_delivery_limit_applies_with_a_dead_letter_exchange(self):
        queue, target = self.declare_with_target(self.ch, queue_type="quorum")
        self.assert_worker_receives(queue, "x" * 21 + "ab")
        self.assertEqual(self.deaths(self.ch, target, 1), [("x", "delivery_limit")])

    def test_requeued_batch_fills_the_prefetch_up_to_its_last_delivery(self):
        queue = self.declare(self.ch, queue_type="quorum", delivery_limit=3)
        self.publish(self.ch, queue, *"x" * 20)
        receive = self.subscribe(queue, 20)
        for _ in range(4):
            self.ch.basic_nack(receive(20)[-1][0], multiple=True)

    def test_length_limit_counts_only_messages_that_must_wait(self):
        for limit in ({"max_length": 3}, {"max_length_bytes": 3}):
            queue = self.declare(self.ch, overflow="reject-publish", **limit)
            receive, publisher = self.subscribe(queue, 21), self.channel()
            # This delivery shows that the consumer's credit has reached the queue.
            self.publish(self.ch, queue, "x")
            receive(1)
            # The asynchronous channel sends all messages in one write.
            self.publish(publisher._impl, queue, *"x" * 40)
            publisher.close()
            receive(20)
            self.wait_for_count(self.ch, queue, 3)

    def test_all_priorities_are_distinct(self):
        queue, priorities = self.declare(self.ch, max_priority=255), ["0", "1", "2", "254", "255"]
        for priority in priorities:
            self.publish(self.ch, queue, priority, priority=int(priority))
        self.assertEqual(self.bodies(self.ch, queue), priorities[::-1])

    def test_high_priority_does_not_starve_a_quorum_queue(self):
        queue = self.declare(self.ch, queue_type="quorum")
        self.publish(self.ch, queue, *"ab")
        self.publish(self.ch, queue, *"VWXYZ", priority=9)
        self.assertEqual(b"".join(self.consume(self.ch, queue, 7)), b"VWaXYbZ")

    @slow
    def test_expires_counts_from_its_policy(self):
        queue = self.declare(self.ch)
        self.count(self.ch, queue)
        time.sleep(2)
        started = time.monotonic()
        self.set_policy(queue, {"expires": 2000})
        self.eventually(lambda: self.request("GET", f"queues/%2F/{queue}").status_code == 404)
        self.assertGreater(time.monotonic() - started, 1.9)

    @slow
    def test_removed_consumer_timeout_cancels_no_consumer(self):
        queue = self.declare(self.ch)
        self.set_policy(queue, {"consumer-timeout": 3000})
        self.publish(self.ch, queue, "a")
        self.subscribe(queue, 1)(1)
        self.api("DELETE", f"policies/%2F/{queue}")
        time.sleep(3.5)
        self.assertEqual(self.ch.queue_declare(queue, passive=True).method.consumer_count, 1)


@slow
class StoredStateTest(SemanticsTest):
    def restart(self):
        self.ch.close()
        for node in self.broker.nodes:
            node.kill()
        self.broker.start()
        self.ch = self.channel(confirm=True)

    def test_priorities_and_the_ttl_of_each_message_survive_a_crash(self):
        queue = self.declare(self.ch, max_priority=255)
        for priority in (1, 2, 3, 201, 202, 203):
            self.publish(self.ch, queue, str(priority), priority=priority)
        self.assertEqual(self.ch.basic_get(queue, auto_ack=True)[2], b"203")
        self.restart()
        self.eventually(lambda: self.api("GET", f"queues/%2F/{queue}/peek?count=1")[0]["payload"] == "202")
        self.assertEqual(self.ch.basic_get(queue, auto_ack=True)[2], b"202")

        self.set_policy(queue, {"message-ttl": 0})
        self.publish(self.ch, queue, "expired")
        self.set_policy(queue, {"message-ttl": 600_000})
        self.publish(self.ch, queue, "alive")
        self.set_policy(queue, {"message-ttl": 1})
        self.assertEqual(self.ch.basic_get(queue, auto_ack=True)[2], b"201")
        self.restart()
        self.assertEqual(self.bodies(self.ch, queue), ["3", "2", "1", "alive"])
