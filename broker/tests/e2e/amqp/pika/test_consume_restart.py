"""Consumers while nodes restart as planned."""

import unittest
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import ElectionType
from confluent_kafka.admin import AdminClient

from testkit.cluster import Node
from testkit.environment import QUICK, TIMEOUT, unique
from testkit.polling import eventually

from test_consume import Consumer, ConsumerTest, receive, wait

QUORUM = {"x-queue-type": "quorum"}


class Work:
    """A queue with two workers on different nodes, which are always busy with their latest jobs."""

    def __init__(self, queue, publisher, channels, **options):
        self.queue, self.publisher, self.published = queue, publisher, 0
        self.workers = [Consumer(channel, queue, prefetch=5, **options) for channel in channels]
        self.finished = {} if options.get("auto_ack") else dict.fromkeys(self.workers, 0)

    def publish(self):
        self.publisher.basic_publish("", self.queue, str(self.published))
        self.published += 1

    def finish_jobs(self, running):
        for worker, finished in self.finished.items():
            for index in range(finished, len(worker.deliveries) - running):
                worker.ack(index, multiple=False)
                self.finished[worker] += 1

    def jobs(self):
        return sorted(number for worker in self.workers for number in worker.numbers)

    def drain(self):
        wait(lambda: self.finish_jobs(running=0) or len(set(self.jobs())) == self.published, *self.workers)


class RollingRestart(ConsumerTest):
    nodes = 3

    def declare_led_by(self, node, channel, arguments):
        """Returns a new queue whose host is on `node`."""
        for _ in range(30):
            queue = self.declare(channel, 0, arguments)
            if self.host_of(queue) is node:
                return queue
        self.fail("the node leads no new queue")

    def restart_during(self, node, step):
        """Restarts a node, and repeats `step` until its queues have left it and have been moved back."""

        def restart():
            node.stop()
            self.broker.start()
            admin = AdminClient(self.broker.kafka_config())
            admin.elect_leaders(ElectionType.PREFERRED).result(TIMEOUT)

        with ThreadPoolExecutor(1) as pool:
            restarted = pool.submit(restart)
            while not restarted.done():
                step()
            restarted.result()

    def check_restart(self, node):
        connections = [self.connect(other) for other in self.broker.nodes if other is not node]
        publisher, source = connections[0].channel(), unique("source")
        self.broker.cli("topic", "create", source, "--partitions", 3)

        def start(arguments, workers=2, **options):
            if "x-source" in arguments:
                queue = self.declare(publisher, 0, arguments)
            else:
                queue = self.declare_led_by(node, publisher, arguments)
            return Work(queue, publisher, [connection.channel() for connection in connections[:workers]], **options)

        works = {
            "classic": start({}),
            "quorum at its limit": start(QUORUM | {"x-delivery-limit": 0}),
            "priorities": start({"x-max-priority": 5}),
            "no-ack": start({}, auto_ack=True),
            "exclusive": start({}, workers=1, exclusive=True),
            "single active": start(QUORUM | {"x-single-active-consumer": True}),
            "stream": start({"x-queue-type": "stream"}, workers=1),
            "x-source": start({"x-source": source}),
        }
        polled, getter = self.declare_led_by(node, publisher, {}), connections[1].channel()
        self.publish(publisher, polled, range(2))
        getter.tx_select()
        held = getter.basic_get(polled)[0]

        def step():
            for work in works.values():
                work.publish()
                work.finish_jobs(running=2)
            for connection in connections:
                connection.sleep(0.01)

        eventually(lambda: step() or all(len(work.jobs()) > 4 for work in works.values()), "the first jobs")
        self.restart_during(node, step)
        eventually(lambda: step() or self.host_of(polled) is node, "the queue to move back")
        for name, work in works.items():
            work.publish()
            work.drain()
            self.assertEqual(work.jobs(), list(range(work.published)), name)
            self.assertFalse(any(worker.is_canceled for worker in work.workers), name)
        self.assertEqual(works["single active"].workers[1].numbers, [])
        self.assert_rejected(403, "exclusive use", lambda: Consumer(self.channel(node), works["exclusive"].queue))
        method, _, body = publisher.basic_get(polled)
        self.assertEqual((body, method.redelivered), (b"1", False))
        getter.basic_ack(held.delivery_tag)
        getter.tx_commit()
        getter.close()
        self.assertEqual(self.ready(publisher, polled), 0)
        for connection in connections:
            connection.close()

    def test_rolling_restart_repeats_no_job_of_a_connected_consumer(self):
        for node in self.broker.nodes:
            self.check_restart(node)

    def test_stop_of_the_active_consumer_and_its_host_marks_only_its_messages(self):
        node, other, _ = self.broker.nodes
        channel = self.channel(other)
        queue = self.declare_led_by(node, channel, {"x-single-active-consumer": True})
        self.publish(channel, queue, range(4))
        receive(2, Consumer(self.channel(node), queue, prefetch=2))
        standby = Consumer(channel, queue)
        node.stop()
        receive(4, standby)
        self.assertEqual(standby.flags, [True, True, False, False])


@unittest.skipIf(QUICK, "restarts its node")
class StandaloneRestart(ConsumerTest):
    nodes = 1

    def flags_after(self, end):
        """Returns `redelivered` for two delivered messages, one that was waiting and one that follows the restart."""
        channel = self.channel()
        queue = self.declare(channel, 3)
        channel.basic_get(queue)
        channel.basic_get(queue)
        end(self.broker.nodes[0])
        self.broker.start()
        channel = self.channel()
        self.assertEqual(self.ready(channel, queue), 3)
        self.publish(channel, queue, [3])
        # The marks must survive a further restart.
        channel.connection.close()
        self.broker.nodes[0].stop()
        self.broker.start()
        receive(4, consumer := Consumer(self.channel(), queue))
        consumer.channel.connection.close()
        return consumer.flags

    def test_crash_marks_whatever_may_have_been_delivered(self):
        self.assertEqual(self.flags_after(Node.kill), [True, True, True, False])

    def test_clean_restart_marks_only_delivered_messages(self):
        self.assertEqual(self.flags_after(Node.stop), [True, True, False, False])

    def test_auto_delete_queue_is_deleted_unless_its_consumer_returns(self):
        channel = self.channel()
        unused, resumed, abandoned = (self.declare(channel, 1, auto_delete=True) for _ in range(3))
        receive(2, Consumer(channel, resumed), Consumer(channel, abandoned))
        self.broker.nodes[0].stop()
        self.broker.start()
        channel = self.channel()
        receive(1, Consumer(channel, resumed))
        eventually(lambda: not self.exists(channel.connection, abandoned), "the queue to be deleted")
        self.assertTrue(self.exists(channel.connection, unused) and self.exists(channel.connection, resumed))
