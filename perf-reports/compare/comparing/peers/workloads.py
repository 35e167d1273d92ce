"""The rows of the published report, in the order in which they run. `versions --published` runs them too."""

import dataclasses
import time
from typing import Callable

from ..workloads import BATCHED, RANDOM_PARTITIONS, UNBATCHED
from .measurement import execute
from .peer import CLUSTER, END_TO_END_RATE, KIB, PARALLEL_DISK, PARTITIONS, SLOW_DISK, STANDALONE, TLS_CLUSTER
from .peer import Load, Peer

SETTLE_SECONDS = 2
LAG_SECONDS = 5
WARM_UP_SECONDS = 4
HIGH_RATE, HIGH_RATE_SECONDS = 5000, 3
CATCH_UP_BYTES_PER_SECOND, CATCH_UP_SECONDS = 200_000_000, 5
# These take several seconds on a fast machine. Kafka's durable mode is much slower with small batches, and gets fewer.
JAVA_RECORDS, IDEMPOTENT_RECORDS, DURABLE_KAFKA_RECORDS = 2_000_000, 1_000_000, 200_000
BOTH = ("corelane", "kafka")
ALL_KAFKA = (*BOTH, "kafka-durable")
ALL_JAVA = (*ALL_KAFKA, "pulsar")


@dataclasses.dataclass
class Workload:
    name: str
    title: str
    # Returns a load, or several that count as one sample. None for workloads that are measured during startup.
    create_load: Callable[[Peer], Load | list[Load]] | None = None
    # The workloads that must have run before this one, on the same broker.
    needs: tuple = ()
    # The variants that run it, or None for all.
    variants: tuple | None = None
    # The client of Corelane and Kafka, which determines their warm-up.
    client: str = "loadgen"
    deployment: str = STANDALONE
    # Whether the measurement includes the broker's deferred writes after the load.
    writes: bool = False
    # Whether the disk and the scheduler are probed beside the load.
    probed: bool = False

    def applies_to(self, peer):
        if peer.deployment != self.deployment or (peer.durable and not self.create_load):
            return False
        return peer.variant in self.variants if self.variants else not peer.java_only

    @property
    def group(self):
        """Identifies the workloads that share a broker: those of its startup, or a producer and its consumers."""
        if not self.create_load:
            return "start"
        return self.needs[0] if self.needs else self.name


def bulk(name, title, size, variants=None):
    return Workload(name, title, lambda peer: peer.produce(name, size), variants=variants, writes=True)


def limited(peer, records):
    return min(records, DURABLE_KAFKA_RECORDS) if peer.durable else records


def java_producers(name, title, count, records, variants=BOTH, deployment=STANDALONE, **topic_options):
    def create_load(peer):
        return peer.java("produce", name, count, limited(peer, records), **topic_options)

    return Workload(name, title, create_load, (), variants, "java", deployment, writes=True)


def java_consumers(topic, title, count, records, variants=BOTH):
    def create_load(peer):
        return peer.java("consume", topic, count, limited(peer, records))

    return Workload(f"{topic}-consume", title, create_load, (topic,), variants, "java")


def end_to_end(peer):
    if peer.warms_up:
        for load in peer.latency_warm_ups():
            execute(load)
            peer.wait_until_idle()
    return peer.fixed_rate("end-to-end", END_TO_END_RATE, peer.end_to_end_records())


def java_latency(peer):
    if peer.warms_up:
        # The second run recompiles what closing the first one's connections has invalidated.
        for _ in range(2):
            execute(peer.java_fixed_rate("warm-up-latency", HIGH_RATE, peer.scaled(HIGH_RATE * WARM_UP_SECONDS)))
        peer.wait_until_idle()
    return peer.java_fixed_rate("java-latency", END_TO_END_RATE, peer.end_to_end_records())


def librdkafka_latency(peer):
    def load(topic, rate, records):
        peer.create_topic(topic)
        return peer.rkperf("e2e", topic, records, KIB, rate, PARTITIONS, *UNBATCHED)

    if peer.warms_up:
        execute(load("warm-up-latency", HIGH_RATE, peer.scaled(HIGH_RATE * WARM_UP_SECONDS)))
    return load("librdkafka-latency", END_TO_END_RATE, peer.end_to_end_records())


def idempotent(name, condition, durability=None, deployment=STANDALONE, variants=BOTH):
    # The emulated devices keep their data in memory.
    records = IDEMPOTENT_RECORDS if deployment == STANDALONE else 150_000

    def create_load(peer):
        return peer.idempotent(name, limited(peer, records), durability)

    title = f"Idempotent librdkafka producer, 16 KiB batches{condition}"
    return Workload(name, title, create_load, (), variants, "librdkafka", deployment, writes=True)


def lagging_groups(peer):
    time.sleep(LAG_SECONDS * min(1, peer.config.scale))
    return [peer.java("consume", "produce-burst", 1, peer.records["produce-burst"][0])] * 3


def beside_cold(peer):
    records = peer.scaled(END_TO_END_RATE * CATCH_UP_SECONDS)
    # The reader has data for two more seconds, in which the producer starts and ends.
    seconds = records / END_TO_END_RATE + 2
    reader = peer.cold_reader("cold", CATCH_UP_BYTES_PER_SECOND * min(1, peer.config.scale), seconds)
    return dataclasses.replace(peer.fixed_rate("beside-cold", END_TO_END_RATE, records, "produce"), background=reader)


def many_partitions(peer):
    peer.create_topic("partitions-5000", 5000)
    return peer.rkperf("produce", "partitions-5000", peer.scaled(400_000), KIB, 0, *BATCHED, *RANDOM_PARTITIONS)


WORKLOADS = [
    Workload("start", "Time from first start to the first acknowledged message"),
    Workload("memory", f"Resident memory {SETTLE_SECONDS} s after the first message"),
    Workload("end-to-end", f"End-to-end latency at {END_TO_END_RATE:,} records/s, 1 KiB", end_to_end, probed=True),
    Workload(
        "end-to-end-5000",
        f"End-to-end latency at {HIGH_RATE:,} records/s, 1 KiB",
        lambda peer: peer.fixed_rate("end-to-end-5000", HIGH_RATE, peer.scaled(HIGH_RATE * HIGH_RATE_SECONDS)),
        variants=ALL_KAFKA,
        probed=True,
    ),
    Workload(
        "java-latency",
        f"End-to-end latency at {END_TO_END_RATE:,} records/s, Java clients with default settings",
        java_latency,
        variants=(*BOTH, "pulsar"),
        client="java",
        probed=True,
    ),
    Workload(
        "librdkafka-latency",
        f"End-to-end latency at {END_TO_END_RATE:,} records/s, librdkafka without linger",
        librdkafka_latency,
        variants=BOTH,
        client="librdkafka",
        probed=True,
    ),
    bulk("produce-burst", "Produce the first GB after a quiet period, 1 KiB records", KIB, BOTH),
    Workload(
        "lagging-groups",
        f"Three Java consumer groups read that GB in turn, starting {LAG_SECONDS} s later",
        lagging_groups,
        ("produce-burst",),
        BOTH,
        "java",
    ),
    bulk("produce-100b", "Produce throughput, 100 B records", 100),
    java_producers("java-1", "One Java producer with default settings", 1, JAVA_RECORDS, ALL_JAVA),
    java_consumers("java-1", "One Java consumer with default settings", 1, JAVA_RECORDS, ALL_JAVA),
    Workload(
        "java-tail",
        "One Java producer and one Java consumer at the tail, with default settings",
        lambda peer: peer.java("tail", "java-tail", 1, JAVA_RECORDS),
        variants=BOTH,
        client="java",
        writes=True,
    ),
    java_producers(
        "java-1-memory",
        "One Java producer and a memory topic, which shows the limit without a disk",
        1,
        300_000,
        variants=("corelane",),
        durability="memory",
    ),
    java_producers(
        "java-16", "Sixteen Java producers with default settings, 16 partitions", 16, 600_000, partitions=16
    ),
    java_consumers("java-16", "A group of sixteen Java consumers with default settings", 16, 600_000),
    idempotent("idempotent", "", variants=ALL_KAFKA),
    idempotent("idempotent-async", ", durability=async", "async"),
    bulk("produce-1k", "Produce throughput, 1 KiB records", KIB),
    Workload(
        "consume", "Consume the 1 KiB records that were just produced", lambda peer: peer.consume(), ("produce-1k",)
    ),
    Workload(
        "consume-again",
        "Consume the 1 KiB records a second time",
        lambda peer: peer.consume(),
        ("produce-1k", "consume"),
        variants=ALL_KAFKA,
    ),
    Workload(
        "beside-cold",
        f"Produce latency at {END_TO_END_RATE:,} records/s beside a consumer that reads old data from the disk at "
        f"{CATCH_UP_BYTES_PER_SECOND / 1e6:.0f} MB/s",
        beside_cold,
        variants=BOTH,
        probed=True,
    ),
    # Kafka needs minutes to create these partitions, so only `compare` without --peers runs it with that many.
    Workload(
        "partitions-5000",
        "Produce to 5,000 partitions, librdkafka",
        many_partitions,
        variants=("corelane",),
        client="librdkafka",
        writes=True,
    ),
    idempotent("slow-sync", ", 1 ms syncs", deployment=SLOW_DISK),
    idempotent("slow-sync-async", ", 1 ms syncs, durability=async", "async", SLOW_DISK),
    java_producers(
        "slow-sync-java", "One Java producer with default settings, 1 ms syncs", 1, 300_000, deployment=SLOW_DISK
    ),
    idempotent("slow-sync-parallel", ", 1 ms writes that the device serves in parallel", deployment=PARALLEL_DISK),
    java_producers(
        "replicated",
        "One Java producer with default settings, three replicas on one machine; CPU and memory are sums",
        1,
        600_000,
        deployment=CLUSTER,
    ),
    java_producers(
        "replicated-tls",
        "One Java producer with default settings, three replicas on one machine, TLS; CPU and memory are sums",
        1,
        100_000,
        deployment=TLS_CLUSTER,
    ),
]
