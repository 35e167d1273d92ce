"""upgrade: a rolling upgrade from the binary of --upgrade-from, as in docs/operate/rolling-upgrades.md.

All flows start on the previous release, and each node has an HTTP proxy of its own release. The nodes are upgraded in
a random order. On the way, a node of each release is killed, and two nodes are rolled back: one after a kill, and one
after a planned stop. Each step deletes a user, because only a raised cluster version may record that.

The workers of the mode transactions run throughout. They must never lose an order, and their commits must be atomic
once the cluster version has been raised.

The run also fails if the cluster version can be raised beside a node of the previous release, or if that release does
not exit with the documented error once the version has been raised.
"""

import argparse
import re
import subprocess
import time
from pathlib import Path

from testkit.adapters import Http
from testkit.cluster import Node
from testkit.environment import BINARY, ROOT, unique
from testkit.ports import free_port
from testkit.relay import in_background
from testkit.servers import START_SECONDS, Server

from attempts import Attempts
from scenario import Scenario, table
from transacted_workers import TransactedWorkers

# How often `run` calls `settle`. The steps share the minutes of the run equally.
STEPS = 13
# Longer than the session timeout, so that the other nodes take over from a killed one.
OUTAGE_SECONDS = 5
# The first cluster version whose commits are atomic.
ATOMIC_COMMITS_VERSION = 28


def newest_cluster_version(binary: Path) -> int:
    [version] = re.findall(r"cluster version (\d+)", subprocess.check_output([binary, "--version"], text=True))
    return int(version)


class HttpProxy(Server):
    """The `corelane http` of a node, which starts with the node's current binary."""

    name = "http"

    def __init__(self, node: Node) -> None:
        super().__init__(node.work, free_port())
        self.node = node

    def command(self) -> list[str]:
        return [str(self.node.binary), "http", "--listen", self.address, "--server", self.node.address]


class Upgrade(Scenario):
    def __init__(self, options: argparse.Namespace) -> None:
        super().__init__(options)
        self.old, self.new = ROOT / options.upgrade_from, Path(BINARY)
        self.old_version, self.new_version = map(newest_cluster_version, (self.old, self.new))
        self.steps = 0
        self.workers = TransactedWorkers(self, Attempts(), pause_ms=50)
        self.proxies = {number: HttpProxy(node) for number, node in self.nodes.items()}
        for number, node in self.nodes.items():
            node.binary, node.http_address = self.old, self.proxies[number].address

    def run(self) -> None:
        first, second, third = self.random.sample(list(self.nodes), len(self.nodes))
        self.start_flows()
        self.install(first, self.new)
        self.crash(first, self.new)
        self.install(second, self.new)
        # Only upgraded nodes remain, so one of them is the controller when this node returns.
        self.crash(third, self.old)
        if self.new_version > self.old_version:
            output = self.broker.cli("cluster", "upgrade", check=False)
            assert f"Node {third} only supports versions up to {self.old_version}" in output, output
        self.crash(second, self.old)
        self.install(second, self.new)
        self.install(third, self.new)
        self.install(first, self.old)
        self.install(first, self.new)
        self.expect_cluster_version(self.old_version)
        # A release need not add a cluster version.
        if self.new_version > self.old_version:
            self.note(self.retry("cluster", "upgrade").strip())
            self.expect_cluster_version(self.new_version)
            self.expect_failed_rollback(first, f"supports only up to version {self.old_version}: upgrade the node")
            # By now the log records a deleted user, and 0.1.0 decodes all records before it checks the version.
            self.expect_failed_rollback(second, "malformed metadata records")
            self.crash(third, self.new)

    def start_flows(self) -> None:
        self.heal()
        for proxy in self.proxies.values():
            proxy.start()
        in_background(self.sample)
        self.start_first_flows()
        self.start_later_flows()
        self.broker.cli("topic", "create", "webhooks", "--partitions", 3)
        self.start_flow(Http, "webhooks")
        self.workers.start()
        self.expect_cluster_version(self.old_version)
        self.settle()

    def install(self, number: int, binary: Path) -> None:
        self.retry("cluster", "may-stop", number)
        self.note(f"{'upgrade' if binary == self.new else 'roll back'} node {number}")
        self.stop(self.proxies[number])
        self.stop(self.nodes[number])
        self.resume(number, binary)

    def crash(self, number: int, binary: Path) -> None:
        self.note(f"kill node {number}, and start the {'new' if binary == self.new else 'previous'} release")
        self.proxies[number].kill()
        self.nodes[number].kill()
        time.sleep(OUTAGE_SECONDS)
        self.resume(number, binary)

    def expect_failed_rollback(self, number: int, error: str) -> None:
        """Checks that the previous release refuses the node's data, and that the new one still serves it."""
        node = self.nodes[number]
        self.stop(self.proxies[number])
        self.stop(node)
        node.binary = self.old
        node.wait_for_port()
        node.spawn()
        node.process.wait(START_SECONDS)
        code, output = node.kill(), node.log_since_start()
        assert code == 1 and error in output and " is ready on " not in output, f"exit code {code}: {output}"
        self.note(f"the previous release exits on node {number} with code {code}: {output.splitlines()[-1]}")
        self.resume(number, self.new)

    def resume(self, number: int, binary: Path) -> None:
        self.nodes[number].binary = binary
        self.nodes[number].start()
        self.proxies[number].start()
        self.settle()

    def settle(self) -> None:
        """Ends a step once every client has made progress with the current mix of releases."""
        self.heal()
        self.workers.await_progress()
        self.broker.cli("user", "create", user := unique("user"))
        self.broker.cli("user", "delete", user)
        self.steps += 1
        self.wait_until(self.options.minutes * self.steps / STEPS)
        self.broker.check_alive()
        for proxy in self.proxies.values():
            proxy.check_alive()

    def expect_cluster_version(self, version: int) -> None:
        status = self.retry("cluster", "status")
        assert f"nodes, cluster version {version}\n" in status, status
        if version >= ATOMIC_COMMITS_VERSION:
            self.workers.attempts.atomic_since = min(self.workers.attempts.atomic_since, time.time())

    def drain(self) -> None:
        self.failures += self.workers.finish()
        super().drain()

    def findings(self) -> list[str]:
        return [table(*self.workers.attempts.rows())]

    def close(self) -> None:
        self.workers.stop()
        for number, proxy in self.proxies.items():
            proxy.kill()
            (self.options.out / f"http{number}.log").write_text(proxy.log_text())
        super().close()
