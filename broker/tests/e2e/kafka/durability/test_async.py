"""Checks that idempotent producers carry on after crashes with durability=async, and what they lose."""

import contextlib
import os
import subprocess
import time
import unittest

from drivers import JAVA, PARTITIONS, PYTHON, Workload, java_config

from testkit.cases import Broker
from testkit.disks import small_disk
from testkit.environment import NODES, TIMEOUT, unique
from testkit.polling import eventually

# A frozen file system can block a whole io_uring reactor, which would then acknowledge nothing.
SETTINGS = {"durability": "async", "io.backend": "epoll", "commit.log.bytes": "8MiB", "free.bytes.min": "16MiB"}


@unittest.skipIf(os.geteuid() != 0, "mounting a file system needs root")
class AsyncDurability(unittest.TestCase):
    def setUp(self):
        self.broker = Broker(settings=SETTINGS)
        for node in self.broker.nodes:
            node.data = small_disk(self) / "data"
        self.addCleanup(self.broker.destroy)
        self.broker.start()
        self.workloads = []
        for name, command, settings in [
            ("java", JAVA, java_config(self.broker)),
            ("librdkafka", PYTHON, self.broker.kafka_config()),
            ("franz-go", [os.environ["FRANZ_WORKLOAD"]], self.broker.kafka_config()),
        ]:
            self.broker.cli("topic", "create", topic := unique(name), "-p", len(PARTITIONS), "--replicas", NODES)
            self.workloads.append(Workload(command, topic, settings))
            self.addCleanup(self.workloads[-1].process.kill)
        self.await_progress()

    def metric(self, name):
        return sum(node.metric(name) for node in self.broker.nodes)

    def await_progress(self):
        """Waits until each partition has acknowledged and delivered further records."""
        for kind in ("acked", "read"):
            for workload in self.workloads:
                for partition in PARTITIONS:
                    count = len(workload.events(kind, partition))
                    what = f"'{kind}' in {workload.topic}-{partition}"
                    eventually(lambda: len(workload.events(kind, partition)) > count, what, 3 * TIMEOUT)

    def crash(self, nodes):
        """Kills nodes whose disks have stalled for longer than they acknowledge early, and restarts them."""
        with contextlib.ExitStack() as stack:
            disks = [node.data.parent for node in nodes]
            for disk in disks:
                stack.callback(subprocess.run, ["fsfreeze", "--unfreeze", disk], check=True)
            for freezing in [subprocess.Popen(["fsfreeze", "--freeze", disk]) for disk in disks]:
                freezing.wait()
            time.sleep(0.3)
            for node in nodes:
                node.process.kill()
        for node in nodes:
            node.kill()
        self.broker.start()
        self.await_progress()

    def count_lost(self, workload):
        """Checks the order of a topic and what was consumed, and returns how many acknowledged records it lacks."""
        lost = 0
        for partition in PARTITIONS:
            acked, read = (set(workload.events(kind, partition)) for kind in ("acked", "read"))
            dump = self.broker.cli("consume", workload.topic, "-p", partition, "--exit", "--format", r"%o %v\n")
            stored = [tuple(map(int, line.split())) for line in dump.splitlines()]
            numbers = [number for _, number in stored]
            self.assertEqual(numbers, sorted(set(numbers)), "duplicated or reordered records")
            self.assertEqual(read - set(stored), set(), "consumed records have disappeared")
            lost += len({number for _, number in acked} - set(numbers))
        return lost

    def test_producers_continue_after_a_loss(self):
        gaps = 0
        for _ in range(8):
            self.crash(self.broker.nodes)
            self.assertGreater(self.metric("corelane_async_unclean_stop"), 0)
            gaps += self.metric("corelane_async_sequence_gaps_total")
            if all(lost := [self.count_lost(workload) for workload in self.workloads]):
                break
        self.assertTrue(all(lost), f"not every producer has lost records: {lost}")
        self.assertGreaterEqual(gaps, len(self.workloads))

    def test_clean_stops_and_a_crash_of_one_replica_lose_nothing(self):
        self.assertGreater(self.metric("corelane_async_batches_total"), 0)
        for node in self.broker.nodes:
            node.stop()
        self.broker.start()
        self.await_progress()
        self.assertEqual(self.metric("corelane_async_unclean_stop"), 0)
        for node in self.broker.nodes if NODES > 1 else []:
            self.crash([node])
        self.assertEqual([self.count_lost(workload) for workload in self.workloads], [0, 0, 0])
