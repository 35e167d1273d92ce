"""Consumers while the node of their queue, or the node of their connection, fails."""

import contextlib
import threading

from confluent_kafka.admin import AdminClient
from pika.exceptions import AMQPError

from testkit.cluster import Node
from testkit.environment import TIMEOUT
from testkit.polling import eventually

from test_consume import Consumer, ConsumerTest, receive, wait


class ClusterTest(ConsumerTest):
    nodes = 3

    def declare_with_nodes(self, count, arguments=None, **options):
        """Returns a queue, the node that hosts it, and the two other nodes."""
        channel = self.channel()
        queue = self.declare(channel, count, arguments, **options)
        channel.connection.close()
        host = self.host_of(queue)
        return queue, host, *(node for node in self.broker.nodes if node is not host)


class Failover(ClusterTest):
    def check_host_failure(self, fail):
        queue, host, gateway, _ = self.declare_with_nodes(6, auto_delete=True)
        consumer = Consumer(self.channel(gateway), queue, prefetch=3, exclusive=True)
        receive(3, consumer)
        fail(host)
        consumer.ack()
        receive(6, consumer)
        self.assertEqual(consumer.numbers, [0, 1, 2, 3, 4, 5])
        self.assertFalse(any(consumer.flags))
        self.broker.start()
        consumer.ack()
        self.publish(consumer.channel, queue, [6])
        wait(lambda: 6 in consumer.numbers, consumer)
        self.assertFalse(consumer.is_canceled)

    def test_consumer_continues_after_its_host_is_killed(self):
        self.check_host_failure(Node.kill)

    def test_consumer_continues_after_its_host_is_paused(self):
        self.check_host_failure(Node.pause)

    def check_gateway_failure(self, fail):
        queue, _, gateway, other = self.declare_with_nodes(3)
        receive(3, Consumer(self.channel(gateway), queue))
        survivor = Consumer(self.channel(other), queue)
        fail(gateway)
        receive(3, survivor)
        self.assertEqual(survivor.numbers, [0, 1, 2])
        self.assertTrue(all(method.redelivered for method, _, _ in survivor.deliveries))
        self.broker.start()

    def test_messages_are_requeued_after_their_gateway_is_killed(self):
        self.check_gateway_failure(Node.kill)

    def test_messages_are_requeued_after_their_gateway_is_paused(self):
        self.check_gateway_failure(Node.pause)

    def test_stream_consumers_resume_where_they_were(self):
        queue, host, gateway, _ = self.declare_with_nodes(4, {"x-queue-type": "stream"})
        started = Consumer(self.channel(gateway), queue, prefetch=2, arguments={"x-stream-offset": "first"})
        waiting = Consumer(self.channel(gateway), queue, prefetch=2)
        receive(2, started, waiting)
        host.kill()
        self.publish(started.channel, queue, [4])
        for count in (4, 5):
            started.ack()
            receive(count, started)
        receive(1, waiting)
        self.assertEqual((started.numbers, waiting.numbers), ([0, 1, 2, 3, 4], [4]))

    def test_transaction_commits_its_acknowledgement_at_the_next_host(self):
        queue, host, gateway, _ = self.declare_with_nodes(1)
        consumer = Consumer(self.channel(gateway), queue)
        consumer.channel.tx_select()
        receive(1, consumer)
        host.pause()
        consumer.ack()
        consumer.channel.tx_commit()
        consumer.channel.close()
        self.assertEqual(self.ready(self.channel(gateway), queue), 0)

    def test_active_consumer_keeps_its_role_and_the_standbys_their_order(self):
        queue, host, first, second = self.declare_with_nodes(0, {"x-single-active-consumer": True})
        consumers = [Consumer(self.channel(node), queue) for node in (first, second, first, second)]
        host.kill()
        for number, consumer in enumerate(consumers):
            self.publish(consumer.channel, queue, [number])
            receive(number + 1, *consumers)
            self.assertEqual(consumer.numbers, [number])
            consumer.ack()
            consumer.channel.basic_cancel(consumer.tag)

    def test_standby_starts_after_the_active_consumer_fails_with_its_host(self):
        queue, host, gateway, _ = self.declare_with_nodes(2, {"x-single-active-consumer": True})
        receive(2, Consumer(self.channel(host), queue))
        standby = Consumer(self.channel(gateway), queue)
        host.kill()
        receive(2, standby)
        self.assertEqual(standby.flags, [True, True])

    def test_cancel_close_and_get_complete_while_the_host_is_paused(self):
        queue, host, gateway, _ = self.declare_with_nodes(2)
        consumer = Consumer(self.channel(gateway), queue)
        receive(2, consumer)
        channel = self.channel(gateway)
        host.pause()
        consumer.channel.basic_cancel(consumer.tag)
        consumer.channel.close()
        self.assertEqual(channel.basic_get(queue)[2], b"0")

    def test_new_host_keeps_an_auto_delete_queue_and_expires_another(self):
        kept, host, gateway, _ = self.declare_with_nodes(0, auto_delete=True)
        expiring = self.declare(self.channel(gateway), 0, {"x-expires": 3000})
        host.kill()
        eventually(lambda: self.request("GET", f"queues/%2F/{expiring}").status_code == 404, "the queue to expire")
        self.assertTrue(self.exists(self.connect(gateway), kept))

    def test_durable_auto_delete_queue_is_deleted_after_the_loss_of_its_consumers_node(self):
        for fail in Node.stop, Node.kill:
            queue, host, gateway, _ = self.declare_with_nodes(3, auto_delete=True)
            receive(3, Consumer(self.channel(gateway), queue))
            fail(gateway)
            channel = self.channel(host)
            eventually(lambda: self.ready(channel, queue) == 3, "the messages to be requeued")
            eventually(lambda: not self.exists(channel.connection, queue), "the queue to be deleted")
            self.broker.start()

    def test_node_that_missed_a_declaration_confirms_no_message_that_it_drops(self):
        stale, *others = self.broker.nodes
        publisher = self.channel(stale, confirm=True)
        stale.pause()
        queue = self.declare(self.channel(others[0]))
        # The message is waiting in the socket when the node resumes, so it is read before the node can catch up.
        resuming = threading.Timer(0.5, stale.resume)
        resuming.start()
        confirmed = 0
        with contextlib.suppress(AMQPError):
            publisher.basic_publish("", queue, b"")
            confirmed += 1
        resuming.join()
        self.broker.start()
        self.assertGreaterEqual(self.ready(self.channel(others[0]), queue), confirmed)


class PauseWithoutFencing(ClusterTest):
    settings = {"broker.session.timeout.ms": 30_000}

    def test_silent_host_disconnects_the_active_consumer_but_no_standby(self):
        queue, host, gateway, _ = self.declare_with_nodes(1, {"x-single-active-consumer": True})
        active, standby = Consumer(self.channel(gateway), queue), Consumer(self.channel(gateway), queue)
        receive(1, active)
        host.pause()
        self.assert_rejected(320, "lost contact with the queue", lambda: active.channel.connection.sleep(TIMEOUT))
        host.resume()
        wait(lambda: standby.deliveries or standby.is_canceled, standby)
        self.assertEqual((standby.is_canceled, standby.flags), (False, [True]))


class FullDisk(ConsumerTest):
    nodes = 3

    def test_messages_wait_until_a_leader_with_a_full_disk_is_replaced(self):
        full, gateway, _ = self.broker.nodes
        full.settings["free.bytes.min"] = 1 << 50
        full.stop()
        full.spawn()
        admin = AdminClient(self.broker.kafka_config())
        eventually(lambda: len(admin.list_topics(timeout=TIMEOUT).brokers) == 3, "the node to rejoin")
        channel = self.channel(gateway, confirm=True, blocked_connection_timeout=TIMEOUT)
        # Each node leads some of the new queues.
        for _ in range(6):
            queue = self.declare(channel)
            channel.basic_publish("", queue, b"")
            self.assertEqual(self.ready(channel, queue), 1)
