"""The patterns of RabbitMQ's tutorials. The amqplib and lapin suites test the same ones."""

import pika

from testkit.cases import BrokerTest
from testkit.environment import TIMEOUT, unique

PERSISTENT = pika.BasicProperties(delivery_mode=pika.DeliveryMode.Persistent)


def deliveries(channel, queue, auto_ack=True):
    """Returns an iterator of (method, properties, body), which are all None after a timeout."""
    return channel.consume(queue, auto_ack=auto_ack, inactivity_timeout=TIMEOUT)


def bodies(consumer, count):
    return [next(consumer)[2] for _ in range(count)]


class Tutorials(BrokerTest):
    def setUp(self):
        super().setUp()
        self.publisher = self.channel()

    def declare_queue(self, durable=True):
        queue = self.publisher.queue_declare(unique(), durable=durable).method.queue
        self.addCleanup(self.publisher.queue_delete, queue)
        return queue

    def declare_exchange(self, kind):
        exchange = unique()
        self.publisher.exchange_declare(exchange, kind)
        self.addCleanup(self.publisher.exchange_delete, exchange)
        return exchange

    def check_routing(self, kind, keys, subscriptions):
        """Publishes each key as its own body. `subscriptions` pairs binding keys with the keys that they receive."""
        exchange, consumers = self.declare_exchange(kind), []
        for bindings, _ in subscriptions:
            channel = self.channel()
            queue = channel.queue_declare("", exclusive=True).method.queue
            for binding in [*bindings, "end"]:
                channel.queue_bind(queue, exchange, binding)
            consumers.append(deliveries(channel, queue))
        for key in [*keys, "end"]:
            self.publisher.basic_publish(exchange, key, key)
        for consumer, (_, expected) in zip(consumers, subscriptions):
            self.assertEqual(bodies(consumer, len(expected) + 1), [key.encode() for key in [*expected, "end"]])

    def test_hello_world(self):
        queue = self.declare_queue(durable=False)
        self.publisher.basic_publish("", queue, "Hello World!")
        self.assertEqual(bodies(deliveries(self.channel(), queue), 1), [b"Hello World!"])

    def test_work_queue_skips_a_busy_worker_and_redelivers_its_task(self):
        queue, busy, free = self.declare_queue(), self.channel(), self.channel()
        for channel in (busy, free):
            channel.basic_qos(prefetch_count=1)
        for task in "abc":
            self.publisher.basic_publish("", queue, task, PERSISTENT)
        self.assertEqual(bodies(deliveries(busy, queue, auto_ack=False), 1), [b"a"])
        tasks = deliveries(free, queue, auto_ack=False)
        for expected in (b"b", b"c"):
            method, _, body = next(tasks)
            self.assertEqual((body, method.redelivered), (expected, False))
            free.basic_ack(method.delivery_tag)
        busy.connection.close()
        method, _, body = next(tasks)
        self.assertEqual((body, method.redelivered), (b"a", True))

    def test_publish_subscribe(self):
        self.check_routing("fanout", ["a", "b"], [([], ["a", "b"]), ([], ["a", "b"])])

    def test_routing(self):
        subscriptions = [(["error"], ["error"]), (["info", "error"], ["info", "error"])]
        self.check_routing("direct", ["info", "debug", "error"], subscriptions)

    def test_topics(self):
        keys = ["kern.critical", "kern.disk.info", "auth.critical", "kern", "auth.info"]
        subscriptions = [(["kern.*"], keys[:1]), (["kern.#", "*.critical"], keys[:4]), (["#"], keys)]
        self.check_routing("topic", keys, subscriptions)

    def test_rpc(self):
        queue, client, server = self.declare_queue(), self.channel(), self.channel()
        reply_queue = client.queue_declare("", exclusive=True).method.queue
        requests, replies = deliveries(server, queue, auto_ack=False), deliveries(client, reply_queue)
        for number in range(5):
            call = unique()
            client.basic_publish(
                "", queue, str(number), pika.BasicProperties(reply_to=reply_queue, correlation_id=call)
            )
            method, request, body = next(requests)
            reply = pika.BasicProperties(correlation_id=request.correlation_id)
            server.basic_publish("", request.reply_to, str(int(body) ** 2), reply)
            server.basic_ack(method.delivery_tag)
            _, reply, body = next(replies)
            self.assertEqual((reply.correlation_id, int(body)), (call, number**2))

    def test_publisher_confirms(self):
        queue = self.declare_queue()
        self.publisher.confirm_delivery()
        for number in range(20):
            self.publisher.basic_publish("", queue, str(number), PERSISTENT, mandatory=True)
        with self.assertRaises(pika.exceptions.UnroutableError):
            self.publisher.basic_publish("", unique(), "lost", mandatory=True)
        self.assertEqual(bodies(deliveries(self.channel(), queue), 20), [b"%d" % number for number in range(20)])
