"""CLI and client helpers."""

import json
import os
import subprocess
import threading
import time

from confluent_kafka import AcknowledgeType, Producer, ShareConsumer

from testkit.environment import BINARY, WORK
from testkit.security import eventually, run_cli

os.environ["XDG_CONFIG_HOME"] = str(WORK)


def cli_json_lines(node, line, stdin=""):
    """Runs a CLI command with --json and returns the values that it printed."""
    result = subprocess.run(
        [BINARY, *line.split(), "--json", "-s", node.address("PLAINTEXT")],
        input=stdin,
        capture_output=True,
        text=True,
        timeout=90,
    )
    assert result.returncode == 0, result.stderr
    return [json.loads(row) for row in result.stdout.splitlines()]


def cli_json(node, line):
    return cli_json_lines(node, line)[0]


def run(*args):
    subprocess.run(args, check=True, capture_output=True)


def await_ready(nodes):
    eventually(lambda: all(run_cli("health", "--ready", "-a", node.admin_address)[0] == 0 for node in nodes))


def transactional(node, name, timeout_ms=600_000):
    settings = {
        "transactional.id": name,
        "transaction.timeout.ms": timeout_ms,
        "linger.ms": 0,
        "retry.backoff.ms": 5,
        "log_level": 0,
    }
    producer = Producer({"bootstrap.servers": node.address("PLAINTEXT"), **settings})
    producer.init_transactions(60)
    return producer


def leave_open(producer, topic, text):
    """Begins a transaction, writes one record and returns the producer without committing."""
    producer.begin_transaction()
    producer.produce(topic, text, partition=0)
    assert producer.flush(60) == 0
    return producer


def share_consumer(node, group, topic):
    settings = {"group.id": group, "share.acknowledgement.mode": "explicit", "log_level": 0}
    consumer = ShareConsumer({"bootstrap.servers": node.address("PLAINTEXT"), **settings})
    consumer.subscribe([topic])
    return consumer


def settle(node, group, topic, count, outcome="REJECT"):
    """Acknowledges `count` deliveries of a share group with the same outcome, and leaves the group."""
    deadline = time.monotonic() + 60
    with share_consumer(node, group, topic) as consumer:
        while count > 0:
            assert time.monotonic() < deadline, f"{group} is missing {count} deliveries"
            for message in consumer.poll(0.2):
                consumer.acknowledge(message, AcknowledgeType[outcome])
                count -= 1
            consumer.commit_sync()


class BackgroundLoop(threading.Thread):
    """Calls `step` with 0, 1, 2, ... until the test ends. `done` counts the completed calls."""

    def __init__(self, case, step, pause=0):
        super().__init__()
        self.step, self.pause, self.done, self.stopping = step, pause, 0, threading.Event()
        case.addCleanup(self.stop)
        self.start()

    def run(self):
        while not self.stopping.wait(self.pause):
            self.step(self.done)
            self.done += 1

    def stop(self):
        assert self.is_alive() or self.stopping.is_set(), "the background load failed"
        self.stopping.set()
        self.join()
