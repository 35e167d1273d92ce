"""TCP proxies between the nodes, which inject network partitions without root. A cut link holds back its data."""

import contextlib
import os
import pathlib
import socket
import threading

from .relay import in_background


class Network:
    def __init__(self, nodes):
        self.nodes, self.cut_links, self.changed = nodes, set(), threading.Condition()

    def add_proxy(self, node, port):
        """Passes the connections to `port` on to the Kafka listener of `node`."""
        listener = socket.create_server(("127.0.0.1", port), backlog=256)

        def accept():
            while True:
                in_background(self.relay, listener.accept()[0], node)

        in_background(accept)

    def cut(self, one, other):
        with self.changed:
            self.cut_links.add(frozenset((one, other)))

    def heal(self):
        with self.changed:
            self.cut_links.clear()
            self.changed.notify_all()

    def relay(self, inbound, node):
        with contextlib.suppress(OSError), inbound, socket.create_connection(("127.0.0.1", node.port)) as out:
            link = frozenset((self.owner_of(inbound), node))
            in_background(self.copy, link, out, inbound)
            self.copy(link, inbound, out)

    def copy(self, link, source, target):
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                self.wait_for(link)
                target.sendall(data)
        self.wait_for(link)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def wait_for(self, link):
        with self.changed:
            self.changed.wait_for(lambda: link not in self.cut_links)

    def owner_of(self, inbound):
        """Returns the node that opened a connection, or None for a client. All of them have the same address, so
        this looks for the process that owns the socket.
        """
        ends = " ".join(f"0100007F:{end[1]:04X}" for end in (inbound.getpeername(), inbound.getsockname()))
        table = pathlib.Path("/proc/net/tcp").read_text().splitlines()
        sockets = {f"socket:[{line.split()[9]}]" for line in table if ends in line}
        for node in self.nodes:
            if (process := node.process) and sockets & set(open_files(process.pid)):
                return node
        return None


def open_files(pid):
    with contextlib.suppress(OSError):
        for name in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                yield os.readlink(f"/proc/{pid}/fd/{name}")
