"""RabbitMQ and Corelane's AMQP listener, both driven by clients/amqp."""

import socket
import time

from testkit import packages, servers

from . import clients, parse, probes
from .kafka import Corelane
from .peer import END_TO_END_RATE, KIB, Load, Peer, process_tree

RELEASE = "4.2.5"
LIBRARY = "github.com/rabbitmq/amqp091-go@v1.10.0"
MAX_UNCONFIRMED, ACK_BATCH = 1000, 100


class AmqpPeer(Peer):
    """A broker with one durable queue per workload."""

    records = {
        "warm-up": (20_000, 20_000),
        "produce-1k": (100_000, 80_000),
        "produce-100b": (100_000, 80_000),
    }
    client = None

    @property
    def queue_type(self):
        return "quorum" if self.durable else "classic"

    def set_up(self):
        self.client = clients.go_client(self.config.work, "amqp", [LIBRARY])

    def send_first_message(self):
        probes.amqp(self.config.port, "first", self.queue_type)

    def warm_ups(self):
        """Fills and drains the queue of the produce-1k workload."""
        self.prepare_workload("produce-1k")
        yield self.load("produce", "produce-1k", self.record_count("warm-up"), KIB, MAX_UNCONFIRMED)
        yield self.consume("warm-up")

    def prepare_workload(self, workload):
        connection = probes.Amqp(self.config.port)
        try:
            connection.declare("produce-1k" if workload == "consume" else workload, self.queue_type)
        finally:
            connection.close()

    def load(self, mode, queue, records, size, argument):
        command = [
            self.client,
            f"amqp://guest:guest@127.0.0.1:{self.config.port}",
            mode,
            queue,
            records,
            size,
            argument,
        ]
        return Load(command, lambda text: parse.bundled_client(text, size, mode == "latency"), size)

    def produce(self, workload, size):
        return self.load("produce", workload, self.record_count(workload), size, MAX_UNCONFIRMED)

    def consume(self, workload="produce-1k"):
        return self.load("consume", "produce-1k", self.record_count(workload), KIB, ACK_BATCH)

    def end_to_end(self):
        return self.load("latency", "end-to-end", self.end_to_end_records(), KIB, END_TO_END_RATE)


class CorelaneAmqp(AmqpPeer):
    name = "corelane-amqp"
    baseline = None
    recommended_settings = "AMQP listener, persistent messages, confirms: fsync before confirming"
    queue_type = "quorum"
    # The warm-up grows the commit log to its full size, which happens once in the life of a data directory.
    records = {**AmqpPeer.records, "warm-up": (250_000, 0)}

    def __init__(self, config):
        super().__init__(config)
        self.binary = Corelane.binary
        self.broker = servers.Corelane(config.work, config.port + 1, self.binary, Corelane.options)
        self.broker.data = self.data
        self.broker.add_listener("AMQP", config.port)

    def version(self):
        return self.broker.version()

    def spawn(self):
        self.launch(self.broker.command())


class RabbitMq(AmqpPeer):
    name = "rabbitmq"
    baseline = CorelaneAmqp.name
    recommended_settings = "durable classic queue, persistent messages, confirms: may confirm before fsync"
    durable_settings = "single-member quorum queue, persistent messages, confirms: fsync before confirming"
    files = None

    def set_up(self):
        super().set_up()
        self.files = packages.conda(self.config.work, "rabbitmq-server", RELEASE)

    def version(self):
        return f"RabbitMQ {RELEASE}"

    def environment(self):
        port, directory = self.config.port, self.directory
        return {
            "PATH": f"{self.files}/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(directory),
            "ERL_EPMD_PORT": str(port + 2),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODENAME": f"peer{port}@localhost",
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": str(port),
            "RABBITMQ_DIST_PORT": str(port + 1),
            "RABBITMQ_MNESIA_BASE": str(self.data),
            "RABBITMQ_LOG_BASE": str(directory / "logs"),
            "RABBITMQ_PID_FILE": str(directory / "pid"),
            "RABBITMQ_CONFIG_FILE": str(directory / "none"),
            "RABBITMQ_CONF_ENV_FILE": str(directory / "none"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "plugins"),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
        }

    def prepare(self):
        (self.directory / "plugins").write_text("[].\n", encoding="ascii")

    def spawn(self):
        # Start epmd explicitly. Otherwise the server would start it as a daemon that outlives the run.
        epmd_port = self.config.port + 2
        self.launch([self.files / "bin/epmd", "-address", "127.0.0.1", "-port", epmd_port], self.environment())
        for _ in range(200):
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", epmd_port)) == 0:
                    break
            time.sleep(0.005)
        self.launch([self.files / "lib/rabbitmq/sbin/rabbitmq-server"], self.environment())

    def pids(self):
        # The server is a child of its start script and has helper processes of its own.
        return process_tree(super().pids())
