"""The broker's side of `corelane amqp shovel`. The suite amqp/shovel tests the command against RabbitMQ."""

import pika
from testkit.cases import BrokerTest, corelane_only


def shoveled(routing_key="order.paid"):
    return pika.BasicProperties(headers={"x-shovel-origin": {"exchange": "events", "routing-key": routing_key}})


@corelane_only
class ShovelExtension(BrokerTest):
    def test_nothing_is_stored_after_a_nack_until_a_new_channel(self):
        channel, queue = self.channel(confirm=True), self.unique()
        channel.queue_declare(queue, durable=True, arguments={"x-max-length-bytes": 5, "x-overflow": "reject-publish"})
        for body in b"too large", b"fits":
            with self.assertRaises(pika.exceptions.NackError):
                channel.basic_publish("", queue, body, shoveled())
        self.channel(confirm=True).basic_publish("", queue, b"again", shoveled())
        method, properties, body = channel.basic_get(queue, auto_ack=True)
        self.assertEqual(
            (method.exchange, method.routing_key, properties.headers, body), ("events", "order.paid", None, b"again")
        )

    def test_invalid_origin_is_rejected(self):
        with self.assertRaisesRegex(pika.exceptions.ChannelClosedByBroker, "406.*x-shovel-origin"):
            self.channel(confirm=True).basic_publish("", "any", b"", shoveled("k" * 256))
