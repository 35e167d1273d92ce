"""Starts, pauses and kills servers: Corelane, and the reference brokers Apache Kafka and mosquitto."""

import os
import pathlib
import shutil
import signal
import subprocess
import urllib.request

from . import packages
from .environment import BINARY, TIMEOUT
from .polling import eventually
from .ports import is_listening, wait_until_port_is_free
from .protocol import CLIENT_ERRORS, Client

# Created to check that a broker is ready. Expected outputs of the suites contain this name.
PROBE_TOPIC = "is-it-there"
# The longest time that a server may take to start or to stop.
START_SECONDS = 120

ONLY_WARNINGS = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
# The JVMs of tests are short-lived, so this command favors startup time.
JAVA = ("java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", ONLY_WARNINGS)
# The options of Kafka's kafka-run-class.sh.
PRODUCTION_JVM_OPTIONS = (
    "-server -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35 "
    f"-XX:+ExplicitGCInvokesConcurrent -Djava.awt.headless=true {ONLY_WARNINGS}"
).split()


class Server:
    """A local process with its own port, and with a data directory and a log file under `work`."""

    name = ""

    def __init__(self, work, port, host="127.0.0.1"):
        self.work, self.port, self.host = pathlib.Path(work).resolve(), port, host
        self.address = f"{host}:{port}"
        self.data = self.work / f"{self.name}-{port}-data"
        self.log = self.work / f"{self.name}-{port}.log"
        self.process, self.is_paused, self.log_start = None, False, 0
        self.work.mkdir(parents=True, exist_ok=True)

    def command(self):
        """Returns the command line that starts the server."""
        raise NotImplementedError

    def prepare(self):
        """Writes the files that the server needs before it starts."""

    def is_ready(self):
        """Returns whether the server accepts requests. It may raise one of CLIENT_ERRORS instead."""
        return is_listening(self.port)

    @property
    def pid(self):
        return self.process.pid

    @property
    def is_serving(self):
        return self.process is not None and not self.is_paused

    @property
    def has_crashed(self):
        """Whether the process has exited although it was neither stopped nor killed."""
        return self.process is not None and self.process.poll() is not None

    def start(self, prefix=()):
        """Starts the server and waits until it is ready. `prefix` is a wrapper command, such as taskset."""
        start_all([self], prefix)
        return self

    def spawn(self, prefix=()):
        """Starts the process without waiting for anything."""
        with open(self.log, "ab") as log:
            self.log_start = log.tell()
            command = [*prefix, *self.command()]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.work)

    def wait_for_port(self):
        wait_until_port_is_free(self.port, self.host)

    def wait_until_ready(self, timeout=START_SECONDS):
        def is_ready():
            self.check_alive()
            return self.is_ready()

        eventually(is_ready, lambda: f"the start of {self.log_tail()}", timeout, 0.01, CLIENT_ERRORS)

    def kill(self, how=signal.SIGKILL):
        """Ends the process, by default like kill -9. Returns its exit code, or None if it was not running."""
        if self.process is None:
            return None
        self.process.send_signal(how)
        self.resume()
        code, self.process = self.process.wait(START_SECONDS), None
        return code

    def stop(self):
        """Shuts the server down gracefully, and returns its exit code."""
        return self.kill(signal.SIGTERM)

    def restart(self):
        """Kills the server like kill -9, and starts it again."""
        self.kill()
        self.start()

    def wipe(self):
        """Kills the server and deletes its data directory."""
        self.kill()
        shutil.rmtree(self.data, ignore_errors=True)

    def pause(self):
        """Stops the process, and waits for all of its threads, which can run for milliseconds after the signal."""
        self.process.send_signal(signal.SIGSTOP)
        if self.process.returncode is None:
            os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        self.is_paused = True

    def resume(self):
        self.process.send_signal(signal.SIGCONT)
        self.is_paused = False

    def check_alive(self):
        if self.has_crashed:
            raise RuntimeError(f"unexpected exit with code {self.process.returncode} of {self.log_tail()}")

    def log_text(self):
        """Returns the output of all runs."""
        return self.log.read_text(errors="replace") if self.log.exists() else ""

    def log_since_start(self):
        return self.log.read_bytes()[self.log_start :].decode(errors="replace")

    def log_tail(self):
        """Returns the server's name and its last output, for an error message."""
        return f"{self.log.stem}, whose log ends with:\n{self.log_text()[-3000:]}"


class KafkaProtocolServer(Server):
    """A server that is ready once it can create PROBE_TOPIC."""

    def client(self):
        return Client(self.port)

    def is_ready(self):
        with self.client() as client:
            client.create_topic(PROBE_TOPIC, 1, may_exist=True)
        return True


class Corelane(KafkaProtocolServer):
    """Corelane, by default with one plaintext listener and no admin listener.

    Changes to `settings` and to the command-line `options` take effect at the next start. A setting whose value is
    None is left out. With `probe=False`, the node creates no PROBE_TOPIC, and is ready when its log says so.
    """

    name = "corelane"

    def __init__(self, work, port, binary=BINARY, options=(), settings=None, host="127.0.0.1", probe=True):
        super().__init__(work, port, host)
        self.binary, self.options, self.probe = pathlib.Path(binary).resolve(), list(options), probe
        self.settings = {"listeners": f"PLAINTEXT://{self.address}", "admin.listener": "none"} | (settings or {})

    def add_listener(self, name, port):
        self.settings["listeners"] += f",{name}://{self.host}:{port}"

    def command(self):
        return [str(self.binary), *setting_options({"log.dirs": self.data} | self.settings), *self.options]

    def is_ready(self):
        return super().is_ready() if self.probe else " is ready on " in self.log_since_start()

    def metric(self, prefix):
        """Returns the sum of the samples whose lines start with `prefix`. It needs an admin listener."""
        return sum(metric_samples(self.settings["admin.listener"], prefix))

    def version(self):
        return subprocess.check_output([self.binary, "--version"], text=True).strip()


class Kafka(KafkaProtocolServer):
    """Apache Kafka as both broker and controller, with production JVM options. The controller uses `port + 1`."""

    name = "kafka"

    def __init__(self, work, port, release, settings=None, heap="4g"):
        super().__init__(work, port)
        self.release, self.heap = release, heap
        self.jars = self.work / f"kafka-{release}"
        self.settings = {
            "process.roles": "broker,controller",
            "node.id": 1,
            "controller.quorum.voters": f"1@{self.host}:{port + 1}",
            "listeners": f"PLAINTEXT://{self.address},CONTROLLER://{self.host}:{port + 1}",
            "advertised.listeners": f"PLAINTEXT://{self.address}",
            "controller.listener.names": "CONTROLLER",
            "inter.broker.listener.name": "PLAINTEXT",
            "num.network.threads": 3,
            "num.io.threads": 8,
            "offsets.topic.replication.factor": 1,
            "transaction.state.log.replication.factor": 1,
            "transaction.state.log.min.isr": 1,
            "group.initial.rebalance.delay.ms": 0,
            "log.segment.delete.delay.ms": 1000,
        } | (settings or {})

    @property
    def properties(self):
        return self.work / f"{self.name}-{self.port}.properties"

    def add_listener(self, protocol, port):
        for name in "listeners", "advertised.listeners":
            self.settings[name] += f",{protocol}://{self.host}:{port}"
        protocols = self.settings.get("listener.security.protocol.map", "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT")
        self.settings["listener.security.protocol.map"] = f"{protocols},{protocol}:{protocol}"

    def set_up(self):
        """Downloads Kafka's jars unless they are present."""
        coordinates = [f"org.apache.kafka:kafka_2.13:{self.release}", packages.JAVA_LOGGER]
        packages.maven(self.jars, coordinates, exclude=["org.apache.kafka:kafka-tools-api"])

    def java(self, heap, main, *arguments):
        return [
            "java",
            f"-Xmx{heap}",
            f"-Xms{heap}",
            *PRODUCTION_JVM_OPTIONS,
            "-cp",
            f"{self.jars}/*",
            main,
            *arguments,
        ]

    def prepare(self):
        self.properties.write_text(properties_text({"log.dirs": self.data} | self.settings))
        if not (self.data / "meta.properties").exists():
            arguments = ["format", "-t", "MkU3OEVBNTcwNTJENDM2Qg", "-c", self.properties]
            packages.run(self.java("256m", "kafka.tools.StorageTool", *arguments))

    def command(self):
        return self.java(self.heap, "kafka.Kafka", str(self.properties))

    def version(self):
        return f"Apache Kafka {self.release}, {self.jars.name}, -Xmx{self.heap}"


class ReferenceKafka(Kafka):
    """A small Apache Kafka that starts quickly, for tests."""

    def __init__(self, work, port, settings=None):
        settings = {"log.cleaner.dedupe.buffer.size": 16 << 20} | (settings or {})
        super().__init__(work, port, packages.KAFKA_RELEASE, settings, heap="512m")
        self.jars = kafka_distribution()

    def java(self, heap, main, *arguments):
        return [*JAVA, f"-Xmx{heap}", "-cp", f"{self.jars}/*", main, *arguments]


class Mosquitto(Server):
    """The mosquitto on PATH. In its configuration, `lines` follow a listener on `port`."""

    name = "mosquitto"

    def __init__(self, work, port, lines):
        super().__init__(work, port)
        self.config = self.work / f"mosquitto-{port}.conf"
        self.config.write_text("\n".join([f"listener {port} {self.host}", *lines, ""]))

    def command(self):
        return ["mosquitto", "-c", self.config]


def start_all(servers, prefix=(), timeout=START_SECONDS):
    """Starts or resumes all servers before it waits for any, as the nodes of a cluster require."""
    for server in servers:
        if server.is_paused:
            server.resume()
        else:
            server.wait_for_port()
            server.prepare()
            server.spawn(prefix)
    for server in servers:
        server.wait_until_ready(timeout)


def wait_for_broker(condition, what, timeout=START_SECONDS):
    """Like `eventually`, for a condition that sends requests to a broker that may be starting or failing over."""
    return eventually(condition, what, timeout, 0.1, CLIENT_ERRORS)


def form_cluster(nodes):
    """Makes Corelane nodes members of one cluster, unless there is only one. Returns their addresses."""
    addresses = ",".join(node.address for node in nodes)
    if len(nodes) > 1:
        for node in nodes:
            node.settings["cluster"] = addresses
    return addresses


def kafka_distribution():
    """Returns a directory with the jars of Kafka's broker, tools, Streams, Connect and MirrorMaker."""
    connect = ("connect-runtime", "connect-file", "connect-mirror")
    return packages.kafka_jars("kafka_2.13", "kafka-tools", "kafka-streams", *connect)


def metrics_page(admin_address):
    """Returns a node's metrics in Prometheus's text format."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{admin_address}/metrics", timeout=TIMEOUT) as page:
        return page.read().decode()


def metric_samples(admin_address, prefix):
    """Returns the values of a node's samples whose lines start with `prefix`."""
    return [float(line.split()[-1]) for line in metrics_page(admin_address).splitlines() if line.startswith(prefix)]


def parse_settings(lines):
    """Converts strings of the form NAME=VALUE to a dictionary."""
    return dict(line.split("=", 1) for line in lines)


def setting_options(settings):
    """Converts a dictionary of Corelane settings to command-line arguments."""
    return [f"--set={name}={value}" for name, value in settings.items() if value is not None]


def properties_text(settings):
    return "".join(f"{name}={value}\n" for name, value in settings.items() if value is not None)
