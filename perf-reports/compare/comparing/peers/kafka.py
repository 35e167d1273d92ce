"""Corelane and Apache Kafka, both driven by loadgen."""

import time

from testkit import servers
from testkit.protocol import ProtocolError

from . import parse
from .peer import END_TO_END_RATE, KIB, PARTITIONS, Load, Peer, PeerError

# Gives a single Kafka node the same durability as Corelane. Kafka's documentation recommends replication instead.
FSYNC_EVERY_APPEND = {"log.flush.interval.messages": 1}


class KafkaProtocolPeer(Peer):
    """Adapts a `servers.KafkaProtocolServer` to the Peer interface."""

    loadgen = None
    speaks_kafka = True

    def __init__(self, config, durable=False):
        super().__init__(config, durable)
        self.broker = self.create_broker()

    def create_broker(self):
        raise NotImplementedError

    def set_up(self):
        if not self.loadgen.exists():
            raise PeerError(f"{self.loadgen} does not exist; give its path with --loadgen")

    def version(self):
        return self.broker.version()

    def prepare(self):
        self.broker.work, self.broker.data = self.directory, self.data
        self.broker.prepare()

    def spawn(self):
        self.launch(self.broker.command())

    def send_first_message(self):
        try:
            with self.broker.client() as client:
                client.create_topic("first", 1, may_exist=True)
                client.produce("first", b"first")
        except ProtocolError as error:
            raise OSError(str(error)) from error

    def prepare_workload(self, workload):
        if workload.startswith("consume"):
            return
        try:
            with self.broker.client() as client:
                client.create_topic(workload, PARTITIONS)
                settings = client.topic_configs(workload)
        except ProtocolError as error:
            raise OSError(str(error)) from error
        if self.name == "corelane" and settings.get("durability") != "fsync":
            raise PeerError(f"the topic has durability={settings.get('durability')}, expected fsync")
        # Kafka creates the partition logs after it has responded to CreateTopics.
        time.sleep(0.5)

    def load(self, workload, command, *arguments, size):
        output = self.directory / f"{workload}.json"
        target = ["--bootstrap", f"127.0.0.1:{self.config.port}", "--topic", workload, "--pid", str(self.pids()[0])]
        command_line = [self.loadgen, command, *target, *arguments, "--json", output]
        return Load(command_line, lambda text: parse.loadgen(text, size), size, output)

    def produce(self, workload, size):
        batching = ["--records", self.record_count(workload), "--size", size, "--linger-ms", 5, "--batch-bytes", 131072]
        return self.load(workload, "produce", "--partitions", PARTITIONS, "--acks", "all", *batching, size=size)

    def consume(self):
        return self.load("produce-1k", "consume", size=KIB)

    def fixed_rate(self, topic, rate, records):
        arrivals = ["--rate", rate, "--arrivals", "constant", "--records", records, "--size", KIB]
        return self.load(topic, "latency", "--partitions", PARTITIONS, "--acks", "all", *arrivals, size=KIB)

    def end_to_end(self):
        return self.fixed_rate("end-to-end", END_TO_END_RATE, self.end_to_end_records())


class Corelane(KafkaProtocolPeer):
    name = "corelane"
    baseline = None
    recommended_settings = "default settings: fsync before each acknowledgement"
    records = {
        "warm-up": (500_000, 0),
        "produce-1k": (2_000_000, 0),
        "produce-100b": (8_000_000, 0),
    }
    options = ()

    def create_broker(self):
        return servers.Corelane(self.config.work, self.config.port, self.binary, self.options)


class Kafka(KafkaProtocolPeer):
    name = "kafka"
    recommended_settings = "default settings, 4 GB heap: acknowledges from the page cache"
    durable_settings = "log.flush.interval.messages=1 (not recommended by Kafka): fsync before each acknowledgement"
    records = {
        "warm-up": (4_000_000, 2_000_000),
        "warm-up-100b": (3_000_000, 1_000_000),
        "produce-1k": (2_000_000, 500_000),
        "produce-100b": (8_000_000, 3_000_000),
    }
    release = "4.4.0"

    def create_broker(self):
        settings = FSYNC_EVERY_APPEND if self.durable else {}
        return servers.Kafka(self.config.work, self.config.port, self.release, settings)

    def version(self):
        return f"Apache Kafka {self.release}"

    def warm_ups(self):
        """Runs every kind of load, so that the JVM compiles its code before the measurement."""
        yield from super().warm_ups()
        yield self.load("warm-up", "consume", size=KIB)
        self.prepare_workload("warm-up-100b")
        yield self.produce("warm-up-100b", 100)
        self.prepare_workload("warm-up-small")
        rate = 2 * END_TO_END_RATE if self.durable else 4 * END_TO_END_RATE
        # The second run recompiles what closing the first one's connections has invalidated.
        for _ in range(2):
            yield self.fixed_rate("warm-up-small", rate, self.end_to_end_records(rate))

    def set_up(self):
        super().set_up()
        self.broker.set_up()
