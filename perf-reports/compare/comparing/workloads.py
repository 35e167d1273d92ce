"""The workloads of `compare` (without --peers) and `versions`. Each becomes one row of the report.

A workload runs once per round for each of its variants. A variant is a broker with a configuration, such as
"kafka-sync". Each run returns a sample, which is a dict of metrics.
"""

import os
import subprocess
import time

from testkit.polling import eventually
from testkit.protocol import CLIENT_ERRORS
from testkit.servers import PROBE_TOPIC

from . import host
from .rkperf import Rkperf

BATCHED = ["acks=all", "linger.ms=5", "batch.size=131072", "queue.buffering.max.kbytes=262144"]
UNBATCHED = ["acks=all", "linger.ms=0"]
# Disables the sticky partitioner, so that each record goes to a random partition.
RANDOM_PARTITIONS = ["sticky.partitioning.linger.ms=0"]
# By default, librdkafka fetches 64 MB at once and then pauses for a second.
STEADY_READS = ["queued.max.messages.kbytes=16384", "fetch.queue.backoff.ms=10"]
PARTITIONS = 6
KIB = 1024
MILLION = 1_000_000


class Testbed:
    """Gives workloads their brokers and load client. Each script provides a subclass."""

    def __init__(self, work, scale):
        self.work, self.scale = work.resolve(), scale
        self.work.mkdir(parents=True, exist_ok=True)
        self.rkperf = Rkperf(self.work)

    def broker(self, variant):
        """Returns a running, warmed-up broker that is shared between samples."""
        raise NotImplementedError

    def scaled(self, records):
        return max(1000, int(records * self.scale))

    def check_durability(self, variant, configs):
        """Checks that a topic's configuration gives the durability that the report claims for `variant`."""
        if variant == "corelane" and configs.get("durability") != "fsync":
            raise RuntimeError(f"the topic has durability={configs.get('durability')}, expected fsync")
        if variant == "kafka-sync" and configs.get("flush.messages") != "1":
            raise RuntimeError(f"the topic has flush.messages={configs.get('flush.messages')}, expected 1")

    def drop_caches(self, variant):
        """Drops the page cache, and restarts Corelane to empty its tail cache."""
        broker = self.broker(variant)
        if broker.name == "corelane":
            broker.stop()
            broker.start()
        host.drop_caches()

    def fill(self, broker, topic, records):
        """Produces 1 KiB records to a topic, creating it if necessary."""
        with broker.client() as client:
            client.create_topic(topic, PARTITIONS, may_exist=True)
        time.sleep(0.5)
        self.rkperf.measure(broker, ["produce", topic, records, KIB, 0, *BATCHED], records, KIB)


class Workload:
    variants = ("corelane", "kafka")
    partitions = PARTITIONS

    def __init__(self, name, title):
        self.name, self.title = name, title

    def set_up(self, testbed):
        """Runs once before the first sample."""

    def tear_down(self, testbed):
        """Removes what `set_up` created."""

    def sample(self, testbed, variant, round_index):
        raise NotImplementedError

    def topic(self, variant, round_index):
        return f"{self.name}-{variant}-{round_index}"


class FreshTopicWorkload(Workload):
    """A workload that creates a topic for each sample and deletes it afterwards."""

    def sample(self, testbed, variant, round_index):
        broker = testbed.broker(variant)
        topic = self.topic(variant, round_index)
        # This makes Kafka fsync before it acknowledges, which Corelane does by default.
        overrides = [("flush.messages", "1")] if variant == "kafka-sync" else []
        with broker.client() as client:
            client.create_topic(topic, self.partitions, overrides)
            configs = client.topic_configs(topic)
            testbed.check_durability(variant, configs)
            # Kafka creates the partition logs after it has responded to CreateTopics.
            time.sleep(0.5 + self.partitions / 1000)
            sample = self.run(testbed, broker, variant, topic)
            client.delete_topics([topic])
        sample["settings"] = {key: configs.get(key) for key in ("durability", "flush.messages")}
        time.sleep(1.5)
        return sample

    def run(self, testbed, broker, variant, topic):
        raise NotImplementedError


class Produce(FreshTopicWorkload):
    """Measures maximum produce throughput.

    `sync_records` adds the kafka-sync variant, which is slower and therefore writes that many records instead.
    """

    def __init__(self, name, title, records, size, options=(), partitions=PARTITIONS, sync_records=None):
        super().__init__(name, title)
        self.records, self.size, self.options, self.partitions = records, size, list(options), partitions
        self.sync_records = sync_records
        if sync_records:
            self.variants = ("corelane", "kafka", "kafka-sync")

    def run(self, testbed, broker, variant, topic):
        records = testbed.scaled(self.sync_records if variant == "kafka-sync" else self.records)
        load = ["produce", topic, records, self.size, 0, *BATCHED, *self.options]
        return testbed.rkperf.measure(broker, load, records, self.size)


class EndToEnd(FreshTopicWorkload):
    """Measures latency from a record's intended send time until a tailing consumer receives it.

    With a rate of 0, each record is sent once the previous one has been consumed (ping-pong).
    """

    def __init__(self, name, title, records, size, rate, options=UNBATCHED, partitions=PARTITIONS, with_sync=False):
        super().__init__(name, title)
        self.records, self.size, self.rate, self.options = records, size, rate, list(options)
        self.partitions = partitions
        if with_sync:
            self.variants = ("corelane", "kafka", "kafka-sync")

    def run(self, testbed, broker, variant, topic):
        records = testbed.scaled(self.records)
        load = ["e2e", topic, records, self.size, self.rate, self.partitions, *self.options]
        return testbed.rkperf.measure(broker, load, records, self.size)


class Consume(Workload):
    """Rereads a topic that was filled and read once during set-up. `cold` drops the caches before each sample."""

    def __init__(self, name, title, records, cold):
        super().__init__(name, title)
        self.records, self.cold = records, cold

    def set_up(self, testbed):
        for variant in self.variants:
            testbed.fill(testbed.broker(variant), self.topic(variant, 0), testbed.scaled(self.records))
        for variant in self.variants:
            self.read(testbed, variant)

    def tear_down(self, testbed):
        for variant in self.variants:
            with testbed.broker(variant).client() as client:
                client.delete_topics([self.topic(variant, 0)])
        time.sleep(2)

    def sample(self, testbed, variant, round_index):
        if self.cold:
            testbed.drop_caches(variant)
            time.sleep(0.5)
        return self.read(testbed, variant)

    def read(self, testbed, variant):
        records = testbed.scaled(self.records)
        load = ["consume", self.topic(variant, 0), records, PARTITIONS]
        return testbed.rkperf.measure(testbed.broker(variant), load, records, KIB)


class CatchUpRead(Workload):
    """Measures end-to-end latency at 5,000 records/s, with and without a consumer that reads old data from disk."""

    variants = ("corelane", "corelane-beside", "kafka", "kafka-beside")
    read_bytes_per_second = 200_000_000

    def __init__(self, name, title, records, seconds):
        super().__init__(name, title)
        self.records, self.seconds = records, seconds

    def set_up(self, testbed):
        for variant in ("corelane", "kafka"):
            testbed.fill(testbed.broker(variant), f"{self.name}-{variant}-cold", testbed.scaled(self.records))

    def tear_down(self, testbed):
        for variant in ("corelane", "kafka"):
            with testbed.broker(variant).client() as client:
                client.delete_topics([f"{self.name}-{variant}-cold"])
        time.sleep(2)

    def sample(self, testbed, variant, round_index):
        broker = testbed.broker(variant)
        topic, cold_topic = self.topic(variant, round_index), f"{self.name}-{broker.name}-cold"
        testbed.drop_caches(variant)
        with broker.client() as client:
            client.create_topic(topic, PARTITIONS)
            reader = None
            if variant.endswith("beside"):
                environment = {**os.environ, "RKPERF_READ_BYTES_S": str(self.read_bytes_per_second)}
                cold_load = ["consume", cold_topic, testbed.scaled(self.records), PARTITIONS]
                command = testbed.rkperf.command(broker, cold_load)
                reader = subprocess.Popen(
                    command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
                )
            records = int(5000 * self.seconds)
            load = ["e2e", topic, records, KIB, 5000, PARTITIONS, *UNBATCHED]
            sample = testbed.rkperf.measure(broker, load, records, KIB)
            if reader is not None:
                # The sample is valid only if the catch-up consumer was still reading at its end.
                sample["reader_was_there"] = reader.poll() is None
                reader.kill()
                reader.communicate()
            client.delete_topics([topic])
        return sample


def time_to_first_ack(broker, topic):
    """Starts a broker and returns the seconds until it acknowledges its first record."""

    def produce():
        broker.check_alive()
        with broker.client() as client:
            client.create_topic(topic, 1, may_exist=True)
            client.produce(topic, b"first")
            return time.monotonic()

    started = time.monotonic()
    broker.spawn()
    return eventually(produce, f"{broker.name} to start", 300, 0.002, CLIENT_ERRORS) - started


class Startup(Workload):
    """Measures the time from process start, with no data, to the first acknowledged record, including CreateTopics."""

    def sample(self, testbed, variant, round_index):
        broker = testbed.disposable_broker(variant)
        broker.wipe()
        broker.wait_for_port()
        started = time.monotonic()
        broker.prepare()
        prepared_s = time.monotonic() - started
        seconds = time_to_first_ack(broker, "first")
        time.sleep(1)
        sample = {"s": seconds, "prepared_s": prepared_s, "rss_mb": host.memory_mb(broker.pid)}
        broker.wipe()
        return sample


class CrashRecovery(Workload):
    """Measures the time from a restart after kill -9 to the first acknowledged record, with `records` on disk."""

    def __init__(self, name, title, records):
        super().__init__(name, title)
        self.records = records

    def set_up(self, testbed):
        for variant in self.variants:
            broker = testbed.disposable_broker(variant)
            broker.wipe()
            broker.start()
            testbed.fill(broker, "filled", testbed.scaled(self.records))

    def tear_down(self, testbed):
        for variant in self.variants:
            testbed.disposable_broker(variant).wipe()

    def sample(self, testbed, variant, round_index):
        broker = testbed.disposable_broker(variant)
        # Write just before the kill, so that recovery finds data that has not been checkpointed.
        testbed.fill(broker, "filled", testbed.scaled(300_000))
        broker.kill()
        seconds = time_to_first_ack(broker, "filled")
        time.sleep(1)
        return {"s": seconds, "rss_mb": host.memory_mb(broker.pid), "data_gb": disk_usage_gb(broker.data)}


class Idle(Workload):
    """Measures memory after startup, per idle connection and, for Corelane only, for many empty partitions."""

    def __init__(self, name, title, partitions, connections):
        super().__init__(name, title)
        self.idle_partitions, self.connections = partitions, connections

    def sample(self, testbed, variant, round_index):
        broker = testbed.disposable_broker(variant)
        broker.wipe()
        broker.start()
        time.sleep(2)
        sample = {"start_mb": host.memory_mb(broker.pid)}
        clients = []
        for _ in range(self.connections):
            client = broker.client()
            client.topic_configs(PROBE_TOPIC)
            clients.append(client)
        time.sleep(1)
        growth_mb = host.memory_mb(broker.pid) - sample["start_mb"]
        sample["connection_kb"] = growth_mb * 1000 / self.connections
        for client in clients:
            client.close()
        if variant == "corelane":
            time.sleep(1)
            memory_before = host.memory_mb(broker.pid)
            with broker.client() as client:
                for index in range(self.idle_partitions // 1000):
                    client.create_topic(f"idle-{index}", 1000)
            time.sleep(5)
            sample["partitions_mb"] = host.memory_mb(broker.pid) - memory_before
            cpu_before = host.cpu_seconds(broker.pid)
            time.sleep(10)
            sample["idle_cpu_share"] = (host.cpu_seconds(broker.pid) - cpu_before) / 10
        broker.wipe()
        return sample


class OneCore(Workload):
    """Measures a single shard pinned to core 0, with the clients on core 1.

    rkperf measures throughput in bytes, and loadgen measures the rate of single-record requests.
    """

    variants = ("corelane",)
    in_flight = 64

    def __init__(self, name, title, records, requests):
        super().__init__(name, title)
        self.records, self.requests = records, requests

    def sample(self, testbed, variant, round_index):
        broker = testbed.single_core_broker()
        broker.wipe()
        broker.start(prefix=["taskset", "-c", "0"])
        try:
            records = testbed.scaled(self.records)
            with broker.client() as client:
                client.create_topic("bytes", PARTITIONS)
                client.create_topic("requests", 1)
            load = ["produce", "bytes", records, KIB, 0, *BATCHED]
            sample = testbed.rkperf.measure(broker, load, records, KIB, prefix=["taskset", "-c", "1"])
            results = testbed.produce_single_records(broker, "requests", testbed.scaled(self.requests), self.in_flight)
            sample["requests_s"] = results["requests"] / results["seconds"]
            sample["cpu_us_per_request"] = results["broker_cpu_us_per_request"]
        finally:
            broker.wipe()
        return sample


def disk_usage_gb(directory):
    total = 0
    for path, _, names in os.walk(directory):
        for name in names:
            try:
                total += os.stat(os.path.join(path, name)).st_blocks * 512
            except FileNotFoundError:
                pass
    return total / 1e9


WORKLOADS = [
    Produce("produce-1k", "Produce 1 KiB records, 6 partitions, acks=all", 2 * MILLION, KIB, sync_records=400_000),
    Produce("produce-lz4", "Produce 1 KiB records with lz4", 2 * MILLION, KIB, ["compression.type=lz4"]),
    Produce("produce-100b", "Produce 100 B records", 6 * MILLION, 100),
    EndToEnd("ping-pong", "Produce and fetch one 100 B record at a time", 5000, 100, 0, partitions=1, with_sync=True),
    Produce("partitions-1000", "Produce to 1,000 partitions", MILLION, KIB, RANDOM_PARTITIONS, 1000),
    Produce("partitions-5000", "Produce to 5,000 partitions", 400_000, KIB, RANDOM_PARTITIONS, 5000),
    EndToEnd("tail", "Produce at maximum throughput with a tailing consumer", MILLION, KIB, 1000 * MILLION, BATCHED),
    Consume("hot", "Consume data that was just read (warm page cache)", 2 * MILLION, cold=False),
    Consume("cold", "Consume after dropping the page cache", 2 * MILLION, cold=True),
    CatchUpRead("beside-cold", "End-to-end latency at 5,000 records/s with a 200 MB/s catch-up read", 3 * MILLION, 10),
    EndToEnd("end-to-end", "End-to-end latency at 5,000 records/s, 1 KiB records", 100_000, KIB, 5000),
    EndToEnd("end-to-end-1000", "End-to-end latency at 1,000 records/s, 1 KiB records", 20_000, KIB, 1000),
    Startup("start", "Time from first start to the first acknowledged record"),
    CrashRecovery("kill", "Time from restart after kill -9 to the first acknowledged record, 10 GB", 10 * MILLION),
    OneCore("one-core", "One shard on a dedicated core", 2 * MILLION, 2 * MILLION),
    Idle("idle", "Memory after startup, and of idle connections and partitions", 100_000, 5000),
]
