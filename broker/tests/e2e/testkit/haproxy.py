"""Runs the files of deploy/haproxy on loopback. Only their addresses and ports are replaced."""

import collections
import csv
import os
import pathlib
import random
import re
import shutil
import subprocess

import requests

from .cluster import MACHINE_SETTINGS, Cluster
from .environment import BINARY, ROOT, TIMEOUT, WORK, unique
from .network import Network
from .polling import eventually
from .ports import free_port
from .servers import start_all

FILES = ROOT / "deploy/haproxy"
ADDRESS = re.compile(r"(10\.0\.0\.1\d|127\.0\.0\.1):(\d+)")


def choose_faults(known):
    """Returns the seed and the sequence of faults that the variables SEED, FAULTS and ROUNDS select."""
    kinds = os.environ.get("FAULTS", ",".join(known)).split(",")
    assert set(kinds) <= set(known), f"invalid FAULTS: expected some of {known}"
    rounds, seed = int(os.environ.get("ROUNDS", len(kinds))), int(os.environ.get("SEED", random.randrange(1 << 32)))
    print(f"SEED={seed}")
    random.Random(seed).shuffle(kinds)
    return seed, [kinds[number % len(kinds)] for number in range(rounds)]


class Deployment(Cluster):
    def __init__(self):
        super().__init__(3, secure=False)
        self.network, self.haproxy = Network(self.nodes), None
        self.password, self.password_file = unique("password"), WORK / "password"
        self.password_file.write_text(self.password)
        (WORK / "rocketmq-keys").write_text(f"admin={self.password}\napp={self.password}\n")
        # The local port for each address in the files.
        self.ports = collections.defaultdict(free_port)
        for number, node in enumerate(self.nodes, 1):
            self.configure_node(number, node)
        self.amqp_port, self.rocketmq_port = self.ports["10.0.0.10:5672"], self.ports["10.0.0.10:9876"]
        self.name_servers = f"127.0.0.1:{self.rocketmq_port}"

    def login_options(self):
        return ["--sasl-user", "admin", "--sasl-password-file", self.password_file]

    def localize(self, text):
        return ADDRESS.sub(lambda address: f"127.0.0.1:{self.ports[address[0]]}", text)

    def configure_node(self, number, node):
        node.id, host = number, f"10.0.0.1{number}"
        text = self.localize((FILES / f"node{number}.properties").read_text())
        settings = dict(line.split("=", 1) for line in text.splitlines() if line and not line.startswith("#"))
        # The port that the other nodes know belongs to a proxy.
        proxy_port = self.ports[f"{host}:9092"]
        self.network.add_proxy(node, proxy_port)
        settings["listeners"] = settings["listeners"].replace(f":{proxy_port}", f":{node.port}")
        settings |= dict.fromkeys(("cluster.secret.file", "bootstrap.user.password.file"), self.password_file)
        settings["rocketmq.credentials.file"] = WORK / "rocketmq-keys"
        node.settings = settings | MACHINE_SETTINGS | {"log.dirs": node.data}

    def start(self):
        text = (FILES / "haproxy.cfg").read_text()
        text = re.sub(
            r"(10\.0\.0\.1\d)(:\d+ check port) (\d+)",
            lambda server: f"{server[1]}{server[2]} {self.ports[f'{server[1]}:{server[3]}']}",
            text,
        )
        if os.geteuid() != 0:
            text = re.sub(r"(?m)^ +(user|group) .*$", "", text)
        (WORK / "haproxy.cfg").write_text(self.localize(text))
        with open(WORK / "haproxy.log", "wb") as log:
            command = ["haproxy", "-db", "-f", WORK / "haproxy.cfg"]
            self.haproxy = subprocess.Popen(command, stdout=log, stderr=log)
        self.heal()

    def fail(self, victim, kind):
        """Starts the fault "kill", "pause" or "isolate" on one node."""
        if kind == "isolate":
            for node in self.nodes:
                if node is not victim:
                    self.network.cut(victim, node)
        else:
            victim.kill() if kind == "kill" else victim.pause()

    def kill_all(self):
        # Pausing them first makes the crashes simultaneous.
        for node in self.nodes:
            node.pause()
        for node in self.nodes:
            node.kill()

    def heal(self):
        """Ends all faults, and waits until all replicas are in sync and HAProxy uses every node."""
        self.network.heal()
        start_all([node for node in self.nodes if not node.is_serving])
        eventually(lambda: not self.health_problem(), lambda: f"a healthy cluster: {self.health_problem()}", 4 * TIMEOUT)

    def health_problem(self):
        self.check_alive()
        command = [BINARY, "cluster", "wait", "--timeout", "10", "-s", self.address, *self.login_options()]
        waited = subprocess.run(command, capture_output=True, text=True, check=False)
        if waited.returncode != 0:
            return f"`cluster wait` failed: {waited.stdout}{waited.stderr}"
        states = [server["status"] for server in self.servers()]
        return None if states == ["UP"] * 3 else f"HAProxy reports {states}"

    def servers(self, backend="amqp"):
        """Returns HAProxy's statistics for each node of a backend."""
        page = requests.get(f"http://127.0.0.1:{self.ports['127.0.0.1:8404']}/;csv", timeout=TIMEOUT).text
        rows = csv.DictReader(page.removeprefix("# ").splitlines())
        return [row for row in rows if row["pxname"] == backend and row["svname"].startswith("node")]

    def api(self, method, path, body=None):
        """Sends a management request through HAProxy as the administrator, and returns its JSON body."""
        url = f"http://127.0.0.1:{self.ports['10.0.0.10:15672']}/api/{path}"
        response = requests.request(method, url, json=body, auth=("admin", self.password), timeout=TIMEOUT)
        assert response.ok, f"{method} {path}: {response.status_code} {response.text}"
        return response.json() if response.content else None

    def check_alive(self):
        assert self.haproxy.poll() is None, (WORK / "haproxy.log").read_text()[-3000:]
        super().check_alive()

    def stop(self):
        """Ends all processes, and copies their logs to LOG_DIR if that is set."""
        for node in self.nodes:
            node.kill()
        if self.haproxy:
            self.haproxy.kill()
            self.haproxy.wait()
        if "LOG_DIR" in os.environ:
            (directory := pathlib.Path(os.environ["LOG_DIR"])).mkdir(parents=True, exist_ok=True)
            shutil.copy(WORK / "haproxy.log", directory)
            for node in self.nodes:
                shutil.copy(node.log, directory / f"node{node.id}.log")
