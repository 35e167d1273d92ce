"""The workloads that only `versions` runs."""

import collections
import contextlib
import json
import os
import subprocess
import time

from testkit.servers import Corelane

from . import host, script
from .peers import parse
from .workloads import KIB, MILLION, PARTITIONS, STEADY_READS, FreshTopicWorkload

# (metric, heading, decimal places)
COLUMNS = [
    ("second_cpu_s_per_gb", "second pass, CPU s/GB", 2),
    ("baseline_cpu_s_per_gb", "baseline, CPU s/GB", 2),
    ("cpu_ratio", "CPU against the baseline", 2),
    ("baseline_disk_mb", "baseline, MB read from the disk", 0),
    ("first_mb_s", "MB/s in the first second", 1),
    ("first_move_s", "seconds until the first move", 1),
    ("last_move_s", "seconds until the last move", 1),
    ("moves", "moves", 0),
    ("late_moves", "moves after 10 s", 0),
    ("zero_copy_percent", "zero-copy % of fetched bytes", 0),
    ("lag_s", "consumer lag, seconds", 1),
    ("write_amplification", "disk bytes/payload byte", 2),
    ("device_mb_s", "device: MB/s", 0),
    ("device_writes_s", "device: writes/s", 0),
]
# The totals of a load after `s` seconds.
Progress = collections.namedtuple("Progress", "s records moves")


def combine(first, second, baseline):
    return {
        **first,
        "second_cpu_s_per_gb": second["cpu_s_per_gb"],
        "baseline_cpu_s_per_gb": baseline["cpu_s_per_gb"],
        "cpu_ratio": first["cpu_s_per_gb"] / baseline["cpu_s_per_gb"],
    }


class FirstRead(FreshTopicWorkload):
    """Reads a topic three times after a restart. The baseline is the third pass, which should not read the disk."""

    # By default, librdkafka pauses for up to a second whenever it has prefetched 64 MB.
    options = ["queued.max.messages.kbytes=1048576", "queued.min.messages=1000000"]

    def sample(self, testbed, variant, round_index):
        broker, topic, records = testbed.broker(variant), self.topic(variant, round_index), testbed.scaled(4 * MILLION)
        testbed.fill(broker, topic, records)
        broker.stop()
        host.evict(broker.data)
        broker.start()
        time.sleep(2)
        load = ["consume", topic, records, PARTITIONS, *self.options]
        first, second = (testbed.rkperf.measure(broker, load, records, KIB) for _ in range(2))
        read_before = host.disk_bytes(broker.pid)[0]
        sample = combine(first, second, testbed.rkperf.measure(broker, load, records, KIB))
        sample["baseline_disk_mb"] = (host.disk_bytes(broker.pid)[0] - read_before) / 1e6
        with broker.client() as client:
            client.delete_topics([topic])
        time.sleep(1.5)
        return sample


class ManyPartitions(FreshTopicWorkload):
    """Produces 128 KiB batches to 5,000 new partitions, and then to the same again. The baseline has 6 partitions."""

    partitions = 5000

    def run(self, testbed, broker, variant, topic):
        with broker.client() as client:
            client.create_topic(f"{topic}-few", PARTITIONS)
            baseline, first, second = (self.produce(testbed, broker, name) for name in (f"{topic}-few", topic, topic))
            client.delete_topics([f"{topic}-few"])
        return combine(first, second, baseline)

    @staticmethod
    def produce(testbed, broker, topic):
        run_file = testbed.work / "loadgen.json"
        target = ["--bootstrap", f"127.0.0.1:{broker.port}", "--topic", topic, "--pid", str(broker.pid)]
        load = ["--records", str(testbed.scaled(4 * MILLION)), "--size", str(KIB), "--json", run_file]
        subprocess.run([testbed.loadgen, "produce", *target, *load], check=True, stdout=subprocess.DEVNULL)
        results = json.loads(run_file.read_text(encoding="utf-8"))["parts"][0]["results"]
        return {"MB_s": results["value_mb_per_s"], "cpu_s_per_gb": results["broker_cpu_s_per_gb"]}


class SaturatedOwner(FreshTopicWorkload):
    """Produces small batches to one topic, while each shard is limited to a share of a core.

    The limit lets a small machine run the shards as if each had a slow core of its own. MB/s is the rate after the time
    within which the topic should be spread.
    """

    partitions, producers, core_share = 16, 8, 0.15
    spread_seconds, seconds, sample_seconds = 10, 30, 0.25
    options = ["acks=all", "linger.ms=5", "batch.size=16384", "queue.buffering.max.kbytes=1024"]

    def run(self, testbed, broker, variant, topic):
        command = testbed.rkperf.command(broker, ["produce", topic, 100 * MILLION, KIB, 0, *self.options])
        with contextlib.ExitStack() as cleanup:
            cleanup.enter_context(host.limited_threads(broker.pid, "shard-", self.core_share))
            client, moves_before = cleanup.enter_context(broker.client()), self.count_moves(broker)
            for _ in range(self.producers):
                cleanup.callback(cleanup.enter_context(subprocess.Popen(command)).kill)
            started, samples = time.monotonic(), [Progress(0, 0, 0)]
            while samples[-1].s < self.seconds:
                time.sleep(self.sample_seconds)
                records = sum(client.offsets(topic, range(self.partitions), -1))
                samples.append(Progress(time.monotonic() - started, records, self.count_moves(broker) - moves_before))
        return self.summarize(samples)

    @staticmethod
    def count_moves(broker):
        return broker.metric("corelane_partition_move_pause_seconds_count")

    def summarize(self, samples):
        def at(seconds):
            return next(sample for sample in samples if sample.s >= seconds)

        def mb_s(first, last):
            return (last.records - first.records) * KIB / 1e6 / (last.s - first.s)

        settled, last = at(self.spread_seconds), samples[-1]
        times = [after.s for before, after in zip(samples, samples[1:]) if after.moves > before.moves]
        sample = {"MB_s": mb_s(settled, last), "first_mb_s": mb_s(samples[1], at(samples[1].s + 1))}
        sample |= {"moves": last.moves, "late_moves": last.moves - settled.moves}
        return sample | ({"first_move_s": times[0], "last_move_s": times[-1]} if times else {})


@contextlib.contextmanager
def new_broker(testbed, variant, topic, prefix=()):
    """Yields a new broker with the binary and options of a variant, and with one empty topic."""
    shared = testbed.broker(variant)
    settings = {"admin.listener": f"127.0.0.1:{shared.port + 3}"}
    broker = Corelane(testbed.work, shared.port + 2, shared.binary, shared.options, settings)
    broker.wipe()
    try:
        with broker.start(prefix).client() as client:
            client.create_topic(topic, PARTITIONS)
        yield broker
    finally:
        broker.wipe()


class MinuteBehind(FreshTopicWorkload):
    """Produces at a fixed rate to a new broker. A consumer starts a minute later, and reads at the same rate.

    The measurement begins when the consumer reaches the records that were produced after its start. MB/s is the rate
    of the consumer. CPU time includes the kernel's workers, and is per GB produced.
    """

    bytes_per_second, lag_seconds, seconds = 50_000_000, 60, 30
    options = ["acks=all", "linger.ms=5", "batch.size=16384"]
    counters = ("appended", "fetch_read", "fetch_zero_copy")

    def sample(self, testbed, variant, round_index):
        lag_seconds, seconds = (max(1, each * testbed.scale) for each in (self.lag_seconds, self.seconds))
        produce = ["produce", self.name, 100 * MILLION, KIB, self.bytes_per_second // KIB, *self.options]
        consume = ["consume", self.name, 100 * MILLION, PARTITIONS, *STEADY_READS]
        throttled = ["env", f"RKPERF_READ_BYTES_S={self.bytes_per_second}"]
        with new_broker(testbed, variant, self.name) as broker, contextlib.ExitStack() as cleanup:
            for prefix, load in ([], produce), (throttled, consume):
                script.spawn(cleanup, [*prefix, *testbed.rkperf.command(broker, load)])
                time.sleep(lag_seconds)
            before, cpu, workers = self.totals(broker), host.cpu_seconds(broker.pid), host.kernel_workers_cpu_seconds()
            time.sleep(seconds)
            cpu = host.cpu_seconds(broker.pid) - cpu + host.increase(workers, host.kernel_workers_cpu_seconds())
            after, peak_mb = self.totals(broker), host.memory_mb(broker.pid, "VmHWM")
        produced, fetched, spliced = (after[name] - before[name] for name in self.counters)
        if not produced or not fetched:
            raise RuntimeError(f"{self.name}: {produced:.0f} bytes were produced and {fetched:.0f} fetched")
        return {
            "MB_s": fetched / 1e6 / seconds,
            "zero_copy_percent": 100 * spliced / fetched,
            "lag_s": (after["appended"] - after["fetch_read"]) / (produced / seconds),
            "cpu_s_per_gb": cpu / (produced / 1e9),
            "peak_mb": peak_mb,
        }

    def totals(self, broker):
        return {name: broker.metric(f"corelane_{name}_bytes_total") for name in self.counters}


class DiskBound(FreshTopicWorkload):
    """Produces 16 KiB batches from 32 idempotent producers to a new broker whose cgroup limits its writes.

    The commit logs reach their full size during the warm-up. The device's rates are those of the whole disk. They show
    whether the limit was reached, and whether writes escaped it, as the kernel's own writeback does with cgroup v1.
    """

    warm_up_seconds, seconds = 8, 10
    options = f"--threads 32 --idempotent --in-flight 5 --batch-bytes 16384 --linger-ms 5 --size {KIB}".split()

    def __init__(self, name, title, limit, unit):
        super().__init__(name, title)
        self.limit, self.unit = limit, unit

    def sample(self, testbed, variant, round_index):
        device = host.Device(testbed.work)
        if not device.name:
            raise RuntimeError(f"{self.name}: {testbed.work} is not on a block device; choose another --work")
        # The writeback of earlier samples would count toward the device's rates.
        os.sync()
        limited = host.limited_writes([host.read(f"/sys/block/{device.name}/dev").strip()], self.limit, self.unit)
        with limited as prefix, new_broker(testbed, variant, self.name, prefix) as broker:
            self.produce(testbed, broker, self.warm_up_seconds)
            started, before, written = time.monotonic(), device.counters(), host.disk_bytes(broker.pid)[1]
            sample = self.produce(testbed, broker, self.seconds)
            elapsed, after = time.monotonic() - started, device.counters()
            return sample | {
                "write_amplification": (host.disk_bytes(broker.pid)[1] - written) / (sample["records"] * KIB),
                "device_mb_s": (after["written_bytes"] - before["written_bytes"]) / 1e6 / elapsed,
                "device_writes_s": (after["writes"] - before["writes"]) / elapsed,
                "peak_mb": host.memory_mb(broker.pid, "VmHWM"),
            }

    def produce(self, testbed, broker, seconds):
        run_file = testbed.work / "loadgen.json"
        target = ["--bootstrap", broker.address, "--topic", self.name, "--json", run_file]
        load = [*self.options, "--seconds", str(max(1, seconds * testbed.scale))]
        subprocess.run([testbed.loadgen, "produce", *target, *load], check=True, stdout=subprocess.DEVNULL)
        try:
            return parse.loadgen(run_file.read_text(encoding="utf-8"), KIB)
        except parse.ParseError as error:
            raise RuntimeError(f"{self.name}: {error}") from error


WORKLOADS = [
    FirstRead("first-read", "First read of old data, against a read from the page cache"),
    ManyPartitions("many-partitions", "Produce full batches to 5,000 partitions, against 6"),
    SaturatedOwner("saturated-owner", "Produce to one topic on shards that are limited to 15% of a core"),
    MinuteBehind("minute-behind", "Consume a minute behind a producer at 50 MB/s"),
    DiskBound("disk-bound", "Produce 16 KiB batches to a disk that is limited to 100 MB/s", 100_000_000, "bps"),
    DiskBound("iops-bound", "Produce 16 KiB batches to a disk that is limited to 500 writes/s", 500, "iops"),
]
