"""A TCP load balancer, which also serves test suites that have a fixed port compiled in."""

import contextlib
import itertools
import socket
import threading


def start(targets, port=0, inspect=None):
    """Passes successive connections to each (host, port) of `targets` in turn. Returns the port it listens on.

    `inspect` is called with each chunk that a client sends, and can block to delay it.
    """
    listener = socket.create_server(("127.0.0.1", port), backlog=1024)

    def accept():
        for target in itertools.cycle(targets):
            in_background(relay, listener.accept()[0], target, inspect)

    in_background(accept)
    return listener.getsockname()[1]


def in_background(function, *args):
    thread = threading.Thread(target=function, args=args, daemon=True)
    thread.start()
    return thread


def relay(client, target, inspect):
    with client, socket.create_connection(target) as server:
        for side in (client, server):
            side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        requests = in_background(copy, client, server, inspect)
        copy(server, client)
        requests.join()


def copy(source, target, inspect=None):
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            if inspect:
                inspect(data)
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)
