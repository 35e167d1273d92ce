"""Small file systems that a test can fill. Mounting them needs root."""

import os
import pathlib
import shutil
import subprocess
import tempfile

from .environment import WORK


def small_disk(case):
    """Mounts a 400 MB file system for the duration of the test and returns its path."""
    disk = pathlib.Path(tempfile.mkdtemp(dir=WORK))
    image = disk.with_suffix(".img")
    subprocess.run(["mkfs.ext4", "-q", image, "400M"], check=True, stdout=subprocess.DEVNULL)
    subprocess.run(["mount", "-o", "loop", image, disk], check=True)
    case.addCleanup(subprocess.run, ["umount", "--lazy", disk], check=True)
    return disk


def leave_free(disk, free_bytes):
    """Fills a file system with a file named ballast, until about `free_bytes` are left."""
    with open(disk / "ballast", "wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(disk).free - free_bytes)
