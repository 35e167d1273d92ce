"""Corelane and Apache Kafka, driven by loadgen, librdkafka and the Java client."""

import collections
import time
import urllib.request

from testkit import servers
from testkit.environment import BINARY
from testkit.polling import eventually
from testkit.protocol import ProtocolError

from .. import host
from ..workloads import BATCHED, STEADY_READS
from . import broker_metrics, clients, parse
from .measurement import execute, until_compiled
from .peer import END_TO_END_RATE, KIB, PARTITIONS, Load, Peer, PeerError

# Gives a single Kafka node the same durability as Corelane. Kafka's documentation recommends replication instead.
FSYNC_EVERY_APPEND = {"log.flush.interval.messages": 1}
# Shortens the wait for a new group, which is not measured.
QUICK_GROUPS = {"group.initial.rebalance.delay.ms": 200}
# By default, Kafka deletes no files in its first 30 seconds, so it would delete the warm-up's during a sample.
PROMPT_DELETION = {"log.initial.task.delay.ms": 0}
ONE_SHARE_REPLICA = {"share.coordinator.state.topic.replication.factor": 1, "share.coordinator.state.topic.min.isr": 1}
IDEMPOTENT = ["acks=all", "linger.ms=5", "batch.size=16384", "enable.idempotence=true"]
ADMIN_PORT_OFFSET = 1
# A JVM fills the heap that it is given, so the rows that compare memory use the one of kafka-server-start.sh.
DEFAULT_HEAP, MEMORY_ROWS = "1g", {"memory", "produce-1k"}


class KafkaProtocolPeer(Peer):
    """Adapts a `servers.KafkaProtocolServer` to the Peer interface."""

    loadgen = None
    # The version of Apache Kafka and of the Java client.
    release = "4.4.0"
    node_count = 1

    def __init__(self, config, durable=False):
        super().__init__(config, durable)
        # Each node has three ports.
        self.nodes = [self.create_node(config.port + 3 * index) for index in range(self.node_count)]
        self.broker, self.topics = self.nodes[0], set()
        self.java_address, self.java_settings = self.broker.address, []

    def create_node(self, port):
        raise NotImplementedError

    def set_up(self):
        if not self.loadgen.exists():
            raise PeerError(f"{self.loadgen} does not exist; give its path with --loadgen")

    def version(self):
        return self.broker.version()

    def prepare(self):
        self.topics.clear()
        for node in self.nodes:
            node.work, node.data = self.directory, self.data / str(node.port)
            node.wait_for_port()
            node.prepare()

    def spawn(self):
        for node in self.nodes:
            self.launch(node.command())

    def send_first_message(self):
        with self.broker.client() as client:
            client.create_topic("first", 1, may_exist=True)
            client.produce("first", b"first")

    def create_topic(self, topic, partitions=PARTITIONS, durability=None):
        """Creates a topic unless it exists. `durability` overrides Corelane's default, and does not apply to Kafka."""
        if topic in self.topics:
            return
        is_corelane = isinstance(self, Corelane)
        overrides = [("durability", durability)] if is_corelane and durability else []
        with self.broker.client() as client:
            client.create_topic(topic, partitions, overrides, replicas=self.node_count)
            actual = client.topic_configs(topic).get("durability") if is_corelane else None
            if not is_corelane and self.node_count == 1:
                # Kafka creates the logs after it has responded, and an idempotent producer that starts before can hang.
                eventually(lambda: client.offsets(topic, range(partitions), -1), topic, tolerate=ProtocolError)
        self.topics.add(topic)
        if is_corelane and actual != (durability or "fsync"):
            raise PeerError(f"the topic has durability={actual}, expected {durability or 'fsync'}")
        self.wait_until_idle()

    def client_warm_ups(self, workloads):
        uses_java = any(workload.client == "java" for workload in workloads)
        if uses_java and not clients.default_java_clients(self.config.work, self.release).process:
            for count in 1, 16, 1:
                yield self.java("produce", "warm-up-java", count, 200_000, partitions=16)
                yield self.java("consume", "warm-up-java", count, 200_000)
            # Otherwise the client still compiles during the first sample, which is always Corelane's.
            for _ in range(4):
                yield self.java("produce", "warm-up-java-1", 1, 300_000)
                yield self.java("consume", "warm-up-java-1", 1, 300_000)

    def java(self, mode, topic, count, records, **topic_options):
        """Returns a load in which `count` Java clients with default settings share `records`."""
        self.create_topic(topic, **topic_options)
        command = ["DefaultClients", mode, self.java_address, topic, count, self.scaled(records), *self.java_settings]
        client = clients.default_java_clients(self.config.work, self.release)
        return Load(command, lambda text: parse.bundled_client(text, KIB), KIB, client=client)

    def java_fixed_rate(self, topic, rate, records):
        """Returns a load that measures the latency from a default Java producer to a default Java consumer."""
        self.create_topic(topic)
        command = ["DefaultClients", "latency", self.java_address, topic, records, rate]
        client = clients.default_java_clients(self.config.work, self.release)
        return Load(command, lambda text: parse.bundled_client(text, KIB, fixed_rate=True), KIB, client=client)

    def idempotent(self, topic, records, durability=None):
        """Returns a load from an idempotent librdkafka producer with Java's default batch size."""
        self.create_topic(topic, durability=durability)
        return self.rkperf("produce", topic, self.scaled(records), KIB, 0, *IDEMPOTENT)

    def rkperf(self, mode, topic, *arguments):
        command = [clients.rkperf(self.config.work), mode, self.broker.address, topic, *arguments]
        return Load(command, parse.rkperf, KIB)

    def cold_reader(self, topic, bytes_per_second, seconds):
        """Fills a topic and evicts it from memory. Returns a load that reads it for at least `seconds`."""
        self.create_topic(topic)
        records = int(bytes_per_second * seconds / KIB)
        execute(self.rkperf("produce", topic, records, KIB, 0, *BATCHED))
        self.empty_caches()
        reader = self.rkperf("consume", topic, records, PARTITIONS, *STEADY_READS)
        reader.environment["RKPERF_READ_BYTES_S"] = str(bytes_per_second)
        return reader

    def empty_caches(self):
        host.evict(self.data)

    def load(self, workload, command, *arguments, size):
        self.create_topic(workload)
        output = self.directory / f"{workload}.json"
        target = ["--bootstrap", f"127.0.0.1:{self.config.port}", "--topic", workload, "--pid", str(self.pids()[0])]
        command_line = [self.loadgen, command, *target, *arguments, "--json", output]
        return Load(command_line, lambda text: parse.loadgen(text, size), size, output)

    def produce(self, workload, size):
        batching = ["--records", self.record_count(workload), "--size", size, "--linger-ms", 5, "--batch-bytes", 131072]
        return self.load(workload, "produce", "--partitions", PARTITIONS, "--acks", "all", *batching, size=size)

    def consume(self):
        return self.load("produce-1k", "consume", size=KIB)

    def fixed_rate(self, topic, rate, records, command="latency"):
        """Returns a load that measures latency: until a consumer has the record, or with "produce" until its ack."""
        arrivals = ["--rate", rate, "--arrivals", "constant", "--records", records, "--size", KIB]
        return self.load(topic, command, "--partitions", PARTITIONS, "--acks", "all", *arrivals, size=KIB)


class Corelane(KafkaProtocolPeer):
    name = "corelane"
    baseline = None
    recommended_settings = "default settings: fsync before each acknowledgement"
    records = {
        "warm-up": (500_000, 0),
        "produce-burst": (1_000_000, 0),
        "produce-1k": (2_000_000, 0),
        "produce-100b": (6_000_000, 0),
    }
    binary, options = BINARY, ()

    def create_node(self, port):
        settings = QUICK_GROUPS | {"admin.listener": f"127.0.0.1:{port + ADMIN_PORT_OFFSET}"}
        return servers.Corelane(self.config.work, port, self.binary, self.options, settings)

    def empty_caches(self):
        self.restart()
        super().empty_caches()

    def scrape(self):
        """Returns the sums over all nodes."""
        sums, opener = collections.Counter(), urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for node in self.nodes:
            with opener.open(f"http://{node.settings['admin.listener']}/metrics", timeout=30) as page:
                sums.update(broker_metrics.parse(page.read().decode()))
        return sums


class Kafka(KafkaProtocolPeer):
    name = "kafka"
    recommended_settings = (
        "default settings, with the default 1 GB heap for the brokers of the memory and produce-1k rows, and 4 GB "
        "otherwise: acknowledges from the page cache"
    )
    durable_settings = "log.flush.interval.messages=1 (not recommended by Kafka): fsync before each acknowledgement"
    records = {
        "warm-up": (2_000_000, 2_000_000),
        "produce-burst": (1_000_000, 0),
        "warm-up-100b": (3_000_000, 1_000_000),
        "rehearsal": (400_000, 100_000),
        "produce-1k": (2_000_000, 2_000_000),
        "produce-100b": (6_000_000, 2_000_000),
    }
    heap = "4g"

    def create_node(self, port):
        settings = QUICK_GROUPS | PROMPT_DELETION | ONE_SHARE_REPLICA | (FSYNC_EVERY_APPEND if self.durable else {})
        return servers.Kafka(self.config.work, port, self.release, settings)

    def configure(self, workload_names):
        for node in self.nodes:
            node.heap = DEFAULT_HEAP if workload_names & MEMORY_ROWS else self.heap

    def version(self):
        return f"Apache Kafka {self.release}"

    def warm_ups(self, workloads):
        """Runs 2 GB and then each kind of load in `workloads`, so that the JVM compiles its code beforehand."""
        yield from super().warm_ups(workloads)
        names = {workload.name for workload in workloads}
        if "consume" in names:
            yield self.load("warm-up", "consume", size=KIB)
        if "produce-100b" in names:
            yield self.produce("warm-up-100b", 100)
        if "java-tail" in names:
            yield self.java("tail", "warm-up-tail", 1, 1_000_000)
        if any(workload.probed for workload in workloads):
            rate = 3 * END_TO_END_RATE if self.durable else 6 * END_TO_END_RATE
            # The second run recompiles what closing the first one's connections has invalidated.
            for _ in range(2):
                yield self.fixed_rate("warm-up-small", rate, self.end_to_end_records(rate))
        self.discard_messages()
        if used := {workload.client for workload in workloads if not workload.probed}:
            consumes = any(not workload.writes or workload.name == "java-tail" for workload in workloads)
            yield from until_compiled(self.pids(), lambda: self.rehearsal(used, consumes))

    def rehearsal(self, used_clients, consumes=True):
        records = self.records["rehearsal"][self.durable]
        if "loadgen" in used_clients:
            yield self.produce("rehearsal", KIB)
        if "java" in used_clients:
            yield self.java("produce", "rehearsal", 1, records)
            if consumes:
                yield self.java("consume", "rehearsal", 1, records)
        if "librdkafka" in used_clients:
            yield self.idempotent("rehearsal", records)
        self.discard_messages()

    def discard_messages(self):
        if not self.topics:
            return
        with self.broker.client() as client:
            client.delete_topics(sorted(self.topics))
        self.topics.clear()
        # Kafka renames each partition's directory, and deletes it after log.segment.delete.delay.ms.
        time.sleep(1)
        eventually(lambda: not any(self.data.glob("*/*-delete")), "the deletion of the topics")

    def set_up(self):
        super().set_up()
        self.broker.set_up()
