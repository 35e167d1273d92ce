"""The stomp.py library, with each version of the protocol and over WebSocket."""

import queue

import stomp

from testkit.cases import corelane_only
from testkit.certificates import authority
from testkit.environment import TIMEOUT

from stomp_harness import StompTest


class Listener(stomp.ConnectionListener):
    def __init__(self):
        self.messages, self.receipts = queue.Queue(), queue.Queue()
        self.on_message, self.on_receipt = self.messages.put, self.receipts.put


class StompPy(StompTest):
    def round_trip(self, kind, ack_headers, note="a:b\\c\nd", **options):
        addresses = [("127.0.0.1", self.broker.next_node().stomp_port)]
        connection, listener = kind(addresses, **options), Listener()
        connection.set_listener("test", listener)
        if self.broker.secure:
            connection.set_ssl(addresses, ca_certs=authority())
        connection.connect(self.broker.user, self.broker.password, wait=True)
        connection.subscribe(self.queue, id="1", ack="client")
        transaction = connection.begin()
        for body in ("grüße", "kept"):
            connection.send(self.queue, body, headers={"note": note}, transaction=transaction)
        connection.commit(transaction)
        message = listener.messages.get(timeout=TIMEOUT)
        self.assertEqual((message.body, message.headers["note"]), ("grüße", note))
        connection.ack(*(message.headers[name] for name in ack_headers))
        connection.disconnect(receipt="bye")
        listener.receipts.get(timeout=TIMEOUT)
        self.assertEqual(self.drain(self.queue), ["kept"])

    def test_version_1_0(self):
        self.round_trip(stomp.Connection10, ["message-id"], note="plain")

    def test_version_1_1(self):
        self.round_trip(stomp.Connection11, ["message-id", "subscription"], heartbeats=(5000, 5000))

    def test_version_1_2(self):
        self.round_trip(stomp.Connection12, ["ack"], vhost="/")

    @corelane_only
    def test_host_name_selects_the_default_virtual_host(self):
        self.round_trip(stomp.Connection12, ["ack"])

    @corelane_only
    def test_websocket(self):
        self.round_trip(stomp.WSStompConnection, ["ack"], ws_path="/ws")
