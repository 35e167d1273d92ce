"""RabbitMQ from Debian's packages, driven by RabbitMQ PerfTest."""

import re
import socket
import time

from . import packages, parse, probes
from .peer import END_TO_END_RATE, END_TO_END_SECONDS, KIB, PeerError, Load, Peer, process_tree

PERF_TEST = "2.22.1"
MAX_UNCONFIRMED, PREFETCH, ACK_BATCH = 1000, 500, 100


class RabbitMq(Peer):
    name = "rabbitmq"
    recommended_settings = "durable classic queue, persistent messages, confirms: observed to fsync before confirming"
    durable_settings = "single-member quorum queue, persistent messages, confirms: fsync before confirming"
    records = {
        "warm-up": (40_000, 30_000),
        "produce-1k": (100_000, 60_000),
        "produce-100b": (100_000, 60_000),
    }

    def __init__(self, config, durable=False):
        super().__init__(config, durable)
        self.files = config.work / "rabbitmq"
        self.jars = config.work / f"perf-test-{PERF_TEST}"
        self.kind = "quorum" if durable else "classic"

    @property
    def erlang(self):
        return self.files / "usr/lib/erlang"

    def set_up(self):
        packages.debian(self.files, ["rabbitmq-server"], also=["erlang-"])
        # Debian's erl script hard-codes the installation path. Point it at the extracted copy.
        start = self.erlang / "bin/erl"
        text = start.read_text(encoding="utf-8")
        start.write_text(re.sub(r"\bROOTDIR=/\S+", f"ROOTDIR={self.erlang}", text), encoding="utf-8")
        packages.maven(self.jars, [f"com.rabbitmq:perf-test:{PERF_TEST}"])

    def server(self):
        found = sorted(self.files.glob("usr/lib/rabbitmq/lib/rabbitmq_server-*/sbin/rabbitmq-server"))
        if not found:
            raise PeerError("rabbitmq-server was not found in the Debian package")
        return found[-1]

    def version(self):
        return "RabbitMQ " + self.server().parents[1].name.split("-")[-1]

    def environment(self):
        port, directory = self.config.port, self.directory
        return {
            "PATH": f"{self.erlang}/bin:/usr/sbin:/usr/bin:/sbin:/bin",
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
        self.launch([self.erlang / "bin/epmd", "-address", "127.0.0.1", "-port", epmd_port], self.environment())
        for _ in range(200):
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", epmd_port)) == 0:
                    break
            time.sleep(0.005)
        self.launch([self.server()], self.environment())

    def pids(self):
        # The server is a child of its start script and has helper processes of its own.
        return process_tree(super().pids())

    def send_first_message(self):
        probes.amqp(self.config.port, "first", self.kind)

    def prepare_workload(self, workload):
        connection = probes.Amqp(self.config.port)
        try:
            connection.declare("produce-1k" if workload == "consume" else workload, self.kind)
        finally:
            connection.close()

    def perf_test(self, arguments, records, size, side, latency=None):
        java = ["java", "-Xmx1g", "-cp", f"{self.jars}/*", "com.rabbitmq.perf.PerfTest"]
        target = ["-h", f"amqp://guest:guest@127.0.0.1:{self.config.port}", "-p", "-f", "persistent"]
        command = [*java, *target, *arguments]
        return Load(command, lambda text: parse.perf_test(text, records, size, side, latency), size)

    def produce(self, workload, size):
        records = self.record_count(workload)
        arguments = ["-u", workload, "-x", 1, "-y", 0, "-s", size, "-c", MAX_UNCONFIRMED, "-C", records]
        return self.perf_test(arguments, records, size, "sending", "confirm")

    def consume(self):
        records = self.record_count("produce-1k")
        arguments = ["-u", "produce-1k", "-x", 0, "-y", 1, "-q", PREFETCH, "-A", ACK_BATCH, "-D", records]
        return self.perf_test(arguments, records, KIB, "receiving")

    def end_to_end(self):
        records = END_TO_END_RATE * END_TO_END_SECONDS
        clients = ["-x", 1, "-y", 1, "-s", KIB, "-c", MAX_UNCONFIRMED, "-q", PREFETCH, "-r", END_TO_END_RATE]
        limits = ["-C", records, "-D", records]
        return self.perf_test(["-u", "end-to-end", *clients, *limits], records, KIB, "receiving", "consumer")
