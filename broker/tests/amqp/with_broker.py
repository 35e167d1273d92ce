"""Starts the broker that NODES and SECURE select, runs a command against it, and exits with the command's status.

Usage: with_broker.py COMMAND [ARGUMENT...]

The variables that the command receives are listed in ./run.
"""

import contextlib
import os
import pathlib
import socket
import subprocess
import sys
import threading
import urllib.parse

sys.path.insert(0, str(pathlib.Path(__file__).parent / "pika"))
import harness


def in_background(function, *args):
    thread = threading.Thread(target=function, args=args, daemon=True)
    thread.start()
    return thread


def copy(source, target):
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def relay(client, port):
    with client, socket.create_connection(("127.0.0.1", port)) as server:
        for side in (client, server):
            side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        requests = in_background(copy, client, server)
        copy(server, client)
        requests.join()


def balance(ports):
    """Returns a port that passes successive connections to each of `ports` in turn, like a load balancer."""
    if len(ports) == 1:
        return ports[0]
    listener = socket.create_server(("127.0.0.1", 0), backlog=1024)

    def accept():
        while True:
            for port in ports:
                in_background(relay, listener.accept()[0], port)

    in_background(accept)
    return listener.getsockname()[1]


def variables(broker):
    suffix = "s" if broker.secure else ""
    login = f"{broker.user}:{urllib.parse.quote(broker.password, safe='')}"
    return {
        "AMQP_URL": f"amqp{suffix}://{login}@127.0.0.1:{balance([node.amqp_port for node in broker.nodes])}",
        "MANAGEMENT_URL": f"http{suffix}://127.0.0.1:{balance([node.management_port for node in broker.nodes])}",
        "BOOTSTRAP": broker.kafka_address,
    } | ({"CA_FILE": harness.authority()} if broker.secure else {})


def main():
    broker = harness.shared_broker().start()
    status = subprocess.run(sys.argv[1:], env=os.environ | variables(broker), check=False).returncode
    broker.check_alive()
    return status


if __name__ == "__main__":
    sys.exit(main())
