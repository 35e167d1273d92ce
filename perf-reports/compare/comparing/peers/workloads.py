"""The rows of the published report, in the order in which they run. `versions --published` runs them too."""

import dataclasses
import itertools
import time
from typing import Callable

from ..workloads import BATCHED, RANDOM_PARTITIONS, UNBATCHED
from .measurement import execute, until_compiled
from .peer import CLUSTER, END_TO_END_RATE, KIB, PARALLEL_DISK, PARTITIONS, SLOW_DISK, STANDALONE, TLS_CLUSTER
from .peer import END_TO_END_SECONDS, JMS, JMS_CLUSTER, SATURATED_DISK, TLS, Load, Peer
from .slow_disk import LIMIT_MB_S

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
AMQP = ("corelane-amqp", "rabbitmq", "rabbitmq-durable")
ROCKETMQ = ("corelane-rocketmq", "rocketmq", "rocketmq-durable")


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
    # The variants that this invocation leaves out.
    skipped: tuple = ()

    def applies_to(self, peer):
        if peer.deployment != self.deployment or (peer.durable and not self.create_load):
            return False
        if peer.variant in self.skipped:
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


def java_consumers(topic, title, count, records, variants=BOTH, deployment=STANDALONE):
    def create_load(peer):
        return peer.java("consume", topic, count, limited(peer, records))

    return Workload(f"{topic}-consume", title, create_load, (topic,), variants, "java", deployment)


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


def loadgen_row(name, title, command, records, options, **fields):
    """Returns a row that runs a command of loadgen. A warm broker has rehearsed it with a quarter of the records."""

    def create_load(peer):
        def load(topic, count):
            return peer.load(topic, command, "--records", peer.scaled(count), "--size", KIB, *options.split(), size=KIB)

        if peer.warms_up:
            topics = (f"warm-up-{name}-{number}" for number in itertools.count())
            for rehearsal in until_compiled(peer.pids(), lambda: [load(next(topics), records / 4)]):
                execute(rehearsal)
        return load(name, records)

    return Workload(name, title, create_load, variants=BOTH, **fields)


def transactions(producers, records):
    options = f"--transactional-id-prefix load- --transaction-every 100 --threads {producers} --linger-ms 5"
    title = f"Transactions of 100 records of 1 KiB, {producers} at a time"
    return loadgen_row(f"transactions-{producers}", title, "produce", records, options, writes=True)


def rocketmq_row(name, title, mode, records, size, argument, **fields):
    """Returns a row that runs a mode of clients/rocketmq, after a warm-up with as many messages."""

    def create_load(peer):
        return peer.load(mode, name, peer.scaled(records), size, argument, warm_up=records)

    return Workload(name, title, create_load, variants=ROCKETMQ, **fields)


def jms_rows(name, condition, deployment):
    def row(sessions, title, create_load):
        title = f"JMS transactions that acknowledge and send one message, {title}{condition}"
        return Workload(f"{name}-{sessions}", title, create_load, (), ("corelane", "artemis"), "jms", deployment)

    # One session's latency depends on whether its node leads the queues, so the row is the mean over all nodes.
    yield row(1, "one session", lambda peer: [peer.commits(1, 6000, [port]) for port in peer.amqp_ports])
    yield row(16, "16 sessions", lambda peer: peer.commits(16, 30_000, peer.amqp_ports))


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
    transactions(1, 100_000),
    transactions(6, 500_000),
    loadgen_row(
        "share-group",
        "Four consumers of a share group drain a backlog; CPU includes producing it",
        "queue",
        500_000,
        "--backlog --linger-ms 5",
    ),
    loadgen_row(
        "share-group-latency",
        f"End-to-end latency of a share group at {END_TO_END_RATE:,} records/s",
        "queue",
        END_TO_END_RATE * END_TO_END_SECONDS,
        f"--rate {END_TO_END_RATE}",
        probed=True,
    ),
    Workload(
        "amqp-single",
        "AMQP 0-9-1, one unconfirmed message at a time",
        lambda peer: peer.load("produce", "amqp-single", peer.scaled(10_000), KIB, 1),
        variants=AMQP,
        writes=True,
    ),
    rocketmq_row("rocketmq-1", "RocketMQ, one synchronous sender", "sync", 20_000, KIB, 1, writes=True),
    rocketmq_row("rocketmq-64", "RocketMQ, 64 synchronous senders", "sync", 200_000, KIB, 64, writes=True),
    rocketmq_row("timers", "Delayed messages of 100 B that are all due at once", "timers", 100_000, 100, 0),
    rocketmq_row("timers-scattered", "The same, due at random times within 10 s", "timers", 100_000, 100, 10_000),
    *jms_rows("jms", "", JMS),
    *jms_rows("jms-replicated", ", three nodes", JMS_CLUSTER),
    java_producers("tls", "One Java producer with default settings, TLS", 1, 600_000, deployment=TLS),
    java_consumers("tls", "One Java consumer with default settings, TLS", 1, 600_000, deployment=TLS),
    idempotent("slow-sync", ", 1 ms syncs", deployment=SLOW_DISK),
    idempotent("slow-sync-async", ", 1 ms syncs, durability=async", "async", SLOW_DISK),
    java_producers(
        "slow-sync-java", "One Java producer with default settings, 1 ms syncs", 1, 300_000, deployment=SLOW_DISK
    ),
    idempotent("slow-sync-parallel", ", 1 ms writes that the device serves in parallel", deployment=PARALLEL_DISK),
    java_producers(
        "saturated-disk",
        f"Four Java producers with default settings, and a disk that writes {LIMIT_MB_S} MB/s",
        4,
        800_000,
        deployment=SATURATED_DISK,
    ),
    java_producers(
        "replicated",
        "One Java producer with default settings, three replicas on one machine; CPU and memory are sums",
        1,
        600_000,
        deployment=CLUSTER,
    ),
    loadgen_row(
        "replicated-latency",
        f"End-to-end latency at {END_TO_END_RATE:,} records/s, three replicas on one machine",
        "latency",
        END_TO_END_RATE * END_TO_END_SECONDS,
        f"--rate {END_TO_END_RATE}",
        deployment=CLUSTER,
        probed=True,
    ),
    java_producers(
        "replicated-tls",
        "One Java producer with default settings, three replicas on one machine, TLS; CPU and memory are sums",
        1,
        600_000,
        deployment=TLS_CLUSTER,
    ),
]
