"""Apache Pulsar in standalone mode, driven by its Java client. One JVM holds the broker and the bookie."""

import json
import urllib.request

from testkit import packages, servers

from . import clients, parse
from .measurement import until_compiled
from .peer import KIB, PARTITIONS, Load, Peer

RELEASE = "4.2.4"
NAMESPACE, SUBSCRIPTION = "public/default", "compare"
HTTP_PORT_OFFSET = 1
# The sizes and the collector of Pulsar's launcher.
JVM_OPTIONS = ["-Xms2g", "-Xmx2g", "-XX:MaxDirectMemorySize=4g"]
JVM_OPTIONS += ["-XX:+UseZGC", "-XX:+AlwaysPreTouch", "-XX:+PerfDisableSharedMem"]
# Without these, Netty and BookKeeper fall back to slower code.
OPENED_PACKAGES = "java.io java.lang java.nio java.util.zip jdk.internal.misc jdk.internal.platform sun.net".split()
LIBRARY_OPTIONS = [
    *(f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in OPENED_PACKAGES),
    "--add-opens=java.management/sun.management=ALL-UNNAMED",
    "-Dio.netty.tryReflectionSetAccessible=true",
    "-Djava.net.preferIPv4Stack=true",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=error",
]
SINGLE_NODE = {
    "clusterName": "standalone",
    "bindAddress": "127.0.0.1",
    "advertisedAddress": "127.0.0.1",
    "allowLoopback": "true",
    "listeningInterface": "lo",
    "managedLedgerDefaultEnsembleSize": 1,
    "managedLedgerDefaultWriteQuorum": 1,
    "managedLedgerDefaultAckQuorum": 1,
    "loadBalancerEnabled": "false",
    "diskUsageThreshold": 0.99,
}
# The values of Pulsar's conf/bookkeeper.conf, which its jars lack. conf/standalone.conf would turn the sync off.
BOOKIE = {
    "journalSyncData": "true",
    "journalAdaptiveGroupWrites": "true",
    "journalMaxGroupWaitMSec": 1,
    "journalFlushWhenQueueEmpty": "false",
    "journalAlignmentSize": 4096,
    "ledgerStorageClass": "org.apache.bookkeeper.bookie.storage.ldb.DbLedgerStorage",
    "dbStorage_readAheadCacheBatchSize": 1000,
    "flushInterval": 60_000,
    "numAddWorkerThreads": 0,
    "readBufferSizeBytes": 4096,
}


class Pulsar(Peer):
    name = "pulsar"
    recommended_settings = (
        "standalone with a cluster's journal settings (the standalone default does not sync), 2 GB heap, ZGC: "
        "group commit, fsync before each acknowledgement"
    )
    is_durable_by_default = True
    java_only = True
    # On Java 17, ZGC maps the heap three times, and RSS counts each mapping.
    has_meaningful_rss = False

    def __init__(self, config):
        super().__init__(config)
        self.jars = config.work / f"pulsar-{RELEASE}"
        self.client, self.topics = None, set()

    def set_up(self):
        artifacts = [f"org.apache.pulsar:pulsar-broker:{RELEASE}", packages.JAVA_LOGGER_2]
        other_logger = "org.apache.logging.log4j:log4j-slf4j2-impl"
        # The parent POM selects the same libraries as in Pulsar's distribution.
        packages.maven(self.jars, artifacts, [other_logger], bom=f"org.apache.pulsar:pulsar:{RELEASE}")
        self.client = clients.java_clients(self.config.work, self.jars, "PulsarClients", *LIBRARY_OPTIONS)

    def version(self):
        return f"Apache Pulsar {RELEASE}"

    def prepare(self):
        self.topics.clear()
        ports = {"brokerServicePort": self.config.port, "webServicePort": self.config.port + HTTP_PORT_OFFSET}
        text = servers.properties_text(SINGLE_NODE | BOOKIE | ports)
        (self.directory / "pulsar.conf").write_text(text, encoding="ascii")

    def spawn(self):
        java = ["java", *JVM_OPTIONS, *LIBRARY_OPTIONS, "-cp", f"{self.jars}/*"]
        options = ["--config", self.directory / "pulsar.conf", "--no-functions-worker", "--no-stream-storage"]
        options += ["--metadata-dir", self.data / "metadata", "--bookkeeper-dir", self.data / "bookie"]
        self.launch([*java, "org.apache.pulsar.PulsarStandaloneStarter", *options])

    def admin(self, method, path, body=None):
        url = f"http://127.0.0.1:{self.config.port + HTTP_PORT_OFFSET}/admin/v2/{path}"
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(url, data, {"Content-Type": "application/json"}, method=method)
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60).close()

    def send_first_message(self):
        """Only waits for the namespace, which is created last, because Pulsar's startup is not measured."""
        self.admin("GET", f"namespaces/{NAMESPACE}")

    def create_topic(self, topic):
        """Creates a topic unless it exists, with the subscription that makes Pulsar keep its messages."""
        if topic not in self.topics:
            self.admin("PUT", f"persistent/{NAMESPACE}/{topic}/partitions", PARTITIONS)
            self.admin("PUT", f"persistent/{NAMESPACE}/{topic}/subscription/{SUBSCRIPTION}")
            self.topics.add(topic)
            self.wait_until_idle()

    def warm_ups(self, workloads):
        """Writes and reads 2 GB, which warms up both the broker's JVM and the client's."""
        for _ in range(4):
            yield self.java("produce", "warm-up", 1, 500_000)
            yield self.java("consume", "warm-up", 1, 500_000)
        self.delete_topic("warm-up")
        if not any(workload.probed for workload in workloads):
            yield from until_compiled(self.pids(), self.rehearsal)

    def rehearsal(self):
        yield self.java("produce", "rehearsal", 1, 400_000)
        yield self.java("consume", "rehearsal", 1, 400_000)
        self.delete_topic("rehearsal")

    def delete_topic(self, topic):
        self.admin("DELETE", f"persistent/{NAMESPACE}/{topic}/partitions?force=true")
        self.topics.remove(topic)

    def java(self, mode, topic, count, records):
        assert count == 1, "PulsarClients runs one producer or consumer"
        return self.load(mode, topic, self.scaled(records))

    def java_fixed_rate(self, topic, rate, records):
        return self.load("latency", topic, records, rate)

    def load(self, mode, topic, *arguments):
        self.create_topic(topic)
        command = ["PulsarClients", mode, f"pulsar://127.0.0.1:{self.config.port}", topic, SUBSCRIPTION, *arguments]
        return Load(command, lambda text: parse.bundled_client(text, KIB, mode == "latency"), KIB, client=self.client)
