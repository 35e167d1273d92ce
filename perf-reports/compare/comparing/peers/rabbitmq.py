"""RabbitMQ and Corelane's AMQP listener, both driven by clients/amqp."""

from testkit import rabbitmq, servers

from . import clients, parse, probes
from .kafka import Corelane
from .peer import KIB, Load, Peer, process_tree

LIBRARY = "github.com/rabbitmq/amqp091-go@v1.10.0"
MAX_UNCONFIRMED, ACK_BATCH = 1000, 100


class AmqpPeer(Peer):
    """A broker with one durable queue per workload."""

    records = {
        "warm-up": (100_000, 100_000),
        "produce-1k": (100_000, 100_000),
        "produce-100b": (100_000, 100_000),
    }
    client = None

    @property
    def queue_type(self):
        return "quorum" if self.durable else "classic"

    def set_up(self):
        self.client = clients.go_client(self.config.work, "amqp", [LIBRARY])

    def send_first_message(self):
        probes.amqp(self.config.port, "first", self.queue_type)

    def warm_ups(self, workloads):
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

    def fixed_rate(self, topic, rate, records):
        return self.load("latency", topic, records, KIB, rate)


class CorelaneAmqp(AmqpPeer):
    name = "corelane-amqp"
    baseline = None
    recommended_settings = "AMQP listener, persistent messages, confirms: fsync before confirming"
    queue_type = "quorum"

    def __init__(self, config):
        super().__init__(config)
        self.binary = Corelane.binary
        self.broker = servers.Corelane(config.work, config.port + 1, self.binary, Corelane.options)
        self.broker.data = self.data
        self.broker.add_listener("AMQP", config.port)
        self.nodes = [self.broker]

    def version(self):
        return self.broker.version()

    def spawn(self):
        self.launch(self.broker.command())


class RabbitMq(AmqpPeer):
    name = "rabbitmq"
    baseline = CorelaneAmqp.name
    recommended_settings = "durable classic queue, persistent messages, confirms: may confirm before fsync"
    durable_settings = "single-member quorum queue, persistent messages, confirms: fsync before confirming"

    def __init__(self, config, durable=False):
        super().__init__(config, durable)
        self.broker = rabbitmq.RabbitMq(config.work, config.port, cache=config.work)
        self.broker.data, self.broker.home = self.data, self.directory

    def set_up(self):
        super().set_up()
        self.broker.set_up()

    def version(self):
        return self.broker.version()

    def prepare(self):
        self.broker.prepare()

    def spawn(self):
        self.launch(self.broker.command())

    def pids(self):
        # The server has helper processes of its own.
        return process_tree(super().pids())
