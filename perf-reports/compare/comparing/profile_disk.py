"""Measures a disk without a broker, for a capacity profile."""

import concurrent.futures
import mmap
import os
import time

from .peers.host_probe import HostProbe

BLOCK_BYTES = 1 << 20
QUEUE_DEPTH = 16
PASSES = 3


def measure(work, file_bytes, seconds):
    """Returns the `disk` object of a profile. The throughput is the best of several runs on one file."""
    with HostProbe(work, work, seconds, pause_us=1000) as probe:
        result = {"sync_p50_ms": probe.wait()["sync_p50_ms"]}
    path, blocks = work / "profile-disk", max(1, int(file_bytes) // BLOCK_BYTES)
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_DIRECT)
    try:
        path.unlink()
        os.posix_fallocate(file, 0, blocks * BLOCK_BYTES)
        for name, transfer in ("write_bytes_per_s", os.pwritev), ("read_bytes_per_s", os.preadv):
            result[name] = round(max(throughput(file, blocks, transfer) for _ in range(PASSES)))
    finally:
        os.close(file)
    return result


def throughput(file, blocks, transfer):
    # A mapping has the alignment that O_DIRECT requires. Some disks skip zeros.
    buffers = [mmap.mmap(-1, BLOCK_BYTES) for _ in range(QUEUE_DEPTH)]
    for buffer in buffers:
        buffer.write(os.urandom(BLOCK_BYTES))

    def run(worker):
        for block in range(worker, blocks, QUEUE_DEPTH):
            transfer(file, [buffers[worker]], block * BLOCK_BYTES)

    started = time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(QUEUE_DEPTH) as pool:
        list(pool.map(run, range(QUEUE_DEPTH)))
    os.fdatasync(file)
    return blocks * BLOCK_BYTES / (time.monotonic() - started)
