"""Applications on RabbitMQ's AMQP 1.0 client for Python."""

import datetime
import os

import rabbitmq_amqp_python_client as rabbit
from rabbitmq_amqp_python_client.qpid.proton.utils import LinkDetached, SendException

from testkit.cases import corelane_only
from testkit.certificates import authority
from testkit.environment import TIMEOUT

from amqp10_harness import Amqp10Test, like_rabbitmq

queue_address, exchange_address = rabbit.AddressHelper.queue_address, rabbit.AddressHelper.exchange_address


class Collector(rabbit.AMQPMessagingHandler):
    """A consumer that gives its first messages the `outcomes`, and accepts the others."""

    def __init__(self, connection, address, options=None, outcomes=()):
        super().__init__()
        self.connection, self.messages, self.outcomes = connection, [], iter(outcomes)
        self.consumer = connection.consumer(address, self, options)

    def on_amqp_message(self, event):
        event.message.body = bytes(event.message.body)
        self.messages.append(event.message)
        if not event.delivery.settled:
            getattr(self.delivery_context, next(self.outcomes, "accept"))(event)

    def bodies(self, count):
        # The public Consumer.run has no timeout.
        self.connection._conn.wait(lambda: len(self.messages) >= count, TIMEOUT)
        return [message.body for message in self.messages]


@like_rabbitmq
class RabbitMqPythonClient(Amqp10Test):
    def setUp(self):
        super().setUp()
        self.connection, self.queue = self.dial(), queue_address(self.name)
        self.management = self.connection.management()

    def dial(self, vhost="/"):
        broker = self.broker
        scheme, tls = ("amqps", rabbit.PosixSslConfigurationContext(str(authority()))) if broker.secure else ("amqp", None)
        uri = rabbit.AmqpUri(scheme, "127.0.0.1", broker.next_node().amqp_port, broker.user, broker.password, vhost)
        (connection := rabbit.Connection(uri.to_uri(), ssl_context=tls)).dial()
        self.addCleanup(connection.close)
        return connection

    def publish(self, address, *bodies, **fields):
        publisher = self.connection.publisher(address)
        try:
            for body in bodies:
                self.assertEqual(publisher.publish(rabbit.Message(body, **fields)).remote_state, rabbit.OutcomeState.ACCEPTED)
        finally:
            publisher.close()

    def test_queue_is_declared_counted_purged_and_deleted(self):
        self.management.declare_queue(rabbit.QuorumQueueSpecification(self.name, message_ttl=datetime.timedelta(hours=1)))
        self.publish(self.queue, b"a", b"b")
        info = self.management.queue_info(self.name)
        self.assertEqual((info.queue_type, info.message_count, info.arguments["x-message-ttl"]), (rabbit.QueueType.quorum, 2, 3_600_000))
        with self.assertRaisesRegex(rabbit.ValidationCodeException, "PreconditionFailed"):
            self.management.declare_queue(rabbit.ClassicQueueSpecification(self.name))
        self.assertEqual(self.management.purge_queue(self.name), 2)
        self.management.delete_queue(self.name)
        self.assertRaisesRegex(LinkDetached, "amqp:not-found", self.connection.publisher, self.queue)

    def test_outcomes_follow_bindings_and_length_limits(self):
        self.management.declare_queue(rabbit.ClassicQueueSpecification(self.name, max_len=1, overflow_behaviour="reject-publish"))
        self.management.declare_exchange(rabbit.ExchangeSpecification(self.name, exchange_type=rabbit.ExchangeType.topic))
        binding = self.management.bind(rabbit.ExchangeToQueueBindingSpecification(self.name, self.name, "a b.#"))
        self.publish(address := exchange_address(self.name, "a b.c"), b"fits")
        self.assertRaises(rabbit.AmqpMessageRejectedException, self.publish, address, b"too many")
        self.management.unbind(binding)
        self.assertRaises(SendException, self.publish, address, b"unroutable")
        self.management.delete_exchange(self.name)

    def test_messages_arrive_in_order_with_their_properties(self):
        bodies = [os.urandom(1 << 20), *(b"%d" % number for number in range(50))]
        fields = {"id": "m", "subject": "s", "application_properties": {"n": 1.5, "é": True}}
        self.publish(self.declare(), *bodies, **fields)
        collector = Collector(self.dial(), self.queue, rabbit.ConsumerOptions(rabbit.ConsumerSettleStrategy.PreSettled))
        self.assertEqual(collector.bodies(len(bodies)), bodies)
        self.assertEqual({name: getattr(collector.messages[0], name) for name in fields}, fields)

    def test_requeued_message_returns_and_discarded_one_is_dead_lettered(self):
        dead = Collector(self.connection, self.declare(f"{self.name}-dead"))
        self.publish(self.declare(dead_letter_exchange="", dead_letter_routing_key=f"{self.name}-dead"), b"a")
        self.assertEqual(Collector(self.connection, self.queue, outcomes=["requeue", "discard"]).bodies(2), [b"a"] * 2)
        self.assertEqual(dead.bodies(1), [b"a"])
        self.assertEqual(dead.messages[0].annotations["x-first-death-queue"], self.name)

    def test_stream_starts_at_an_offset_and_filters_by_value(self):
        self.management.declare_queue(rabbit.StreamSpecification(self.name, max_age=datetime.timedelta(days=1)))
        for color in ("red", "green", "red"):
            self.publish(self.queue, color.encode(), annotations={"x-stream-filter-value": color})
        for options, expected in [
            ([1], [b"green", b"red"]),
            ([rabbit.OffsetSpecification.first, rabbit.StreamFilterOptions(["red"])], [b"red", b"red"]),
        ]:
            collector = Collector(self.dial(), self.queue, rabbit.StreamConsumerOptions(*options))
            self.assertEqual((collector.bodies(2), collector.offset), (expected, 2))

    @corelane_only
    def test_filter_expression_is_refused(self):
        options = rabbit.StreamConsumerOptions(0, rabbit.StreamFilterOptions(sql="a = 1"))
        self.assertRaisesRegex(LinkDetached, "not-implemented", Collector, self.dial(), self.declare(queue_type="stream"), options)

    def test_direct_reply_reaches_the_requester(self):
        replies = Collector(self.connection, None, rabbit.ConsumerOptions(rabbit.ConsumerSettleStrategy.DirectReplyTo))
        self.publish(self.declare(), b"ping", reply_to=replies.consumer.address)
        (requests := Collector(self.dial(), self.queue)).bodies(1)
        requests.connection.publisher().publish(rabbit.Message(b"pong", address=requests.messages[0].reply_to))
        self.assertEqual(replies.bodies(1), [b"pong"])

    def test_uri_selects_the_virtual_host(self):
        self.api("PUT", f"vhosts/{self.name}")
        self.dial(self.name).management().declare_queue(rabbit.ClassicQueueSpecification("q"))
        self.assertEqual(self.api("GET", f"queues/{self.name}/q")["vhost"], self.name)
