"""Starts the broker that NODES and SECURE select, runs a command against it, and exits with the command's status.

Usage: with_broker.py COMMAND [ARGUMENT...]

The variables that the command receives are listed in ./run.
"""

import os
import pathlib
import socket
import subprocess
import sys
import urllib.parse

sys.path.insert(0, str(pathlib.Path(__file__).parent / "pika"))
import harness
import relay


def balance(ports):
    """Returns one port through which clients reach all of `ports`."""
    return ports[0] if len(ports) == 1 else relay.start([("127.0.0.1", port) for port in ports])


def control(broker):
    """Returns a port on which a suite can kill and start nodes, with one command per connection."""
    listener = socket.create_server(("127.0.0.1", 0))

    def serve():
        while True:
            with listener.accept()[0] as client, client.makefile() as lines:
                command, *ports = lines.readline().split()
                if command == "kill":
                    next(node for node in broker.nodes if [str(node.amqp_port)] == ports).kill()
                else:
                    broker.start()
                client.sendall(b"ok\n")

    relay.in_background(serve)
    return listener.getsockname()[1]


def variables(broker):
    suffix = "s" if broker.secure else ""
    login = f"{broker.user}:{urllib.parse.quote(broker.password, safe='')}"
    return {
        "AMQP_URL": f"amqp{suffix}://{login}@127.0.0.1:{balance([node.amqp_port for node in broker.nodes])}",
        "MANAGEMENT_URL": f"http{suffix}://127.0.0.1:{balance([node.management_port for node in broker.nodes])}",
        "BOOTSTRAP": broker.kafka_address,
        "NODE_PORTS": ",".join(str(node.amqp_port) for node in broker.nodes),
        "CONTROL_PORT": str(control(broker)),
    } | ({"CA_FILE": harness.authority()} if broker.secure else {})


def main():
    broker = harness.shared_broker().start()
    status = subprocess.run(sys.argv[1:], env=os.environ | variables(broker), check=False).returncode
    broker.check_alive()
    return status


if __name__ == "__main__":
    sys.exit(main())
