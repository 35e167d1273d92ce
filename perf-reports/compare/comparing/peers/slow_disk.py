"""A block device with slow syncs or little bandwidth: a loop device on the file that slow_file.c serves.

Needs root, /dev/fuse, loop devices and mkfs.ext4. Limiting the bandwidth needs Linux 6.2.
"""

import contextlib
import pathlib
import subprocess
import time

from testkit.packages import run

from .. import host
from .clients import c_program
from .host_probe import HostProbe
from .peer import PeerError

SIZE_BYTES = 4 << 30
FLUSH_US = 1000
CALIBRATION_MIB = 128
# At twice this, Kafka and its clients can run out of CPU time first on two cores.
LIMIT_MB_S = 50
# By default, Linux would let a whole sample remain dirty, and a broker that does not sync would never meet the limit.
DIRTY_BYTES_MAX = 32 << 20


class SlowDisk(contextlib.ExitStack):
    """`close` unmounts the disk and frees its memory, also after `mount` has failed."""

    def mount(self, work, directory, image, is_parallel, delay_us):
        """Mounts a device that delays its flushes serially, or one that delays each write, in parallel."""
        image.touch()
        mode = "parallel" if is_parallel else "serial"
        command = [c_program(work, "slow_file"), image, str(SIZE_BYTES), str(delay_us), mode]
        # The server has its own session, because it must survive Ctrl-C until ext4 is unmounted.
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "start_new_session": True}
        server = self.enter_context(subprocess.Popen(command, text=True, stdin=subprocess.PIPE, **options))
        self.server, self.directory = server, directory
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

    def limit_bandwidth(self) -> None:
        """Limits the bandwidth of a parallel device, and its share of dirty pages."""
        print(LIMIT_MB_S * 10**6, file=self.server.stdin, flush=True)
        if self.server.stdout.readline() != "limited\n":
            raise PeerError(f"cannot limit the slow device, which needs {SIZE_BYTES >> 30} GiB of memory")
        settings = pathlib.Path(f"/sys/block/{host.Device(self.directory).name}/bdi")
        # These settings outlive the mount. Restoring the ratio also restores max_bytes.
        for name in "max_ratio_fine", "strict_limit":
            self.callback((settings / name).write_text, host.read(settings / name))
        (settings / "max_bytes").write_text(str(DIRTY_BYTES_MAX))
        (settings / "strict_limit").write_text("1")


def calibrate(work, directory):
    """Returns the median time of a 4 KiB write with its sync, and the bandwidth of direct writes, in `directory`."""
    with HostProbe(work, directory, seconds=0.2, pause_us=0) as probe:
        sync_ms = probe.wait()["sync_p50_ms"]
    file, started = directory / "calibration", time.monotonic()
    run(["dd", "if=/dev/zero", f"of={file}", "bs=1M", f"count={CALIBRATION_MIB}", "oflag=direct", "conv=fdatasync"])
    bandwidth = (CALIBRATION_MIB << 20) / 1e6 / (time.monotonic() - started)
    file.unlink()
    return {"device_sync_ms": sync_ms, "device_mb_s": bandwidth}
