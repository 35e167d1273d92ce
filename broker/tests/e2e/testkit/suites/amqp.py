"""The suites of RabbitMQ's clients and frameworks."""

import collections
import contextlib
import os
import pathlib
import re
import socket
import subprocess
import sys
import urllib.parse

from .. import packages, relay
from ..certificates import authority
from ..cluster import Cluster
from ..environment import CACHE, IS_REFERENCE, NODES, QUICK, SECURE, WORK
from ..runner import export, need, run, run_unittest, skip, suite, use_python
from . import requirements


@contextlib.contextmanager
def broker():
    """Provides the broker at AMQP_URL, or else a new one, through these variables:

    AMQP_URL        amqp[s]://USER:PASSWORD@HOST:PORT, for an administrator. With NODES=3, a load balancer.
    AMQP_USER, AMQP_PASSWORD, AMQP_HOST, AMQP_PORT  its parts
    MANAGEMENT_URL  http[s]://HOST:PORT, for the same user. With NODES=3, a load balancer.
    CA_FILE         the certificate to trust; set only with SECURE=1

    These are not set for RabbitMQ:

    BOOTSTRAP       the Kafka addresses. With SECURE=1, they use TLS and SCRAM-SHA-256.
    NODE_PORTS      the AMQP port of each node, separated by commas
    CONTROL_PORT    accepts the line "kill NODE_PORT" or "start", and responds "ok" when done
    """
    with contextlib.ExitStack() as cleanup:
        if not IS_REFERENCE:
            cleanup.callback((cluster := Cluster()).destroy)
            export_addresses(cluster.start())
            cleanup.callback(cluster.check_alive)
        url = urllib.parse.urlsplit(os.environ["AMQP_URL"])
        if None in (url.password, url.port):
            sys.exit("invalid AMQP_URL: expected amqp://USER:PASSWORD@HOST:PORT")
        export(AMQP_USER=url.username, AMQP_PASSWORD=url.password, AMQP_HOST=url.hostname, AMQP_PORT=url.port)
        yield


def export_addresses(cluster):
    def balance(ports):
        return ports[0] if len(ports) == 1 else relay.start([("127.0.0.1", port) for port in ports])

    suffix, amqp_ports = "s" if cluster.secure else "", [node.amqp_port for node in cluster.nodes]
    export(
        AMQP_URL=f"amqp{suffix}://{cluster.user}:{cluster.password}@127.0.0.1:{balance(amqp_ports)}",
        MANAGEMENT_URL=f"http{suffix}://127.0.0.1:{balance([node.management_port for node in cluster.nodes])}",
        BOOTSTRAP=cluster.address,
        NODE_PORTS=",".join(map(str, amqp_ports)),
        CONTROL_PORT=serve_control(cluster),
    )
    if cluster.secure:
        export(CA_FILE=authority(), NODE_EXTRA_CA_CERTS=authority())


def serve_control(cluster):
    """Returns a port on which a suite can kill and start nodes, with one command per connection."""
    listener = socket.create_server(("127.0.0.1", 0))

    def serve():
        while True:
            with listener.accept()[0] as client, client.makefile() as lines:
                command, *ports = lines.readline().split()
                if command == "kill":
                    next(node for node in cluster.nodes if [str(node.amqp_port)] == ports).kill()
                else:
                    cluster.start()
                client.sendall(b"ok\n")

    relay.in_background(serve)
    return listener.getsockname()[1]


@suite("amqp/pika")
def pika(*arguments):
    """AMQP 0-9-1, the management API and the CLI, with pika and with single frames."""
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments)


@suite("amqp/shovel")
def shovel(*arguments):
    """`corelane amqp shovel` from a RabbitMQ that the suite starts, with crashes of all three processes."""
    if IS_REFERENCE:
        skip("it starts both brokers")
    use_python(*requirements.CLIENTS)
    run_unittest(*arguments)


@suite("amqp/differential", seconds=1800 + 30 * int(os.environ.get("SEQUENCES", "0")))
def differential():
    """Random sequences of operations, whose results must equal those of RabbitMQ."""
    if IS_REFERENCE:
        skip("it starts and restarts its own RabbitMQ")
    use_python(*requirements.CLIENTS)
    run_unittest()


@suite("amqp/amqp091-go")
def amqp091_go():
    """The unmodified integration tests of the Go client.

    One skips itself without rabbitmqctl. The recovery tests close connections through http://localhost:15672, so
    that port must be free. QUICK=1 leaves out both them and a test that opens 80,000 channels.
    """
    if SECURE:
        skip("the tests always log in as guest")
    module = "github.com/rabbitmq/amqp091-go"
    run("go", "test", "-c", "-o", WORK / "tests", "-tags", "integration", "-vet", "off", module)
    sources = pathlib.Path(packages.run(["go", "list", "-m", "-f", "{{.Dir}}", module]).strip())

    def run_files(files, *options):
        text = "".join((sources / f"{file}_test.go").read_text() for file in files)
        names = "|".join(re.findall(r"(?m)^func ((?:Test|Example)\w+)\(", text))
        command = [WORK / "tests", "-test.v", "-test.run", f"^({names})$", *options]
        result = subprocess.run(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace", check=False
        )
        print(counts := dict(collections.Counter(re.findall(r"(?m)^--- ([A-Z]+)", result.stdout))))
        if result.returncode or "PASS" not in counts:
            sys.exit(re.sub(r"(?m)^ *(=== |--- PASS).*\n", "", result.stdout))

    # The other files have unit tests, which use no broker.
    with broker():
        run_files(["connection", "integration", "reconnect"], *(["-test.skip", "Issue136"] if QUICK else []))
        if not QUICK:
            url = urllib.parse.urlsplit(os.environ["MANAGEMENT_URL"])
            if url.port != 15672 or url.hostname not in ("127.0.0.1", "localhost"):
                relay.start([(url.hostname, url.port)], 15672)
            run_files(["recovery"])


@suite("amqp/amqplib")
def amqplib():
    """The Node.js client, and the patterns of RabbitMQ's tutorials."""
    export(NODE_PATH=packages.npm_project("."))
    with broker():
        run("node", "suite.js")
        run("node", "--test", "--test-reporter=spec", "--test-timeout=180000", "tutorials.js")


@suite("amqp/celery")
def celery(*arguments):
    """Real Celery workers."""
    use_python(*requirements.CELERY)
    with broker():
        export(TMPDIR=WORK)
        run_unittest(*arguments, "suite")


@suite("amqp/celery-5.5", "amqp/celery")
def older_celery():
    """Retries in Celery 5.5, which republishes a task with its x-death header."""
    use_python(*requirements.OLDER_CELERY)
    with broker():
        export(TMPDIR=WORK)
        run_unittest("suite.QuorumQueueTest", "-k", "retried_five_times")


@suite("amqp/kombu", "amqp")
def kombu():
    """The unmodified integration tests of kombu."""
    run_upstream_tests(requirements.KOMBU, "t/integration/test_py_amqp.py")


@suite("amqp/py-amqp", "amqp")
def py_amqp():
    """The unmodified integration tests of py-amqp."""
    # The TLS tests need the internet, or certificates that the source distribution lacks.
    run_upstream_tests(requirements.PY_AMQP, "t/integration/test_rmq.py", "-k", "not tls")


def run_upstream_tests(requirement, *arguments):
    """Upstream repeats a failed test five times. The plugin for that is not installed, so each has one attempt."""
    if SECURE:
        skip("the tests connect as guest without TLS")
    python = packages.python(*requirements.CELERY)
    sources = packages.python_sources(python, requirement)
    with broker():
        export(RABBITMQ_HOST=os.environ["AMQP_HOST"], RABBITMQ_5672_TCP=os.environ["AMQP_PORT"])
        run(python, "-m", "pytest", "--quiet", "--disable-warnings", "--tb", "short", *arguments, cwd=sources)


@suite("amqp/hop", "amqp/java")
def hop():
    """The management API through its Java client."""
    run_maven_tests("HopTest")


@suite("amqp/jms", "amqp/java")
def jms():
    """JMS through rabbitmq-jms."""
    run_maven_tests("Jms*Test")


@suite("amqp/spring", "amqp/java")
def spring():
    """Spring AMQP."""
    run_maven_tests("Spring*Test")


def run_maven_tests(classes):
    export(MAVEN_OPTS="-XX:TieredStopAtLevel=1 -XX:+UseSerialGC")
    with broker():
        run("mvn", "-B", "--no-transfer-progress", "test", f"-Dbuild.path={CACHE}/amqp-java", f"-Dtest={classes}")


@suite("amqp/lapin")
def lapin():
    """The patterns of RabbitMQ's tutorials with the Rust client."""
    with broker():
        if os.environ["AMQP_URL"].startswith("amqps:"):
            skip("lapin is built without TLS")
        run("cargo", "test", "--locked", "--lib", "--target-dir", CACHE / "lapin")


@suite("amqp/rabbitmqadmin")
def rabbitmqadmin(*arguments):
    """The management API through rabbitmqadmin 2, which rejects missing members and wrong types."""
    use_python(*requirements.CLIENTS)
    export(PATH=f"{packages.rust_program('rabbitmqadmin', '2.35.0')}:{os.environ['PATH']}")
    with broker():
        run_unittest(*arguments, "suite")


@suite("amqp/haproxy", seconds=1800 + 60 * int(os.environ.get("ROUNDS", "0")))
def haproxy():
    """deploy/haproxy under crashes, pauses and network partitions."""
    if IS_REFERENCE or NODES > 1 or SECURE:
        skip("it starts its own cluster from the files of the example")
    need("haproxy")
    use_python(*requirements.CLIENTS)
    run_unittest("test_history")
    run("python3", "faults.py")
