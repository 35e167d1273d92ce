"""Injects faults into three nodes behind HAProxy while both Java clients run Workload.java, and checks what they saw.

ROUNDS   the number of faults; by default each kind once
FAULTS   the kinds to use, separated by commas; by default all
SEED     repeats the choice of faults and nodes, but not their timing
LOG_DIR  a directory that receives the logs of the nodes, of HAProxy and of the clients
"""

import contextlib
import os
import pathlib
import random
import shutil
import subprocess
import sys
import time

from testkit import packages, rocketmq
from testkit.cluster import coordinator_of, leader_of
from testkit.environment import WORK
from testkit.haproxy import Deployment, choose_faults
from testkit.polling import TimedOut, eventually
from testkit.relay import in_background
from testkit.remoting import Client, now_ms

from history import History

# A lost unlock delays a queue by the lease of 60 s, and by up to 20 s until its next owner rebalances.
PROGRESS_SECONDS = 120
FAULTS = (
    "kill-gateway",
    "kill-leader",
    "kill-coordinator",
    "kill-all",
    "pause-gateway",
    "pause-coordinator",
    "isolate-coordinator",
    "restart-all",
)


class Application:
    """Workload.java on one release of the client. Each of its two groups has the name of its topic."""

    def __init__(self, deployment, release, prefix="java"):
        self.deployment, self.name, self.history = deployment, f"{prefix}{release[0]}", History()
        self.ordered, self.mixed = f"{self.name}-ordered", f"{self.name}-mixed"
        with contextlib.closing(Client(deployment.rocketmq_port, user="admin", secret=deployment.password)) as admin:
            for name in self.ordered, self.mixed:
                admin.create_topic(name, 4).ok()
                deployment.cli("user", "grant", "app", "read,write", "--topic", name, "--group", name)
        classes = packages.javac(rocketmq.jars(release), pathlib.Path(__file__).with_name("Workload.java"))
        (logs := WORK / "clients" / self.name).mkdir(parents=True)
        options = [f"-Drocketmq.namesrv.addr={deployment.name_servers}", f"-Duser.home={logs}"]
        command = rocketmq.java(classes, "Workload", self.name, "app", deployment.password, options=options)
        self.errors, self.events = logs / "errors.log", logs / "events.log"
        with open(self.errors, "wb") as errors:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True)
        in_background(self.read_events)

    def read_events(self):
        with open(self.events, "w", buffering=1) as log:
            for line in self.process.stdout:
                log.write(line)
                if line.startswith("event "):
                    _, time_ms, kind, stream, number = line.split()
                    self.history.add(int(time_ms), kind, stream, int(number))

    def command(self, line):
        print(line, file=self.process.stdin, flush=True)

    def check_alive(self):
        assert self.process.poll() is None, self.errors.read_text()[-3000:]

    def unresolved(self):
        """Describes the half messages that the broker still holds or has parked."""
        state = self.deployment.json("half", "list", self.mixed)
        problems = [f"unresolved: {state[name]} {name}" for name in ("undecided", "pending") if state[name]]
        is_parked = f"{self.mixed}-half-parked" in self.deployment.cli("topic", "list")
        return problems + ["unresolved: half messages were parked"] * is_parked

    def report(self):
        """Waits for the remaining messages, prints the counts and any violations, and returns whether there were none."""
        history = self.history
        eventually(lambda: history.counts["finished"], "the end of the producers", PROGRESS_SECONDS)
        with contextlib.suppress(TimedOut):
            eventually(lambda: not history.missing() and not self.unresolved(), timeout=PROGRESS_SECONDS, interval=1)
        violations = self.unresolved() + history.violations()
        repeated = history.counts["consumed"] - len(history.times["consumed"])
        print(f"{self.name}: {dict(history.counts)}, {repeated} redeliveries, {len(violations)} violations")
        for violation in violations[:20]:
            print(f"  VIOLATION {violation}")
        return not violations


class Run:
    def __init__(self, deployment, applications, seed):
        self.deployment, self.applications, self.random = deployment, applications, random.Random(seed)

    def run(self, faults):
        try:
            self.run_rounds(faults)
        finally:
            for application in self.applications:
                application.command("finish")
            results = [application.report() for application in self.applications]
        return all(results)

    def run_rounds(self, faults):
        self.await_progress("the start")
        for number, name in enumerate(faults, 1):
            print(f"round {number}: {name} at {time.strftime('%X')}")
            # Queues change their owners around the time of the fault, and the node that returned last gets a client.
            self.random.choice(self.applications).command("replace")
            time.sleep(self.random.uniform(0, 2))
            self.inject(*name.split("-"))
            self.deployment.heal()
            self.await_progress("the repair")

    def inject(self, kind, role):
        """Starts a fault, and returns when it should end."""
        if kind == "restart":
            for node in self.deployment.nodes:
                assert node.stop() == 0, node.log_tail()
                self.deployment.heal()
        elif role == "all":
            self.deployment.kill_all()
        else:
            victim = self.node_of(role)
            self.deployment.fail(victim, kind)
            self.await_progress(f"the loss of node {victim.id}")

    def node_of(self, role):
        deployment, application = self.deployment, self.random.choice(self.applications)
        if role == "coordinator":
            return coordinator_of(deployment, application.ordered)
        if role == "leader":
            # Every node leads a queue of each topic, but only one sends the check-backs.
            return leader_of(deployment, "__half_checks")
        connections = [int(server["scur"]) for server in deployment.servers("rocketmq")]
        return deployment.nodes[connections.index(max(connections))]

    def await_progress(self, after):
        """Waits until every stream has delivered a message that was sent after this call."""
        started_ms = now_ms()

        def stalled():
            for each in self.deployment, *self.applications:
                each.check_alive()
            return [f"{each.name} {stream}" for each in self.applications for stream in each.history.stalled(started_ms)]

        eventually(lambda: not stalled(), lambda: f"progress of {stalled()} after {after}", PROGRESS_SECONDS, 0.2)
        print(f"  all streams made progress {(now_ms() - started_ms) / 1000:.1f} s after {after}")


def main():
    seed, faults = choose_faults(FAULTS)
    deployment, applications = Deployment(), []
    try:
        deployment.start()
        for release in rocketmq.OLDER_RELEASE, rocketmq.RELEASE:
            applications.append(Application(deployment, release))
        return 0 if Run(deployment, applications, seed).run(faults) else 1
    finally:
        for application in applications:
            application.process.kill()
        deployment.stop()
        if applications and "LOG_DIR" in os.environ:
            shutil.copytree(WORK / "clients", os.environ["LOG_DIR"], dirs_exist_ok=True)


if __name__ == "__main__":
    sys.exit(main())
