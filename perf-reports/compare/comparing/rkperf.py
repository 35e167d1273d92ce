"""Builds and runs rkperf, the librdkafka load client, and measures the broker while it runs."""

import json
import subprocess
import time

from . import host
from .script import COMPARE_DIR


class Rkperf:
    """The rkperf binary in a work directory.

    A `load` is rkperf's argument list without the broker address: [mode, topic, ...]. See rkperf.c.
    """

    def __init__(self, work):
        self.binary, self.device = work / "rkperf", host.Device(work)

    def build(self):
        source = COMPARE_DIR / "rkperf.c"
        subprocess.run(["cc", "-O2", "-o", self.binary, source, "-lrdkafka", "-lpthread"], check=True)

    def command(self, broker, load):
        mode, topic, *rest = load
        return [str(self.binary), mode, f"127.0.0.1:{broker.port}", topic, *map(str, rest)]

    def measure(self, broker, load, records, size, prefix=()):
        """Runs a load of `records` records of `size` bytes. Returns rkperf's results plus broker and disk usage."""
        pid, command = broker.pid, [*prefix, *self.command(broker, load)]
        host.reset_peak_memory(pid)
        disk_before, cpu_before, busy_before = self.device.counters(), host.cpu_seconds(pid), host.busy_seconds()
        started, steal_timer = time.monotonic(), host.StealTimer()
        result = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False)
        wall_s, steal = time.monotonic() - started, steal_timer.metrics()
        if result.returncode:
            raise RuntimeError(f"{' '.join(command)}: exit code {result.returncode}: {result.stderr.strip()}")
        metrics = json.loads(result.stdout.strip().splitlines()[-1])
        if metrics["errors"] or metrics["n"] < records:
            progress = f"{metrics['n']} of {records} records, {metrics['errors']} errors"
            raise RuntimeError(f"{' '.join(command)}: {progress}: {result.stderr.strip()}")
        if load[0] == "consume":
            # In consume mode rkperf measures no latency and prints zeros.
            metrics = {name: value for name, value in metrics.items() if not name.endswith("_ms")}
        cpu_s, busy_s = host.cpu_seconds(pid) - cpu_before, host.busy_seconds() - busy_before
        metrics.update(
            **steal,
            wall_s=wall_s,
            broker_cpu_s=cpu_s,
            cpu_s_per_gb=cpu_s / (records * size / 1e9),
            cpu_s_per_million=cpu_s / (records / 1e6),
            other_cpu_s=busy_s - cpu_s - metrics["client_cpu_s"],
            peak_mb=host.memory_mb(pid, "VmHWM"),
            command=" ".join(map(str, ["rkperf", load[0], "BROKER", *load[1:]])),
        )
        disk_after = self.device.counters()
        if disk_before and disk_after:
            metrics["device_flushes"] = disk_after["flushes"] - disk_before["flushes"]
            metrics["device_written_mb"] = (disk_after["written_bytes"] - disk_before["written_bytes"]) / 1e6
        return metrics
