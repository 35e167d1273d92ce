"""Starts, stops and kills Corelane and Apache Kafka processes."""

import pathlib
import shutil
import signal
import socket
import subprocess
import time

from . import host
from .protocol import Client, ProtocolError

# The production JVM options from Kafka's kafka-run-class.sh, with logging reduced to warnings.
JVM_OPTIONS = (
    "-server -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35 "
    "-XX:+ExplicitGCInvokesConcurrent -Djava.awt.headless=true -Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
).split()

# Created to check that a broker is ready. Expected outputs in broker/tests/ contain this name.
PROBE_TOPIC = "is-it-there"

PROPERTIES = """process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:{controller}
listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}
advertised.listeners=PLAINTEXT://127.0.0.1:{port}
controller.listener.names=CONTROLLER
inter.broker.listener.name=PLAINTEXT
log.dirs={data}
num.network.threads=3
num.io.threads=8
offsets.topic.replication.factor=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
group.initial.rebalance.delay.ms=0
log.segment.delete.delay.ms=1000
"""

POM = """<project xmlns="http://maven.apache.org/POM/4.0.0"><modelVersion>4.0.0</modelVersion>
<groupId>corelane</groupId><artifactId>kafka-jars</artifactId><version>1</version><dependencies>
<dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>{version}</version><exclusions>
<exclusion><groupId>org.apache.kafka</groupId><artifactId>kafka-tools-api</artifactId></exclusion></exclusions></dependency>
<dependency><groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>1.7.36</version></dependency>
</dependencies></project>
"""


def setting_options(settings):
    """Converts a dictionary of Corelane settings to command-line arguments."""
    return [argument for name, value in settings.items() for argument in ("--set", f"{name}={value}")]


def wait_until_port_is_free(port):
    """Waits up to 30 s for a port. The kernel may need a moment to close the sockets of a killed process."""
    for attempt in range(300):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
                return
            except OSError as error:
                if attempt == 299:
                    raise RuntimeError(f"port {port} is already in use: {error}") from error
        time.sleep(0.1)


def write_keystore(path):
    """Writes a private key and a self-signed certificate for 127.0.0.1 to one PEM file."""
    subject = ["-subj", "/CN=broker", "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", "-", *subject]
    path.write_bytes(subprocess.run(command, capture_output=True, check=True).stdout)


class Broker:
    """A local broker process with its own port, data directory and log file under `work`."""

    name = ""

    def __init__(self, work, port):
        self.work, self.port = pathlib.Path(work), port
        self.data = self.work / f"{self.name}-{port}-data"
        self.log = self.work / f"{self.name}-{port}.log"
        self.process = None
        self.work.mkdir(parents=True, exist_ok=True)

    def command(self):
        """Returns the command line that starts the broker."""
        raise NotImplementedError

    def prepare(self):
        """Initializes an empty data directory, if the broker needs that before its first start."""

    @property
    def pid(self):
        return self.process.pid

    def spawn(self, prefix=()):
        """Starts the process without waiting for it to be ready. `prefix` is a wrapper command such as taskset."""
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                [*prefix, *self.command()], stdout=log, stderr=log, stdin=subprocess.DEVNULL, cwd=self.work
            )

    def wait_for_port(self):
        wait_until_port_is_free(self.port)

    def start(self, prefix=()):
        self.wait_for_port()
        self.prepare()
        self.spawn(prefix)
        self.wait()
        return self

    def wait(self, seconds=120):
        """Waits until the broker can create a topic."""
        deadline = time.monotonic() + seconds
        while True:
            try:
                with self.client() as client:
                    client.create_topic(PROBE_TOPIC, 1, may_exist=True)
                    return
            except (OSError, ProtocolError) as error:
                if self.process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"{self.name} did not start; see {self.log}: {error}") from error
                time.sleep(0.02)

    def client(self):
        return Client(self.port)

    def signal_and_wait(self, signal_number):
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(signal_number)
            self.process.wait(120)
        self.process = None

    def stop(self):
        self.signal_and_wait(signal.SIGTERM)

    def kill9(self):
        self.signal_and_wait(signal.SIGKILL)

    def wipe(self):
        """Kills the broker and deletes its data directory."""
        self.signal_and_wait(signal.SIGKILL)
        shutil.rmtree(self.data, ignore_errors=True)

    def time_to_first_ack(self, topic, prefix=()):
        """Starts the broker and returns the seconds until it acknowledges its first record."""
        started = time.monotonic()
        self.spawn(prefix)
        while True:
            try:
                with self.client() as client:
                    client.create_topic(topic, 1, may_exist=True)
                    client.produce(topic, b"first")
                    return time.monotonic() - started
            except (OSError, ProtocolError) as error:
                if self.process.poll() is not None or time.monotonic() - started > 300:
                    raise RuntimeError(f"{self.name} did not start; see {self.log}: {error}") from error
                time.sleep(0.002)


class Corelane(Broker):
    """Corelane with default settings and the admin listener disabled. `options` are extra command-line arguments."""

    name = "corelane"

    def __init__(self, work, port, binary, options=()):
        super().__init__(work, port)
        self.binary, self.options = str(pathlib.Path(binary).resolve()), list(options)
        self.listen = f"127.0.0.1:{port}"

    def command(self):
        basics = ["--data", str(self.data), "--listen", self.listen, "--set", "admin.listener=none"]
        return [self.binary, *basics, *self.options]

    def version(self):
        return host.output(self.binary, "--version")


class Kafka(Broker):
    """Apache Kafka from Maven Central, as a single KRaft node that is both broker and controller."""

    name = "kafka"

    def __init__(self, work, port, version, heap="4g"):
        super().__init__(work, port)
        self.release, self.heap = version, heap
        self.jars = self.work / f"kafka-{version}"
        self.properties = self.work / f"kafka-{port}.properties"

    def set_up(self):
        """Downloads the Kafka jars unless they are already present."""
        if any(self.jars.glob(f"kafka_2.13-{self.release}.jar")):
            return
        pom = self.work / "pom.xml"
        pom.write_text(POM.format(version=self.release), encoding="ascii")
        arguments = [f"-DoutputDirectory={self.jars}", "-DincludeScope=runtime"]
        command = ["mvn", "-q", "-B", "-f", str(pom), "dependency:copy-dependencies", *arguments]
        try:
            subprocess.run(command, check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            raise RuntimeError(f"cannot download Kafka {self.release} (needs Java 17 and Maven): {error}") from error

    def java(self, heap, main, *arguments):
        return ["java", f"-Xmx{heap}", f"-Xms{heap}", *JVM_OPTIONS, "-cp", f"{self.jars}/*", main, *arguments]

    def prepare(self):
        text = PROPERTIES.format(port=self.port, controller=self.port + 1, data=self.data)
        self.properties.write_text(text, encoding="ascii")
        self.format_data()

    def format_data(self):
        """Formats the data directory with a cluster ID, as kafka-storage.sh does."""
        if not (self.data / "meta.properties").exists():
            format_args = ["format", "-t", "MkU3OEVBNTcwNTJENDM2Qg", "-c", str(self.properties)]
            result = subprocess.run(
                self.java("256m", "kafka.tools.StorageTool", *format_args), capture_output=True, text=True, check=False
            )
            if result.returncode:
                raise RuntimeError(f"failed to format Kafka's data directory: {result.stdout}{result.stderr}")

    def command(self):
        return self.java(self.heap, "kafka.Kafka", str(self.properties))

    def version(self):
        return f"Apache Kafka {self.release}, {self.jars.name}, -Xmx{self.heap}"
