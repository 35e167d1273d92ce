"""The workloads of `features`. Each prepares an input of the given size, times operations and checks their results."""

import contextlib
import functools
import json
import random
import socket
import struct
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, TypeVar, cast

from testkit import amqp10, protocol, remoting
from testkit.amqp10_types import message
from testkit.polling import eventually
from testkit.servers import PROBE_TOPIC

from . import mqtt_fleet
from .feature_testbed import PAYLOAD, TIMEOUT_SECONDS, Amqp, Mqtt, Testbed, amqp_message, amqp_method, expect
from .mqtt_fleet import PACKET_ID, PUBACK, PUBLISH_QOS_1

Run = Callable[[Testbed, int], None]
Item = TypeVar("Item")
PUBLISH_QOS_0, RETAIN = 0x30, 1
OFFSET_COMMIT, FIND_COORDINATOR = 8, 10
# A connection lands on a random shard, so one of this many attempts is likely to be on another shard than its queue.
SHARD_ATTEMPTS = 4


class Workload(NamedTuple):
    run: Run
    size: int
    unit: str


WORKLOADS: dict[str, Workload] = {}


def workload(small_size: int, unit: str) -> Callable[[Run], None]:
    def register(run: Run) -> None:
        WORKLOADS[run.__name__] = Workload(run, small_size, unit)

    return register


def chunks(items: Sequence[Item], size: int) -> Iterator[Sequence[Item]]:
    return (items[start : start + size] for start in range(0, len(items), size))


def fill_topic(testbed: Testbed, count: int, *options: str) -> None:
    testbed.cli("topic", "create", "events", *options)
    testbed.cli("produce", "events", stdin=(PAYLOAD + b"\n") * count)


def fill_topics(testbed: Testbed, count: int) -> None:
    """Creates topics whose names start with "t", with one record each."""
    client = testbed.enter_context(testbed.broker.client())
    batch = protocol.record_batch(b"x", timestamp_ms=int(time.time() * 1000))
    for names in chunks([f"t{number}" for number in range(count)], 1000):
        # `topic create` would wait for one commit per topic.
        new = b"".join(protocol.string(name) + struct.pack(">ihii", 1, 1, 0, 0) for name in names)
        client.call(protocol.CREATE_TOPICS, 2, struct.pack(">i", len(names)) + new + struct.pack(">ib", 60_000, 0))
        topics = (protocol.string(name) + struct.pack(">iii", 1, 0, len(batch)) + batch for name in names)
        response = client.call(protocol.PRODUCE, 3, struct.pack(">hhii", -1, -1, 60_000, len(names)) + b"".join(topics))
        for _ in range(response.take("i")):
            name = response.string()
            expect(response.take("iihqq")[2], 0, f"the error code of {name}")


def bucket_settings(testbed: Testbed) -> dict[str, object]:
    """Returns the settings for a new directory as the bucket."""
    bucket = tempfile.mkdtemp(dir=testbed.work)
    return {"remote.log.storage.system.enable": "true", "remote.log.storage.url": f"file://{bucket}"}


def amqp10_session(testbed: Testbed) -> amqp10.Session:
    connection = amqp10.Connection(testbed.ports["AMQP"])
    testbed.callback(connection.abort)
    return connection.login("guest", "guest").open().session()


@contextlib.contextmanager
def corked(stream: socket.socket) -> Iterator[None]:
    """Combines small writes as a fast client does, so that the broker is not woken for each."""
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
    yield
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)


def declare_queues(testbed: Testbed, names: Sequence[str]) -> None:
    for chunk in chunks(names, 1000):
        queues = [{"name": name, "vhost": "/", "durable": True, "arguments": {}} for name in chunk]
        testbed.management("definitions", {"queues": queues})


@workload(5000, "retained messages")
def retained(testbed: Testbed, size: int) -> None:
    testbed.start("MQTT")
    writer, readers = Mqtt(testbed, b"writer"), 20
    for chunk in chunks(range(size), 500):
        for number in chunk:
            topic = mqtt_fleet.string(b"site/%d/device/%d/state" % (number % 100, number))
            writer.send(PUBLISH_QOS_1 | RETAIN, topic + struct.pack(">H", number % 500 + 1) + PAYLOAD)
        for _ in chunk:
            writer.receive(PUBACK)
    for operation, has_wildcard in ("subscription with +", True), ("subscription without wildcard", False):
        devices = [Mqtt(testbed, b"reader-%d-%d" % (has_wildcard, number)) for number in range(readers)]
        # Only a new filter needs a commit of the metadata.
        for name in operation, f"{operation}, repeated":
            with testbed.timed(name, readers):
                for number, device in enumerate(devices):
                    device.subscribe(b"site/%b/device/%d/state" % (b"+" if has_wildcard else b"%d" % number, number))
                    device.receive(PUBLISH_QOS_0 | RETAIN)


@workload(50_000, "records")
def pages(testbed: Testbed, size: int) -> None:
    testbed.start()
    fill_topic(testbed, size, "--partitions=6")
    testbed.start_proxy()
    connection, position, count = testbed.http("HTTP"), "from=beginning", 300
    with testbed.timed("HTTP page of 100", count):
        for _ in range(count):
            connection.request("GET", f"/topics/events/records?limit=100&{position}")
            response = connection.getresponse()
            expect(response.read().count(b"\n"), 100, "the records of a page")
            position = f"cursor={response.headers['Corelane-Cursor']}"


@workload(1000, "queues with one message each")
def queues(testbed: Testbed, size: int) -> None:
    testbed.start("AMQP", "MANAGEMENT")
    declare_queues(testbed, names := [f"q{number}" for number in range(size)])
    Amqp(testbed).fill(names)
    eventually(lambda: testbed.management("overview")["queue_totals"]["messages"] == size, "all messages", interval=0.5)
    with testbed.timed("/api/queues, page of 100", 2):
        for page in 1, 2:
            expect(len(testbed.management(f"queues?page={page}&page_size=100")["items"]), 100, "the queues of a page")
    with testbed.timed("/api/overview", 2):
        for _ in range(2):
            testbed.management("overview")
    testbed.time_lines("queue list, whole", 1, size + 1, "queue", "list")
    testbed.time_idling()


@workload(1000, "groups with six offsets each")
def groups(testbed: Testbed, size: int) -> None:
    client = testbed.enter_context(testbed.start().client())
    client.create_topic("events", 6)
    offsets = b"".join(struct.pack(">iqh", partition, 0, 0) for partition in range(6))
    rest = struct.pack(">ihqi", -1, 0, -1, 1) + protocol.string("events") + struct.pack(">i", 6) + offsets

    def commit(numbers: Sequence[int]) -> bool:
        """Commits for all these groups at once, and returns whether the last partition of each had no error."""
        for number in numbers:
            request = struct.pack(">hhih", OFFSET_COMMIT, 2, 0, 0) + protocol.string(f"g{number}") + rest
            client.socket.sendall(struct.pack(">i", len(request)) + request)
        responses = [client.read_exactly(int.from_bytes(client.read_exactly(4), "big")) for _ in numbers]
        return all(response.endswith(b"\0\0") for response in responses)

    eventually(lambda: client.call(FIND_COORDINATOR, 0, protocol.string("g0")).take("h") == 0, "a coordinator")
    for chunk in chunks(range(size), 500):
        eventually(functools.partial(commit, chunk), "the first commits")
    testbed.time_lines("group list, whole", 1, size + 1, "group", "list")
    with testbed.timed("offset commit, singly", 200):
        expect(all(commit([number]) for number in range(200)), True, "the success of commits")


@workload(1000, "messages")
def redrive(testbed: Testbed, size: int) -> None:
    testbed.start("AMQP", "MANAGEMENT")
    declare_queues(testbed, names := [f"q{number}" for number in range(SHARD_ATTEMPTS + 1)])
    Amqp(testbed).fill(names[:1] * size)
    for source, target in zip(names, names[1:], strict=False):
        with testbed.timed("redrive --queue, other shard, per message", size):
            testbed.cli("redrive", "--queue", source, "--to", target)
    count = size // SHARD_ATTEMPTS
    for _ in range(SHARD_ATTEMPTS):
        arguments = "queue", "get", names[-1], "--raw", "--count", count
        testbed.time_lines("queue get, other shard, per message", count, count, *arguments)


@workload(100, "messages")
def mqtt(testbed: Testbed, size: int) -> None:
    testbed.start("MQTT")
    publisher, subscriber, topic = Mqtt(testbed, b"publisher"), Mqtt(testbed, b"subscriber"), mqtt_fleet.string(b"t")
    subscriber.subscribe(b"t", 1)
    with testbed.timed("QoS 1, singly", size):
        for _ in range(size):
            publisher.send(PUBLISH_QOS_1, topic + PACKET_ID + PAYLOAD)
            subscriber.send(PUBACK, subscriber.receive(PUBLISH_QOS_1)[len(topic) :][:2])
            publisher.receive(PUBACK)
    with testbed.timed("QoS 0, singly", size):
        for _ in range(size):
            publisher.send(PUBLISH_QOS_0, topic + PAYLOAD)
            subscriber.receive(PUBLISH_QOS_0)
    with testbed.timed("connect and subscribe", size // 10):
        for number in range(size // 10):
            Mqtt(testbed, b"device-%d" % number).subscribe(b"device/%d" % number, 1)


@workload(40_000, "records")
def cli(testbed: Testbed, size: int) -> None:
    testbed.start()
    orders = [{"id": each, "customer": f"c{each:04}", "total": each % 100, "note": "x" * 44} for each in range(1000)]
    inputs = {
        "produce": [json.dumps(order) for order in orders],
        "produce --json-lines": [json.dumps({"key": order["customer"], "value": order}) for order in orders],
    }
    for topic, (command, lines) in zip(("plain", "keyed"), inputs.items(), strict=True):
        testbed.cli("topic", "create", topic)
        (path := testbed.work / topic).write_text("".join(f"{line}\n" for line in lines) * (size // 1000))
        with testbed.timed(f"{command}, per record", size):
            testbed.cli(*command.split(), topic, path)
    testbed.time_lines("consume into a pipe, per record", size, size, "consume", "plain", "--exit")
    testbed.time_lines("consume --json, per record", size, size, "consume", "keyed", "--exit", "--json")


@workload(1000, "topics with one record each")
def backup(testbed: Testbed, size: int) -> None:
    broker = testbed.start()
    fill_topics(testbed, size)
    with testbed.timed("backup create, whole"):
        testbed.cli("backup", "create", testbed.work / "backup", "--data", broker.data)


@workload(100, "calls")
def rpc(testbed: Testbed, size: int) -> None:
    testbed.start("AMQP", "MANAGEMENT")
    declare_queues(testbed, ["requests"])
    caller, server, request = Amqp(testbed), Amqp(testbed), amqp_message("requests", "amq.rabbitmq.reply-to")
    caller.consume("amq.rabbitmq.reply-to", has_acks=False)
    server.call(60, 10, struct.pack(">IH?", 0, 1, False))
    server.consume("requests", has_acks=True)
    with testbed.timed("RPC with direct reply-to", size):
        for _ in range(size):
            caller.stream.sendall(request)
            tag, properties = server.delivery()
            # The reply address is the last property.
            reply_to = properties[properties.index(b"amq.rabbitmq.reply-to") :].decode()
            server.stream.sendall(amqp_message(reply_to) + amqp_method(60, 80, tag + b"\0"))
            caller.delivery()


@workload(50_000, "records")
def delays(testbed: Testbed, size: int) -> None:
    client = testbed.enter_context(testbed.start().client())
    testbed.cli("topic", "create", "events", "--config=delay.enable=true")
    line, delay_ms = '{"value":"%s","headers":{"x-delay":"%d"}}\n', random.Random(1).randrange
    lines = "".join(line % (PAYLOAD.decode(), delay_ms(2000, 5000)) for _ in range(size)).encode()
    with testbed.timed("random delay of 2 to 5 s, broker only", size, with_commands=False):
        testbed.cli("produce", "events", "--json-lines", stdin=lines)
        # Each delivery appends a copy of its record.
        eventually(lambda: client.end_offset("events") >= 2 * size, "the deliveries", TIMEOUT_SECONDS)
    expect(testbed.cli("consume", "events", "--exit").count(b"\n"), size, "the delivered records")


@workload(1000, "offline MQTT sessions")
def sessions(testbed: Testbed, size: int) -> None:
    testbed.start("MQTT")
    with testbed.timed("new session with five subscriptions", size):
        expect(len(mqtt_fleet.enroll(testbed.ports["MQTT"], size)), size, "the accepted sessions")
    testbed.time_idling()


@workload(20_000, "messages, of which 2,000 are consumed")
def rocketmq(testbed: Testbed, size: int) -> None:
    testbed.start("ROCKETMQ")
    fill_topic(testbed, size, "--partitions=4")
    client, count = testbed.enter_context(contextlib.closing(remoting.Client(testbed.ports["ROCKETMQ"]))), 2000

    def pop(group: str, **fields: object) -> list[remoting.Message]:
        return eventually(lambda: client.pop(group, "events", pollTime=1000, **fields).popped, "a POP", interval=0)

    pop("workers")
    with testbed.timed("pull of 32, per message", count):
        client.receive("readers", "events", count)
    held: list[remoting.Message] = []
    with testbed.timed("POP of 32 and single acks, per message", count):
        while len(held) < count:
            held += (popped := pop("workers"))
            with corked(client.socket):
                requests = [client.ack("workers", each, wait=False) for each in popped]
            for request in requests:
                client.response(request).ok()
    with testbed.timed("POP and ack, singly", 100):
        for _ in range(100):
            client.ack("workers", *pop("workers", maxMsgNums=1)).ok()
    client.send("events", PAYLOAD, {"TAGS": "rare"}).ok()
    with testbed.timed("POP by tag, per skipped message", size):
        expect(len(pop("choosers", exp="rare")), 1, "the messages with the tag")


@workload(1000, "messages")
def amqp_1_0(testbed: Testbed, size: int) -> None:
    testbed.start("AMQP", "MANAGEMENT")
    declare_queues(testbed, ["jobs"])
    session, encoded = amqp10_session(testbed), message(PAYLOAD)
    sender, receiver = session.sender("/queues/jobs"), session.receiver("/queues/jobs")
    with testbed.timed("send, 100 in flight", size):
        for _ in range(size // 100):
            with corked(cast(amqp10.Connection, session.connection).socket):
                numbers = [sender.start(encoded) for _ in range(100)]
            expect([sender.outcome(number) for number in numbers], [amqp10.ACCEPTED] * 100, "the outcomes")
    with testbed.timed("receive, 100 in flight", size):
        for _ in range(size // 100):
            receiver.flow(100)
            deliveries = [receiver.receive() for _ in range(100)]
            session.settle(deliveries[0].id, deliveries[-1].id)
    with testbed.timed("send and receive, singly", 100):
        for _ in range(100):
            sender.send(encoded)
            receiver.bodies(1)


@workload(10_000, "waiting messages that do not match")
def selectors(testbed: Testbed, size: int) -> None:
    testbed.start("AMQP", "MANAGEMENT")
    declare_queues(testbed, ["jobs"])
    Amqp(testbed).fill(["jobs"] * size)
    session = amqp10_session(testbed)
    sender = session.sender("/queues/jobs")

    def select(number: int) -> amqp10.Receiver:
        return session.receiver(amqp10.source("/queues/jobs", filter=amqp10.selector(f"n = {number}")))

    def deliver(receiver: amqp10.Receiver, number: int) -> None:
        sender.send(PAYLOAD, headers={"n": number})
        receiver.bodies(1)

    with testbed.timed("first selector, per skipped message", size):
        deliver(receiver := select(0), 0)
    with testbed.timed("delivery to an open selector, singly", 100):
        for _ in range(100):
            deliver(receiver, 0)
    with testbed.timed("further selector, per skipped message", 5 * size):
        for number in range(1, 6):
            deliver(receiver := select(number), number)
            receiver.detach()


@workload(1000, "messages")
def commits(testbed: Testbed, size: int) -> None:
    testbed.start("AMQP", "MANAGEMENT")
    declare_queues(testbed, ["jobs", "results"])
    publisher, session = Amqp(testbed), amqp10_session(testbed)
    publisher.call(90, 10, b"")
    with testbed.timed("one AMQP 0-9-1 commit, per message", size):
        publisher.stream.sendall((amqp_message("jobs") + amqp_message("results")) * (size // 2))
        publisher.call(90, 20, b"")
    coordinator = session.coordinator()
    receiver, sender = session.receiver("/queues/jobs"), session.sender("/queues/results")
    with testbed.timed("AMQP 1.0 receive, send and commit", 100):
        for _ in range(100):
            receiver.receive().settle(transaction=(transaction := coordinator.declare()))
            sender.send(PAYLOAD, transaction=transaction)
            expect(coordinator.discharge(transaction), amqp10.ACCEPTED, "the outcome of a commit")


@workload(100_000, "records in a directory as the bucket")
def tiered(testbed: Testbed, size: int) -> None:
    intervals = {"remote.log.claim.interval.ms": 1000, "log.retention.check.interval.ms": 500}
    broker = testbed.start(settings=bucket_settings(testbed) | intervals)
    client, configs = testbed.enter_context(broker.client()), ("remote.storage.enable=true", "local.retention.bytes=1")
    with testbed.timed("produce and upload, per record", size):
        fill_topic(testbed, size, *(f"--config={each}" for each in (*configs, "segment.bytes=1MiB")))
        eventually(
            lambda: client.offsets("events", [0], protocol.EARLIEST_LOCAL)[0] > size - 25_000,
            "the deletion of local segments",
            TIMEOUT_SECONDS,
            interval=0.2,
        )
    with testbed.timed("fetch at a random offset", 50):
        for offset in random.Random(1).sample(range(size - 25_000), 50):
            eventually(functools.partial(client.batches, "events", offset, 1 << 20), "a tiered batch", interval=0.001)
    testbed.time_lines("consume, per record", size, size, "consume", "events", "--exit")


@workload(100, "topics with one record each, and 1,000 times as many records in another")
def links(testbed: Testbed, size: int) -> None:
    source = testbed.start()
    fill_topics(testbed, size)
    fill_topic(testbed, 1000 * size)
    client = testbed.enter_context(testbed.start().client())

    def mirror(link: str, pattern: str, ends: dict[str, int]) -> None:
        testbed.cli("link", "create", link, "--from", source.address, "--topics", pattern, "--groups", link)
        for topic, end in ends.items():
            is_copied = functools.partial(lambda topic, end: client.end_offset(topic) == end, topic, end)
            eventually(is_copied, f"the mirror of {topic}", TIMEOUT_SECONDS, tolerate=protocol.ProtocolError)

    with testbed.timed("mirror on both brokers, per record", 1000 * size):
        mirror("large", "events", {"events": 1000 * size})
    with testbed.timed("mirror on both brokers, per topic", size):
        mirror("many", "t.*", {f"t{number}": 1 for number in range(size)})
    with testbed.timed("link status, whole"):
        testbed.cli("link", "status", "many")
    testbed.time_idling()


@workload(100, "topics with one record each, and 1,000 times as many records in another")
def restores(testbed: Testbed, size: int) -> None:
    settings = bucket_settings(testbed)
    source = testbed.start(settings=settings)
    fill_topics(testbed, size)
    fill_topic(testbed, 1000 * size)
    testbed.cli("backup", "create", testbed.work / "backup", "--data", source.data)
    with testbed.timed("restore from a directory, per topic", size):
        testbed.cli("backup", "restore", testbed.work / "backup", "--data", testbed.work / "restored")
    with testbed.timed("backup create --cluster, per topic", size):
        testbed.cli("backup", "create", "--cluster")
    client = testbed.enter_context(testbed.start(settings=bucket_settings(testbed)).client())
    for unit, pattern, count in ("record", "events", 1000 * size), ("topic", "t.*", size):
        with testbed.timed(f"restore from a bucket, per {unit}", count):
            testbed.cli("backup", "restore", settings["remote.log.storage.url"], "--topics", pattern)
    expect([client.end_offset("events"), client.end_offset("t0")], [1000 * size, 1], "the restored end offsets")


@workload(300, "connections, in equal parts of Kafka, AMQP and MQTT")
def connections(testbed: Testbed, size: int) -> None:
    broker = testbed.start("AMQP", "MQTT")
    clients = [testbed.enter_context(broker.client()) for _ in range(size // 3)]
    channels = [Amqp(testbed) for _ in clients]
    devices = [Mqtt(testbed, b"device-%d" % number) for number in range(len(clients))]
    testbed.time_idling()

    def has_traffic() -> bool:
        for client, channel, device in zip(clients, channels, devices, strict=True):
            client.end_offset(PROBE_TOPIC)
            channel.stream.sendall(amqp_message("nowhere"))
            device.send(PUBLISH_QOS_0, mqtt_fleet.string(b"nowhere") + PAYLOAD)
        return testbed.cli("connection", "top").count(b"\n") > len(devices)

    eventually(has_traffic, "the traffic of all devices", TIMEOUT_SECONDS, interval=1)
    testbed.time_lines("connection top --count 10", 1, 11, "connection", "top", "--count=10")
    with testbed.timed("connection list, whole"):
        testbed.cli("connection", "list")
