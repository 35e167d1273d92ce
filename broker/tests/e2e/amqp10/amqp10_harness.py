"""The base class of the AMQP 1.0 tests. The client is in testkit/amqp10.py."""

import os
import unittest

from testkit.amqp10 import Connection, Ended
from testkit.cases import BrokerTest, quote
from testkit.cluster import AMQP_PROTOCOLS
from testkit.environment import IS_REFERENCE, unique

IS_ARTEMIS = bool(os.environ.get("ARTEMIS"))
IS_RABBITMQ = IS_REFERENCE and not IS_ARTEMIS
like_artemis = unittest.skipIf(IS_RABBITMQ, "its reference is Artemis")
like_rabbitmq = unittest.skipIf(IS_ARTEMIS, "its reference is RabbitMQ")


class Amqp10Test(BrokerTest):
    """Each test has an unused `name`. The inherited `connect` and `channel` use AMQP 0-9-1."""

    protocols = (*AMQP_PROTOCOLS, "STOMP", "MQTT")

    def setUp(self):
        super().setUp()
        self.name = unique()

    def open(self, node=None, certificate=None):
        """Returns a connection that has sent nothing."""
        connection = Connection((node or self.broker.next_node()).amqp_port, self.broker.secure, certificate)
        self.addCleanup(connection.abort)
        return connection

    def client(self, node=None, user=None, password=None, **fields):
        """Returns an open connection, by default the administrator's. `fields` are those of `open`."""
        return self.open(node).login(user or self.broker.user, password or self.broker.password).open(**fields)

    def session(self, node=None, **options):
        """Returns a session on a new `client`."""
        return self.client(node, **options).session()

    def request(self, *arguments, **options):
        if IS_ARTEMIS:
            self.skipTest("needs RabbitMQ's management API")
        return super().request(*arguments, **options)

    def connect(self, *arguments, **options):
        if IS_ARTEMIS:
            self.skipTest("needs AMQP 0-9-1")
        return super().connect(*arguments, **options)

    def declare(self, name=None, durable=True, **arguments):
        """Declares a queue, by default `self.name`, and returns its address. `queue_type` sets x-queue-type, etc."""
        path = quote(name or self.name)
        arguments = {f"x-{key.replace('_', '-')}": value for key, value in arguments.items()}
        self.api("PUT", f"queues/%2F/{path}", {"durable": durable, "arguments": arguments})
        return f"/queues/{path}"

    def has_queue(self, name):
        return self.request("GET", f"queues/%2F/{quote(name)}").ok

    def send(self, address, *bodies, **options):
        """Sends messages on a new connection, and asserts that they are accepted."""
        self.session().sender(address).send(*bodies, **options).connection.close()

    def drain(self, address):
        """Accepts all ready messages on a new connection, and returns their bodies."""
        receiver, bodies = self.session().receiver(address), []
        while deliveries := receiver.drain():
            bodies += [delivery.settle().body for delivery in deliveries]
        receiver.connection.close()
        return bodies

    def refused(self, condition, call, *arguments, **options):
        """Asserts that the broker ends an endpoint during the call, with "amqp:" + `condition`. Returns the Ended."""
        with self.assertRaises(Ended) as caught:
            call(*arguments, **options)
        self.assertEqual(caught.exception.condition, f"amqp:{condition}", caught.exception)
        return caught.exception

    def create_user(self, configure=".*", write=".*", read=".*"):
        """Creates a user with these permissions, and returns the options with which `client` logs in."""
        login = {"user": unique("user"), "password": unique("password")}
        self.api("PUT", f"users/{login['user']}", {"password": login["password"], "tags": ""})
        self.api("PUT", f"permissions/%2F/{login['user']}", {"configure": configure, "write": write, "read": read})
        return login

    def metric(self, prefix):
        """Returns the sum of the matching samples of all serving nodes."""
        return sum(node.metric(prefix) for node in self.broker.nodes if node.is_serving)
