"""Defines the nodes of three-node Corelane and Kafka clusters on this machine."""

from testkit.servers import Corelane, Kafka, form_cluster

from .peers.kafka import FSYNC_EVERY_APPEND


def create_nodes(args, variant, first_port=None, kafka_settings=None):
    """Returns three nodes in node ID order. Their ports start at `first_port`, or else at `args.port`."""
    ports = [(first_port or args.port) + offset for offset in (0, 2, 4)]
    if variant.startswith("corelane"):
        binary = args.before if variant == "corelane-before" else args.corelane
        nodes = [Corelane(args.work, port, binary, settings={"cores": 1, "cores.pin": "false"}) for port in ports]
        form_cluster(nodes)
        return nodes
    settings = (kafka_settings or {}) | (FSYNC_EVERY_APPEND if variant == "kafka-synced" else {})
    voters = dict(enumerate(ports, 1))
    settings["controller.quorum.voters"] = ",".join(f"{node}@127.0.0.1:{port + 1}" for node, port in voters.items())
    return [
        Kafka(args.work, port, args.kafka, settings | {"node.id": node}, args.heap) for node, port in voters.items()
    ]
