"""A block device whose flushes take 1 ms: a loop device on the file that slow_file.c serves.

Needs root, /dev/fuse, loop devices and mkfs.ext4.
"""

import contextlib
import re
import subprocess
import time

from testkit.packages import run

from ..script import COMPARE_DIR
from .peer import PeerError

SIZE_BYTES = 4 << 30
FLUSH_US = 1000
CALIBRATION_MIB = 128


def build(name, directory):
    run(["cc", "-O2", "-o", directory / name, COMPARE_DIR / f"{name}.c"])
    return directory / name


class SlowDisk(contextlib.ExitStack):
    """`close` unmounts the disk and frees its memory, also after `mount` has failed."""

    def mount(self, directory, image):
        image.touch()
        command = [build("slow_file", image.parent), image, str(SIZE_BYTES), str(FLUSH_US)]
        # The server has its own session, because it must survive Ctrl-C until ext4 is unmounted.
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "start_new_session": True}
        server = self.enter_context(subprocess.Popen(command, text=True, **options))
        self.callback(server.kill)
        if (line := server.stdout.readline().strip()) != "mounted":
            raise PeerError(f"cannot create the slow device, which needs root: {line}")
        self.callback(run, ["umount", "--lazy", image])
        run(["mkfs.ext4", "-q", "-F", "-E", "nodiscard,lazy_journal_init", image])
        run(["mount", "-o", "loop,noinit_itable", image, directory])
        self.callback(run, ["umount", "--lazy", directory])


def calibrate(directory, build_directory):
    """Returns the median time of a 4 KiB write with its sync, and the bandwidth of direct writes, in `directory`."""
    file = directory / "calibration"
    latencies = run([build("fsync_latency", build_directory), file, "0.2", "0"])
    started = time.monotonic()
    run(["dd", "if=/dev/zero", f"of={file}", "bs=1M", f"count={CALIBRATION_MIB}", "oflag=direct", "conv=fdatasync"])
    bandwidth = (CALIBRATION_MIB << 20) / 1e6 / (time.monotonic() - started)
    file.unlink()
    return {"device_sync_ms": float(re.search(r"p50 (\S+)", latencies)[1]), "device_mb_s": bandwidth}
