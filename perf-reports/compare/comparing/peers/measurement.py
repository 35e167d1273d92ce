"""Runs a load against a peer and measures CPU time, memory and disk activity."""

import contextlib
import os
import resource
import statistics
import subprocess
import tempfile
import time

from .. import host
from . import broker_metrics
from .clients import remove_timer_slack
from .host_probe import BLOCK_BYTES, HostProbe
from .parse import ParseError
from .peer import LOAD_TIMEOUT_SECONDS, PeerError

JIT_THREADS = ("C1 CompilerThre", "C2 CompilerThre")
# A JVM is warm once compiling takes less than this share of its CPU time.
WARM_JIT_SHARE, REHEARSALS_MAX = 0.1, 6
PAGE_REPORTING_TIMEOUT_SECONDS = 40


def cpu_seconds(pids):
    """Returns the CPU time of processes and their reaped children. Redis forks a child to rewrite its log."""
    total = 0.0
    for pid in pids:
        fields = host.read(f"/proc/{pid}/stat").rsplit(")", 1)[1].split()
        total += host.cpu_seconds(pid) + sum(map(int, fields[13:15])) / host.TICKS_PER_SECOND
    return total


def jit_seconds(pids):
    return sum(host.threads_cpu_seconds(pid, name) for pid in pids for name in JIT_THREADS)


def until_compiled(pids, rehearsal):
    """Yields the loads of `rehearsal()` until the JVMs `pids` are warm, at most REHEARSALS_MAX times.

    A rehearsal must create and delete its topic. Both invalidate compiled code, which a sample would otherwise pay for.
    """
    for _ in range(REHEARSALS_MAX):
        cpu, jit = cpu_seconds(pids), jit_seconds(pids)
        yield from rehearsal()
        # The difference is negative if the JVM has ended an idle compiler thread.
        if 0 <= jit_seconds(pids) - jit < WARM_JIT_SHARE * (cpu_seconds(pids) - cpu):
            return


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
    """Runs a load and its check without measuring them."""
    run_command(load)
    if load.check:
        run_command(load.check)


def run_command(load, on_warmed_up=lambda: None):
    """Runs the load's command and returns its output. A resident client calls `on_warmed_up` once it is ready."""
    if load.client:
        return load.client.run(load.command[1:], on_warmed_up)
    environment = {**os.environ, **load.environment}
    # Output goes to a file because an unread pipe would block a long-running command.
    with tempfile.TemporaryFile() as output:
        process = subprocess.Popen(
            list(map(str, load.command)),
            stdout=output,
            stderr=subprocess.STDOUT,
            stdin=subprocess.DEVNULL,
            env=environment,
            preexec_fn=remove_timer_slack,
        )
        try:
            code = process.wait(LOAD_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            code = f"none (timed out after {LOAD_TIMEOUT_SECONDS} s)"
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


@contextlib.contextmanager
def in_background(load):
    """Runs `load`, unless it is None, for the duration of the block. Raises PeerError if it ends before the block."""
    if load is None:
        yield
        return
    options = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, "env": os.environ | load.environment}
    with subprocess.Popen(list(map(str, load.command)), **options) as process:
        try:
            yield
            if process.poll() is not None:
                raise PeerError(f"the background load ended early with exit code {process.returncode}")
        finally:
            process.kill()


class Counters:
    """The cumulative resource usage of a broker, its clients and the host at one instant."""

    def __init__(self, pids, device, resident_client=None):
        self.kernel, self.page_reports = host.kernel_workers_cpu_seconds(), host.page_reports()
        self.wakeups = {thread: count for pid in pids for thread, count in host.wakeups(pid).items()}
        self.switches, self.read_mb = host.context_switches(), sum(host.disk_bytes(pid)[0] for pid in pids) / 1e6
        self.time, self.steal_timer = time.monotonic(), host.StealTimer()
        self.cpu, self.busy = cpu_seconds(pids), host.busy_seconds()
        self.disk, self.written_mb = device.counters(), written_mb(pids)
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        self.client = children.ru_utime + children.ru_stime
        if resident_client:
            self.client += host.cpu_seconds(resident_client.process.pid)
        self.jit = jit_seconds(pids)


def measure(peer, load, settle_seconds=0, probed=False):
    """Runs a load against a running peer and returns its metrics.

    The broker's usage includes `settle_seconds` after the load, in which it finishes deferred work, and the writeback
    of all pages that are still dirty then. Its CPU time includes that of all kernel workers. If `probed` is set, the
    load starts once the host has settled, and a HostProbe runs beside it.
    """
    pids, device = peer.pids(), host.Device(peer.data)
    for pid in pids:
        host.reset_peak_memory(pid)
    # Flush earlier writes, so that they are not attributed to this workload.
    os.sync()
    if probed:
        host.wait_for_page_reporting(PAGE_REPORTING_TIMEOUT_SECONDS * min(1, peer.config.scale))
    else:
        host.touch_memory(peer.config.touched_gb)
    with HostProbe(peer.config.work, peer.directory) if probed else contextlib.nullcontext() as probe:
        scrape_before = peer.scrape()
        starts = [Counters(pids, device)]
        with in_background(load.background):
            text = run_command(load, lambda: starts.append(Counters(pids, device, load.client)))
        before = starts[-1]
        wall, steal = time.monotonic() - before.time, before.steal_timer.metrics()
        disk_after_load = device.counters()
        probed_figures = probe.stop() if probe else {}
        time.sleep(settle_seconds)
        sync_started = time.thread_time()
        os.sync()
        sync_cpu = time.thread_time() - sync_started
        after = Counters(pids, device, load.client)
    changed = broker_metrics.changes(scrape_before, peer.scrape())
    counts = broker_metrics.counts(changed)
    counts.update(wakeups=host.increase(before.wakeups, after.wakeups), switches=after.switches - before.switches)
    kernel_cpu = host.increase(before.kernel, after.kernel) + sync_cpu
    cpu, busy, client_cpu = after.cpu - before.cpu + kernel_cpu, after.busy - before.busy, after.client - before.client
    # The difference is negative if the JVM has ended an idle compiler thread.
    jit = min(cpu, max(0, after.jit - before.jit))
    try:
        metrics = load.parse(load.output.read_text(encoding="utf-8") if load.output else text)
    except (ParseError, OSError, KeyError, ValueError) as error:
        raise PeerError(f"cannot parse the load generator's output: {error}") from error
    records, probe_syncs = metrics["records"], probed_figures.pop("syncs", 0)
    payload_gb = records * load.record_bytes / 1e9
    metrics.update(
        **steal,
        **broker_metrics.figures(changed),
        **{f"probe_{name}": value for name, value in probed_figures.items()},
        wall_s=wall,
        broker_cpu_s=cpu,
        cpu_s_per_gb=(cpu - jit) / payload_gb,
        cpu_s_per_million=(cpu - jit) / (records / 1e6),
        kernel_cpu_s_per_gb=kernel_cpu / payload_gb,
        client_cpu_s=client_cpu,
        other_cpu_s=busy - cpu - client_cpu,
        host_cpu_s_per_gb=busy / payload_gb,
        read_mb=after.read_mb - before.read_mb,
        page_cache_mb=host.page_cache_mb(peer.data),
        written_mb=after.written_mb - before.written_mb,
    )
    if peer.has_meaningful_rss:
        metrics.update(peak_mb=memory_mb(pids, "VmHWM"), rss_mb=memory_mb(pids))
    if after.page_reports is not None:
        metrics["page_reports"] = after.page_reports - before.page_reports
    if after.jit and cpu:
        metrics["jit_percent"] = 100 * jit / cpu
    if before.disk and after.disk:
        # The difference is negative on a device without a write cache, which gets no flushes.
        flushes = after.disk["flushes"] - before.disk["flushes"] - probe_syncs
        metrics["device_flushes"] = counts["flushes"] = max(0, flushes)
        # Dirty pages of a load's own warm-up reach the disk later, so these figures cover the warm-up too.
        written = after.disk["written_bytes"] - starts[0].disk["written_bytes"] - probe_syncs * BLOCK_BYTES
        metrics["device_written_mb"] = written / 1e6
        if peer.disk_limit_mb_s:
            written_in_load = disk_after_load["written_bytes"] - before.disk["written_bytes"]
            metrics["device_used_percent"] = 100 * written_in_load / 1e6 / wall / peer.disk_limit_mb_s
        if settle_seconds:
            metrics["write_amplification"] = written / ((records + load.warm_up_records) * load.record_bytes)
    if requests := metrics.get("requests"):
        counts.update(records=records, cpu_us=(cpu - jit) * 1e6)
        metrics.update({f"{name}_per_request": count / requests for name, count in counts.items()})
    if load.check:
        run_command(load.check)
    return metrics


def combine(passes):
    """Returns the metrics of consecutive loads of equal size, with the CPU time and disk reads of each."""
    if len(passes) == 1:
        return passes[0]
    totals = "records requests seconds wall_s read_mb written_mb device_written_mb device_flushes stolen_ticks".split()
    totals += ["broker_cpu_s", "client_cpu_s", "other_cpu_s", "long_polls", "preempted_polls", "page_reports"]
    rules = dict.fromkeys(totals, sum) | dict.fromkeys(["rec_s", "MB_s"], statistics.harmonic_mean)
    rules |= dict.fromkeys(["peak_mb", "commit_max_ms"], max) | {"broker_metrics": list}
    rules |= dict.fromkeys(["rss_mb", "page_cache_mb", "latency_from"], lambda values: values[-1])
    metrics = {name: rules.get(name, statistics.mean)([each.get(name, 0) for each in passes]) for name in passes[0]}
    for number, each in enumerate(passes, 1):
        metrics.update({f"pass_{number}_{name}": each[name] for name in ("cpu_s_per_gb", "read_mb")})
    return metrics
