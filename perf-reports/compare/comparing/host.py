"""Describes the host and reads CPU, memory and disk counters from /proc."""

import contextlib
import os
import platform
import re
import resource
import subprocess
import time

TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


def read(path):
    with open(path, encoding="utf-8", errors="replace") as file:
        return file.read()


def cpu_seconds(pid):
    """Returns the user and system CPU time of a process, including threads that have exited."""
    # This is the clock ID that clock_getcpuclockid(3) returns. It is exact, while /proc counts 10 ms ticks.
    return time.clock_gettime(~pid << 3 | 2)


def threads_cpu_seconds(pid, name):
    """Returns the CPU time of a process's live threads called `name`. /proc truncates names to 15 characters."""
    ticks = 0
    for thread in os.listdir(f"/proc/{pid}/task"):
        try:
            head, _, rest = read(f"/proc/{pid}/task/{thread}/stat").rpartition(")")
        except OSError:
            continue
        if head.endswith(f"({name}"):
            ticks += sum(map(int, rest.split()[11:13]))
    return ticks / TICKS_PER_SECOND


def wakeups(pid):
    """Returns how often each live thread of a process has slept and woken up, by thread ID."""
    counts = {}
    for thread in os.listdir(f"/proc/{pid}/task"):
        with contextlib.suppress(OSError):
            status = read(f"/proc/{pid}/task/{thread}/status")
            counts[thread] = int(re.search(r"\nvoluntary_ctxt_switches:\s+(\d+)", status)[1])
    return counts


def context_switches():
    """Returns the context switches of the whole machine, which include kernel workers and threads that have exited."""
    return int(re.search(r"\nctxt (\d+)", read("/proc/stat"))[1])


def memory_mb(pid, field="VmRSS"):
    return int(re.search(field + r":\s+(\d+)", read(f"/proc/{pid}/status"))[1]) * 1024 / 1e6


def disk_bytes(pid):
    """Returns the bytes that a process has read from and written to disk, excluding canceled writes."""
    counts = {name: int(count) for name, count in re.findall(r"(\w+): (\d+)", read(f"/proc/{pid}/io"))}
    return counts["read_bytes"], counts["write_bytes"] - counts["cancelled_write_bytes"]


def reset_peak_memory(pid):
    """Resets the peak resident set size (VmHWM) of a process."""
    with open(f"/proc/{pid}/clear_refs", "w", encoding="ascii") as file:
        file.write("5")


def busy_seconds():
    """Returns the non-idle CPU time of the whole machine, including steal time."""
    fields = [int(field) for field in read("/proc/stat").splitlines()[0].split()[1:]]
    return (sum(fields[:3]) + sum(fields[5:8])) / TICKS_PER_SECOND


def steal_time(before, after):
    """Returns the steal time between two snapshots of /proc/stat, in ticks and as a percentage of all CPU time."""
    # The guest columns are left out because user time already includes them.
    start, end = ([int(field) for field in text.splitlines()[0].split()[1:9]] for text in (before, after))
    ticks, total_ticks = end[7] - start[7], sum(end) - sum(start)
    return {"stolen_ticks": ticks, "stolen_percent": 100 * ticks / total_ticks if total_ticks else 0.0}


class StealTimer:
    """Measures the CPU time that the hypervisor has taken since this object was created."""

    def __init__(self):
        self.before = read("/proc/stat")

    def metrics(self):
        return steal_time(self.before, read("/proc/stat"))


class Device:
    """The block device that holds a directory. `name` is None if there is none, as on tmpfs."""

    def __init__(self, directory):
        number = os.stat(directory).st_dev
        path = os.path.realpath(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}")
        if os.path.exists(os.path.join(path, "partition")):
            # The kernel counts flushes for the whole disk, not per partition.
            path = os.path.dirname(path)
        self.name = os.path.basename(path) if os.path.exists(path) else None

    def counters(self):
        """Returns the cumulative flush requests and bytes read and written, or None if they are unavailable."""
        for line in read("/proc/diskstats").splitlines():
            fields = line.split()
            if fields[2] == self.name and len(fields) >= 20:
                return {
                    "flushes": int(fields[18]),
                    "read_bytes": int(fields[5]) * 512,
                    "written_bytes": int(fields[9]) * 512,
                }
        return None


def drop_caches():
    """Flushes dirty pages and drops the page cache. Requires root."""
    os.sync()
    with open("/proc/sys/vm/drop_caches", "w", encoding="ascii") as file:
        file.write("3\n")


def raise_limits():
    """Raises the soft limits on open files and locked memory to their hard limits."""
    for limit in (resource.RLIMIT_NOFILE, resource.RLIMIT_MEMLOCK):
        _, hard = resource.getrlimit(limit)
        resource.setrlimit(limit, (hard, hard))


def output(*command):
    """Returns a command's stdout and stderr, or None if it cannot be run or prints nothing."""
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    except OSError:
        return None
    return (result.stdout + result.stderr).strip() or None


def describe(directory):
    """Describes the hardware and software for a report. The disk is the one that holds `directory`."""
    model = re.search(r"model name\s*:\s*(.+)", read("/proc/cpuinfo"))
    device = Device(directory)
    rotational = f"/sys/block/{device.name}/queue/rotational"
    return {
        "cpu": model[1] if model else platform.machine(),
        "cores": len(os.sched_getaffinity(0)),
        "memory_mb": round(int(re.search(r"MemTotal:\s+(\d+)", read("/proc/meminfo"))[1]) * 1024 / 1e6),
        "kernel": platform.release(),
        "device": device.name,
        "rotational": device.name is not None and os.path.exists(rotational) and read(rotational).strip() == "1",
        "filesystem": output("stat", "-f", "-c", "%T", str(directory)),
        "java": (output("java", "-version") or "none").splitlines()[0],
        "librdkafka": (output("pkg-config", "--modversion", "rdkafka") or "unknown").splitlines()[0],
    }
