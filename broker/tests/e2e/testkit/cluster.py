"""A standalone node or a cluster with listeners for several protocols, sized for a test."""

import json
import os
import shutil
import subprocess
import sys
import tempfile

from .certificates import authority, trusted_certificate
from .environment import BINARY, NODES, SECURE, SHARDS, TIMEOUT, WORK, shards_of, unique
from .ports import free_port
from .servers import Corelane, form_cluster, properties_text, start_all

AMQP_PROTOCOLS = ("AMQP", "MANAGEMENT")
# These let several nodes share one busy machine.
MACHINE_SETTINGS = {
    "cores": shards_of(1),
    "cores.pin": "false",
    "auto.shard.balance.enable": "false" if os.environ.get("PLACEMENT") == "spread" else None,
    "commit.log.bytes": 32 << 20,
    "storage.volatile": "true",
    # Short enough for failover tests, and long enough that a busy machine does not cause a failover. Many shards
    # on few cores need the defaults.
    "broker.session.timeout.ms": None if SHARDS else 3000,
    "controller.quorum.fetch.timeout.ms": None if SHARDS else 1500,
}


class Node(Corelane):
    """A node with a Kafka listener on `port`, an admin listener, and a listener for each of `protocols`."""

    def __init__(self, secure, protocols=AMQP_PROTOCOLS):
        super().__init__(tempfile.mkdtemp(dir=WORK), free_port(), settings=MACHINE_SETTINGS, probe=False)
        ports = {name: free_port() for name in ("AMQP", "MANAGEMENT", "MQTT", "STOMP", "ROCKETMQ")}
        self.amqp_port, self.management_port, self.mqtt_port, self.stomp_port, self.rocketmq_port = ports.values()
        self.admin_port, self.mqtt_websocket_port = free_port(), self.mqtt_port
        self.name_server_port = self.rocketmq_port
        suffix = "s" if secure else ""
        self.amqp_url = f"amqp{suffix}://127.0.0.1:{self.amqp_port}"
        self.management_url = f"http{suffix}://127.0.0.1:{self.management_port}"
        self.settings |= {
            "listeners": f"{'SASL_SSL' if secure else 'PLAINTEXT'}://{self.address}",
            "admin.listener": f"127.0.0.1:{self.admin_port}",
            "group.initial.rebalance.delay.ms": 0,
        }
        for name in protocols:
            self.add_listener(name + suffix.upper(), ports[name])

    def add_listener(self, name, port):
        super().add_listener(name, port)
        if name.startswith("ROCKETMQ"):
            # Otherwise a stop would wait for the clients that a test has left open.
            self.settings.setdefault("rocketmq.drain.interval.ms", 0)


class Cluster:
    """One or more nodes. If `secure`, they use TLS, SASL and an authorizer, and have no guest user."""

    def __init__(self, nodes=NODES, settings=None, secure=SECURE, protocols=AMQP_PROTOCOLS):
        self.nodes, self.secure = [Node(secure, protocols) for _ in range(nodes)], secure
        self.user, self.password = ("admin", unique("password")) if secure else ("guest", "guest")
        self.password_file, shared = self.nodes[0].work / "password", {}
        form_cluster(self.nodes)
        if secure:
            self.password_file.write_text(self.password)
            shared = secure_settings(self.password_file)
            shared["cluster.secret.file"] = self.password_file if nodes > 1 else None
        if secure and "ROCKETMQ" in protocols:
            # Spare keys save tests from waiting for a reload of the file. Every secret is `password`.
            self.spare_access_keys = [unique("user") for _ in range(200)]
            shared["rocketmq.credentials.file"] = self.credentials_file = self.nodes[0].work / "credentials"
            secrets = dict.fromkeys([self.user, *self.spare_access_keys], self.password)
            self.credentials_file.write_text(properties_text(secrets))
        for number, node in enumerate(self.nodes, 1):
            node.settings |= {"node.id": number, "cores": shards_of(number)} | shared | (settings or {})

    def start(self):
        """Starts or resumes the nodes that are not serving, and waits until the cluster is healthy."""
        start_all(down := [node for node in self.nodes if not node.is_serving])
        if down and len(self.nodes) > 1:
            self.cli("cluster", "wait", "--timeout", 2 * TIMEOUT)
        return self

    def destroy(self):
        for node in self.nodes:
            node.kill()
        for node in self.nodes:
            if os.environ.get("SHOW_LOGS"):
                print(f"--- {node.address}\n{node.log_text()}", file=sys.stderr)
            shutil.rmtree(node.work)

    def check_alive(self):
        for node in self.nodes:
            node.check_alive()

    @property
    def address(self):
        """The Kafka addresses of the nodes that are serving, separated by commas."""
        return ",".join(node.address for node in self.nodes if node.is_serving)

    def kafka_config(self):
        """Returns the settings with which confluent-kafka connects as the administrator."""
        security = {"security.protocol": "SASL_SSL", "sasl.mechanism": "SCRAM-SHA-256"}
        security |= {"sasl.username": self.user, "sasl.password": self.password}
        return {"bootstrap.servers": self.address} | (
            security | {"ssl.ca.location": authority()} if self.secure else {}
        )

    def login_options(self):
        if not self.secure:
            return []
        return ["--tls-ca", authority(), "--sasl-user", self.user, "--sasl-password-file", self.password_file]

    def cli(self, *args, stdin="", check=True):
        """Runs `corelane ARGS` as the administrator, and returns its stdout, followed by its stderr if it fails."""
        command = [BINARY, *args, "-s", self.address, *self.login_options()]
        result = subprocess.run(map(str, command), input=stdin, capture_output=True, text=True, timeout=3 * TIMEOUT)
        assert not check or result.returncode == 0, result.stdout + result.stderr
        return result.stdout + (result.stderr if result.returncode else "")

    def json(self, *args):
        """Runs `corelane ARGS --json` and returns the value that it prints."""
        return json.loads(self.cli(*args, "--json"))


def leader_of(cluster, topic, partition=0):
    """Returns the node that leads a partition, whose index is taken modulo the number of partitions."""
    partitions = cluster.json("topic", "describe", topic)["partitions"]
    return cluster.nodes[partitions[partition % len(partitions)]["leader"] - 1]


def coordinator_of(cluster, group):
    """Returns the node that coordinates a group. Like Kafka, it uses Java's String.hashCode."""
    total = sum(ord(letter) * 31**power for power, letter in enumerate(reversed(group)))
    return leader_of(cluster, "__consumer_offsets", abs((total + 2**31) % 2**32 - 2**31))


def secure_settings(password_file, host="127.0.0.1"):
    """Returns the settings for TLS, an authorizer, and a superuser named admin."""
    return {
        "ssl.keystore.location": trusted_certificate("broker", host),
        "ssl.truststore.location": authority(),
        "authorizer.class.name": "StandardAuthorizer",
        "super.users": "User:admin",
        "bootstrap.user.name": "admin",
        "bootstrap.user.password.file": password_file,
    }
