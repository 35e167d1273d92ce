"""Clients for these tests; their brokers are those of the tests of security."""

import json
import os
import pathlib
import subprocess
import tempfile
import threading

from bed import BINARY, WORK, command, eventually
from confluent_kafka import Producer

os.environ["XDG_CONFIG_HOME"] = str(WORK)


def values(node, line, given=""):
    """What a command prints with --json."""
    done = subprocess.run([BINARY, *line.split(), "--json", "-s", node.at("PLAINTEXT")], input=given, capture_output=True, text=True, timeout=90)
    assert done.returncode == 0, done.stderr
    return [json.loads(each) for each in done.stdout.splitlines()]


def value(node, line):
    return values(node, line)[0]


def run(*words):
    subprocess.run(words, check=True, capture_output=True)


def small_disk(case):
    disk = pathlib.Path(tempfile.mkdtemp(dir=WORK))
    image = disk.with_suffix(".img")
    run("mkfs.ext4", "-q", image, "400M")
    run("mount", "-o", "loop", image, disk)
    case.addCleanup(run, "umount", "--lazy", disk)
    return disk


def admin(node):
    return f"127.0.0.1:{node.broker.port + 5}"


def await_ready(nodes):
    eventually(lambda: all(command("health", "--ready", "-a", admin(node))[0] == 0 for node in nodes))


def transactional(node, name, timeout_ms=600_000):
    settings = {"transactional.id": name, "transaction.timeout.ms": timeout_ms, "linger.ms": 0, "retry.backoff.ms": 5, "log_level": 0}
    producer = Producer({"bootstrap.servers": node.at("PLAINTEXT"), **settings})
    producer.init_transactions(60)
    return producer


def leave_open(producer, topic, text):
    producer.begin_transaction()
    producer.produce(topic, text, partition=0)
    assert producer.flush(60) == 0
    return producer


class Repeated(threading.Thread):
    """Calls `step` with 0, 1, 2 until the test ends; `done` is how many have returned."""

    def __init__(self, case, step, pause=0):
        super().__init__()
        self.step, self.pause, self.done, self.ends = step, pause, 0, threading.Event()
        case.addCleanup(self.end)
        self.start()

    def run(self):
        while not self.ends.wait(self.pause):
            self.step(self.done)
            self.done += 1

    def end(self):
        assert self.is_alive() or self.ends.is_set(), "the load has failed"
        self.ends.set()
        self.join()
