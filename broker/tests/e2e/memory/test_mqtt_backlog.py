"""One session's backlog of several times a node's memory survives the loss of its coordinator.

BACKLOG_MB is its size, and MESSAGE_BYTES that of each payload.
"""

import contextlib
import os
import pathlib
import re
import socket
import time

from testkit.cases import BrokerTest
from testkit.environment import log

MIB = 1 << 20
MEMORY_BYTES = 1024 * MIB
BACKLOG_BYTES = int(os.environ.get("BACKLOG_MB", "5000")) * 10**6
MESSAGE_BYTES = int(os.environ.get("MESSAGE_BYTES", "4000"))
MESSAGES = BACKLOG_BYTES // MESSAGE_BYTES
# The publisher sends this many messages at once, and has two such batches in flight.
BATCH = max(1, min(500, MIB // MESSAGE_BYTES))
# What a replica may keep without a backlog: the journal since its second last snapshot, in whole segments.
DRAINED_BYTES_MAX = 96 * MIB
TIMEOUT_SECONDS = 300
CONNECT, CONNACK, PUBLISH_QOS_1, PUBACK, SUBSCRIBE, SUBACK, DUP = 0x10, 0x20, 0x32, 0x40, 0x82, 0x90, 0x08
NOISE = os.urandom(MESSAGE_BYTES + 65_521)


def string(data):
    return len(data).to_bytes(2, "big") + data


def header(first_byte, size):
    result = [first_byte]
    while size > 127:
        result.append(size & 127 | 128)
        size >>= 7
    return bytes([*result, size])


def packet(first_byte, body):
    return header(first_byte, len(body)) + body


def payload(number):
    start = number % 65_521
    return number.to_bytes(8, "big") + NOISE[start : start + MESSAGE_BYTES - 8]


def packet_id(number):
    return (1 + number % 65_535).to_bytes(2, "big")


# Every PUBLISH has the same size and the same bytes before its packet ID, so the client needs no parser.
TOPIC = string(b"readings")
PREFIX = header(PUBLISH_QOS_1, len(TOPIC) + 2 + MESSAGE_BYTES) + TOPIC
PACKET_BYTES = len(PREFIX) + 2 + MESSAGE_BYTES
PUBACK_HEADER = header(PUBACK, 2)


def read(stream, size):
    """Returns `size` bytes, or fewer if the broker closes the connection."""
    data = b""
    while len(data) < size and (part := stream.recv(size - len(data))):
        data += part
    return data


def log_bytes(node):
    """Returns the disk space of a node's replicas of the sessions topic."""
    while True:
        with contextlib.suppress(FileNotFoundError):
            return sum(file.stat().st_blocks * 512 for file in node.data.rglob("__mqtt_sessions-*/*"))


class LargeBacklog(BrokerTest):
    protocols, nodes, secure = ("MQTT",), 3, False
    settings = {
        "cores": 1,
        "memory.bytes": MEMORY_BYTES,
        "commit.log.bytes": 256 * MIB,
        "mqtt.session.queued.bytes.max": -1,
    }

    def open(self, client_id, has_session):
        def attempt():
            stream = socket.create_connection(("127.0.0.1", self.broker.next_node().mqtt_port), TIMEOUT_SECONDS)
            self.addCleanup(stream.close)
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            stream.sendall(packet(CONNECT, string(b"MQTT") + b"\4\xc0\0\0" + string(client_id) + string(b"guest") * 2))
            if (response := read(stream, 4))[3:] != b"\0":
                return None
            self.assertEqual(response, packet(CONNACK, bytes([has_session, 0])))
            return stream

        return self.eventually(attempt, "a CONNACK", TIMEOUT_SECONDS, tolerate=ConnectionError)

    def publish_all(self):
        with self.open(b"publisher", has_session=False) as stream:
            unacknowledged = range(0)
            for first in range(0, MESSAGES + BATCH, BATCH):
                batch = range(first, min(first + BATCH, MESSAGES))
                stream.sendall(b"".join(part for it in batch for part in (PREFIX, packet_id(it), payload(it))))
                expected = b"".join(PUBACK_HEADER + packet_id(number) for number in unacknowledged)
                self.assertTrue(read(stream, len(expected)) == expected, f"no PUBACKs for {unacknowledged}")
                unacknowledged = batch

    def receive(self, stream, expected, end):
        """Checks and acknowledges the messages from `expected` up to at least `end`. Returns the next number."""
        data = b""
        while expected < end:
            self.assertTrue(part := stream.recv(MIB), f"the connection was closed before message {expected}")
            data, responses = data + part, []
            for start in range(0, len(data) - PACKET_BYTES + 1, PACKET_BYTES):
                body = start + len(PREFIX) + 2
                number = int.from_bytes(data[body : body + 8], "big")
                if not (data.startswith(PREFIX[1:], start + 1) and data.startswith(payload(number), body)):
                    self.fail(f"the delivery after message {expected - 1} is damaged")
                if number == expected:
                    expected += 1
                elif number > expected or not data[start] & DUP:
                    self.fail(f"got message {number} instead of {expected}")
                responses.append(PUBACK_HEADER + data[body - 2 : body])
            stream.sendall(b"".join(responses))
            data = data[len(responses) * PACKET_BYTES :]
        return expected

    def finish_step(self, what):
        """Reports the time since the last step, and checks the peak memory of the running nodes."""
        serving = [node for node in self.broker.nodes if node.is_serving]
        statuses = [pathlib.Path(f"/proc/{node.pid}/status").read_text() for node in serving]
        peaks = [int(re.search(r"VmHWM:\s*(\d+) kB", status)[1]) << 10 for status in statuses]
        seconds, self.started = time.monotonic() - self.started, time.monotonic()
        disks = [log_bytes(node) // MIB for node in self.broker.nodes]
        log(f"{what} in {seconds:.1f} s; peak RSS {[peak // MIB for peak in peaks]} MiB; logs {disks} MiB")
        self.assertLessEqual(max(peaks), MEMORY_BYTES)

    def kill_coordinator(self):
        def coordinators():
            return [node for node in self.broker.nodes if node.metric("corelane_mqtt_queued_messages") > 0]

        self.eventually(coordinators, "a node that has the backlog")[0].kill()

    def test_backlog_is_delivered_in_order_after_its_leader_is_killed(self):
        self.assertGreater(BACKLOG_BYTES, 2 * DRAINED_BYTES_MAX, "a smaller backlog does not show that space returns")
        with self.open(b"reader", has_session=False) as reader:
            reader.sendall(packet(SUBSCRIBE, b"\0\1" + TOPIC + b"\1"))
            self.assertEqual(read(reader, 5), packet(SUBACK, b"\0\1\1"))
        self.started = time.monotonic()
        self.publish_all()
        self.finish_step(f"published {MESSAGES} messages")
        self.assertGreater(min(map(log_bytes, self.broker.nodes)), BACKLOG_BYTES // 2)

        received = 0
        for end in (MESSAGES // 2, MESSAGES):
            self.kill_coordinator()
            with self.open(b"reader", has_session=True) as reader:
                self.finish_step("failed over")
                received = self.receive(reader, received, end)
            self.finish_step(f"received up to message {received}")
            self.broker.start()
            self.finish_step("restarted the killed node")
        self.assertEqual(received, MESSAGES)

        self.eventually(lambda: self.broker.json("mqtt", "session", "describe", "reader")["queued"] == 0, "no backlog")
        self.eventually(
            lambda: max(map(log_bytes, self.broker.nodes)) < DRAINED_BYTES_MAX,
            lambda: f"the logs to shrink from {list(map(log_bytes, self.broker.nodes))} bytes",
            TIMEOUT_SECONDS,
            interval=1,
        )
        self.finish_step("reclaimed the disk space")
