"""Consumers while the node of their queue, or the node of their connection, fails."""

from confluent_kafka.admin import AdminClient
from harness import TIMEOUT, Node, eventually
from test_consume import Consumer, ConsumerTest, receive, wait


class Failover(ConsumerTest):
    nodes = 3

    def declare_with_nodes(self, count, arguments=None, **options):
        """Returns a queue, the node that hosts it, and the two other nodes."""
        channel = self.channel()
        queue = self.declare(channel, count, arguments, **options)
        channel.connection.close()
        topics = AdminClient(self.broker.kafka_config()).list_topics(timeout=TIMEOUT)
        port = topics.brokers[topics.topics[queue].partitions[0].leader].port
        return queue, *sorted(self.broker.nodes, key=lambda node: node.kafka_port != port)

    def check_host_failure(self, fail):
        queue, host, gateway, _ = self.declare_with_nodes(6, auto_delete=True)
        consumer = Consumer(self.channel(gateway), queue, prefetch=3, exclusive=True)
        receive(3, consumer)
        fail(host)
        # The old deliveries occupy the prefetch until they are settled, although that no longer removes them.
        consumer.ack()
        receive(6, consumer)
        consumer.ack()
        receive(9, consumer)
        self.assertEqual(consumer.numbers, [0, 1, 2, 0, 1, 2, 3, 4, 5])
        self.assertTrue(all(method.redelivered for method, _, _ in consumer.deliveries[3:6]))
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

    def test_transaction_fails_if_its_acknowledgement_was_lost(self):
        queue, host, gateway, _ = self.declare_with_nodes(1)
        consumer = Consumer(self.channel(gateway), queue)
        consumer.channel.tx_select()
        receive(1, consumer)
        host.kill()
        receive(2, consumer)
        consumer.ack(0)
        self.assert_rejected(406, "PRECONDITION_FAILED", consumer.channel.tx_commit)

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
