"""Three workers of loadgen, each in a network namespace and with a clock of its own, load Corelane and Kafka.

The suite runs in private network and mount namespaces. It keeps the run files in RUN_FILES, if that is set.
"""

import collections
import json
import math
import os
import pathlib
import shlex
import shutil
import signal
import subprocess
import time
import unittest
from typing import Any

from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec
from testkit.environment import ROOT, TARGET, WORK, unique
from testkit.polling import eventually
from testkit.runner import serving
from testkit.servers import Corelane, ReferenceKafka, form_cluster

TOOLS = pathlib.Path(os.environ.get("TOOLS", TARGET / "release"))
WORKLOAD = ROOT / "loadgen/scenarios/openmessaging.yaml"
BROKER_HOST = "10.0.0.1"
# The name of each worker, and how far its monotonic clock is ahead, in seconds.
WORKERS = {"worker-0": 0, "worker-1000": 1000, "worker-2000": 2000}
REMOTE_SHELL = shlex.join(["sh", "-c", 'exec ip netns exec "$0" unshare --time --fork --monotonic "${0#*-}" "$@"'])


def setUpModule() -> None:
    commands = ["mount -t tmpfs tmpfs /run", "ip link set lo up", "ip link add hub up type bridge"]
    commands.append(f"ip address add {BROKER_HOST}/24 dev hub")
    for number, name in enumerate(WORKERS, 2):
        commands += [
            f"ip netns add {name}",
            f"ip link add {name} up master hub type veth peer eth0 netns {name}",
            f"ip -n {name} address add 10.0.0.{number}/24 dev eth0",
            f"ip -n {name} link set eth0 up",
        ]
    for command in commands:
        subprocess.run(command.split(), check=True)


def pids(worker: str) -> list[int]:
    return [int(pid) for pid in subprocess.check_output(["ip", "netns", "pids", worker]).split()]


class Run:
    """A coordinator with the three workers."""

    def __init__(self, address: str, *arguments: str, **variables: str) -> None:
        self.path = WORK / f"{unique()}.json"
        command = [TOOLS / "loadgen", *arguments, "--server", address, "--json", self.path]
        command += [f"--worker={name}" for name in WORKERS]
        command += ["--remote-shell", REMOTE_SHELL, "--remote-loadgen", TOOLS / "loadgen"]
        print(f"\n{shlex.join(map(str, command))}", flush=True)
        self.process = subprocess.Popen(command, env=os.environ | variables)

    def finish(self, code: int = 0) -> Any:
        assert self.process.wait(300) == code, f"exit code {self.process.returncode}"
        return json.loads(self.path.read_text())

    def page(self) -> str:
        page = self.path.with_suffix(".html")
        subprocess.run([TOOLS / "perf-reports", "render", self.path, "--out", page], check=True)
        return page.read_text()


def corelane_nodes(count: int) -> list[Corelane]:
    work = WORK / unique()
    nodes = [Corelane(work, 9092 + number, host=BROKER_HOST, probe=False) for number in range(count)]
    for node in nodes:
        node.settings |= {"cores": 1, "cores.pin": "false"}
    form_cluster(nodes)
    return nodes


class MergedResults(unittest.TestCase):
    def test_three_corelane_nodes(self) -> None:
        nodes = corelane_nodes(3)
        with serving(*nodes):
            options = [f"--pid={node.pid}" for node in nodes]
            self.check("corelane", nodes[0].address, *options, "--set", "replication_factor=3")

    def test_kafka(self) -> None:
        address = f"{BROKER_HOST}:9092"
        listeners = "PLAINTEXT://:9092,CONTROLLER://127.0.0.1:9093"
        kafka = ReferenceKafka(WORK, 9092, {"listeners": listeners, "advertised.listeners": f"PLAINTEXT://{address}"})
        with serving(kafka):
            self.check("kafka", address, f"--pid={kafka.pid}")

    def check(self, broker: str, address: str, *options: str) -> None:
        samples = WORK / unique()
        samples.mkdir()
        arguments = ["scenario", str(WORKLOAD), "--warmup=15", "--set", "seconds=20", f"--note=broker={broker}"]
        run = Run(address, *arguments, *options, LOADGEN_SAMPLES=str(samples))
        file = run.finish()
        if directory := os.environ.get("RUN_FILES"):
            shutil.copy(run.path, f"{directory}/{broker}.json")
        self.check_counts(file, address)
        self.check_percentiles(file, samples)
        for worker in file["workers"]:
            self.assertTrue(all(worker["records"]), "every worker should produce and consume")
            offset_ms = WORKERS[worker["name"]] * 1000
            self.assertLessEqual(abs(worker["clock_offset_ms"] - offset_ms), worker["clock_error_ms"])
        self.assertIn("clock error", run.page())

    def check_counts(self, file: Any, address: str) -> None:
        """Compares the counts with the offsets that librdkafka reads."""
        admin = AdminClient({"bootstrap.servers": address})
        topics = [topic for topic in admin.list_topics(timeout=30).topics.values() if topic.topic.startswith("loadgen")]
        ends = {
            TopicPartition(topic.topic, number): OffsetSpec.latest() for topic in topics for number in topic.partitions
        }
        offsets = {"producers": sum(end.result().offset for end in admin.list_offsets(ends).values()), "consumers": 0}
        for group in admin.list_consumer_groups().result().valid:
            (committed,) = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group.group_id)]).values()
            offsets["consumers"] += sum(partition.offset for partition in committed.result().topic_partitions)
        for index, part in enumerate(file["parts"]):
            records, warmup = part["results"]["records"], part["results"].get("warmup_records", 0)
            print(f"{part['name']}: {records} + {warmup} in the warm-up; the broker has {offsets[part['name']]}")
            self.assertEqual(records + warmup, offsets[part["name"]])
            self.assertEqual(records, sum(interval["records"] for interval in part["intervals"]))
            self.assertEqual(records, sum(worker["records"][index] for worker in file["workers"]))

    def check_percentiles(self, file: Any, samples: pathlib.Path) -> None:
        """Compares every point of the merged distributions with the sorted samples of all workers."""
        raw_ms = collections.defaultdict(list)
        for log in samples.iterdir():
            for index, name, ns, count in map(str.split, log.read_text().splitlines()):
                raw_ms[int(index), name] += [int(ns) / 1e6] * int(count)
        for index, part in enumerate(file["parts"]):
            (latency,) = part["latencies"]
            values = sorted(raw_ms[index, latency["name"]])
            self.assertEqual([len(values)] * 2, [latency["count"], part["results"]["records"]])
            for percent, merged_ms in latency["spectrum"]:
                exact_ms = values[max(math.ceil(percent / 100 * len(values)), 1) - 1]
                if percent in (50, 99, 100):
                    print(f"{latency['name']} p{percent:g}: {merged_ms} ms merged, {exact_ms} ms raw")
                # A histogram keeps whole microseconds and three significant digits.
                self.assertAlmostEqual(merged_ms, exact_ms, delta=0.001 + exact_ms / 1000, msg=f"p{percent}")


class Faults(unittest.TestCase):
    def setUp(self) -> None:
        (self.node,) = corelane_nodes(1)
        self.addCleanup(self.node.wipe)
        self.node.start()

    def start(self, *options: str) -> Run:
        run = Run(self.node.address, "produce", "--partitions=3", *options)
        self.addCleanup(run.process.wait)
        self.addCleanup(run.process.kill)
        eventually(lambda: all(map(pids, WORKERS)), "the workers")
        time.sleep(2)
        return run

    def expect_no_workers(self) -> None:
        eventually(lambda: not any(map(pids, WORKERS)), "the end of the workers", timeout=15)

    def test_workers_end_when_the_coordinator_is_killed_or_silent(self) -> None:
        for how in signal.SIGKILL, signal.SIGSTOP:
            self.start("--rate=300", "--seconds=600").process.send_signal(how)
            self.expect_no_workers()

    def test_hung_worker_fails_the_run(self) -> None:
        run = self.start("--rate=300", "--seconds=600")
        hung = pids("worker-1000")
        for pid in hung:
            os.kill(pid, signal.SIGSTOP)
        try:
            file = run.finish(code=1)
        finally:
            for pid in set(hung) & set(pids("worker-1000")):
                os.kill(pid, signal.SIGCONT)
        self.assertEqual([worker["lost"] for worker in file["workers"]], [None, "it was silent for 10 s", None])
        self.assertIn("worker worker-1000 was lost", run.page())
        self.expect_no_workers()

    def test_saturated_workers_mark_the_run(self) -> None:
        run = self.start("--seconds=4", "--fresh", "--codec=gzip", "--pin=0")
        self.assertTrue(all("fully busy" in worker["warning"] for worker in run.finish()["workers"]))
        self.assertIn("fully busy", run.page())
