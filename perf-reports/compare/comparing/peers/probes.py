"""Minimal Redis, NATS, AMQP 0-9-1 and RocketMQ clients, used for readiness probes and workload set-up.

Every failure, including an error response from the broker, is raised as an OSError.
"""

import contextlib
import ctypes
import json
import os
import socket
import struct

CLONE_NEWNET = 0x40000000
TIMEOUT = 30


class ProbeError(OSError):
    """The broker returned an error or an unexpected response."""


def read_exactly(connection, count):
    out = b""
    while len(out) < count:
        part = connection.recv(count - len(out))
        if not part:
            raise ConnectionError("the broker closed the connection")
        out += part
    return out


def connect(port):
    connection = socket.create_connection(("127.0.0.1", port), TIMEOUT)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


# --- Redis


def redis(port, *words):
    """Sends one RESP2 command and returns the first chunk of the response."""
    with connect(port) as connection:
        parts = [word.encode() for word in words]
        connection.sendall(b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%s\r\n" % (len(part), part) for part in parts))
        response = connection.recv(65536)
        if not response or response[:1] == b"-":
            # This includes -LOADING, which Redis returns while it replays its log.
            raise ProbeError(response.decode().strip() or "no response")
        return response.decode()


# --- NATS


class Nats:
    """A NATS connection with one request in flight at a time."""

    def __init__(self, port):
        self.socket = connect(port)
        self.lines = self.socket.makefile("rb")
        if not self.lines.readline().startswith(b"INFO"):
            self.close()
            raise ProbeError("the server did not send INFO")
        self.socket.sendall(b'CONNECT {"verbose":false,"headers":false}\r\nSUB replies 1\r\n')

    def request(self, subject, body):
        self.socket.sendall(b"PUB %s replies %d\r\n%s\r\n" % (subject.encode(), len(body), body))
        while True:
            line = self.lines.readline()
            if line.startswith(b"PING"):
                self.socket.sendall(b"PONG\r\n")
            elif line.startswith(b"MSG"):
                response = json.loads(self.lines.read(int(line.split()[-1]) + 2))
                if "error" in response:
                    raise ProbeError(response["error"]["description"])
                return response
            elif not line or line.startswith(b"-ERR"):
                raise ProbeError(line.decode().strip() or "no response")

    def close(self):
        self.lines.close()
        self.socket.close()


def nats(port, stream):
    """Creates a file-backed stream, publishes one message and waits for its acknowledgement."""
    connection = Nats(port)
    try:
        settings = {"name": stream, "subjects": [f"{stream}.*"], "storage": "file", "num_replicas": 1}
        connection.request(f"$JS.API.STREAM.CREATE.{stream}", json.dumps(settings).encode())
        response = connection.request(f"{stream}.0", b"first")
        if response.get("stream") != stream:
            raise ProbeError(json.dumps(response))
    finally:
        connection.close()


# --- AMQP 0-9-1

FRAME_METHOD, FRAME_HEADER, FRAME_BODY, FRAME_END = 1, 2, 3, 0xCE
START, START_OK, TUNE, TUNE_OK, OPEN, OPEN_OK = (10, 10), (10, 11), (10, 30), (10, 31), (10, 40), (10, 41)
CHANNEL_OPEN, CHANNEL_OPEN_OK, DECLARE, DECLARE_OK = (20, 10), (20, 11), (50, 10), (50, 11)
CONFIRM, CONFIRM_OK, PUBLISH, ACK, BASIC_CLASS = (85, 10), (85, 11), (60, 40), (60, 80), 60
QUEUE_DURABLE, DELIVERY_MODE_FLAG, PERSISTENT = 2, 0x1000, 2


def short_string(text):
    return bytes([len(text)]) + text.encode()


def long_string(data):
    return struct.pack(">I", len(data)) + data


class Amqp:
    """An AMQP 0-9-1 connection with one channel."""

    def __init__(self, port):
        self.socket = connect(port)
        try:
            self.open()
        except OSError:
            self.socket.close()
            raise

    def open(self):
        self.socket.sendall(b"AMQP\x00\x00\x09\x01")
        self.expect(START)
        plain = long_string(b"\x00guest\x00guest")
        self.method(0, START_OK, long_string(b"") + short_string("PLAIN") + plain + short_string("en_US"))
        tune = self.expect(TUNE)
        # Accept the server's channel and frame limits, and disable heartbeats.
        self.method(0, TUNE_OK, tune[:6] + b"\x00\x00")
        self.method(0, OPEN, short_string("/") + b"\x00\x00")
        self.expect(OPEN_OK)
        self.method(1, CHANNEL_OPEN, b"\x00")
        self.expect(CHANNEL_OPEN_OK)

    def frame(self, kind, channel, body):
        self.socket.sendall(struct.pack(">BHI", kind, channel, len(body)) + body + bytes([FRAME_END]))

    def method(self, channel, method_id, arguments):
        self.frame(FRAME_METHOD, channel, struct.pack(">HH", *method_id) + arguments)

    def expect(self, method_id):
        """Reads the next frame, checks that it is the expected method, and returns its arguments."""
        kind, _, length = struct.unpack(">BHI", read_exactly(self.socket, 7))
        body = read_exactly(self.socket, length + 1)
        if kind != FRAME_METHOD or struct.unpack(">HH", body[:4]) != method_id:
            raise ProbeError(f"expected method {method_id}, got frame {kind}: {body[:80]!r}")
        return body[4:-1]

    def declare(self, queue, kind):
        table = short_string("x-queue-type") + b"S" + long_string(kind.encode())
        self.method(1, DECLARE, b"\x00\x00" + short_string(queue) + bytes([QUEUE_DURABLE]) + long_string(table))
        self.expect(DECLARE_OK)

    def publish_confirmed(self, queue, body):
        self.method(1, CONFIRM, b"\x00")
        self.expect(CONFIRM_OK)
        self.method(1, PUBLISH, b"\x00\x00" + short_string("") + short_string(queue) + b"\x00")
        header = struct.pack(">HHQHB", BASIC_CLASS, 0, len(body), DELIVERY_MODE_FLAG, PERSISTENT)
        self.frame(FRAME_HEADER, 1, header)
        self.frame(FRAME_BODY, 1, body)
        self.expect(ACK)

    def close(self):
        self.socket.close()


def amqp(port, queue, kind):
    """Declares a durable queue of type `kind`, publishes one persistent message and waits for its confirm."""
    connection = Amqp(port)
    try:
        connection.declare(queue, kind)
        connection.publish_confirmed(queue, b"first")
    finally:
        connection.close()


# --- RocketMQ

SEND_MESSAGE, UPDATE_TOPIC = 10, 17
READ_WRITE = "6"


def rocketmq(port, code, fields, body=b""):
    """Sends one remoting protocol request with a JSON header, and returns the response's extFields."""
    header = {"code": code, "language": "OTHER", "version": 0, "opaque": 1, "flag": 0, "extFields": fields}
    encoded = json.dumps(header).encode()
    with connect(port) as connection:
        connection.sendall(struct.pack(">II", 4 + len(encoded) + len(body), len(encoded)) + encoded + body)
        length, header_length = struct.unpack(">II", read_exactly(connection, 8))
        rest = read_exactly(connection, length - 4)
    response = json.loads(rest[: header_length & 0xFFFFFF])
    if response["code"]:
        raise ProbeError(f"{response['code']}: {response.get('remark')}")
    return response.get("extFields", {})


def rocketmq_create_topic(port, topic, queues):
    names = {"topic": topic, "defaultTopic": "TBW102", "readQueueNums": str(queues), "writeQueueNums": str(queues)}
    extra = {"perm": READ_WRITE, "topicFilterType": "SINGLE_TAG", "topicSysFlag": "0", "order": "false"}
    rocketmq(port, UPDATE_TOPIC, {**names, **extra})


def rocketmq_send(port, topic):
    names = {"producerGroup": "first", "topic": topic, "defaultTopic": "TBW102", "defaultTopicQueueNums": "1"}
    extra = {
        "queueId": "0",
        "sysFlag": "0",
        "bornTimestamp": "0",
        "flag": "0",
        "reconsumeTimes": "0",
        "unitMode": "false",
    }
    rocketmq(port, SEND_MESSAGE, {**names, **extra, "batch": "false"}, b"first")


@contextlib.contextmanager
def network_namespace(name):
    """Moves the calling thread into the named network namespace for the duration of the block."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net", "rb") as original, open(f"/run/netns/{name}", "rb") as target:
        if libc.setns(target.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        try:
            yield
        finally:
            libc.setns(original.fileno(), CLONE_NEWNET)
