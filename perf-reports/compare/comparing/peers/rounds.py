"""Schedules the runs of `compare --peers`.

Each round runs Corelane, and every peer with its recommended and its durable settings. Every second round reverses the
order. Each run starts the broker with an empty data directory, warms it up, executes the workloads, and deletes the data.
"""

import dataclasses
import time
from typing import Callable

from testkit import packages

from .. import host, script
from .kafka import Corelane, Kafka
from .measurement import execute, measure, memory_mb
from .nats import Nats
from .peer import END_TO_END_RATE, KIB, Load, Peer, PeerConfig, PeerError
from .rabbitmq import CorelaneAmqp, RabbitMq
from .redis import Redis
from .rocketmq import RocketMq

PEERS = {peer.name: peer for peer in (Kafka, Redis, Nats, RabbitMq, RocketMq)}
DEFAULT_PEERS = "kafka,nats,rocketmq,rabbitmq"
SETTLE_SECONDS = 2
WRITEBACK_SECONDS = 1
HIGH_RATE, HIGH_RATE_SECONDS = 5000, 4
LOGGED_METRICS = "s start_mb rec_s MB_s cpu_s_per_million p50_ms p99_ms peak_mb jit_percent stolen_percent".split()


@dataclasses.dataclass
class Workload:
    name: str
    title: str
    # None for workloads that are measured during startup.
    create_load: Callable[[Peer], Load] | None = None
    # The workloads that must have run before this one.
    needs: tuple = ()
    kafka_only: bool = False


WORKLOADS = [
    Workload("start", "Time from first start to the first acknowledged message"),
    Workload("memory", f"Resident memory {SETTLE_SECONDS} s after the first message"),
    # Latency runs before throughput, because a disk that is still writing gigabytes delays every fsync.
    Workload(
        "end-to-end", f"End-to-end latency at {END_TO_END_RATE:,} records/s, 1 KiB", lambda peer: peer.end_to_end()
    ),
    Workload(
        "end-to-end-5000",
        f"End-to-end latency at {HIGH_RATE:,} records/s, 1 KiB",
        lambda peer: peer.fixed_rate("end-to-end-5000", HIGH_RATE, peer.scaled(HIGH_RATE * HIGH_RATE_SECONDS)),
        kafka_only=True,
    ),
    Workload("produce-1k", "Produce throughput, 1 KiB records", lambda peer: peer.produce("produce-1k", KIB)),
    Workload(
        "consume", "Consume the 1 KiB records that were just produced", lambda peer: peer.consume(), ("produce-1k",)
    ),
    Workload(
        "consume-again",
        "Consume the 1 KiB records a second time",
        lambda peer: peer.consume(),
        ("produce-1k", "consume"),
        kafka_only=True,
    ),
    Workload("produce-100b", "Produce throughput, 100 B records", lambda peer: peer.produce("produce-100b", 100)),
]


def missing_workloads(report, workloads, peer, round_number):
    """Returns the workloads that apply to a peer and have no sample for this round yet."""
    applicable = (workload for workload in workloads if peer.speaks_kafka or not workload.kafka_only)
    return [each for each in applicable if not report.sample_path(each.name, peer.variant, round_number).exists()]


def run_rounds(report, workloads, peers, round_count, run_peer):
    """Calls `run_peer(peer, workloads, round number)` for what the report lacks. Returns how many samples still do."""
    missing_count = 0
    for round_number in range(1, round_count + 1):
        for peer in script.alternating(peers, round_number - 1):
            if missing := missing_workloads(report, workloads, peer, round_number):
                run_peer(peer, missing, round_number)
                missing_count += len(missing_workloads(report, workloads, peer, round_number))
    return missing_count


class PeerRun:
    """One run of one peer. Afterwards, every requested workload is in either `samples` or `failures`."""

    def __init__(self, peer, device, log):
        self.peer, self.device, self.log = peer, device, log
        self.samples = []
        # Error messages by workload name.
        self.failures = {}

    def record_sample(self, workload_name, metrics, load=None):
        sample = {"row": workload_name, "started": time.time() - metrics.get("wall_s", 0), **metrics}
        if load:
            sample["command"] = " ".join(map(str, load.command))
        self.samples.append(sample)
        summary = ", ".join(f"{name} {metrics[name]:.4g}" for name in LOGGED_METRICS if metrics.get(name) is not None)
        self.log(f"{self.peer.variant} {workload_name}: {summary}")

    def record_failure(self, workload_name, error):
        self.failures[workload_name] = str(error)
        self.log(f"{self.peer.variant} {workload_name}: failed: {error}")

    def run(self, workloads):
        requested = {workload.name for workload in workloads}
        try:
            steal_timer = host.StealTimer()
            seconds = self.peer.start()
            if "start" in requested:
                self.record_sample("start", {"s": seconds, **steal_timer.metrics()})
            if "memory" in requested:
                time.sleep(SETTLE_SECONDS)
                self.record_sample("memory", {"start_mb": memory_mb(self.peer.pids())})
            needed = requested.union(*(workload.needs for workload in workloads))
            with_load = [workload for workload in WORKLOADS if workload.create_load and workload.name in needed]
            if with_load:
                for load in self.peer.warm_ups():
                    execute(load)
            for workload in with_load:
                self.run_workload(workload, record=workload.name in requested)
        except (PeerError, packages.PackageError, OSError) as error:
            finished = {sample["row"] for sample in self.samples} | set(self.failures)
            for workload in workloads:
                if workload.name not in finished:
                    self.record_failure(workload.name, error)
        finally:
            self.peer.wipe()
        return self

    def run_workload(self, workload, record):
        try:
            self.peer.prepare_workload(workload.name)
            load = workload.create_load(self.peer)
            settle_seconds = WRITEBACK_SECONDS if workload.name.startswith("produce") else 0
            metrics = measure(self.peer, load, self.device, settle_seconds)
            if record:
                self.record_sample(workload.name, metrics, load)
        except (PeerError, packages.PackageError, OSError) as error:
            if record:
                self.record_failure(workload.name, error)


class Comparison:
    """Corelane and the peers that were requested on the command line."""

    def __init__(self, args, log):
        work = args.work.resolve()
        work.mkdir(parents=True, exist_ok=True)
        self.log, self.device = log, host.Device(work)
        Corelane.binary, Corelane.options = args.corelane, args.option
        Corelane.loadgen = Kafka.loadgen = script.loadgen_binary(args)
        Kafka.release = args.kafka

        def config(index):
            return PeerConfig(work, args.port + 10 * index, args.scale)

        self.corelane = Corelane(config(0))
        # The variants to run, by the name of their peer.
        self.peers = {
            name: [PEERS[name](config(2 * index + 2)), PEERS[name](config(2 * index + 3), durable=True)]
            for index, name in enumerate(args.peers)
        }
        if RabbitMq.name in self.peers:
            self.peers[RabbitMq.name].insert(0, CorelaneAmqp(config(1)))
        # The reason why a peer could not be set up, by its name.
        self.unavailable = {}

    def set_up(self):
        try:
            self.corelane.set_up()
        except PeerError as error:
            raise RuntimeError(str(error)) from error
        for name, variants in self.peers.items():
            self.log(f"{name}: setting up")
            try:
                for peer in variants:
                    peer.set_up()
                self.log(f"{name}: {variants[-1].version()}")
            except (PeerError, packages.PackageError) as error:
                self.unavailable[name] = f"Skipped because set-up failed: {error}."
                self.log(f"{name}: {self.unavailable[name]}")

    def variants(self):
        available = (variants for name, variants in self.peers.items() if name not in self.unavailable)
        return [self.corelane, *(peer for variants in available for peer in variants)]
