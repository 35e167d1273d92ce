"""Runs the files of deploy/haproxy on loopback. Only their addresses and ports are replaced."""

import collections
import csv
import os
import pathlib
import re
import subprocess
import sys

import requests

from network import Network

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "pika"))
import harness

FILES = pathlib.Path(__file__).resolve().parents[4] / "deploy/haproxy"
ADDRESS = re.compile(r"(10\.0\.0\.1\d|127\.0\.0\.1):(\d+)")
# The settings that the harness adds, so that three nodes fit on one busy machine.
MACHINE_SETTINGS = (
    "log.dirs",
    "cores",
    "cores.pin",
    "commit.log.bytes",
    "storage.volatile",
    "broker.session.timeout.ms",
    "controller.quorum.fetch.timeout.ms",
)


class Deployment:
    def __init__(self):
        self.nodes = [harness.Node(secure=False) for _ in range(3)]
        self.network, self.haproxy = Network(self.nodes), None
        self.password, self.password_file = harness.unique("password"), harness.WORK / "password"
        self.password_file.write_text(self.password)
        # The local port for each address in the files.
        self.ports = collections.defaultdict(harness.free_port)
        for number, node in enumerate(self.nodes, 1):
            self.configure_node(number, node)
        self.amqp_port = self.ports["10.0.0.10:5672"]

    def localize(self, text):
        return ADDRESS.sub(lambda address: f"127.0.0.1:{self.ports[address[0]]}", text)

    def configure_node(self, number, node):
        node.id, host = number, f"10.0.0.1{number}"
        text = self.localize((FILES / f"node{number}.properties").read_text())
        settings = dict(line.split("=", 1) for line in text.splitlines() if line and not line.startswith("#"))
        # The port that the other nodes know belongs to a proxy.
        proxy_port = self.ports[f"{host}:9092"]
        self.network.add_proxy(node, proxy_port)
        settings["listeners"] = settings["listeners"].replace(f":{proxy_port}", f":{node.kafka_port}")
        settings |= dict.fromkeys(("cluster.secret.file", "bootstrap.user.password.file"), self.password_file)
        node.settings = settings | {name: node.settings[name] for name in MACHINE_SETTINGS}

    def start(self):
        text = (FILES / "haproxy.cfg").read_text()
        text = re.sub(
            r"(10\.0\.0\.1\d)(:\d+ check port) (\d+)",
            lambda server: f"{server[1]}{server[2]} {self.ports[f'{server[1]}:{server[3]}']}",
            text,
        )
        if os.geteuid() != 0:
            text = re.sub(r"(?m)^ +(user|group) .*$", "", text)
        (harness.WORK / "haproxy.cfg").write_text(self.localize(text))
        with open(harness.WORK / "haproxy.log", "wb") as log:
            command = ["haproxy", "-db", "-f", harness.WORK / "haproxy.cfg"]
            self.haproxy = subprocess.Popen(command, stdout=log, stderr=log)
        self.heal()

    def heal(self):
        """Ends all faults, and waits until all replicas are in sync and HAProxy uses every node."""
        self.network.heal()
        for node in self.nodes:
            if not node.is_serving:
                node.resume() if node.is_paused else node.spawn()
        for node in self.nodes:
            node.wait_until_ready()
        harness.eventually(self.is_healthy, "a healthy cluster", 4 * harness.TIMEOUT)

    def is_healthy(self):
        self.check_alive()
        servers = ",".join(node.kafka_address for node in self.nodes)
        command = [harness.BINARY, "cluster", "wait", "--timeout", "10", "-s", servers]
        command += ["--sasl-user", "admin", "--sasl-password-file", self.password_file]
        environment = {name: value for name, value in os.environ.items() if name != "CORELANE_BIN"}
        if subprocess.run(command, capture_output=True, env=environment, check=False).returncode != 0:
            return False
        return [server["status"] for server in self.servers()] == ["UP"] * 3

    def servers(self):
        """Returns HAProxy's statistics for the AMQP port of each node."""
        page = requests.get(f"http://127.0.0.1:{self.ports['127.0.0.1:8404']}/;csv", timeout=harness.TIMEOUT).text
        rows = csv.DictReader(page.removeprefix("# ").splitlines())
        return [row for row in rows if row["pxname"] == "amqp" and row["svname"].startswith("node")]

    def api(self, method, path, body=None):
        """Sends a management request through HAProxy as the administrator, and returns its JSON body."""
        url = f"http://127.0.0.1:{self.ports['10.0.0.10:15672']}/api/{path}"
        response = requests.request(method, url, json=body, auth=("admin", self.password), timeout=harness.TIMEOUT)
        assert response.ok, f"{method} {path}: {response.status_code} {response.text}"
        return response.json() if response.content else None

    def check_alive(self):
        assert self.haproxy.poll() is None, (harness.WORK / "haproxy.log").read_text()[-3000:]
        for node in self.nodes:
            node.check_alive()

    def stop(self):
        for node in self.nodes:
            node.kill()
        if self.haproxy:
            self.haproxy.kill()
            self.haproxy.wait()
