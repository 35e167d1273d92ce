"""Describes the host and reads CPU, memory and disk counters from /proc."""

import contextlib
import ctypes
import mmap
import os
import pathlib
import platform
import re
import resource
import subprocess
import time

from testkit.polling import eventually

TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
# The kernel threads that write back, journal, reclaim memory and complete I/O on behalf of processes.
KERNEL_WORKERS = ("kworker/", "jbd2/", "xfsaild/", "kswapd", "kcompactd", "ksoftirqd/")
KTHREADD_PID = "2"
# The number of cachestat(2), which is the same on all architectures that Corelane supports.
SYS_CACHESTAT = 451
# Linux reports free pages 2 s after they were freed, and then every 2 s until none are left.
PAGE_REPORTING_QUIET_SECONDS = 2.5
CGROUPS = pathlib.Path("/sys/fs/cgroup")
CPU_CGROUPS = CGROUPS / "cpu"
# A short period makes a limited thread resemble a slow core. The kernel's smallest quota is 1 ms.
CPU_PERIOD_US = 10_000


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


def thread_times(pid, name_pattern=".*"):
    """Returns the seconds for which each matching live thread has run and has waited for a CPU, by thread ID."""
    times = {}
    for thread in os.listdir(f"/proc/{pid}/task"):
        with contextlib.suppress(OSError):
            if re.fullmatch(name_pattern, read(f"/proc/{pid}/task/{thread}/comm").strip()):
                times[thread] = [int(ns) / 1e9 for ns in read(f"/proc/{pid}/task/{thread}/schedstat").split()[:2]]
    return times


@contextlib.contextmanager
def limited_threads(pid, prefix, core_share):
    """Limits each of a process's threads whose name is `prefix` and a number to a share of one core.

    Requires root and the cpu controller of cgroup v1.
    """
    if not CPU_CGROUPS.is_dir():
        raise RuntimeError(f"cannot limit threads: {CPU_CGROUPS} does not exist; mount the cpu controller of cgroup v1")

    def remove(cgroup):
        # The workers that a thread has started are members too, unless they have just exited.
        for member in read(cgroup / "tasks").split():
            with contextlib.suppress(ProcessLookupError):
                (cgroup.parent / "tasks").write_text(member)
        cgroup.rmdir()

    own = re.search(r"[:,]cpu[,:][^/]*/(.*)", read(f"/proc/{pid}/cgroup"))[1]
    with contextlib.ExitStack() as cleanup:
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(FileNotFoundError):
                if re.fullmatch(rf"{prefix}\d+\n", read(f"/proc/{pid}/task/{thread}/comm")):
                    (cgroup := CPU_CGROUPS / own / f"corelane-thread-{thread}").mkdir()
                    cleanup.callback(remove, cgroup)
                    (cgroup / "cpu.cfs_period_us").write_text(str(CPU_PERIOD_US))
                    (cgroup / "cpu.cfs_quota_us").write_text(str(int(core_share * CPU_PERIOD_US)))
                    (cgroup / "tasks").write_text(thread)
        yield


@contextlib.contextmanager
def limited_writes(devices, limit, unit="bps"):
    """Yields the prefix for a command whose writes to each device (`major:minor`) are limited, in "bps" or "iops".

    Requires root, and the blkio (cgroup v1) or io (cgroup v2) controller. The command must end within the block.
    """
    is_v1 = (CGROUPS / "blkio").is_dir()
    cgroup = (CGROUPS / "blkio" if is_v1 else CGROUPS) / f"corelane-writes-{os.getpid()}"
    cgroup.mkdir()
    try:
        for device in devices:
            if is_v1:
                (cgroup / f"blkio.throttle.write_{unit}_device").write_text(f"{device} {limit}")
            else:
                (cgroup / "io.max").write_text(f"{device} w{unit}={limit}")
        yield ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', cgroup]
    finally:
        # The cgroup is busy until the kernel has released the resources of a killed process.
        eventually(lambda: cgroup.rmdir() or True, f"the removal of {cgroup}", 120, 0.2, OSError)


def kernel_workers_cpu_seconds():
    """Returns the CPU time of each live kernel worker by its ID. A PID namespace hides them all.

    The workers of an io_uring are not among them, because they are threads of the process that owns it.
    """
    seconds = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            head, _, rest = read(f"/proc/{pid}/stat").rpartition(")")
            if rest.split()[1] == KTHREADD_PID and head.partition("(")[2].startswith(KERNEL_WORKERS):
                seconds[pid] = cpu_seconds(int(pid))
    return seconds


def increase(before, after):
    """Returns the total increase of counters by thread. A thread that has exited in between is left out."""
    return sum(value - before.get(thread, 0) for thread, value in after.items())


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


def page_reports():
    """Returns how many batches of free pages this virtual machine has returned to its host, or None if it is unknown.

    A hypervisor may serve no disk request while it processes a batch, and does not report that as steal time.
    """
    lines = [line.split() for line in read("/proc/interrupts").splitlines() if line.endswith("reporting_vq")]
    return sum(int(field) for fields in lines for field in fields if field.isdigit()) if lines else None


def wait_for_page_reporting(timeout_seconds):
    """Waits until the memory that earlier processes and files have freed has been returned to the host."""
    count, changed, deadline = page_reports(), time.monotonic(), time.monotonic() + timeout_seconds
    while count is not None and time.monotonic() < min(changed + PAGE_REPORTING_QUIET_SECONDS, deadline):
        time.sleep(0.05)
        if (latest := page_reports()) != count:
            count, changed = latest, time.monotonic()


def touch_memory(gigabytes):
    """Touches and frees memory. A virtual machine that returns free pages to its host then has that much at hand."""
    if gigabytes:
        mmap.mmap(-1, int(gigabytes * 1e9), mmap.MAP_PRIVATE | mmap.MAP_POPULATE).close()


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
        """Returns the cumulative flushes, writes, and bytes read and written, or None if they are unavailable."""
        for line in read("/proc/diskstats").splitlines():
            fields = line.split()
            if fields[2] == self.name and len(fields) >= 20:
                return {
                    "flushes": int(fields[18]),
                    "writes": int(fields[7]),
                    "read_bytes": int(fields[5]) * 512,
                    "written_bytes": int(fields[9]) * 512,
                }
        return None

    def busy_seconds(self):
        """Returns the cumulative time in which the device had a request in flight."""
        return int(read(f"/sys/block/{self.name}/stat").split()[9]) / 1000


def drop_caches():
    """Flushes dirty pages and drops the page cache. Requires root."""
    os.sync()
    with open("/proc/sys/vm/drop_caches", "w", encoding="ascii") as file:
        file.write("3\n")


def open_files(directory):
    """Yields a descriptor for each file under `directory`, which is valid until the next one."""
    for path, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError), open(os.path.join(path, name), "rb", buffering=0) as file:
                yield file.fileno()


def allocated_bytes(directory):
    """Returns the disk space of the files under `directory`."""
    return sum(os.fstat(file).st_blocks * 512 for file in open_files(directory))


def evict(directory):
    """Flushes dirty pages, and drops the files under `directory` from the page cache."""
    os.sync()
    for file in open_files(directory):
        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)


def page_cache_mb(directory):
    """Returns how much of the files under `directory` is in the page cache, or None before Linux 6.5."""
    libc, pages = ctypes.CDLL(None), 0
    whole_file, counts = (ctypes.c_uint64 * 2)(), (ctypes.c_uint64 * 5)()
    for file in open_files(directory):
        if libc.syscall(SYS_CACHESTAT, file, whole_file, counts, 0):
            return None
        pages += counts[0]
    return pages * resource.getpagesize() / 1e6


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
        "filesystem": output("findmnt", "--noheadings", "--first-only", "--output", "FSTYPE", "--target", directory),
        "java": (output("java", "-version") or "none").splitlines()[0],
        "librdkafka": (output("pkg-config", "--modversion", "rdkafka") or "unknown").splitlines()[0],
    }
