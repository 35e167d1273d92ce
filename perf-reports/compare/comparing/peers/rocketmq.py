"""Apache RocketMQ and Corelane's RocketMQ listener, both driven by clients/rocketmq.

The name server and the broker run in a network namespace, because one of their ports cannot be bound to loopback only.
"""

import os
import shutil
import subprocess
import time

from testkit import packages, servers

from . import clients, parse, probes
from .kafka import Corelane
from .peer import KIB, PARTITIONS, Load, Peer, PeerError

RELEASE = "5.5.0"
CLIENT = clients.CLIENTS_DIR / "rocketmq" / "RocketLoad.java"
REBALANCE_INTERVAL = "rocketmq.client.rebalance.waitInterval"
NAME_SERVER_PORT, BROKER_PORT = 9876, 10911
BATCH_BYTES, CONSUME_BATCH = 100_000, 32
# The messages with which each workload warms up the broker and the client after the start.
WARM_UP_RECORDS = {"end-to-end": 50_000, "produce-1k": 2_000_000, "consume": 300_000, "produce-100b": 1_000_000}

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
# Make a stall delay messages, as in the other brokers, instead of rejecting them.
brokerFastFailureEnable=false
osPageCacheBusyTimeOutMills=30000
"""


class RocketMq(Peer):
    name = "rocketmq"
    baseline = "corelane-rocketmq"
    broker_port = BROKER_PORT
    recommended_settings = "flushDiskType=ASYNC_FLUSH (the default), 4 GB heap: acknowledges from the page cache"
    durable_settings = "flushDiskType=SYNC_FLUSH, 4 GB heap: fsync before each acknowledgement"
    records = {"produce-1k": (250_000, 200_000), "consume": (150_000, 150_000), "produce-100b": (700_000, 500_000)}

    def __init__(self, config, durable=False):
        super().__init__(config, durable)
        self.jars = config.work / f"rocketmq-{RELEASE}"
        self.classes = config.work / f"rocketmq-client-{packages.digest(CLIENT)}"
        self.network = f"compare-{config.port}"
        # Rebalance every 500 ms instead of every 20 s, so that a new consumer is assigned its queues promptly.
        options = ["-Xmx1g", f"-D{REBALANCE_INTERVAL}=500"]
        self.client = clients.ResidentClient(self.java(options, "RocketLoad"))
        # The client's optimizing compiler would compete with the broker for the CPU during the measurement.
        self.latency_client = clients.ResidentClient(self.java([*options, "-XX:TieredStopAtLevel=1"], "RocketLoad"))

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
            probes.rocketmq_create_topic(self.broker_port, "first", 1)
            probes.rocketmq_send(self.broker_port, "first")

    def warm_ups(self, workloads):
        """Returns nothing, because each load has its own warm-up."""
        return []

    def prepare_workload(self, workload):
        if workload != "consume":
            with probes.network_namespace(self.network):
                probes.rocketmq_create_topic(self.broker_port, workload, PARTITIONS)
            time.sleep(0.5)

    def load(self, mode, workload, records, size, argument, warm_up=None):
        topic = "produce-1k" if mode == "consume" else workload
        warm_up = self.scaled(warm_up or WARM_UP_RECORDS[workload])
        return Load(
            ["RocketLoad", f"127.0.0.1:{NAME_SERVER_PORT}", mode, topic, records, size, argument, warm_up],
            lambda text: parse.bundled_client(text, size, mode in ("latency", "timers")),
            size,
            client=self.latency_client if mode == "latency" else self.client,
            warm_up_records=warm_up,
        )

    def produce(self, workload, size):
        return self.load("produce", workload, self.record_count(workload), size, BATCH_BYTES // size)

    def consume(self):
        return self.load("consume", "consume", self.record_count("consume"), KIB, CONSUME_BATCH)

    def fixed_rate(self, topic, rate, records):
        return self.load("latency", topic, records, KIB, rate)

    def latency_warm_ups(self):
        """Returns no loads, because each load of this client begins with its own warm-up."""
        return []

    def wipe(self):
        self.client.stop()
        self.latency_client.stop()
        super().wipe()
        if os.path.exists(f"/run/netns/{self.network}"):
            subprocess.run(["ip", "netns", "delete", self.network], capture_output=True, check=False)


class CorelaneRocketMq(RocketMq):
    """Runs in a network namespace too, so that both brokers have the same client and network."""

    name = "corelane-rocketmq"
    baseline = None
    recommended_settings = "RocketMQ listener: fsync before each acknowledgement"
    broker_port = NAME_SERVER_PORT

    def __init__(self, config):
        super().__init__(config)
        self.binary = Corelane.binary
        self.broker = servers.Corelane(config.work, config.port, self.binary, Corelane.options)
        self.broker.data = self.data
        self.broker.add_listener("ROCKETMQ", self.broker_port)
        self.nodes = [self.broker]

    def version(self):
        return self.broker.version()

    def prepare(self):
        """Writes nothing, because all settings are on the command line."""

    def spawn(self):
        self.launch(["ip", "netns", "exec", self.network, *self.broker.command()])
