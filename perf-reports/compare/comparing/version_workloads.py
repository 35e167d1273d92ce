"""The workloads that only `versions` runs. Each measures a cost together with its baseline, and reports the ratio."""

import json
import subprocess
import time

from . import host
from .workloads import KIB, MILLION, PARTITIONS, FreshTopicWorkload

# (metric, heading, decimal places)
COLUMNS = [
    ("second_cpu_s_per_gb", "second pass, CPU s/GB", 2),
    ("baseline_cpu_s_per_gb", "baseline, CPU s/GB", 2),
    ("cpu_ratio", "CPU against the baseline", 2),
    ("baseline_disk_mb", "baseline, MB read from the disk", 0),
]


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


WORKLOADS = [
    FirstRead("first-read", "First read of old data, against a read from the page cache"),
    ManyPartitions("many-partitions", "Produce full batches to 5,000 partitions, against 6"),
]
