"""A client that sends single frames, and the base class of the STOMP tests."""

import collections
import socket
import ssl

from testkit.cases import BrokerTest
from testkit.certificates import authority
from testkit.cluster import AMQP_PROTOCOLS
from testkit.environment import TIMEOUT, unique

Frame = collections.namedtuple("Frame", "command headers body")


def encode(command, body=b"", **headers):
    """Returns a frame. Underscores in names become hyphens, and values are not escaped."""
    body = body if isinstance(body, bytes) else str(body).encode()
    lines = [f"{name.replace('_', '-')}:{value}" for name, value in headers.items() if value is not None]
    return "\n".join([command, *lines, "", ""]).encode() + body + b"\0"


class Client:
    """A blocking client without any checks of its own. It does not unescape headers."""

    def __init__(self, port, secure):
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if secure:
            context = ssl.create_default_context(cafile=authority())
            self.socket = context.wrap_socket(self.socket, server_hostname="127.0.0.1")
        self.input, self.messages, self.heartbeats = self.socket.makefile("rb"), collections.deque(), 0

    def close(self):
        self.input.close()
        self.socket.close()

    def write(self, command, body=b"", **headers):
        self.socket.sendall(encode(command, body, **headers))

    def read(self):
        """Returns the next frame, or None if the broker has closed the connection."""
        while (command := self.input.readline()) == b"\n":
            self.heartbeats += 1
        if not command:
            return None
        headers = {}
        while line := self.input.readline()[:-1].decode():
            headers.setdefault(*line.split(":", 1))
        body = self.input.read(int(headers.get("content-length", 0)))
        while (byte := self.input.read(1)) not in (b"\0", b""):
            body += byte
        return Frame(command.decode().strip(), headers, body)

    def expect(self, command):
        """Returns the next frame, which must have this command. Messages before it are kept for `receive`."""
        while (frame := self.read()) and frame.command == "MESSAGE" != command:
            self.messages.append(frame)
        assert frame and frame.command == command, f"expected {command}, got {frame}"
        return frame

    def call(self, command, body=b"", **headers):
        """Sends a frame and waits for its receipt."""
        self.write(command, body, receipt=(receipt := unique()), **headers)
        assert self.expect("RECEIPT").headers["receipt-id"] == receipt
        return self

    def send(self, destination, *bodies, **headers):
        for body in bodies:
            self.call("SEND", body, destination=destination, **headers)
        return self

    def subscribe(self, destination, id="s", **headers):
        return self.call("SUBSCRIBE", destination=destination, id=id, **headers)

    def receive(self):
        return self.messages.popleft() if self.messages else self.expect("MESSAGE")

    def bodies(self, count):
        return [self.receive().body.decode() for _ in range(count)]

    def error(self):
        """Waits for an ERROR frame, and returns its summary."""
        return self.expect("ERROR").headers["message"]

    def disconnect(self):
        self.call("DISCONNECT").close()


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
