"""A block device whose syncs take 1 ms: a loop device on the file that slow_file.c serves.

Needs root, /dev/fuse, loop devices and mkfs.ext4.
"""

import contextlib
import subprocess
import time

from testkit.packages import run

from .clients import c_program
from .host_probe import HostProbe
from .peer import PeerError

SIZE_BYTES = 4 << 30
FLUSH_US = 1000
CALIBRATION_MIB = 128


class SlowDisk(contextlib.ExitStack):
    """`close` unmounts the disk and frees its memory, also after `mount` has failed."""

    def mount(self, work, directory, image, is_parallel):
        """Mounts a device that flushes serially, or one that completes each write after 1 ms, in parallel."""
        image.touch()
        mode = "parallel" if is_parallel else "serial"
        command = [c_program(work, "slow_file"), image, str(SIZE_BYTES), str(FLUSH_US), mode]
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


def calibrate(work, directory):
    """Returns the median time of a 4 KiB write with its sync, and the bandwidth of direct writes, in `directory`."""
    with HostProbe(work, directory, seconds=0.2, pause_us=0) as probe:
        sync_ms = probe.wait()["sync_p50_ms"]
    file, started = directory / "calibration", time.monotonic()
    run(["dd", "if=/dev/zero", f"of={file}", "bs=1M", f"count={CALIBRATION_MIB}", "oflag=direct", "conv=fdatasync"])
    bandwidth = (CALIBRATION_MIB << 20) / 1e6 / (time.monotonic() - started)
    file.unlink()
    return {"device_sync_ms": sync_ms, "device_mb_s": bandwidth}
