"""The procedure of docs/operate/secure-running.md, on three nodes under acks=all traffic."""

import os
import re
import subprocess
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import Producer

from testkit.cluster import MACHINE_SETTINGS
from testkit.environment import BINARY, ROOT, WORK
from testkit.ports import free_port
from testkit.security import PASSWORD_FILE, SECRET, eventually, run_cli
from testkit.servers import Corelane, form_cluster, parse_settings, setting_options, start_all

PAGE = (ROOT / "docs/operate/secure-running.md").read_text()
FIRST_RESTART, SECOND_RESTART = (
    parse_settings(block.split()) for block in re.findall(r"```properties\n(.*?)```", PAGE, re.S)
)
SECOND_RESTART["cluster.secret.alternate.file"] = None
LAST_RESTART = dict.fromkeys(("unrestricted.access", "allow.everyone.if.no.acl.found", "cluster.secret.optional"))
PARTITIONS = range(3)
OLD_BINARY = os.environ.get("OLD_BIN")


class SecureRunningCluster(unittest.TestCase):
    """Each node has a plaintext listener on its port, through which nodes connect, and SASL on the next port."""

    def create_nodes(self):
        work = tempfile.mkdtemp(dir=WORK)
        settings = MACHINE_SETTINGS | {"cores": 1}
        self.nodes = [Corelane(work, free_port(2), settings=settings, probe=False) for _ in range(3)]
        (self.nodes[0].work / "secret").write_text(SECRET * 2)
        (self.nodes[0].work / "secret").chmod(0o600)
        form_cluster(self.nodes)
        for node in self.nodes:
            self.addCleanup(node.wipe)

    def add_sasl_listeners(self):
        for node in self.nodes:
            node.add_listener("SASL_PLAINTEXT", node.port + 1)

    def servers(self, user):
        return ",".join(f"{node.host}:{node.port + bool(user)}" for node in self.nodes)

    def run_as(self, user, line):
        """Runs a CLI command as `user`, or anonymously if that is None."""
        login = ["--sasl-user", user, "--sasl-password-file", PASSWORD_FILE] if user else []
        return run_cli(*line.split(), "-s", self.servers(user), *login)

    def cli(self, user, line):
        code, output = self.run_as(user, line)
        self.assertEqual(code, 0, output)
        return output

    def start_traffic(self, user):
        """Starts the nodes and a producer, which logs in as `self.application` whenever that changes."""
        start_all(self.nodes)
        self.cli(user, "cluster wait")
        self.cli(user, f"topic create orders --partitions {len(PARTITIONS)}")
        self.application, self.rounds, self.stopping = user, 0, threading.Event()
        self.traffic = self.enterContext(ThreadPoolExecutor()).submit(self.produce_rounds)
        self.addCleanup(self.stopping.set)
        self.assert_serving()

    def produce_rounds(self):
        """Writes one record to every partition per round, and fails if any is not acknowledged."""
        while not self.stopping.is_set():
            user = self.application
            config = {"bootstrap.servers": self.servers(user), "enable.idempotence": True, "log_level": 0}
            config |= {"reconnect.backoff.max.ms": 200, "retry.backoff.max.ms": 200, "message.timeout.ms": 50_000}
            login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256"}
            producer = Producer(config | (login | {"sasl.username": user, "sasl.password": SECRET} if user else {}))
            while not self.stopping.wait(0.02) and user == self.application:
                errors = []
                for partition in PARTITIONS:
                    value = f"{partition}-{self.rounds}"
                    producer.produce("orders", value, partition=partition, on_delivery=lambda e, _: errors.append(e))
                producer.flush(60)
                self.assertEqual(errors, [None] * len(PARTITIONS))
                self.rounds += 1

    def assert_serving(self):
        target = self.rounds + 2
        eventually(lambda: self.rounds >= target or self.traffic.done())
        if self.traffic.done():
            self.traffic.result()

    def roll(self, settings, user):
        """Restarts each node with changed settings. Every pair of nodes must serve while the third is down."""
        for node in self.nodes:
            node.stop()
            self.assert_serving()
            node.binary, node.settings = BINARY, node.settings | settings
            node.start()
            self.cli(user, "cluster wait --timeout 60")
            self.assert_serving()

    def grant(self):
        self.cli("admin", "user grant shop read,write --topic orders --group billing")
        self.cli("admin", "forward transfer --from ANONYMOUS --to admin")

    def finish(self):
        self.roll(SECOND_RESTART, "admin")
        self.roll(LAST_RESTART, "admin")
        self.stopping.set()
        self.traffic.result()
        eventually(lambda: "health: healthy" in self.run_as("admin", "status")[1])
        values = self.cli("shop", "consume orders --exit").split()
        for partition in PARTITIONS:
            received = [value for value in values if value.startswith(f"{partition}-")]
            self.assertEqual(received, [f"{partition}-{number}" for number in range(self.rounds)])
        self.assertIn("authorization failed", self.run_as("shop", "topic delete orders --yes")[1])

    def test_open_cluster_gets_logins_without_failing_a_write(self):
        self.create_nodes()
        self.start_traffic(None)
        for user in "admin", "shop":
            self.cli(None, f"user create {user} --password-file {PASSWORD_FILE}")
        self.add_sasl_listeners()
        self.roll(FIRST_RESTART, None)
        self.grant()
        self.assertIn("ANONYMOUS", self.cli("admin", "connection list ANONYMOUS"))
        self.application = "shop"
        eventually(lambda: "ANONYMOUS" not in self.cli("admin", "connection list ANONYMOUS"))
        self.finish()
        self.assertIn("authorization failed", self.run_as(None, "consume orders --exit")[1])

    def create_half_secured_nodes(self):
        """Creates nodes with SASL for all clients, but with neither an authorizer nor a secret."""
        self.create_nodes()
        self.add_sasl_listeners()
        for node in self.nodes:
            node.settings |= {
                "controller.listener.names": "PLAINTEXT",
                "inter.broker.listener.name": "PLAINTEXT",
                "bootstrap.user.name": "shop",
                "bootstrap.user.password.file": PASSWORD_FILE,
                "unrestricted.access": "all",
            }

    def check_configuration(self, node, settings):
        """Returns the result of `serve --check` with the new binary, and with changed settings."""
        options = setting_options({"log.dirs": node.data} | node.settings | settings)
        return subprocess.run([BINARY, "serve", "--check", *options], capture_output=True, text=True, cwd=node.work)

    def secure_half_secured_nodes(self):
        self.cli("shop", f"user create admin --password-file {PASSWORD_FILE}")
        settings = FIRST_RESTART | dict.fromkeys(("bootstrap.user.name", "bootstrap.user.password.file"))
        for node in self.nodes:
            result = self.check_configuration(node, settings)
            self.assertEqual(result.returncode, 0, result.stderr)
        self.roll(settings, "admin")
        self.grant()
        self.finish()

    def test_sasl_cluster_gets_an_authorizer_and_a_secret_without_failing_a_write(self):
        self.create_half_secured_nodes()
        self.start_traffic("shop")
        self.secure_half_secured_nodes()

    @unittest.skipUnless(OLD_BINARY, "needs OLD_BIN, the binary of 0.1.0")
    def test_sasl_cluster_of_the_previous_release_is_secured_by_its_upgrade(self):
        self.create_half_secured_nodes()
        for node in self.nodes:
            node.binary = ROOT / OLD_BINARY
            del node.settings["unrestricted.access"]
        self.start_traffic("shop")
        for node in self.nodes:
            result = self.check_configuration(node, {})
            self.assertEqual(result.returncode, 78, result.stderr)
            for advice in "authorizer.class.name", "cluster.secret.file", "docs/operate/secure-running.md":
                self.assertIn(advice, result.stderr)
        self.secure_half_secured_nodes()
        self.assertIn("upgraded the cluster", self.cli("admin", "cluster upgrade"))
