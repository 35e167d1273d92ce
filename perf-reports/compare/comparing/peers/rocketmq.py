"""Apache RocketMQ. Its own benchmark produces, and clients/rocketmq consumes and measures latency.

The name server and the broker run in a network namespace, because one of their ports cannot be bound to loopback only.
"""

import os
import pathlib
import shutil
import subprocess
import time

from . import packages, parse, probes
from .peer import END_TO_END_RATE, END_TO_END_SECONDS, KIB, PARTITIONS, PeerError, Load, Peer

RELEASE = "5.5.0"
CLIENT = pathlib.Path(__file__).resolve().parents[2] / "clients" / "rocketmq" / "RocketLoad.java"
REBALANCE_INTERVAL = "rocketmq.client.rebalance.waitInterval"
NAME_SERVER_PORT, BROKER_PORT = 9876, 10911
SENDERS, BATCH_BYTES, PRODUCE_SECONDS, WARM_UP_SECONDS = 8, 100_000, 12.5, 6

CONFIGURATION = """brokerClusterName=compare
brokerName=broker
brokerId=0
brokerIP1=127.0.0.1
brokerIP2=127.0.0.1
bindAddress=127.0.0.1
listenPort={port}
namesrvAddr=127.0.0.1:{name_server}
storePathRootDir={data}
storePathCommitLog={data}/commitlog
brokerRole=ASYNC_MASTER
flushDiskType={flush}
"""


class RocketMq(Peer):
    name = "rocketmq"
    recommended_settings = "flushDiskType=ASYNC_FLUSH (the default), 4 GB heap: acknowledges from the page cache"
    durable_settings = "flushDiskType=SYNC_FLUSH, 4 GB heap: fsync before each acknowledgement"
    # Produce workloads run for a fixed time, so only the consume workload needs a record count.
    records = {"consume": (200_000, 100_000)}

    def __init__(self, config, durable=False):
        super().__init__(config, durable)
        self.jars = config.work / f"rocketmq-{RELEASE}"
        self.classes = config.work / "rocketmq-client"
        self.network = f"compare-{config.port}"

    def set_up(self):
        if not shutil.which("ip") or os.geteuid():
            raise PeerError("creating a network namespace requires root and iproute2")
        artifacts = ("namesrv", "broker", "tools", "example")
        packages.maven(self.jars, [f"org.apache.rocketmq:rocketmq-{artifact}:{RELEASE}" for artifact in artifacts])
        compile_ = ["javac", "-cp", f"{self.jars}/*", str(CLIENT), "-d"]
        packages.create_once(self.classes, lambda staging: packages.run([*compile_, str(staging)]))

    def version(self):
        return f"Apache RocketMQ {RELEASE}"

    def java(self, heap, *arguments):
        quiet = ["-Drocketmq.client.logUseSlf4j=false", "-Dorg.apache.rocketmq.client.logLevel=ERROR"]
        java = ["ip", "netns", "exec", self.network, "java", *heap, f"-Duser.home={self.directory}", *quiet]
        return [*java, "-cp", f"{self.classes}:{self.jars}/*", *arguments]

    def wait_for_port(self):
        """Creates a new network namespace, in which all ports are free."""
        subprocess.run(["ip", "netns", "delete", self.network], capture_output=True, check=False)
        packages.run(["ip", "netns", "add", self.network])
        packages.run(["ip", "-n", self.network, "link", "set", "lo", "up"])

    def prepare(self):
        flush = "SYNC_FLUSH" if self.durable else "ASYNC_FLUSH"
        text = CONFIGURATION.format(port=BROKER_PORT, name_server=NAME_SERVER_PORT, data=self.data, flush=flush)
        (self.directory / "broker.conf").write_text(text, encoding="ascii")
        (self.directory / "names.conf").write_text(
            f"listenPort={NAME_SERVER_PORT}\nbindAddress=127.0.0.1\n", encoding="ascii"
        )

    def spawn(self):
        home = {"ROCKETMQ_HOME": str(self.directory)}
        names = "org.apache.rocketmq.namesrv.NamesrvStartup"
        broker = "org.apache.rocketmq.broker.BrokerStartup"
        jvm_options = ["-Xms4g", "-Xmx4g", "-XX:+UseG1GC", "-XX:MaxDirectMemorySize=4g", "-server"]
        self.launch(self.java(["-Xms512m", "-Xmx512m"], names, "-c", self.directory / "names.conf"), home)
        self.launch(self.java(jvm_options, broker, "-c", self.directory / "broker.conf"), home)

    def send_first_message(self):
        with probes.network_namespace(self.network):
            probes.rocketmq_create_topic(BROKER_PORT, "first", 1)
            probes.rocketmq_send(BROKER_PORT, "first")

    def warm_ups(self):
        self.prepare_workload("warm-up")
        load = self.produce("warm-up", KIB)
        load.seconds = WARM_UP_SECONDS
        yield load

    def prepare_workload(self, workload):
        if workload != "consume":
            with probes.network_namespace(self.network):
                probes.rocketmq_create_topic(BROKER_PORT, workload, PARTITIONS)
            time.sleep(1)

    def message_count(self, workload):
        with probes.network_namespace(self.network):
            return probes.rocketmq_message_count(BROKER_PORT, workload, PARTITIONS)

    def load(self, command, parse_output, size, **options):
        environment = {"ROCKETMQ_HOME": str(self.directory)}
        return Load(self.java(["-Xmx1g"], *command), parse_output, size, environment=environment, **options)

    def produce(self, workload, size):
        # BatchProducer is RocketMQ's fastest producer. It runs until it is terminated.
        sender = "org.apache.rocketmq.example.benchmark.BatchProducer"
        target = ["-n", f"127.0.0.1:{NAME_SERVER_PORT}", "-t", workload, "-s", size]
        batches = ["-b", BATCH_BYTES // size, "-w", SENDERS, "-ri", 1000]
        return self.load(
            [sender, *target, *batches],
            lambda text: parse.rocketmq(text, size),
            size,
            seconds=PRODUCE_SECONDS,
            count_records=lambda: self.message_count(workload),
        )

    def run_client(self, mode, topic, records, argument):
        command = ["RocketLoad", f"127.0.0.1:{NAME_SERVER_PORT}", mode, topic, records, KIB, argument]
        # Rebalance every 500 ms instead of every 20 s, so that a new consumer is assigned its queues promptly.
        command = [f"-D{REBALANCE_INTERVAL}=500", *command]
        return self.load(command, lambda text: parse.bundled_client(text, KIB, mode == "latency"), KIB)

    def consume(self):
        return self.run_client(
            "consume", "produce-1k", min(self.record_count("consume"), self.message_count("produce-1k")), 32
        )

    def end_to_end(self):
        return self.run_client("latency", "end-to-end", END_TO_END_RATE * END_TO_END_SECONDS, END_TO_END_RATE)

    def wipe(self):
        super().wipe()
        if os.path.exists(f"/run/netns/{self.network}"):
            subprocess.run(["ip", "netns", "delete", self.network], capture_output=True, check=False)
