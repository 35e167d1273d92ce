"""Small file systems that a test can fill. Mounting them needs root."""

import contextlib
import os
import pathlib
import shutil
import subprocess
import tempfile

from .environment import WORK


@contextlib.contextmanager
def mounted_disk(megabytes):
    """Mounts a new file system during a block, and yields its path."""
    disk = pathlib.Path(tempfile.mkdtemp(dir=WORK))
    image = disk.with_suffix(".img")
    subprocess.run(["mkfs.ext4", "-q", image, f"{megabytes}M"], check=True, stdout=subprocess.DEVNULL)
    subprocess.run(["mount", "-o", "loop", image, disk], check=True)
    try:
        yield disk
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


def small_disk(case):
    """Mounts a 400 MB file system for the duration of the test and returns its path."""
    case.addCleanup((mounts := contextlib.ExitStack()).close)
    return mounts.enter_context(mounted_disk(400))


def leave_free(disk, free_bytes):
    """Creates or extends a file named ballast, until at most about `free_bytes` of a file system are left."""
    with open(disk / "ballast", "ab") as file:
        if (excess_bytes := shutil.disk_usage(disk).free - free_bytes) > 0:
            os.posix_fallocate(file.fileno(), file.tell(), excess_bytes)
