"""The suites of Kafka's clients and ecosystem."""

import concurrent.futures
import contextlib
import os
import pathlib
import subprocess
import threading

from .. import packages
from ..certificates import certificate
from ..environment import BINARY, NODES, SECURE, WORK, shards_of
from ..ports import free_port
from ..runner import export, need, run, run_unittest, serving, skip, suite, use_python
from ..servers import Corelane, form_cluster, kafka_distribution, metric_samples
from . import requirements

CLIENT_SECONDS = 600
LISTEN = os.environ.get("LISTEN", "shared")
# The two ports after a node's first one belong to its shards.
ADMIN_PORT_OFFSET, SECURE_PORT_OFFSET = 3, 4


def run_client(*command):
    """Runs a command against the broker at BOOTSTRAP, or else against a new one. It receives these variables:

    BOOTSTRAP            the address of the first node
    BROKERS, REPLICAS    the expected number of brokers in Metadata responses, and of replicas
    CA_FILE              set with SECURE=1; the client then uses TLS, and SCRAM as "suite" with the password "secret"
    PLAINTEXT_BOOTSTRAP  an address that never needs security
    ADMIN_ADDRESS        the admin listener of the first node
    """
    export(BROKERS=os.environ.get("BROKERS", NODES if LISTEN == "shared" else 2), REPLICAS=min(NODES, 3))
    if os.environ.get("BOOTSTRAP"):
        export(PLAINTEXT_BOOTSTRAP=os.environ["BOOTSTRAP"])
        run(*command)
        return
    nodes = create_nodes()
    address, admin_address = nodes[0].address, nodes[0].settings["admin.listener"]
    export(BOOTSTRAP=address, PLAINTEXT_BOOTSTRAP=address, ADMIN_ADDRESS=admin_address)
    with serving(*nodes):
        if NODES > 1:
            run(BINARY, "cluster", "wait", "--timeout", "30", "-s", address)
        if SECURE:
            create = [BINARY, "user", "create", "suite", "--password-file", "/dev/stdin", "-s", address]
            subprocess.run(create, input=b"secret", check=True)
            export(BOOTSTRAP=secure_address(nodes[0]))
        has_restarts = NODES > 1 and os.environ.get("RESTART_SECONDS")
        with restarting(nodes[-1]) if has_restarts else contextlib.nullcontext():
            run(*command)
        calls = metric_samples(admin_address, "corelane_mesh_calls_total")
        assert LISTEN != "direct" or (calls and not any(calls)), f"unexpected cross-shard calls: {calls}"


def create_nodes():
    settings = {"listen": LISTEN, "group.initial.rebalance.delay.ms": 0}
    if NODES > 1:
        settings["leader.imbalance.check.interval.seconds"] = 2
    nodes = [Corelane(WORK, free_port(7), settings=settings, probe=False) for _ in range(NODES)]
    form_cluster(nodes)
    for number, node in enumerate(nodes, 1):
        node.settings |= {
            "cores": shards_of(number) if LISTEN == "shared" else 2,
            "broker.rack": f"rack-{number}",
            "admin.listener": f"127.0.0.1:{node.port + ADMIN_PORT_OFFSET}",
        }
    if SECURE:
        pem = certificate("broker", key="rsa:2048")
        export(CA_FILE=pem.with_suffix(".crt"))
        for node in nodes:
            node.add_listener("SASL_SSL", node.port + SECURE_PORT_OFFSET)
            node.settings |= {
                "ssl.keystore.location": pem.with_suffix(".crt"),
                "ssl.key.location": pem.with_suffix(".key"),
                "ssl.truststore.location": pem.with_suffix(".crt"),
                "cluster": ",".join(map(secure_address, nodes)) if NODES > 1 else None,
                "cluster.secret.file": pem.with_suffix(".key"),
                "inter.broker.listener.name": "SASL_SSL",
                "unrestricted.access": "loopback",
            }
    return nodes


def secure_address(node):
    return f"127.0.0.1:{node.port + SECURE_PORT_OFFSET}"


@contextlib.contextmanager
def restarting(node):
    """Restarts a node gracefully every RESTART_SECONDS. The first restart comes early, to hit short suites too."""
    done = threading.Event()

    def restart():
        seconds = 2
        while not done.wait(seconds):
            assert node.stop() == 0, "the node did not shut down cleanly"
            node.spawn()
            seconds = float(os.environ["RESTART_SECONDS"])

    with concurrent.futures.ThreadPoolExecutor() as pool:
        restarts = pool.submit(restart)
        try:
            yield
        finally:
            done.set()
        restarts.result()


@suite("kafka/clients/aiokafka", seconds=CLIENT_SECONDS)
@suite("kafka/clients/confluent-kafka", seconds=CLIENT_SECONDS)
@suite("kafka/clients/kafka-python", seconds=CLIENT_SECONDS)
def python_client():
    """A Python client."""
    use_python(*requirements.KAFKA_CLIENTS)
    run_client("python3", "suite.py")


@suite("kafka/clients/franz-go", seconds=CLIENT_SECONDS)
def franz_go():
    """A Go client."""
    run("go", "build", "-buildvcs=false", "-o", WORK / "suite")
    run_client(WORK / "suite")


@suite("kafka/clients/java", seconds=CLIENT_SECONDS)
def java():
    """Apache Kafka's own client."""
    classes = packages.javac(packages.kafka_jars("kafka-clients"), *pathlib.Path("src").rglob("*.java"))
    options = ["-Xmx512m", "-XX:TieredStopAtLevel=1", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"]
    run_client("java", *options, "-cp", classes, "suite.Suite")


@suite("kafka/clients/kafka-tools", seconds=CLIENT_SECONDS)
def kafka_tools():
    """Apache Kafka's command-line tools."""
    if SECURE:
        skip("the tools are run without TLS and SASL")
    export(CLASSPATH=f"{kafka_distribution()}/*")
    run_client("./suite.sh")


@suite("kafka/clients/kafkajs", seconds=CLIENT_SECONDS)
def kafkajs():
    """A Node.js client."""
    export(NODE_PATH=packages.npm_project("."))
    run_client("node", "suite.js")


@suite("kafka/clients/kcat", seconds=CLIENT_SECONDS)
def kcat():
    """A command-line client that uses librdkafka."""
    need("kcat")
    run_client("./suite.sh")


@suite("kafka/hidden-records")
def hidden_records():
    """Delayed records, views and mirrors with every client. It tolerates no restarts."""
    use_python(*requirements.KAFKA_CLIENTS)
    export(CLASSPATH=packages.javac(packages.kafka_jars("kafka-clients"), "drivers/Driver.java"))
    export(NODE_PATH=packages.npm_project("drivers/kafkajs"), GO_DRIVER=WORK / "go-driver")
    run("go", "build", "-buildvcs=false", "-o", WORK / "go-driver", cwd="drivers/go")
    run_client("python3", "suite.py")


@suite("kafka/consumer-groups")
def consumer_groups(*arguments):
    """The consumer group protocol (KIP-848) with librdkafka, on one node and on three."""
    use_python(*requirements.OLDER_LIBRDKAFKA)
    run_unittest(*arguments)


@suite("kafka/transactions", seconds=0)
def transactions(*arguments):
    """Exactly-once processing while clients and nodes are killed."""
    use_python(*requirements.OLDER_LIBRDKAFKA)
    run("python3", "exactly_once.py", *arguments)


@suite("kafka/durability")
def durability(*arguments):
    """Memory topics and asynchronous topics with real clients, while nodes are killed."""
    run("go", "build", "-C", "../clients/franz-go", "-buildvcs=false", "-o", WORK / "franz-workload", "./workload")
    export(FRANZ_WORKLOAD=WORK / "franz-workload")
    use_python(*requirements.CLIENTS)
    export(CLASSPATH=packages.javac(packages.kafka_jars("kafka-clients"), "Workload.java"))
    run_unittest(*arguments)


@suite("kafka/ecosystem", seconds=0)
def ecosystem(*programs):
    """Connect, Streams, MirrorMaker and Kafka's tools, compared with Apache Kafka."""
    run("python3", "programs.py", *programs)


@suite("kafka/debezium", "kafka/ecosystem")
def debezium():
    """Change data capture from PostgreSQL while the broker and the worker are killed."""
    need("psql")
    run("python3", "debezium.py")


@suite("kafka/flink", "kafka/ecosystem")
def flink():
    """An exactly-once Flink job while the broker and Flink are killed."""
    need("kcat")
    run("python3", "flink.py")
