"""A block device whose syncs take 1 ms: a loop device on the file that slow_file.c serves.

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

    def mount(self, directory, image, is_parallel):
        """Mounts a device that flushes serially, or one that completes each write after 1 ms, in parallel."""
        image.touch()
        mode = "parallel" if is_parallel else "serial"
        command = [build("slow_file", image.parent), image, str(SIZE_BYTES), str(FLUSH_US), mode]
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
        if is_parallel:
            device = run(["findmnt", "--noheadings", "--output", "SOURCE", directory]).strip()
            run(["losetup", "--direct-io=on", device])


def calibrate(directory, build_directory):
    """Returns the median time of a 4 KiB write with its sync, and the bandwidth of direct writes, in `directory`."""
    file = directory / "calibration"
    latencies = run([build("fsync_latency", build_directory), file, "0.2", "0"])
    started = time.monotonic()
    run(["dd", "if=/dev/zero", f"of={file}", "bs=1M", f"count={CALIBRATION_MIB}", "oflag=direct", "conv=fdatasync"])
    bandwidth = (CALIBRATION_MIB << 20) / 1e6 / (time.monotonic() - started)
    file.unlink()
    return {"device_sync_ms": float(re.search(r"p50 (\S+)", latencies)[1]), "device_mb_s": bandwidth}
