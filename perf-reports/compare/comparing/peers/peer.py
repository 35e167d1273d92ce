"""The base class for peers, the brokers that `compare --peers` measures."""

import contextlib
import dataclasses
import os
import pathlib
import shutil
import signal
import subprocess
import time
from typing import Callable

from testkit.ports import wait_until_port_is_free
from testkit.protocol import ProtocolError

from .. import host

KIB = 1024
PARTITIONS = 6
END_TO_END_RATE = 1000
END_TO_END_SECONDS = 8
LOAD_TIMEOUT_SECONDS = 150

# The deployments that workloads run on.
STANDALONE, SLOW_DISK, TLS_CLUSTER = "standalone", "slow-disk", "tls-cluster"
PARALLEL_DISK, CLUSTER, TLS, JMS, JMS_CLUSTER = "parallel-disk", "cluster", "tls", "jms", "jms-cluster"
SATURATED_DISK = "saturated-disk"

REPORT_ORDER = (
    "corelane kafka pulsar redis-streams nats artemis corelane-rocketmq rocketmq corelane-amqp rabbitmq"
).split()


class PeerError(Exception):
    """A peer could not be set up or could not run a workload. The message is shown in the report."""


@dataclasses.dataclass
class PeerConfig:
    work: pathlib.Path
    # The first of ten ports that the peer may use.
    port: int
    # Multiplier for record counts.
    scale: float = 1.0
    # The memory to touch and free before each measured load, except those that measure latency.
    touched_gb: float = 0


@dataclasses.dataclass
class Load:
    """A load generator command and the parser for its output."""

    command: list
    parse: Callable[[str], dict]
    record_bytes: int
    # The file to parse, if the command does not print its results.
    output: pathlib.Path | None = None
    environment: dict = dataclasses.field(default_factory=dict)
    # The ResidentClient that runs the command, if it is not a process of its own.
    client: object = None
    # The records that such a client sends before the measurement begins.
    warm_up_records: int = 0
    # Another Load, which runs for as long as this one and is not measured.
    background: object = None
    # Another Load, which runs afterwards, is not measured, and fails if this one has left a wrong result.
    check: object = None


def process_tree(pids):
    """Returns `pids` and all their descendants, parents first."""
    children = {}
    for stat in pathlib.Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            parent = stat.read_text(encoding="utf-8", errors="replace").rsplit(")", 1)[1].split()[1]
            children.setdefault(int(parent), []).append(int(stat.parent.name))
    tree = list(pids)
    for pid in tree:
        tree += children.get(pid, [])
    return tree


class Peer:
    """A broker with either its recommended or its durable settings. Subclasses define how to start and load it."""

    name = ""
    # Descriptions of the two configurations for the report, including what an acknowledgement guarantees.
    recommended_settings = ""
    durable_settings = ""
    # Maps each workload to its record counts: (with recommended settings, with durable settings).
    records = {}
    # The path of a locally built broker. Reports show the peer's name instead.
    binary = None
    # The variant of Corelane that this peer is compared with, or None for Corelane itself.
    baseline = "corelane"
    deployment = STANDALONE
    # Measured properties of the deployment, which are added to each sample.
    conditions = {}
    # The bandwidth to which the disk is limited, if any.
    disk_limit_mb_s: int | None = None
    # Whether the recommended settings already fsync before each acknowledgement, so that there is no durable variant.
    is_durable_by_default = False
    # Whether the peer runs only the workloads that name it, which have a Java client.
    java_only = False
    # Whether the broker gets any load before the measured one.
    warms_up = True
    # Whether the resident set size shows the memory that the broker uses. Samples omit it otherwise.
    has_meaningful_rss = True

    def __init__(self, config, durable=False):
        self.config, self.durable = config, durable
        self.directory = config.work / f"{self.variant}-{self.deployment}-{config.port}"
        self.data, self.log = self.directory / "data", self.directory / "log"
        self.processes, self.commands = [], []

    @property
    def variant(self):
        return f"{self.name}-durable" if self.durable else self.name

    @property
    def settings(self):
        return self.durable_settings if self.durable else self.recommended_settings

    def record_count(self, workload):
        recommended, durable = self.records[workload]
        return self.scaled(durable if self.durable else recommended)

    def scaled(self, records):
        return max(1000, int(records * self.config.scale))

    def end_to_end_records(self, rate=END_TO_END_RATE):
        return self.scaled(rate * END_TO_END_SECONDS)

    # --- Methods for subclasses to override

    def set_up(self):
        """Downloads and builds the peer unless that was done before. Raises PeerError on failure."""

    def version(self):
        raise NotImplementedError

    def configure(self, workload_names):
        """Chooses the settings that depend on the workloads, before the broker starts."""

    def prepare(self):
        """Writes configuration and formats storage. This does not count toward startup time."""

    def spawn(self):
        """Starts the processes without waiting for them to be ready."""
        raise NotImplementedError

    def send_first_message(self):
        """Sends a 5-byte message and waits for its acknowledgement. Raises OSError until the broker is ready."""
        raise NotImplementedError

    def client_warm_ups(self, workloads):
        """Yields the loads that warm up a resident client. The broker that serves them is then replaced."""
        return []

    def warm_ups(self, workloads):
        """Yields the loads to run after the start, before `workloads` are measured."""
        self.prepare_workload("warm-up")
        yield self.produce("warm-up", KIB)

    def prepare_workload(self, workload):
        """Does a workload's unmeasured set-up, such as creating its topic."""

    def scrape(self):
        """Returns Corelane's own metrics, as described in broker_metrics.py."""
        return {}

    def produce(self, workload, size):
        """Returns a load that produces records of `size` bytes at maximum throughput."""
        raise NotImplementedError

    def consume(self):
        """Returns a load that consumes the records of the produce-1k workload."""
        raise NotImplementedError

    def fixed_rate(self, topic, rate, records):
        """Returns a load that measures end-to-end latency at `rate` records per second."""
        raise NotImplementedError

    def latency_warm_ups(self):
        """Yields the loads to run directly before the end-to-end workload."""
        self.prepare_workload("warm-up-small")
        yield self.fixed_rate("warm-up-small", 3 * END_TO_END_RATE, self.scaled(5 * END_TO_END_RATE))

    # --- Process management

    def wait_for_port(self):
        wait_until_port_is_free(self.config.port)

    def launch(self, command, environment=None):
        self.commands.append(list(map(str, command)))
        with open(self.log, "ab") as log:
            process = subprocess.Popen(
                list(map(str, command)),
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
                cwd=self.directory,
                env={**os.environ, **(environment or {})},
                start_new_session=True,
            )
        self.processes.append(process)

    def start(self):
        """Starts the peer with an empty data directory and returns the seconds until its first acknowledgement."""
        self.wipe()
        self.data.mkdir(parents=True)
        self.commands = []
        self.wait_for_port()
        self.prepare()
        # Finish deleting the previous broker's data, which would otherwise delay this one's first fsync.
        os.sync()
        started = time.monotonic()
        self.spawn()
        self.wait_until_ready()
        return time.monotonic() - started

    def restart(self):
        """Shuts the peer down gracefully, and starts it again with its data."""
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            process.wait(60)
        self.processes, self.commands = [], []
        self.wait_for_port()
        self.spawn()
        self.wait_until_ready()

    def wait_until_ready(self):
        started = time.monotonic()
        while True:
            try:
                self.send_first_message()
                return
            except (OSError, ProtocolError) as error:
                has_exited = any(process.poll() is not None for process in self.processes)
                if has_exited or time.monotonic() - started > 120:
                    raise PeerError(
                        f"the broker did not start ({error}); last log line: {self.last_log_line()}"
                    ) from error
                time.sleep(0.002)

    def last_log_line(self):
        lines = self.log.read_text(encoding="utf-8", errors="replace").strip().splitlines() if self.log.exists() else []
        return lines[-1][:200] if lines else "none"

    def pids(self):
        """Returns the processes whose CPU time and memory are measured."""
        return [process.pid for process in self.processes]

    def suspend(self):
        self.wait_until_idle()
        for process in self.processes:
            process.send_signal(signal.SIGSTOP)

    def resume(self):
        for process in self.processes:
            process.send_signal(signal.SIGCONT)
        self.wait_until_idle()

    def wait_until_idle(self):
        """Waits up to 10 s until background work, such as overdue timers, takes less than a fifth of a core."""
        for _ in range(50):
            before = sum(map(host.cpu_seconds, self.pids()))
            time.sleep(0.2)
            if sum(map(host.cpu_seconds, self.pids())) - before < 0.04:
                return

    def kill(self):
        """Kills the peer's processes and their descendants."""
        for pid in reversed(process_tree(process.pid for process in self.processes if process.poll() is None)):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for process in self.processes:
            process.wait(60)
        self.processes = []

    def wipe(self):
        self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)
