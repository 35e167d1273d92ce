"""An AMQP client that sends arbitrary frames, for input that no real client produces. It uses only pika's codec."""

import socket
import struct

from pika import frame, spec

PROTOCOL_HEADER = b"AMQP\x00\x00\x09\x01"
METHOD, HEADER, BODY, HEARTBEAT = 1, 2, 3, 8
CAPABILITIES = ["authentication_failure_close", "consumer_cancel_notify", "connection.blocked"]


def raw_frame(kind, channel, payload, end=b"\xce"):
    return struct.pack(">BHI", kind, channel, len(payload)) + payload + end


def method(channel, arguments):
    return frame.Method(channel, arguments).marshal()


def header(channel, body_bytes, properties=b"\0\0", class_id=60):
    return raw_frame(HEADER, channel, struct.pack(">HHQ", class_id, 0, body_bytes) + properties)


def body(channel, payload):
    return raw_frame(BODY, channel, payload)


def publish(channel, routing_key, payload=None, **arguments):
    """Returns the frames of a message, or only its method frame if there is no payload."""
    frames = method(channel, spec.Basic.Publish(routing_key=routing_key, **arguments))
    if payload is not None:
        frames += header(channel, len(payload))
        frames += b"".join(body(channel, payload[at : at + 4088]) for at in range(0, len(payload), 4088))
    return frames


class RawClient:
    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=30)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.buffered = b""

    def close(self):
        self.socket.close()

    def send(self, *frames):
        self.socket.sendall(b"".join(frames))

    def start(self, mechanism="PLAIN", response=b"\0guest\0guest", capabilities=CAPABILITIES, **properties):
        """Sends the credentials, and returns the broker's `connection.start`."""
        self.send(PROTOCOL_HEADER)
        start = self.expect(spec.Connection.Start)
        properties["capabilities"] = dict.fromkeys(capabilities, True)
        self.send(method(0, spec.Connection.StartOk(properties, mechanism, response)))
        return start

    def open(self, channels=1, frame_max=131072, heartbeat=0, **properties):
        self.start(**properties)
        self.expect(spec.Connection.Tune)
        self.send(method(0, spec.Connection.TuneOk(2047, frame_max, heartbeat)))
        self.call(0, spec.Connection.Open("/"), spec.Connection.OpenOk)
        for channel in range(1, channels + 1):
            self.call(channel, spec.Channel.Open(), spec.Channel.OpenOk)
        return self

    def next_frame(self):
        """Returns the next frame, or None at the end of the stream."""
        while True:
            consumed, decoded = frame.decode_frame(self.buffered)
            if decoded:
                self.buffered = self.buffered[consumed:]
                return decoded
            try:
                received = self.socket.recv(1 << 16)
            except ConnectionResetError:
                return None
            if not received:
                return None
            self.buffered += received

    def next_method(self):
        """Skips content and heartbeats, and returns the next method, or None at the end of the stream."""
        while decoded := self.next_frame():
            if isinstance(decoded, frame.Method):
                return decoded.method
        return None

    def expect(self, kind):
        received = self.next_method()
        assert isinstance(received, kind), f"expected {kind.NAME}, but received {received}"
        return received

    def call(self, channel, request, response_kind):
        self.send(method(channel, request))
        return self.expect(response_kind)

    def content(self):
        """Returns the body of the message whose method was just received."""
        size, payload = self.next_frame().body_size, b""
        while len(payload) < size:
            payload += self.next_frame().fragment
        return payload
