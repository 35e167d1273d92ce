"""The memory limit of a container, on cgroup v1 or v2. Creating one needs root."""

import pathlib
import re
import tempfile

from .polling import eventually

CGROUPS = pathlib.Path("/sys/fs/cgroup")


class Container:
    """A memory cgroup without swap. It is removed after the test, whose later cleanups must end its processes."""

    def __init__(self, case, limit_bytes):
        own = re.search(r":memory:/(.*)", pathlib.Path("/proc/self/cgroup").read_text())
        self.is_v1 = bool(own)
        # In v2, only the root can have both processes and children with limits.
        parent = CGROUPS / "memory" / own[1] if own else CGROUPS
        self.path = pathlib.Path(tempfile.mkdtemp(prefix="corelane-", dir=parent))
        case.addCleanup(eventually, lambda: self.path.rmdir() is None, "an empty cgroup", tolerate=OSError)
        if (swap := self.path / ("memory.swappiness" if own else "memory.swap.max")).exists():
            swap.write_text("0")
        self.set_limit(limit_bytes)

    @property
    def prefix(self):
        """The wrapper that runs a command in the container."""
        return ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(self.path / "cgroup.procs")]

    def set_limit(self, limit_bytes):
        """Changes the limit. If the kernel cannot reclaim enough memory, v1 raises OSError and v2 kills a process."""
        (self.path / ("memory.limit_in_bytes" if self.is_v1 else "memory.max")).write_text(str(limit_bytes))

    @property
    def anonymous_bytes(self):
        return self.read("memory.stat", "rss" if self.is_v1 else "anon")

    @property
    def page_cache_bytes(self):
        return self.read("memory.stat", "cache" if self.is_v1 else "file")

    @property
    def oom_kills(self):
        return self.read("memory.oom_control" if self.is_v1 else "memory.events", "oom_kill")

    def read(self, file, field):
        return int(re.search(rf"(?m)^{field} (\d+)", (self.path / file).read_text())[1])
