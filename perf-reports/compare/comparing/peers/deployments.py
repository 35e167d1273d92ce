"""Corelane and Kafka on a device with slow syncs or little bandwidth, with TLS, and as three-node clusters."""

import os
import secrets
import shutil
import time

from testkit import certificates

from . import slow_disk
from .kafka import Corelane, Kafka
from .peer import CLUSTER, PARALLEL_DISK, SATURATED_DISK, SLOW_DISK, TLS, TLS_CLUSTER

TLS_PORT_OFFSET = 2


class OnSlowDisk:
    """Mounts a slow device on the data directory."""

    deployment = SLOW_DISK
    disk = None
    delay_us = slow_disk.FLUSH_US

    def prepare(self):
        self.disk = slow_disk.SlowDisk()
        is_parallel = self.deployment != SLOW_DISK
        self.disk.mount(self.config.work, self.data, self.directory / "image", is_parallel, self.delay_us)
        self.conditions = slow_disk.calibrate(self.config.work, self.data)
        super().prepare()

    def kill(self):
        super().kill()
        if self.disk:
            self.disk.close()


class OnSaturatedDisk(OnSlowDisk):
    """Has a device without delays, whose bandwidth is limited after the warm-up."""

    deployment = SATURATED_DISK
    delay_us = 0
    disk_limit_mb_s = slow_disk.LIMIT_MB_S

    def prepare_workload(self, workload: str) -> None:
        if workload != "warm-up":
            os.sync()
            self.disk.limit_bandwidth()
            self.conditions = slow_disk.calibrate(self.config.work, self.data)


class Cluster:
    """Three nodes that replicate over their plaintext listeners."""

    deployment = CLUSTER
    node_count = 3

    def create_node(self, port):
        node = super().create_node(port)
        node.settings["min.insync.replicas"] = 2
        return node

    def addresses(self):
        return ",".join(node.address for node in self.nodes)

    def send_first_message(self):
        """Only waits for all nodes, because a cluster's startup is not measured."""
        for node in self.nodes:
            with node.client() as client:
                client.create_topic("first", 1, may_exist=True, replicas=self.node_count)

    def create_topic(self, *arguments, **options):
        super().create_topic(*arguments, **options)
        # Kafka's followers back off for a second if they learn of a partition before its leader does.
        time.sleep(1.5)


class Tls:
    """Nodes that replicate and serve the Java client over TLS. A plaintext listener serves the set-up."""

    deployment = TLS

    def create_node(self, port):
        node = super().create_node(port)
        node.add_listener("SSL", port + TLS_PORT_OFFSET)
        node.settings["inter.broker.listener.name"] = "SSL"
        return node

    def addresses(self):
        return ",".join(f"{node.host}:{node.port + TLS_PORT_OFFSET}" for node in self.nodes)

    def prepare(self):
        keystore = shutil.copy(certificates.trusted_certificate("broker"), self.directory)
        authority = shutil.copy(certificates.authority(), self.directory)
        trust = {"ssl.truststore.location": authority, "ssl.truststore.type": "PEM"}
        for node in self.nodes:
            node.settings |= trust | {"ssl.keystore.location": keystore, "ssl.keystore.type": "PEM"}
        self.java_address = self.addresses()
        self.java_settings = ["security.protocol=SSL", *(f"{name}={value}" for name, value in trust.items())]
        super().prepare()

    def warm_ups(self, workloads):
        yield from super().warm_ups(workloads)
        # The client's JVM may not have used TLS before.
        yield self.java("produce", "warm-up-tls", 1, 100_000)


class CorelaneOnSlowDisk(OnSlowDisk, Corelane):
    pass


class KafkaOnSlowDisk(OnSlowDisk, Kafka):
    pass


class CorelaneOnParallelDisk(OnSlowDisk, Corelane):
    deployment = PARALLEL_DISK


class KafkaOnParallelDisk(OnSlowDisk, Kafka):
    deployment = PARALLEL_DISK


class CorelaneOnSaturatedDisk(OnSaturatedDisk, Corelane):
    pass


class KafkaOnSaturatedDisk(OnSaturatedDisk, Kafka):
    pass


class CorelaneCluster(Cluster, Corelane):
    records = {"warm-up": (250_000, 0)}

    def prepare(self):
        secret = self.directory / "secret"
        secret.touch(0o600)
        secret.write_text(secrets.token_hex(32), encoding="ascii")
        for node in self.nodes:
            node.settings |= {"cluster": self.addresses(), "cluster.secret.file": secret}
            node.settings |= {"cores": 1, "cores.pin": "false"}
        super().prepare()


class KafkaCluster(Cluster, Kafka):
    records = {"warm-up": (2_000_000, 0), "rehearsal": (200_000, 0)}
    heap = "2g"

    def prepare(self):
        voters = ",".join(f"{number}@{node.host}:{node.port + 1}" for number, node in enumerate(self.nodes, 1))
        for number, node in enumerate(self.nodes, 1):
            node.settings |= {"node.id": number, "controller.quorum.voters": voters}
        super().prepare()


class CorelaneTls(Tls, Corelane):
    pass


class KafkaTls(Tls, Kafka):
    pass


class CorelaneTlsCluster(Tls, CorelaneCluster):
    deployment = TLS_CLUSTER


class KafkaTlsCluster(Tls, KafkaCluster):
    deployment = TLS_CLUSTER


CORELANE_DEPLOYMENTS = (CorelaneOnSlowDisk, CorelaneOnParallelDisk, CorelaneTls, CorelaneCluster, CorelaneTlsCluster)
CORELANE_DEPLOYMENTS += (CorelaneOnSaturatedDisk,)
KAFKA_DEPLOYMENTS = (KafkaOnSlowDisk, KafkaOnParallelDisk, KafkaTls, KafkaCluster, KafkaTlsCluster)
KAFKA_DEPLOYMENTS += (KafkaOnSaturatedDisk,)
