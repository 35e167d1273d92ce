"""Reports the progress of the Debezium and Flink scenarios."""

import subprocess
import time

from testkit.polling import eventually

TIMEOUT_SECONDS = 120


def expect(what, condition):
    """Waits for a condition whose commands and requests may fail meanwhile, and prints how long that took."""
    started = time.monotonic()
    eventually(condition, what, TIMEOUT_SECONDS, interval=1, tolerate=(OSError, subprocess.SubprocessError))
    print(f"ok   {what} ({time.monotonic() - started:.0f} s)")
