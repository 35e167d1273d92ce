"""Schedules the runs of `compare --peers`.

In each round, Corelane runs first, followed by every peer with its recommended and then its durable settings. Each
run starts the broker with an empty data directory, executes the workloads, and deletes the data.
"""

import dataclasses
import time
from typing import Callable

from .. import host, script
from .kafka import Corelane, Kafka
from .measurement import execute, measure, memory_mb
from .nats import Nats
from .peer import END_TO_END_RATE, KIB, Load, Peer, PeerConfig, PeerError
from .rabbitmq import RabbitMq
from .redis import Redis
from .rocketmq import RocketMq

PEERS = {peer.name: peer for peer in (Kafka, Redis, Nats, RabbitMq, RocketMq)}
SETTLE_SECONDS = 2
LOGGED_METRICS = "s start_mb rec_s MB_s cpu_s_per_gb cpu_s_per_million p50_ms p99_ms peak_mb device_flushes".split()


@dataclasses.dataclass
class Workload:
    name: str
    title: str
    # None for workloads that are measured during startup.
    create_load: Callable[[Peer], Load] | None = None


WORKLOADS = [
    Workload("start", "Time from first start to the first acknowledged message"),
    Workload("memory", f"Resident memory {SETTLE_SECONDS} s after the first message"),
    # Latency runs before throughput, because a disk that is still writing gigabytes delays every fsync.
    Workload(
        "end-to-end", f"End-to-end latency at {END_TO_END_RATE:,} records/s, 1 KiB", lambda peer: peer.end_to_end()
    ),
    Workload("produce-1k", "Produce throughput, 1 KiB records", lambda peer: peer.produce("produce-1k", KIB)),
    Workload("consume", "Consume the 1 KiB records that were just produced", lambda peer: peer.consume()),
    Workload("produce-100b", "Produce throughput, 100 B records", lambda peer: peer.produce("produce-100b", 100)),
]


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
            with_load = [workload for workload in workloads if workload.create_load]
            if with_load:
                for load in self.peer.warm_ups():
                    execute(load)
            # The consume workload reads the records of produce-1k.
            if "consume" in requested and "produce-1k" not in requested:
                with_load.insert(0, next(workload for workload in WORKLOADS if workload.name == "produce-1k"))
            for workload in with_load:
                self.run_workload(workload, record=workload.name in requested)
        except (PeerError, OSError) as error:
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
            metrics = measure(self.peer, load, self.device)
            if record:
                self.record_sample(workload.name, metrics, load)
        except (PeerError, OSError) as error:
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
        # Maps each peer's name to (instance with recommended settings, instance with durable settings).
        self.peers = {
            name: (PEERS[name](config(2 * index + 1)), PEERS[name](config(2 * index + 2), durable=True))
            for index, name in enumerate(args.peers)
        }
        # The reason why a peer could not be set up, by its name.
        self.unavailable = {}

    def set_up(self):
        try:
            self.corelane.set_up()
        except PeerError as error:
            raise RuntimeError(str(error)) from error
        for name, (peer, _) in self.peers.items():
            self.log(f"{name}: setting up")
            try:
                peer.set_up()
                self.log(f"{name}: {peer.version()}")
            except PeerError as error:
                self.unavailable[name] = f"Skipped because set-up failed: {error}."
                self.log(f"{name}: {self.unavailable[name]}")

    def run(self, workloads, round_count):
        """Yields (round number, PeerRun) as each run finishes."""
        peers = [peer for name, pair in self.peers.items() if name not in self.unavailable for peer in pair]
        for round_number in range(1, round_count + 1):
            for peer in (self.corelane, *peers):
                yield round_number, PeerRun(peer, self.device, self.log).run(workloads)

    def tear_down(self):
        for peer in (self.corelane, *(peer for pair in self.peers.values() for peer in pair)):
            peer.wipe()
