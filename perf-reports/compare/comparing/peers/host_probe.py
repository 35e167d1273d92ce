"""Runs fsync_latency.c, which measures the disk and the scheduler without a broker."""

import contextlib
import json
import subprocess

from .clients import c_program
from .peer import LOAD_TIMEOUT_SECONDS, PeerError

BLOCK_BYTES = 4096
# The probe sees every stall that is longer than this pause, and occupies the disk for less than 1% of the time.
PAUSE_US = 20_000


class HostProbe(contextlib.AbstractContextManager):
    """Measures the disk of `directory` from its creation until `stop`, for at most `seconds`."""

    def __init__(self, work, directory, seconds=LOAD_TIMEOUT_SECONDS, pause_us=PAUSE_US):
        self.file = directory / "probe"
        command = [c_program(work, "fsync_latency"), self.file, str(seconds), str(pause_us)]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        if (line := self.process.stdout.readline()) != "ready\n":
            self.__exit__()
            raise PeerError(f"the disk probe did not start: {line.strip()}")

    def wait(self):
        """Returns `syncs`, and the p50, p99 and maximum of `sync` and `timer_delay`, as in `sync_p99_ms`."""
        output = self.process.stdout.read()
        if self.process.wait():
            raise PeerError(f"the disk probe failed: {output.strip()}")
        return json.loads(output)

    def stop(self):
        """Ends the measurement, and returns the same as `wait`."""
        self.process.terminate()
        return self.wait()

    def __exit__(self, *_):
        with self.process:
            self.process.kill()
        self.file.unlink(missing_ok=True)
