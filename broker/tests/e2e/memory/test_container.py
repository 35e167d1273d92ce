"""A node with default settings survives a backlog of many times its container's memory, and its readers.

BACKLOG_MB is the size of the backlog. The tests need root.
"""

import concurrent.futures
import itertools
import os
import subprocess
import sys
import threading
import time
import unittest

import confluent_kafka
from testkit.containers import Container
from testkit.environment import WORK, log
from testkit.polling import eventually
from testkit.ports import free_port
from testkit.servers import Corelane

MIB = 1 << 20
LIMIT_BYTES = 512 * MIB
BACKLOG_BYTES = int(os.environ.get("BACKLOG_MB", "5000")) * 10**6
RECORD_BYTES = 16_000
PARTITIONS = 6
# The `batch.size` of each topic's producer. Small batches pass through the commit log, and large ones bypass it.
BATCH_BYTES = {"small": 16_384, "large": 1_000_000}
READERS = 4
# The longest time that a producer may wait for an acknowledgement, or a reader for a record, on a busy machine.
STALL_SECONDS_MAX = 30
NOISE = os.urandom(RECORD_BYTES + 65_521)
# Takes the given number of bytes as fast as the kernel supplies them.
NEIGHBOR = "import mmap, sys; mmap.mmap(-1, int(sys.argv[1]), mmap.MAP_PRIVATE | mmap.MAP_POPULATE)"


def value(topic, partition, offset):
    start = offset * PARTITIONS % 65_521
    stamp = f"{topic}-{partition}@{offset}:".encode()
    return stamp + NOISE[start : start + RECORD_BYTES - len(stamp)]


class Writer:
    """An idempotent producer whose records are a function of their topic, partition and offset."""

    def __init__(self, node, topic):
        self.node, self.topic, self.ends, self.errors, self.slowest_seconds = node, topic, [0] * PARTITIONS, [], 0
        settings = {"enable.idempotence": True, "batch.size": BATCH_BYTES[topic], "linger.ms": 20}
        settings |= {"bootstrap.servers": node.address, "message.timeout.ms": STALL_SECONDS_MAX * 1000}
        self.producer = confluent_kafka.Producer(settings | {"log_level": 2})

    def on_delivery(self, error, message):
        self.slowest_seconds = max(self.slowest_seconds, message.latency() or 0)
        if error:
            self.errors.append(error)

    def write(self, total_bytes):
        """Produces about `total_bytes` in runs of 1 MB per partition, and waits for the acknowledgements."""
        for _ in range(max(1, total_bytes // 10**6)):
            partition = self.ends.index(min(self.ends))
            for _ in range(10**6 // RECORD_BYTES + 1):
                record = value(self.topic, partition, self.ends[partition])
                self.producer.produce(self.topic, record, partition=partition, on_delivery=self.on_delivery)
                self.ends[partition] += 1
            self.wait_for_all_but(2000)
        self.wait_for_all_but(0)

    def wait_for_all_but(self, records):
        while len(self.producer) > records and not self.errors:
            self.producer.poll(0.1)
            self.node.check_alive()
        assert not self.errors, f"{self.topic}: {self.errors[0]}"


class SmallContainer(unittest.TestCase):
    def start(self, limit_bytes):
        self.container = Container(self, limit_bytes)
        # Buffered writes put the most pressure on the container.
        settings = {"storage.segment.writes": "buffered", "commit.bypass.min.bytes": 524_288}
        self.node = Corelane(WORK, free_port(), settings=settings | {"admin.listener": f"127.0.0.1:{free_port()}"})
        self.addCleanup(self.node.wipe)
        self.node.start(self.container.prefix)
        with self.node.client() as client:
            for topic in BATCH_BYTES:
                client.create_topic(topic, PARTITIONS)
        self.writers = [Writer(self.node, topic) for topic in BATCH_BYTES]
        self.pool = concurrent.futures.ThreadPoolExecutor(READERS + len(self.writers))
        self.addCleanup(self.pool.shutdown)
        self.started = time.monotonic()

    def finish_step(self, what):
        seconds, self.started = time.monotonic() - self.started, time.monotonic()
        container, slowest = self.container, max(writer.slowest_seconds for writer in self.writers)
        log(
            f"{what} in {seconds:.1f} s; {container.anonymous_bytes // MIB} MiB anonymous, "
            f"{container.page_cache_bytes // MIB} MiB page cache; slowest acknowledgement so far {slowest:.1f} s"
        )
        self.assertEqual(container.oom_kills, 0, f"a process was killed for lack of memory: {what}")
        self.node.check_alive()

    def write(self, total_bytes):
        list(self.pool.map(lambda writer: writer.write(total_bytes // len(self.writers)), self.writers))
        self.finish_step(f"wrote {total_bytes // 10**6} MB")

    def ends(self):
        return {(writer.topic, index): end for writer in self.writers for index, end in enumerate(writer.ends)}

    def read(self, starts, ends):
        """Checks every record from `starts` to at least `ends`, which map a topic and a partition to an offset."""
        settings = {"group.id": "unused", "enable.auto.commit": False, "fetch.queue.backoff.ms": 10}
        consumer = confluent_kafka.Consumer(settings | {"bootstrap.servers": self.node.address})
        positions = dict(starts)
        try:
            consumer.assign([confluent_kafka.TopicPartition(*key, offset) for key, offset in starts.items()])
            while any(positions[key] < end for key, end in ends.items()):
                self.node.check_alive()
                for message in eventually(lambda: consumer.consume(500, 0.1), "records", STALL_SECONDS_MAX, 0):
                    self.assertIsNone(message.error())
                    key = message.topic(), message.partition()
                    self.assertEqual(message.offset(), positions[key], key)
                    self.assertTrue(message.value() == value(*key, positions[key]), f"{key}: {positions[key]} differs")
                    positions[key] += 1
        finally:
            consumer.close()

    def read_while_writing(self, meanwhile=lambda: None):
        """Has each reader check the whole backlog while the writers continue, and then checks the new records."""
        backlog, is_read = self.ends(), threading.Event()

        def keep_writing(writer):
            for writes in itertools.count(1):
                writer.write(4 * 10**6)
                if is_read.wait(0.25):
                    return writes

        def read_backlog(reader):
            # The readers start at different offsets and wrap around, so that they compete for the page cache.
            middle = {key: end * reader // READERS for key, end in backlog.items()}
            self.read(middle, backlog)
            self.read(dict.fromkeys(backlog, 0), middle)

        writing = [self.pool.submit(keep_writing, writer) for writer in self.writers]
        try:
            reading = self.pool.map(read_backlog, range(READERS))
            meanwhile()
            list(reading)
        finally:
            is_read.set()
        self.assertGreater(min(writer.result() for writer in writing), 1, "a producer waited for the readers")
        self.read(backlog, self.ends())
        written = (sum(self.ends().values()) - sum(backlog.values())) * RECORD_BYTES
        self.finish_step(f"read the backlog {READERS} times and wrote {written // 10**6} MB")

    def run_neighbor(self, size_bytes):
        subprocess.run([*self.container.prefix, sys.executable, "-c", NEIGHBOR, str(size_bytes)], check=True)

    def test_backlog_and_its_readers_fit_into_512_mib(self):
        self.assertGreater(BACKLOG_BYTES, 1.5 * LIMIT_BYTES, "a smaller backlog may fit into memory")
        self.start(LIMIT_BYTES)
        self.write(BACKLOG_BYTES)
        self.assertGreater(self.node.metric("corelane_commit_log_bypassed_bytes_total"), 0)
        self.read_while_writing()

    def test_cached_backlog_yields_to_a_neighbor_and_to_a_lowered_limit(self):
        self.start(2048 * MIB)
        self.write(800 * MIB)
        # The neighbor fits only if the backlog leaves memory.
        self.read_while_writing(lambda: self.run_neighbor(1500 * MIB))
        self.container.set_limit(LIMIT_BYTES)
        self.finish_step("lowered the limit")
        self.write(600 * MIB)
        self.read_while_writing()
