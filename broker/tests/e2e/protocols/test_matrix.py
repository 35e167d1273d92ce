"""Publishes in each protocol and receives in each, and checks that only AMQP 1.0 clients get the envelope."""

import contextlib
import itertools
import json
import unittest.mock

import pika

from testkit.adapters import LISTENERS, Amqp091, Amqp10, Kafka, declare_queue, share_topic
from testkit.amqp10_types import Message, message
from testkit.cases import BrokerTest, slow
from testkit.environment import ROOT
from testkit.remoting import as_bytes

BODIES = (bytes(range(256)), "grüße, 世界")


def documented_table():
    """Returns the cells of the guide's table by publisher and consumer."""
    text = (ROOT / "docs/start/across-protocols.md").read_text()
    lines = text[text.index("| Publisher") :].split("\n\n")[0].splitlines()
    (_, *consumers), _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines)
    return {(row[0], consumer): cell for row in rows for consumer, cell in zip(consumers, row[1:], strict=True)}


class Protocols(BrokerTest):
    protocols = LISTENERS

    def open(self, adapter, address):
        return contextlib.closing(adapter(self.broker, self.broker.next_node(), address))

    def receive(self, adapter, address, count):
        received = []
        with self.open(adapter, address) as client:
            client.consume(lambda *each: received.append(each) or len(received) < count)
        return received

    def test_each_protocol_receives_from_each_protocol(self):
        addresses, table = share_topic(self.broker, self.unique()), {}
        for publisher, (address, _) in addresses.items():
            with self.open(publisher, address) as client:
                client.send([(body, {"origin": publisher.name, "number": 7}) for body in BODIES])
        sent = list(itertools.product(addresses, BODIES))
        for consumer, (_, address) in addresses.items():
            received = self.receive(consumer, address, len(sent))
            for (publisher, expected), (body, headers) in zip(sent, received, strict=True):
                with self.subTest(publisher=publisher.name, consumer=consumer.name):
                    self.assertEqual((body, headers["origin"]), (as_bytes(expected), publisher.name))
                    self.assertTrue(consumer is Kafka or "amqp" not in headers, headers)
                    table[publisher.name, consumer.name] = {7: "Typed", "7": "Text"}[headers["number"]]
        self.assertEqual(table, documented_table())

    def test_amqp_091_and_the_management_api_get_no_envelope(self):
        declare_queue(self.broker, queue := self.unique(), {})
        with self.open(Amqp10, queue) as client:
            # A large body takes another path to the socket.
            client.session.sender(client.address).send("a", "b" * 200_000, subject="hidden", message_id="id")
        request = {"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"}
        [shown] = self.api("POST", f"queues/%2F/{queue}/get", request)
        self.assertEqual((shown["payload"], shown["properties"]), ("a", {"delivery_mode": 2, "message_id": "id"}))
        # pika ignores unknown properties, so this inspects its input.
        decode = pika.BasicProperties.decode
        with unittest.mock.patch.object(pika.BasicProperties, "decode", autospec=True, side_effect=decode) as spy:
            self.receive(Amqp091, queue, 2)
        self.assertEqual([b"hidden" in bytes(call.args[1]) for call in spy.call_args_list], [False, False])

    def test_amqp_091_cannot_publish_an_envelope(self):
        properties = pika.BasicProperties()
        properties.encode = lambda: [b"\0\2\0\0\0\0"]
        with self.assertRaisesRegex(pika.exceptions.ConnectionClosedByBroker, "unknown property flags"):
            self.channel(confirm=True).basic_publish("", self.unique(), b"", properties)

    @slow
    def test_a_copied_record_keeps_its_envelope_unless_its_value_no_longer_fits(self):
        self.broker.cli("topic", "create", topic := self.unique(), "--partitions", 1)
        declare_queue(self.broker, queue := self.unique(), {"x-source": topic})
        with self.open(Amqp10, queue) as client:
            client.session.sender(client.address).send(sent := message("text", subject="s", message_id="id"))
            record = self.broker.json("consume", topic, "--from", "beginning", "--count", 1)
            self.assertEqual(record["amqp"]["properties"], {"delivery_mode": 2, "message_id": "id"})
            lines = [json.dumps(record | {"value": value}) for value in ("text", "other text")]
            self.broker.cli("produce", topic, "--json-lines", stdin="\n".join(lines))
            receiver = client.session.receiver(client.address)
            original, copy, changed = (receiver.receive() for _ in range(3))
        self.assertEqual([original.bare, copy.bare], [Message(sent).bare] * 2)
        self.assertEqual((changed.body, changed.properties.message_id), (b"other text", "id"))
