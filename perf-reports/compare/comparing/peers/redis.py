"""Redis Streams. redis-benchmark produces, and clients/redis consumes and measures latency."""

from testkit import packages

from .. import host
from . import clients, parse, probes
from .peer import KIB, Load, Peer

# redis-benchmark expands __rand_int__ to 12 digits. This is the stream key without the last digit.
STREAM_PREFIX = "{workload}:" + "0" * 11
CONNECTIONS, PIPELINE, STREAMS = 10, 100, 6


class Redis(Peer):
    name = "redis-streams"
    recommended_settings = "appendonly yes, appendfsync everysec: acknowledges before fsync and can lose up to a second"
    durable_settings = "appendonly yes, appendfsync always: fsync before each batch of responses"
    records = {
        "warm-up": (100_000, 50_000),
        "produce-1k": (800_000, 600_000),
        "produce-100b": (1_500_000, 1_000_000),
    }

    def __init__(self, config, durable=False):
        super().__init__(config, durable)
        self.files = config.work / "redis"
        self.client = None

    def set_up(self):
        packages.debian(self.files, ["redis-server", "redis-tools", "liblzf1", "libjemalloc2", "libatomic1"])
        self.client = clients.go_client(self.config.work, "redis")

    def program(self, name):
        return str(self.files / "usr/bin" / name)

    def libraries(self):
        return {"LD_LIBRARY_PATH": ":".join(map(str, sorted(self.files.glob("usr/lib/*-linux-gnu"))))}

    def version(self):
        paths = self.libraries()["LD_LIBRARY_PATH"]
        output = host.output("env", f"LD_LIBRARY_PATH={paths}", self.program("redis-server"), "--version")
        return "Redis " + output.split("v=")[1].split()[0]

    def spawn(self):
        basics = ["--port", self.config.port, "--bind", "127.0.0.1", "--dir", self.data]
        sync = ["--appendonly", "yes", "--appendfsync", "always" if self.durable else "everysec"]
        self.launch([self.program("redis-server"), *basics, *sync], self.libraries())

    def send_first_message(self):
        probes.redis(self.config.port, "XADD", "first", "*", "v", "first")

    def prepare_workload(self, workload):
        # Redis keeps all streams in memory, so delete the ones that this workload does not read.
        keep = STREAM_PREFIX.format(workload="produce-1k") if workload == "consume" else None
        keys = [STREAM_PREFIX.format(workload=name) + str(number) for name in self.records for number in range(STREAMS)]
        unused = [key for key in keys if not keep or not key.startswith(keep)]
        probes.redis(self.config.port, "DEL", *unused, "end-to-end0")

    def produce(self, workload, size):
        records = self.record_count(workload)
        load = ["-n", records, "-c", CONNECTIONS, "-P", PIPELINE, "-r", STREAMS, "--csv"]
        words = ["XADD", f"{workload}:__rand_int__", "*", "v", "x" * size]
        command = [self.program("redis-benchmark"), "-h", "127.0.0.1", "-p", self.config.port, *load, *words]
        return Load(
            command, lambda text: parse.redis_benchmark(text, records, size), size, environment=self.libraries()
        )

    def run_client(self, mode, key, records, argument):
        command = [self.client, f"127.0.0.1:{self.config.port}", mode, key, records, KIB, argument]
        return Load(command, lambda text: parse.bundled_client(text, KIB, mode == "latency"), KIB)

    def consume(self):
        return self.run_client(
            "consume", STREAM_PREFIX.format(workload="produce-1k"), self.record_count("produce-1k"), 1000
        )

    def fixed_rate(self, topic, rate, records):
        return self.run_client("latency", topic, records, rate)
