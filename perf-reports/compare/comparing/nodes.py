"""Defines the nodes of three-node Corelane and Kafka clusters on this machine."""

from . import brokers
from .peers.kafka import FSYNC_EVERY_APPEND


class KafkaNode(brokers.Kafka):
    """A combined broker and controller in a KRaft cluster."""

    def __init__(self, args, cluster_ports, port, extra_properties):
        super().__init__(args.work.resolve(), port, args.kafka, args.heap)
        voters = ",".join(f"{node_id}@127.0.0.1:{each + 1}" for node_id, each in enumerate(cluster_ports, 1))
        # These lines come last in the properties file, so they override the single-node defaults.
        self.overrides = f"node.id={cluster_ports.index(port) + 1}\ncontroller.quorum.voters={voters}\n"
        self.overrides += extra_properties

    def prepare(self):
        text = brokers.PROPERTIES.format(port=self.port, controller=self.port + 1, data=self.data)
        self.properties.write_text(text + self.overrides, encoding="ascii")
        self.format_data()


def create_nodes(args, variant, first_port=None, kafka_properties=""):
    """Returns three nodes in node ID order. Their ports start at `first_port`, or else at `args.port`."""
    ports = [(first_port or args.port) + offset for offset in (0, 2, 4)]
    if variant.startswith("corelane"):
        binary = args.before if variant == "corelane-before" else args.corelane
        addresses = ",".join(f"127.0.0.1:{port}" for port in ports)
        options = ["--cluster", addresses, "--cores", "1", "--set", "cores.pin=false"]
        return [brokers.Corelane(args.work.resolve(), port, binary, options) for port in ports]
    properties = kafka_properties + (FSYNC_EVERY_APPEND if variant == "kafka-synced" else "")
    return [KafkaNode(args, ports, port, properties) for port in ports]
