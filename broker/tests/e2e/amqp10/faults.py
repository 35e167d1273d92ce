"""Injects faults into three nodes behind HAProxy while AMQP 1.0 and JMS clients run, and checks what they saw.

ROUNDS   the number of faults; by default each kind once
FAULTS   the kinds to use, separated by commas; by default all
SEED     repeats the choice of faults and nodes, but not their timing
LOG_DIR  a directory that receives the logs of the nodes, of HAProxy and of the clients

A client program gets the arguments PORT USER PASSWORD, prints the events of fault_history.py, and reconnects by
itself. It stops publishing when its input is closed, and keeps consuming.
"""

import contextlib
import os
import random
import re
import shutil
import subprocess
import sys
import time

from testkit.cluster import leader_of
from testkit.environment import WORK
from testkit.haproxy import Deployment, choose_faults
from testkit.polling import TimedOut, eventually
from testkit.relay import in_background

import jms_clients
import rabbitmq_java
from fault_history import History

PROGRESS_SECONDS = 90
FAULTS = ("kill-gateway", "kill-host", "kill-coordinator", "kill-all", "pause-host", "isolate-host", "restart-all")
# The quorum queues that exist before the clients start, and the queues that JMS creates.
QUORUM_QUEUES, JMS_QUEUES = ("proton", "drained", "rabbitmq-python"), ("orders", "invoices")


def programs():
    """Returns the command of each client program, and the streams that it publishes."""
    return {
        "python": ([sys.executable, "fault_clients.py"], ("proton", "drained", "even", "odd", "rabbitmq-python")),
        "rabbitmq-java": (rabbitmq_java.command("RecoveringWorkload"), ("rabbitmq-java",)),
        "spring": (jms_clients.command("Workload"), ("topic", "delayed")),
    }


class Program:
    def __init__(self, name, command, history):
        (logs := WORK / "clients").mkdir(exist_ok=True)
        self.errors, self.events, self.history = logs / f"{name}.log", logs / f"{name}-events.log", history
        with open(self.errors, "wb") as errors:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": errors}
            self.process = subprocess.Popen(list(map(str, command)), text=True, **pipes)
        in_background(self.read_events)

    def read_events(self):
        with open(self.events, "w", buffering=1) as log:
            for line in self.process.stdout:
                log.write(f"{time.strftime('%X')} {line}")
                if line.startswith("event "):
                    self.history.add(*line.split()[1:])

    def check_alive(self):
        assert self.process.poll() is None, self.errors.read_text()[-3000:]


class Run:
    def __init__(self, deployment, seed):
        self.deployment, self.random, self.history = deployment, random.Random(seed), History()
        self.programs, self.streams = [], []

    def start(self):
        deployment, api = self.deployment, self.deployment.api
        deployment.start()
        api("PUT", "users/app", {"password": deployment.password, "tags": ""})
        api("PUT", "permissions/%2F/app", dict.fromkeys(("configure", "write", "read"), ".*"))
        for queue in QUORUM_QUEUES:
            api("PUT", f"queues/%2F/{queue}", {"durable": True, "arguments": {"x-queue-type": "quorum"}})
        for name, (command, streams) in programs().items():
            login = (deployment.amqp_port, "app", deployment.password)
            self.programs.append(Program(name, [*command, *login], self.history))
            self.streams += streams
        self.await_progress("the start")

    def inject(self, kind, role):
        time.sleep(self.random.uniform(1, 3))
        if kind == "restart":
            for node in self.deployment.nodes:
                assert node.stop() == 0, node.log_tail()
                self.deployment.heal()
        elif role == "all":
            self.deployment.kill_all()
        else:
            self.deployment.fail(victim := self.node_of(role), kind)
            self.await_progress(f"the loss of node {victim.id}")
        self.deployment.heal()
        self.await_progress("the repair")

    def node_of(self, role):
        deployment = self.deployment
        if role == "coordinator":
            return leader_of(deployment, "__share_group_state", self.random.randrange(1000))
        if role == "host":
            name = deployment.api("GET", f"queues/%2F/{self.random.choice(JMS_QUEUES)}")["node"]
            return deployment.nodes[int(re.search(r"\d+", name)[0]) - 1]
        connections = [int(server["scur"]) for server in deployment.servers()]
        return deployment.nodes[connections.index(max(connections))]

    def await_progress(self, after):
        """Waits until every stream has delivered a message that was sent after this call."""
        started_at = time.monotonic()

        def stalled():
            for each in self.deployment, *self.programs:
                each.check_alive()
            return [stream for stream in self.streams if self.history.progress[stream] <= started_at]

        eventually(lambda: not stalled(), lambda: f"progress of {stalled()} after {after}", PROGRESS_SECONDS, 0.2)
        print(f"  all streams made progress {time.monotonic() - started_at:.1f} s after {after}")

    def backlogs(self):
        queues = self.deployment.api("GET", "queues/%2F")
        return [f"left in {it['name']}: {it.get('messages')}" for it in queues if it.get("messages") != 0]

    def finish(self):
        """Waits for the remaining messages, and returns the violations."""
        for program in self.programs:
            program.process.stdin.close()
        time.sleep(2)
        with contextlib.suppress(TimedOut):
            eventually(lambda: not (self.history.missing() or self.backlogs()), timeout=PROGRESS_SECONDS, interval=1)
        for each in self.deployment, *self.programs:
            each.check_alive()
        return self.backlogs() + self.history.violations()


def main():
    seed, faults = choose_faults(FAULTS)
    run = Run(Deployment(), seed)
    try:
        run.start()
        for number, name in enumerate(faults, 1):
            print(f"round {number}: {name} at {time.strftime('%X')}")
            run.inject(*name.split("-"))
        violations = run.finish()
        print(f"{len(violations)} violations", *violations[:20], sep="\n  ")
        return bool(violations)
    finally:
        for program in run.programs:
            program.process.kill()
        run.deployment.stop()
        for stream in run.streams:
            print(f"{stream}: {dict(run.history.counts[stream])}")
        if run.programs and "LOG_DIR" in os.environ:
            shutil.copytree(WORK / "clients", os.environ["LOG_DIR"], dirs_exist_ok=True)


if __name__ == "__main__":
    sys.exit(main())
