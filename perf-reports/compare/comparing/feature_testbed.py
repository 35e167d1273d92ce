"""The broker, the stopwatch and the minimal clients of one sample of `features`."""

import contextlib
import http.client
import json
import pathlib
import resource
import shutil
import socket
import struct
import subprocess
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from testkit.polling import eventually
from testkit.ports import free_port, is_listening
from testkit.servers import Corelane

from . import host, mqtt_fleet, script

TIMEOUT_SECONDS = 120
PAYLOAD = b"x" * 100
# The broker's longest frequent pass, which collects the rates of queues, has this period.
IDLE_SECONDS = 5


class Cost(NamedTuple):
    cpu_us: float
    wall_us: float


def expect(actual: object, expected: object, what: str) -> None:
    if actual != expected:
        raise RuntimeError(f"{what}: expected {expected!r}, but got {actual!r}")


class Testbed(contextlib.ExitStack):
    """Leaving the context ends all processes and deletes their data. `costs` has the result of each operation."""

    def __init__(self, binary: pathlib.Path, work: pathlib.Path, settings: Mapping[str, object]) -> None:
        super().__init__()
        work.mkdir(parents=True, exist_ok=True)
        self.binary, self.settings = binary, settings
        self.work = pathlib.Path(tempfile.mkdtemp(dir=work)).resolve()
        self.callback(shutil.rmtree, self.work)
        self.costs: dict[str, Cost] = {}
        self.ports: dict[str, int] = {}
        self.pids: list[int] = []

    def start(self, *protocols: str, settings: Mapping[str, object] | None = None) -> Corelane:
        """Starts a broker with two shards. Commands and clients use the one that was started last."""
        self.broker = Corelane(self.work, free_port(), self.binary, settings={"cores": 2, **(settings or {})})
        self.broker.settings |= self.settings
        for protocol in protocols:
            self.ports[protocol] = free_port()
            self.broker.add_listener(protocol, self.ports[protocol])
        self.callback(self.broker.kill)
        self.pids.append(self.broker.start().pid)
        return self.broker

    def start_proxy(self) -> None:
        port = self.ports["HTTP"] = free_port()
        command = [self.binary, "http", f"--listen=127.0.0.1:{port}", f"--server={self.broker.address}"]
        self.pids.append(script.spawn(self, command).pid)
        eventually(lambda: is_listening(port), "the start of the HTTP proxy")

    def cpu_seconds(self, with_commands: bool) -> float:
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        return with_commands * (commands.ru_utime + commands.ru_stime) + sum(map(host.cpu_seconds, self.pids))

    @contextlib.contextmanager
    def timed(self, operation: str, count: int = 1, with_commands: bool = True) -> Iterator[None]:
        """Times a block that performs an operation `count` times. Of several such blocks, the most costly counts."""
        cpu_before, started = self.cpu_seconds(with_commands), time.monotonic()
        yield
        cpu_seconds, wall_seconds = self.cpu_seconds(with_commands) - cpu_before, time.monotonic() - started
        cost = Cost(cpu_seconds * 1e6 / count, wall_seconds * 1e6 / count)
        self.costs[operation] = max(cost, self.costs.get(operation, cost))

    def time_idling(self) -> None:
        with self.timed("idle second", IDLE_SECONDS):
            time.sleep(IDLE_SECONDS)

    def cli(self, *arguments: object, stdin: bytes = b"") -> bytes:
        """Runs a command, and returns what it has written into a pipe."""
        with tempfile.TemporaryFile(dir=self.work) as source, tempfile.TemporaryFile(dir=self.work) as errors:
            source.write(stdin)
            source.seek(0)
            command = [str(self.binary), *map(str, arguments), f"--server={self.broker.address}"]
            result = subprocess.run(command, stdin=source, stdout=subprocess.PIPE, stderr=errors, check=False)
            errors.seek(0)
            expect(result.returncode, 0, f"`{' '.join(command)}` printed {errors.read().decode()!r}; its exit code")
        return result.stdout

    def time_lines(self, operation: str, count: int, lines: int, *arguments: object) -> None:
        """Times a command that performs an operation `count` times, and must print so many `lines`."""
        with self.timed(operation, count):
            output = self.cli(*arguments)
        expect(output.count(b"\n"), lines, f"the lines of {operation}")

    def http(self, listener: str) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection("127.0.0.1", self.ports[listener], timeout=TIMEOUT_SECONDS)
        return self.enter_context(contextlib.closing(connection))

    def management(self, path: str, body: object = None) -> Any:
        """Calls the management API as the user guest."""
        headers = {"Authorization": "Basic Z3Vlc3Q6Z3Vlc3Q=", "Content-Type": "application/json"}
        connection = self.http("MANAGEMENT")
        connection.request("POST" if body else "GET", f"/api/{path}", json.dumps(body) if body else None, headers)
        response = connection.getresponse()
        text = response.read()
        expect(response.status // 100, 2, f"/api/{path} returned {text[:300]!r}; its class of status")
        return json.loads(text or "null")

    def connect(self, listener: str) -> socket.socket:
        stream = self.enter_context(socket.create_connection(("127.0.0.1", self.ports[listener]), TIMEOUT_SECONDS))
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return stream


class Mqtt:
    """An MQTT 3.1.1 connection with a clean session, for packets below 16 KiB."""

    def __init__(self, testbed: Testbed, name: bytes) -> None:
        self.stream = testbed.connect("MQTT")
        self.input = testbed.enter_context(self.stream.makefile("rb"))
        self.send(mqtt_fleet.CONNECT, mqtt_fleet.string(b"MQTT") + b"\4\2\0\0" + mqtt_fleet.string(name))
        expect(self.receive(mqtt_fleet.CONNACK), b"\0\0", "CONNACK")

    def send(self, first_byte: int, body: bytes) -> None:
        self.stream.sendall(mqtt_fleet.packet(first_byte, body))

    def receive(self, first_byte: int) -> bytes:
        head = self.input.read(2)
        expect(head[:1], bytes([first_byte]), "the type of an MQTT packet")
        return self.input.read(head[1] if head[1] < 128 else head[1] - 128 + 128 * self.input.read(1)[0])

    def subscribe(self, pattern: bytes, qos: int = 0) -> None:
        self.send(mqtt_fleet.SUBSCRIBE, mqtt_fleet.PACKET_ID + mqtt_fleet.string(pattern) + bytes([qos]))
        expect(self.receive(mqtt_fleet.SUBACK)[-1], qos, "the granted QoS")


def short(text: str) -> bytes:
    return bytes([len(text)]) + text.encode()


def amqp_frame(kind: int, payload: bytes, channel: int = 1) -> bytes:
    return struct.pack(">BHI", kind, channel, len(payload)) + payload + b"\xce"


def amqp_method(class_id: int, method_id: int, arguments: bytes, channel: int = 1) -> bytes:
    return amqp_frame(1, struct.pack(">HH", class_id, method_id) + arguments, channel)


def amqp_message(queue: str, reply_to: str = "") -> bytes:
    """Encodes a publish to the default exchange. The message is transient if it has `reply_to`, or else persistent."""
    properties = b"\x02\0" + short(reply_to) if reply_to else b"\x10\0\2"
    header = amqp_frame(2, struct.pack(">HHQ", 60, 0, len(PAYLOAD)) + properties)
    return amqp_method(60, 40, b"\0\0\0" + short(queue) + b"\0") + header + amqp_frame(3, PAYLOAD)


class Amqp:
    """An AMQP 0-9-1 connection with one channel."""

    def __init__(self, testbed: Testbed) -> None:
        self.stream = testbed.connect("AMQP")
        self.input = testbed.enter_context(self.stream.makefile("rb"))
        self.stream.sendall(b"AMQP\0\0\x09\x01")
        self.receive(10, 10)
        login = bytes(4) + short("PLAIN") + b"\0\0\0\x0c\0guest\0guest" + short("en_US")
        self.stream.sendall(amqp_method(10, 11, login, 0))
        self.receive(10, 30)
        self.stream.sendall(amqp_method(10, 31, struct.pack(">HIH", 0, 131072, 0), 0))
        self.call(10, 40, short("/") + b"\0\0", 0)
        self.call(20, 10, b"\0")

    def frame(self) -> bytes:
        head = self.input.read(7)
        expect(len(head), 7, "the length of an AMQP frame header")
        return self.input.read(int.from_bytes(head[3:], "big") + 1)[:-1]

    def receive(self, class_id: int, method_id: int) -> bytes:
        payload = self.frame()
        expect(struct.unpack_from(">HH", payload), (class_id, method_id), f"the AMQP method of {payload!r}")
        return payload[4:]

    def call(self, class_id: int, method_id: int, arguments: bytes, channel: int = 1) -> None:
        self.stream.sendall(amqp_method(class_id, method_id, arguments, channel))
        self.receive(class_id, method_id + 1)

    def consume(self, queue: str, has_acks: bool) -> None:
        self.call(60, 20, b"\0\0" + short(queue) + short("c") + (b"\0" if has_acks else b"\2") + bytes(4))

    def delivery(self) -> tuple[bytes, bytes]:
        """Returns the delivery tag and the properties of the next message."""
        tag, header = self.receive(60, 60)[2:10], self.frame()
        expect(self.frame(), PAYLOAD, "the body of a message")
        return tag, header[12:]

    def fill(self, queues: Iterable[str]) -> None:
        """Publishes one message for each item, and waits for the confirms. Call it once per connection."""
        self.call(85, 10, b"\0")
        messages, confirmed = list(map(amqp_message, queues)), 0
        for start in range(0, len(messages), 2000):
            self.stream.sendall(b"".join(messages[start : start + 2000]))
            while confirmed < min(start + 2000, len(messages)):
                tag, is_multiple = struct.unpack(">Q?", self.receive(60, 80))
                confirmed = tag if is_multiple else confirmed + 1
