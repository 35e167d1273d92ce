"""Allocates ports that stay reserved while their server is down, also against suites that run at the same time."""

import os
import random
import socket
import threading

from .polling import eventually

# The default is below the ephemeral range, so that no outgoing connection takes a port.
PORTS = os.environ.get("PORTS", "10000-14999")
BLOCK_PORTS = 50

_reservations, _unused, _lock = [], [], threading.Lock()


def free_port(count=1):
    """Returns the first of `count` consecutive free ports. No port is returned twice."""
    while True:
        with _lock:
            if len(_unused) < count:
                _unused[:] = _reserve_block()
            ports = [_unused.pop(0) for _ in range(count)]
        if all(map(is_free, ports)):
            return ports[0]


def is_free(port, host="127.0.0.1"):
    try:
        socket.create_server((host, port)).close()
    except OSError:
        return False
    return True


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def wait_until_port_is_free(port, host="127.0.0.1"):
    """The kernel may need a moment to close the sockets of a killed process."""
    eventually(lambda: is_free(port, host), f"port {port} to be free")


def private_host():
    """Returns a random loopback address, on which a server can keep its default ports."""
    return f"127.{random.randrange(1, 250)}.{random.randrange(250)}.1"


def _reserve_block():
    """Reserves ports by binding an abstract Unix socket, which the kernel releases when this process ends."""
    first, last = map(int, PORTS.split("-"))
    starts, lock = range(first, last + 2 - BLOCK_PORTS, BLOCK_PORTS), socket.socket(socket.AF_UNIX)
    # The global generator belongs to the seeded tests.
    for start in random.Random().sample(starts, len(starts)):
        try:
            lock.bind(f"\0corelane-test-ports-{start}")
        except OSError:
            continue
        _reservations.append(lock)
        return range(start, start + BLOCK_PORTS)
    raise RuntimeError(f"all ports in {PORTS} are taken; set PORTS to another range")
