"""Runs a load against a peer and measures CPU time, memory and disk activity."""

import os
import resource
import subprocess
import tempfile
import time

from .. import host
from .parse import ParseError
from .peer import PeerError


def cpu_seconds(pids):
    """Returns the CPU time of processes and their reaped children. Redis forks a child to rewrite its log."""
    total = 0.0
    for pid in pids:
        fields = host.read(f"/proc/{pid}/stat").rsplit(")", 1)[1].split()
        total += sum(map(int, fields[11:15])) / host.TICKS_PER_SECOND
    return total


def written_mb(pids):
    total = 0
    for pid in pids:
        for line in host.read(f"/proc/{pid}/io").splitlines():
            if line.startswith("write_bytes: "):
                total += int(line.split()[1])
    return total / 1e6


def memory_mb(pids, field="VmRSS"):
    return sum(host.memory_mb(pid, field) for pid in pids)


def execute(load):
    """Runs the load's command until it exits or `load.seconds` have passed, and returns its output."""
    environment = {**os.environ, **load.environment}
    # Output goes to a file because an unread pipe would block a long-running command.
    with tempfile.TemporaryFile() as output:
        process = subprocess.Popen(
            list(map(str, load.command)),
            stdout=output,
            stderr=subprocess.STDOUT,
            stdin=subprocess.DEVNULL,
            env=environment,
        )
        try:
            code = process.wait(load.seconds or 150)
        except subprocess.TimeoutExpired:
            process.terminate()
            try:
                process.wait(10)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            code = 0 if load.seconds else "none (timed out after 150 s)"
        finally:
            if process.poll() is None:
                process.kill()
                process.wait()
        output.seek(0)
        text = output.read().decode("utf-8", "replace")
    if code:
        lines = [line for line in text.strip().splitlines() if line.strip()]
        raise PeerError(f"the load generator failed with exit code {code}: {lines[-1][:300] if lines else 'no output'}")
    return text


def measure(peer, load, device):
    """Runs a load against a running peer and returns its metrics."""
    pids = peer.pids()
    for pid in pids:
        host.reset_peak_memory(pid)
    # Flush earlier writes, so that they are not attributed to this workload.
    os.sync()
    disk_before, written, client = device.counters(), written_mb(pids), resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu, busy, started = cpu_seconds(pids), host.busy_seconds(), time.monotonic()
    steal_timer = host.StealTimer()
    text = execute(load)
    wall, steal = time.monotonic() - started, steal_timer.metrics()
    cpu, busy = cpu_seconds(pids) - cpu, host.busy_seconds() - busy
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    client_cpu = after.ru_utime + after.ru_stime - client.ru_utime - client.ru_stime
    try:
        metrics = load.parse(load.output.read_text(encoding="utf-8") if load.output else text)
    except (ParseError, OSError, KeyError, ValueError) as error:
        raise PeerError(f"cannot parse the load generator's output: {error}") from error
    if load.count_records:
        # The load generator reported only a rate, so query the broker for the record count.
        metrics["records"] = load.count_records()
    # A client with its own warm-up phase sends more records than it times, and all of them cost CPU.
    records = metrics.get("sent", metrics["records"])
    metrics.update(
        **steal,
        wall_s=wall,
        broker_cpu_s=cpu,
        cpu_s_per_gb=cpu / (records * load.record_bytes / 1e9),
        cpu_s_per_million=cpu / (records / 1e6),
        client_cpu_s=client_cpu,
        other_cpu_s=busy - cpu - client_cpu,
        peak_mb=memory_mb(pids, "VmHWM"),
        written_mb=written_mb(pids) - written,
    )
    disk_after = device.counters()
    if disk_before and disk_after:
        metrics["device_flushes"] = disk_after["flushes"] - disk_before["flushes"]
    return metrics
