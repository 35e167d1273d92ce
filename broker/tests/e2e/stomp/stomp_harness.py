"""The base class of the STOMP tests."""

from testkit.cases import BrokerTest
from testkit.cluster import AMQP_PROTOCOLS
from testkit.environment import unique
from testkit.raw_stomp import Client


class StompTest(BrokerTest):
    """Each test has an unused `name`, and the destinations `queue` and `topic` with that name."""

    protocols = (*AMQP_PROTOCOLS, "STOMP", "MQTT")

    def setUp(self):
        super().setUp()
        self.name = unique()
        self.queue, self.topic = f"/queue/{self.name}", f"/topic/{self.name}"
        self.login = {"login": self.broker.user, "passcode": self.broker.password}

    def open(self, node=None):
        """Returns a client that has sent nothing."""
        client = Client((node or self.broker.next_node()).stomp_port, self.broker.secure)
        self.addCleanup(client.close)
        return client

    def attempt(self, node=None, **headers):
        """Returns a client that has sent CONNECT."""
        client = self.open(node)
        client.write("CONNECT", **{"accept_version": "1.2"} | self.login | headers)
        return client

    def client(self, node=None, **headers):
        client = self.attempt(node, **headers)
        client.connected = client.expect("CONNECTED").headers
        return client

    def drain(self, destination, **headers):
        """Returns the bodies of all messages in a queue."""
        client = self.client().send(destination, "end", **headers).subscribe(destination, **headers)
        bodies = list(iter(lambda: client.receive().body.decode(), "end"))
        client.disconnect()
        return bodies

    def has_queue(self, name):
        return self.request("GET", f"queues/%2F/{name}").ok
