"""NATS JetStream, driven by clients/nats."""

from testkit import packages

from .. import host
from . import clients, parse, probes
from .peer import KIB, Load, Peer

SERVER, SERVER_VERSION = "github.com/nats-io/nats-server/v2", "v2.15.2"
LIBRARY = "github.com/nats-io/nats.go@v1.55.0"
IN_FLIGHT, FETCH_BATCH = 1000, 2000

CONFIGURATION = """listen: "127.0.0.1:{port}"
jetstream {{ store_dir: "{data}", max_file_store: 60G, sync_interval: {sync} }}
"""


class Nats(Peer):
    name = "nats"
    recommended_settings = "JetStream file storage, sync_interval 2m (the default): acknowledges from the page cache"
    durable_settings = "JetStream file storage, sync_interval always: fsync before each acknowledgement"
    records = {
        "warm-up": (50_000, 2_000),
        "produce-1k": (2_000_000, 50_000),
        "produce-100b": (150_000, 10_000),
    }

    def __init__(self, config, durable=False):
        super().__init__(config, durable)
        self.server = config.work / "nats" / "nats-server"
        self.client = None

    def set_up(self):
        packages.go_program(self.server.parent, SERVER, SERVER_VERSION)
        self.client = clients.go_client(self.config.work, "nats", [LIBRARY])

    def version(self):
        return "NATS " + host.output(str(self.server), "--version").split()[-1]

    def prepare(self):
        sync = "always" if self.durable else "2m"
        text = CONFIGURATION.format(port=self.config.port, data=self.data, sync=sync)
        (self.directory / "nats.conf").write_text(text, encoding="ascii")

    def spawn(self):
        self.launch([self.server, "-c", self.directory / "nats.conf"])

    def send_first_message(self):
        probes.nats(self.config.port, "first")

    def load(self, mode, stream, records, size, argument):
        command = [self.client, f"nats://127.0.0.1:{self.config.port}", mode, stream, records, size, argument]
        return Load(command, lambda text: parse.bundled_client(text, size, mode == "latency"), size)

    def produce(self, workload, size):
        return self.load("produce", workload, self.record_count(workload), size, IN_FLIGHT)

    def consume(self):
        return self.load("consume", "produce-1k", self.record_count("produce-1k"), KIB, FETCH_BATCH)

    def fixed_rate(self, topic, rate, records):
        return self.load("latency", topic, records, KIB, rate)
