"""Moves a running application from Apache Kafka to three Corelane nodes, while both sides are killed.

Five producers, one per codec, and two with overlapping transactions write orders. Kafka Streams counts them exactly
once. The five also update a topic that Kafka compacts. The link uses TLS, SCRAM with reauthentication, and only
the ACLs that the guide lists.

After the promotion, the dumps of both clusters must be identical, including offsets. The application then continues
on Corelane with its state directory, and must have counted every order once.
"""

import argparse
import collections
import concurrent.futures
import contextlib
import itertools
import json
import os
import pathlib
import random
import re
import shutil
import subprocess
import tempfile
import threading
import time

from comparing import brokers
from comparing.peers import packages
from comparing.peers.kafka import ConfiguredKafka
from comparing.script import log, wait_until
from confluent_kafka import KafkaException, Producer

TARGET = pathlib.Path(os.environ["TARGET"])
BINARY = os.environ.pop("CORELANE_BIN", TARGET / "release/corelane")
RELEASE = "4.3.1"
JAVA = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]
PASSWORD = "pl4nted-secret"
TIMEOUT_SECONDS = 300
SHARED_SETTINGS = {
    "offsets.topic.num.partitions": 2,
    "transaction.state.log.num.partitions": 2,
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
}
SCRAM = "org.apache.kafka.common.security.scram.ScramLoginModule required"


class Kafka(ConfiguredKafka):
    """Kafka with a plaintext listener for the application, and a secure one for the link."""

    def __init__(self, work, port):
        self.bootstrap, self.secure = f"127.0.0.1:{port}", f"127.0.0.1:{port + 2}"
        listeners = f"PLAINTEXT://{self.bootstrap},SASL_SSL://{self.secure}"
        brokers.write_keystore(work / "kafka.pem")
        settings = SHARED_SETTINGS | {
            "listeners": f"{listeners},CONTROLLER://127.0.0.1:{port + 1}",
            "advertised.listeners": listeners,
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT",
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": work / "kafka.pem",
            "sasl.enabled.mechanisms": "SCRAM-SHA-256",
            "listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config": f"{SCRAM};",
            "connections.max.reauth.ms": 20_000,
            "log.cleaner.backoff.ms": 1000,
            "log.cleaner.dedupe.buffer.size": 16 << 20,
            "log.retention.ms": -1,
        }
        super().__init__(work, port, RELEASE, "".join(f"{name}={value}\n" for name, value in settings.items()))
        artifacts = [f"org.apache.kafka:{name}:{RELEASE}" for name in ("kafka_2.13", "kafka-streams")]
        self.jars, self.heap = TARGET / f"migration/kafka-{RELEASE}", "512m"
        packages.maven(self.jars, [*artifacts, "org.slf4j:slf4j-simple:1.7.36"])

    def java(self, heap, main, *arguments):
        return [*JAVA, f"-Xmx{heap}", "-cp", f"{self.jars}/*", main, *arguments]


class Producers:
    """Writes to one cluster until it is stopped, and remembers which orders must and must not be there."""

    def __init__(self, bootstrap):
        self.config = {"bootstrap.servers": bootstrap, "enable.idempotence": True, "log_level": 0, "linger.ms": 50}
        self.config["reconnect.backoff.max.ms"] = 1000
        self.acknowledged, self.aborted, self.numbers = set(), set(), itertools.count()
        self.stopping, pool = threading.Event(), concurrent.futures.ThreadPoolExecutor(3)
        self.tasks = [pool.submit(self.write), pool.submit(self.transact, "a"), pool.submit(self.transact, "b")]

    def order(self, producer, **options):
        number = next(self.numbers)
        value = f"{time.time_ns()}-{number}-{'x' * 100}"
        producer.produce("orders", value, f"customer-{number % 50}", headers={"number": str(number)}, **options)
        return value

    def write(self):
        def delivered(error, message):
            assert error is None, error
            self.acknowledged.add(message.value().decode())

        codecs = ["none", "gzip", "snappy", "lz4", "zstd"]
        producers = [Producer(self.config | {"compression.type": codec}) for codec in codecs]
        while not self.stopping.wait(0.3):
            for producer in producers:
                for _ in range(8):
                    self.order(producer, on_delivery=delivered)
                producer.produce("prices", random.choice([None, str(time.time())]), str(random.randrange(40)))
                producer.poll(0)
        assert all(producer.flush(TIMEOUT_SECONDS) == 0 for producer in producers)

    def transact(self, name):
        producer = None
        # The loop ends only after a complete transaction, so that none stays open.
        while producer is None or not self.stopping.is_set():
            try:
                if producer is None:
                    producer = Producer(self.config | {"transactional.id": name})
                    producer.init_transactions(60)
                producer.begin_transaction()
                values = [self.order(producer) for _ in range(10)]
                producer.flush(60)
                if self.stopping.wait(random.random()) or random.random() < 0.4:
                    self.aborted.update(values)
                    producer.abort_transaction(60)
                else:
                    producer.commit_transaction(60)
                    self.acknowledged.update(values)
            except KafkaException:
                if self.stopping.is_set() and not threading.main_thread().is_alive():
                    raise
                producer = None

    def stop(self):
        self.stopping.set()
        for task in self.tasks:
            task.result(TIMEOUT_SECONDS)


def corelane(bootstrap, line):
    command = [BINARY, *line.split(), "--json", "--server", bootstrap]
    result = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL, check=False)
    if result.returncode != 0:
        raise OSError(f"corelane {line}: {result.stderr}")
    return json.loads(result.stdout.splitlines()[-1])


Row = collections.namedtuple("Row", "partition offset timestamp headers key value")


def dump(bootstrap, topic, isolation="read_committed"):
    # The changelog's values are binary, so a single character cannot separate the fields.
    layout = "<|>".join(["%p", "%o", "%T", "%h", "%k", "%s<end>"])
    command = ["kcat", "-b", bootstrap, "-t", topic, "-CeqZ", "-f", layout, "-X", "check.crcs=true"]
    output = subprocess.check_output([*command, "-X", f"isolation.level={isolation}"], timeout=TIMEOUT_SECONDS)
    rows = (Row(*line.split("<|>")) for line in output.decode("latin-1").split("<end>")[:-1])
    return sorted(rows, key=lambda row: row.partition)


class Migration:
    def __init__(self, work, port, cleanup):
        self.work, self.cleanup, self.kafka = work, cleanup, Kafka(work, port)
        ports = range(port + 3, port + 6)
        self.old, self.new = self.kafka.bootstrap, ",".join(f"127.0.0.1:{each}" for each in ports)
        (work / "secret").write_text("the-secret-of-the-three-nodes")
        settings = SHARED_SETTINGS | {
            "cores.pin": "false",
            "storage.volatile": "true",
            "commit.log.bytes": 8 << 20,
            "cluster.secret.file": work / "secret",
            "link.config.dir": work,
        }
        options = ["--cluster", self.new, "--cores", "1", *brokers.setting_options(settings)]
        self.nodes = [brokers.Corelane(work, each, BINARY, options) for each in ports]
        for server in self.kafka, *self.nodes:
            cleanup.callback(server.kill9)

    def start(self, servers):
        for server in servers:
            server.wait_for_port()
            server.spawn()
        for server in servers:
            server.wait(TIMEOUT_SECONDS)

    def set_up(self):
        self.kafka.prepare()
        self.start([self.kafka, *self.nodes])
        (self.work / "password").write_text(PASSWORD)
        (self.work / "kafka.properties").write_text(
            f"security.protocol=SASL_SSL\nssl.truststore.type=PEM\nssl.truststore.location={self.work}/kafka.pem\n"
            f'sasl.mechanism=SCRAM-SHA-256\nsasl.jaas.config={SCRAM} username="link" password="{PASSWORD}";\n'
        )
        for line in [
            "topic create orders -p 3",
            "topic create counts -p 3",
            "topic create prices -p 1 -c cleanup.policy=compact -c segment.ms=2000 -c min.cleanable.dirty.ratio=0.01",
            f"user create link --password-file {self.work}/password",
            "acl allow link read,describe-configs --topic *",
            "acl allow link describe --group * --cluster",
            "acl allow auditor read --topic orders",
        ]:
            corelane(self.old, line)

    def start_application(self, bootstrap):
        with open(self.work / "counter.log", "wb") as output:
            command = self.kafka.java("256m", "Counter.java", bootstrap, self.work / "state")
            counter = subprocess.Popen(command, stdout=output, stderr=output)
        producers = Producers(bootstrap)
        self.cleanup.callback(counter.kill)
        self.cleanup.callback(producers.stopping.set)
        return counter, producers

    def wait_for_counts(self, bootstrap, count):
        def has_counted():
            time.sleep(1)
            return len(dump(bootstrap, "counts")) >= count

        wait_until(f"{count} orders are counted", has_counted, TIMEOUT_SECONDS)

    def kill_in_rounds(self, rounds, generator):
        for number in range(rounds):
            time.sleep(generator.uniform(2, 6))
            node = generator.choice(self.nodes)
            victims = [[self.nodes[0]], [self.kafka], self.nodes, [self.kafka, node], [node]][number % 5]
            log(f"killing {', '.join(server.log.stem for server in victims)}")
            for server in victims:
                assert server.process.poll() is None, f"{server.log.stem} has exited by itself"
                server.kill9()
            time.sleep(generator.uniform(0, 5))
            self.start(victims)
            # Each kill must hit a link that is copying.
            self.wait_for_counts(self.new, len(dump(self.old, "counts")) + 1)

    def compare(self, topics):
        for topic, isolation in itertools.product(topics, ["read_committed", "read_uncommitted"]):
            expected, found = dump(self.old, topic), dump(self.new, topic, isolation)
            if topic == "prices":
                # Each side compacts by itself, so only the latest record of each key must be the same.
                expected, found = ({row.key: row for row in rows} for rows in (expected, found))
            assert expected and found == expected, f"{topic} differs with {isolation}"
            log(f"{topic}: {len(found)} identical records with {isolation}")

    def run(self, rounds, generator):
        counter, before = self.start_application(self.old)
        self.wait_for_counts(self.old, 1)
        wait_until("Kafka has compacted", lambda: len(rows := dump(self.old, "prices")) < int(rows[-1].offset))
        topics = "orders|counts|prices|counter-.*"
        create = f"link create old --from {self.kafka.secure} --config kafka --acls --topics {topics}"
        # On a busy machine, Kafka's first TLS handshakes can take longer than the command waits.
        wait_until("the link is created", lambda: corelane(self.new, create))
        wait_until("the mirrors exist", lambda: corelane(self.new, "link status old")["mirrors"] == 4)
        self.kill_in_rounds(rounds, generator)

        # The consumer stops first, so that it has lag to carry over.
        counter.terminate()
        counter.wait(TIMEOUT_SECONDS)
        time.sleep(2)
        before.stop()
        status = corelane(self.new, f"link promote old --wait {TIMEOUT_SECONDS}")
        assert [(group["group"], group["state"]) for group in status["groups"]] == [("counter", "synced")], status
        self.compare([topic["topic"] for topic in status["topics"]])
        assert len(dump(self.new, "counts")) < len(dump(self.new, "orders"))
        assert corelane(self.new, "acl list auditor") == corelane(self.old, "acl list auditor") != []
        self.kafka.kill9()

        counter, after = self.start_application(self.new)
        self.wait_for_counts(self.new, len(dump(self.new, "orders")) + 500)
        after.stop()
        self.verify(before.acknowledged | after.acknowledged, before.aborted | after.aborted)

    def verify(self, acknowledged, aborted):
        orders = dump(self.new, "orders")
        values = {row.value for row in orders}
        assert len(values) == len(orders) and acknowledged <= values and aborted and not aborted & values
        self.wait_for_counts(self.new, len(orders))
        counts = collections.defaultdict(list)
        for row in dump(self.new, "counts"):
            counts[row.key].append(int(row.value))
        totals = collections.Counter(row.key for row in orders)
        assert counts == {key: list(range(1, total + 1)) for key, total in totals.items()}
        restored = re.findall(r"^restored (\d+)", (self.work / "counter.log").read_text(), re.MULTILINE)
        # A store's checkpoint is the offset of its last record, which Streams reads again.
        assert restored and all(int(count) <= 1 for count in restored[:3]), f"the state was rebuilt: {restored}"
        assert not any(PASSWORD in node.log.read_text() for node in self.nodes)
        log(f"passed: {len(orders)} orders were counted once each, and {len(aborted)} aborted ones are absent")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--port", type=int, default=random.randrange(20000, 29990), help="the first of six ports")
    args = parser.parse_args()
    work = pathlib.Path(tempfile.mkdtemp(prefix="corelane-migration-"))
    log(f"seed {args.seed}; after a failure, the logs remain in {work}")
    with contextlib.ExitStack() as cleanup:
        migration = Migration(work, args.port, cleanup)
        migration.set_up()
        migration.run(args.rounds, random.Random(args.seed))
    shutil.rmtree(work)


if __name__ == "__main__":
    main()
