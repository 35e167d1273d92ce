"""Schedules the runs of `compare --peers`.

Each round runs Corelane, and every peer with its recommended and its durable settings. Every second round reverses the
order. Every sample gets a new broker with an empty data directory, which is warmed up first. Only a workload that reads
another's records shares its broker. All rounds of a workload finish before the next workload starts.
"""

import itertools
import time

from testkit import packages
from testkit.protocol import ProtocolError

from .. import host, script
from .deployments import CORELANE_DEPLOYMENTS, KAFKA_DEPLOYMENTS
from .jms import CORELANE_JMS_DEPLOYMENTS, Artemis
from .kafka import Corelane, Kafka
from .measurement import combine, execute, measure, memory_mb
from .nats import Nats
from .peer import PeerConfig, PeerError
from .pulsar import Pulsar
from .rabbitmq import CorelaneAmqp, RabbitMq
from .redis import Redis
from .rocketmq import CorelaneRocketMq, RocketMq
from .workloads import SETTLE_SECONDS, WORKLOADS

PEERS = {peer.name: peer for peer in (Kafka, Pulsar, Redis, Nats, RabbitMq, RocketMq, Artemis)}
# The variants and deployments of Corelane that run only beside a peer, by that peer's name.
COUNTERPARTS = {
    Kafka.name: CORELANE_DEPLOYMENTS,
    RabbitMq.name: (CorelaneAmqp,),
    RocketMq.name: (CorelaneRocketMq,),
    Artemis.name: CORELANE_JMS_DEPLOYMENTS,
}
DEFAULT_PEERS = "kafka,pulsar,nats,rocketmq,rabbitmq,artemis"
WRITEBACK_SECONDS = 1
ERRORS = (PeerError, packages.PackageError, ProtocolError, OSError)
LOGGED_METRICS = "s start_mb rec_s MB_s cpu_s_per_million p50_ms p99_ms peak_mb jit_percent stolen_percent".split()
LOGGED_METRICS += ["probe_sync_max_ms", "page_reports"]


def missing_workloads(report, workloads, peer, round_number):
    """Returns the workloads that apply to a peer and have no sample for this round yet."""
    applicable = (workload for workload in workloads if workload.applies_to(peer))
    return [each for each in applicable if not report.sample_path(each.name, peer.variant, round_number).exists()]


def run_rounds(report, workloads, peers, round_count, run_peer):
    """Calls `run_peer(peer, workloads, round number)` for what the report lacks. Returns how many samples still do."""
    missing_count = 0
    for _, group in itertools.groupby(workloads, lambda each: each.group):
        group = list(group)
        for round_number in range(1, round_count + 1):
            for peer in script.alternating(peers, round_number - 1):
                if missing := missing_workloads(report, group, peer, round_number):
                    run_peer(peer, missing, round_number)
                    missing_count += len(missing_workloads(report, group, peer, round_number))
    return missing_count


def with_needs(workloads):
    """Returns the workloads with a load among `workloads` and their needs, in the order in which they run."""
    needed = {name for workload in workloads for name in (workload.name, *workload.needs)}
    return [workload for workload in WORKLOADS if workload.create_load and workload.name in needed]


def execute_all(loads):
    """Runs loads without measuring them, and returns whether there were any."""
    return bool([execute(load) for load in loads])


class PeerRun:
    """One run of a new broker. Afterwards, every requested workload is in either `samples` or `failures`."""

    def __init__(self, peer, log):
        self.peer, self.log = peer, log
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
        requested, with_load = {workload.name for workload in workloads}, with_needs(workloads)
        try:
            self.start(requested, with_load)
            for workload in with_load:
                self.run_workload(workload, record=workload.name in requested)
        except ERRORS as error:
            finished = {sample["row"] for sample in self.samples} | set(self.failures)
            for workload in workloads:
                if workload.name not in finished:
                    self.record_failure(workload.name, error)
        finally:
            self.finish()
        return self

    def finish(self):
        self.peer.wipe()

    def start(self, requested, with_load):
        self.peer.configure(requested | {workload.name for workload in with_load})
        steal_timer = host.StealTimer()
        seconds = self.peer.start()
        if "start" in requested:
            self.record_sample("start", {"s": seconds, **steal_timer.metrics()})
        if "memory" in requested:
            time.sleep(SETTLE_SECONDS)
            self.record_sample("memory", {"start_mb": memory_mb(self.peer.pids())})
        if execute_all(self.peer.client_warm_ups(with_load)):
            self.peer.start()
        if with_load and self.peer.warms_up:
            execute_all(self.peer.warm_ups(with_load))

    def run_workload(self, workload, record):
        try:
            self.peer.prepare_workload(workload.name)
            created = workload.create_load(self.peer)
            loads = created if isinstance(created, list) else [created]
            settle_seconds = WRITEBACK_SECONDS * min(1, self.peer.config.scale) if workload.writes else 0
            metrics = combine([measure(self.peer, load, settle_seconds, workload.probed) for load in loads])
            if record:
                self.record_sample(workload.name, metrics | self.peer.conditions, loads[0])
        except ERRORS as error:
            if record:
                self.record_failure(workload.name, error)


class WarmRun(PeerRun):
    """A run of a Kafka that is warmed up once, for all of `shared_by`, and suspended without topics between its runs.

    A failure discards the broker, and the next run starts another. The caller wipes the peer after the last run.
    """

    def __init__(self, peer, log, shared_by):
        super().__init__(peer, log)
        self.shared_by = shared_by

    def start(self, requested, with_load):
        if self.peer.processes:
            self.peer.resume()
            self.peer.wait_until_ready()
        else:
            super().start(requested, with_needs(self.shared_by))

    def finish(self):
        if self.failures or not self.samples:
            self.peer.wipe()
        else:
            self.peer.discard_messages()
            self.peer.suspend()


class Comparison:
    """Corelane and the peers that were requested on the command line."""

    def __init__(self, args, log):
        work = args.work.resolve()
        work.mkdir(parents=True, exist_ok=True)
        self.log = log
        Corelane.binary, Corelane.options = args.corelane, args.option
        Corelane.loadgen = Kafka.loadgen = script.loadgen_binary(args)
        Corelane.release = Kafka.release = args.kafka

        def config(index):
            return PeerConfig(work, args.port + 10 * index, args.scale)

        self.corelane = Corelane(config(0))
        # The variants to run, by the name of their peer.
        self.peers = {name: [PEERS[name](config(2 * index + 2))] for index, name in enumerate(args.peers)}
        for index, name in enumerate(args.peers):
            if not PEERS[name].is_durable_by_default:
                self.peers[name].append(PEERS[name](config(2 * index + 3), durable=True))
            # Only one broker runs at a time, so these share their ports.
            self.peers[name][:0] = [peer(config(1)) for peer in COUNTERPARTS.get(name, ())]
        if Kafka.name in self.peers:
            self.peers[Kafka.name] += [peer(config(0)) for peer in KAFKA_DEPLOYMENTS]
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
